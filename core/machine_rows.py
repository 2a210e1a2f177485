"""The replicated state of user state machines: named groups of rows of bytes.

The leader runs a command once, and Raft replicates the rows that it changed (``net.statemachine``). Applying
such an entry only stores and deletes bytes. It runs no user code and decodes no user type, so a member needs
neither the class nor the Python version of the leader. Redis (since 7.0) and CockroachDB do the same.

Writes are valid only for the state from which they were computed. An entry therefore names that state: the
entry before it, its term, and the revision of the permissions. If any of them differs, it has no effect.

Within a group, rows keep their order of insertion. A backend loses that order, so ``finish_loading`` sorts
them by value: where the order matters, a value starts with its position.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from operator import itemgetter
from typing import Annotated, Final, TypeAlias

import msgspec

from .command import Handled
from .mvcc.incremental import Pace, Steps, finish
from .mvcc.record import Delta
from .rpc_errors import STALE_WRITES, undecodable

__all__ = ["BUCKET", "Group", "GroupWrites", "MachineRows", "Position", "Writes", "decode_writes"]

#: The backend bucket. A key is the name of a group, NUL, and the key of a row.
BUCKET: Final = "machine"
_LAST: Final = "*last"  # the group that holds ``MachineRows.last``
_NAME_BYTES_MAX: Final = 256
_ONE_STEP_BYTES: Final = 16 << 10

Group: TypeAlias = dict[bytes, bytes]
#: Identifies an entry: the term in which it was evaluated, and a number. Two leaders can use the same number.
Position: TypeAlias = tuple[int, int]
_Key: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=128)]


class GroupWrites(msgspec.Struct, array_like=True, gc=False):
    """The changes of one group, applied in the order of the fields. A row in both dicts moves last."""

    clear: bool = False
    delete: dict[_Key, None] = {}
    put: dict[_Key, bytes] = {}


class Writes(msgspec.Struct, frozen=True, array_like=True):
    """The payload of a ``MACHINE_WRITES`` entry."""

    position: Position
    previous: Position
    auth_revision: int  # at which the calls were authorized; 0: auth was disabled
    groups: dict[str, GroupWrites]


_DECODER: Final = msgspec.msgpack.Decoder(Writes)


def decode_writes(payload: bytes) -> Writes:
    """Decode the payload of an entry. Raises ``RpcError`` if it is malformed."""
    try:
        writes = _DECODER.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise undecodable("the writes of a state machine") from None
    for name in writes.groups:
        if name == _LAST or "\0" in name or len(name.encode()) > _NAME_BYTES_MAX:
            raise undecodable("the name of a group of rows")
    return writes


class MachineRows:
    """The rows of all user state machines on one member.

    Args:
        change: Records a changed backend row (``Machine.change``).
    """

    def __init__(self, change: Callable[[str, bytes, bytes | None], None]) -> None:
        self.groups: dict[str, Group] = {}  # none is empty
        self.last: Position = (0, 0)  # of the last entry that took effect
        self._change = change
        self._snapshots: dict[object, dict[str, Group]] = {}

    def follows(self, writes: Writes, term: int) -> bool:
        """Return whether ``writes``, in an entry of ``term``, were computed from the current rows."""
        # A deposed leader forwards its unsent proposals to its successor, which appends them in a later term.
        return writes.position[0] == term and writes.previous == self.last

    def apply(self, payload: bytes, term: int, auth_revision: int) -> Handled:
        """Apply an entry of ``term``. A large one takes steps, and readers see no change before the last.

        Raises:
            RpcError: STALE_WRITES, or the payload is malformed. Nothing has changed.
        """
        writes = decode_writes(payload)
        if not self.follows(writes, term) or writes.auth_revision != auth_revision:
            raise STALE_WRITES.with_traceback(None)
        writes.groups[_LAST] = GroupWrites(put={b"": msgspec.msgpack.encode(writes.position)})
        steps = self._apply(writes)
        if len(payload) > _ONE_STEP_BYTES or any(one.clear for one in writes.groups.values()):
            return steps
        finish(steps)
        return b"", ()

    def _apply(self, writes: Writes) -> Steps[tuple[list[bytes], Delta]]:
        pace, change = Pace(), self._change
        for name, group in writes.groups.items():
            prefix = name.encode() + b"\0"
            for key in chain(self.groups.get(name, ()), group.delete) if group.clear else group.delete:
                change(BUCKET, prefix + key, None)
                if pace.add():
                    yield
            for key, value in group.put.items():
                change(BUCKET, prefix + key, value)
                if pace.add():
                    yield
        for name, group in writes.groups.items():
            self._store(name, group)
        self.last = writes.position
        return [], ()

    def _store(self, name: str, writes: GroupWrites) -> None:
        rows = None if writes.clear else self.groups.get(name)
        if rows is None:
            rows = {}
        elif self._snapshots and any(one.get(name) is rows for one in self._snapshots.values()):
            rows = rows.copy()
        for key in writes.delete:
            rows.pop(key, None)
        rows.update(writes.put)
        if rows:
            self.groups[name] = rows
        else:
            self.groups.pop(name, None)

    @contextmanager
    def snapshot(self) -> Iterator[dict[str, Group]]:
        """Yield the groups as they are now. Meanwhile, an entry copies a group before it changes it."""
        key = object()
        self._snapshots[key] = groups = self.groups.copy()
        try:
            yield groups
        finally:
            del self._snapshots[key]

    # ---- persistence

    def load(self, key: bytes, value: bytes) -> None:
        """Load one backend row."""
        name, _, row = key.partition(b"\0")
        self.groups.setdefault(name.decode(), {})[row] = value

    def finish_loading(self) -> None:
        """Restore the order of the rows. Call this after the last ``load``."""
        for name, rows in self.groups.items():
            self.groups[name] = dict(sorted(rows.items(), key=itemgetter(1)))
        if _LAST in self.groups:
            self.last = msgspec.msgpack.decode(self.groups[_LAST][b""], type=Position)

    def rows(self) -> list[tuple[bytes, bytes]]:
        """Return the backend rows, sorted."""
        groups = ((name.encode() + b"\0", rows) for name, rows in self.groups.items())
        return sorted((prefix + key, value) for prefix, rows in groups for key, value in rows.items())
