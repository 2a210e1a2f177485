"""The replicated state of user state machines: named groups of rows of bytes.

The leader runs a command once, and Raft replicates the rows that it changed (``net.statemachine``). Applying
such an entry only stores and deletes bytes. It runs no user code and decodes no user type, so a member needs
neither the class nor the Python version of the leader. Redis (since 7.0) and CockroachDB do the same.

Writes are valid only for the state from which they were computed. An entry therefore names that state: the
entry before it, its term, and the revision of the permissions. If any of them differs, it has no effect.
Nor has it if a lock was lost on which one of its commands depends (``Fence``), or if the lease of a
worker that joins has ended or has got another use (``Join``).

A group that has been published in ``MachineRows.groups`` never changes: an entry writes to a copy, which
shares most nodes with it (``core.group``). Any thread can therefore read one while entries are applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Annotated, Final, TypeAlias

import msgspec

from .command import Handled
from .group import Group
from .lease.lessor import Lessor
from .lease.workers import Join
from .mvcc.incremental import Pace, Steps, finish
from .mvcc.record import Delta, Record
from .rpc_errors import STALE_WRITES, undecodable

#: The backend bucket. A key is the name of a group, NUL, and the key of a row.
BUCKET: Final = "machine"
_LAST: Final = "*last"  # the group that holds ``MachineRows.last``
#: The group with the highest event number that a lost state may have used, by the name of the state machine.
EVENT_FLOORS: Final = "*event-floors"
#: The key of the floor that a restore or a recovery sets for all state machines, including future ones.
ALL_MACHINES: Final = b""
#: With the name of its group, the key of a row fits in the 480 bytes that a backend allows.
KEY_BYTES_MAX: Final = 200
_NAME_BYTES_MAX: Final = 256
_ONE_STEP_BYTES: Final = 16 << 10

#: Identifies an entry: the term in which it was evaluated, and a number. Two leaders can use the same number.
Position: TypeAlias = tuple[int, int]
_Key: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX)]


class GroupWrites(msgspec.Struct, array_like=True, gc=False):
    """The changes of one group, applied in the order of the fields."""

    clear: bool = False
    delete: dict[_Key, None] = {}
    put: dict[_Key, bytes] = {}


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The key of a lock, as its holder has created it."""

    key: bytes
    create_revision: int
    lease: int

    def holds(self, latest: Callable[[bytes], Record | None]) -> bool:
        """Return whether the lock is held. ``latest`` is ``Store.latest``."""
        record = latest(self.key)
        if record is None:
            return False
        return record.create_revision == self.create_revision and record.lease == self.lease


class Writes(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The payload of a ``MACHINE_WRITES`` entry."""

    position: Position
    previous: Position
    auth_revision: int  # at which the calls were authorized; 0: auth was disabled
    groups: dict[str, GroupWrites]
    fences: list[Fence] = []
    joins: list[Join] = []  # empty without auth, and until the apply version ``GUARDED_WORKERS`` is active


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


def backend_key(group: str, key: bytes) -> bytes:
    """Return the key under which the backend and a snapshot store a row."""
    return group.encode() + b"\0" + key


class MachineRows:
    """The rows of all user state machines on one member.

    Args:
        change: Records a changed backend row (``Machine.change``).
        delete: Records the deletion of many backend rows (``Machine.delete_rows``).
    """

    def __init__(
        self,
        change: Callable[[str, bytes, bytes | None], None],
        delete: Callable[[str, Iterator[bytes]], None],
    ) -> None:
        #: No group is empty. Each entry replaces this dict, so a reference to it is a snapshot of all rows.
        self.groups: dict[str, Group] = {}
        self.last: Position = (0, 0)  # of the last entry that took effect
        #: For each group that a reader has added: the writes of the entries since. They show a deletion that
        #: an insertion has undone, unlike a comparison of rows. This is not part of the replicated state.
        self.observed_writes: dict[str, list[GroupWrites]] = {}
        self._change = change
        self._record_deletions = delete

    def follows(self, writes: Writes, term: int) -> bool:
        """Return whether ``writes``, in an entry of ``term``, were computed from the current rows."""
        # A deposed leader forwards its unsent proposals to its successor, which appends them in a later term.
        evaluation_term, _ = writes.position
        return evaluation_term == term and writes.previous == self.last

    def apply(
        self, payload: bytes, term: int, auth_revision: int, latest: Callable[[bytes], Record | None],
        lessor: Lessor,
    ) -> Handled:  # fmt: skip
        """Apply an entry of ``term``. A large one takes steps, and readers see no change before the last.

        ``latest`` is ``Store.latest``.

        Raises:
            RpcError: STALE_WRITES, or the payload is malformed. Nothing has changed.
        """
        writes = decode_writes(payload)
        if not self.follows(writes, term) or writes.auth_revision != auth_revision:
            raise STALE_WRITES.fresh()
        if writes.fences and not all(fence.holds(latest) for fence in writes.fences):
            raise STALE_WRITES.fresh()
        if writes.joins and not all(join.is_allowed(lessor, self.groups) for join in writes.joins):
            raise STALE_WRITES.fresh()
        # Store the position in a row, from which ``load`` restores ``last`` after a restart.
        writes.groups[_LAST] = GroupWrites(put={b"": msgspec.msgpack.encode(writes.position)})
        steps = self._write_and_publish(writes)
        # Even a small entry runs in steps if it clears a group. ``Machine`` then withholds the entry's rows
        # until the end, so the backend writes them after it has deleted the old rows of that group.
        if len(payload) > _ONE_STEP_BYTES or any(group.clear for group in writes.groups.values()):
            return steps
        finish(steps)
        return b"", ()

    def _write_and_publish(self, writes: Writes) -> Steps[tuple[list[bytes], Delta]]:
        """Write to copies of the changed groups, and publish them in the last step."""
        pace = Pace()
        record_change = self._change
        groups = self.groups.copy()
        for name, group_writes in writes.groups.items():
            prefix = name.encode() + b"\0"
            old_rows = groups.get(name)
            rows = Group() if old_rows is None or group_writes.clear else old_rows.copy()
            groups[name] = rows
            for key in group_writes.delete:
                rows.discard(key)
                record_change(BUCKET, prefix + key, None)
                if pace.add():
                    yield
            for key, value in group_writes.put.items():
                rows.put(key, value)
                record_change(BUCKET, prefix + key, value)
                if pace.add():
                    yield
            if not rows:
                del groups[name]
        for name, group_writes in writes.groups.items():
            if group_writes.clear and name in self.groups:
                self._record_cleared(name)
            if name in self.observed_writes:
                self.observed_writes[name].append(group_writes)
        self.groups = groups
        self.last = writes.position
        return [], ()

    def _record_cleared(self, name: str) -> None:
        """Record the deletion of all published rows of a group, in constant time."""
        prefix = name.encode() + b"\0"
        row_keys = self.groups[name].releasing_keys()
        self._record_deletions(BUCKET, map(prefix.__add__, row_keys))

    def raise_event_floor(self, floor: int) -> None:
        """Store the floor of ``ALL_MACHINES``, unless it is already as high."""
        floors = self.groups.get(EVENT_FLOORS, Group()).copy()
        stored = floors.get(ALL_MACHINES)
        if floor <= (0 if stored is None else msgspec.msgpack.decode(stored, type=int)):
            return
        row = msgspec.msgpack.encode(floor)
        floors.put(ALL_MACHINES, row)
        self._change(BUCKET, backend_key(EVENT_FLOORS, ALL_MACHINES), row)
        self.groups = {**self.groups, EVENT_FLOORS: floors}

    # ---- persistence

    def load(self, key: bytes, value: bytes) -> None:
        """Load one backend row."""
        prefix, _, row = key.partition(b"\0")
        name = prefix.decode()
        if name not in self.groups:
            self.groups[name] = Group()
        self.groups[name][row] = value
        if name == _LAST:
            self.last = msgspec.msgpack.decode(value, type=Position)

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the backend rows as they are now, sorted."""
        groups = sorted((name.encode() + b"\0", rows) for name, rows in self.groups.items())
        return ((prefix + key, value) for prefix, rows in groups for key, value in rows.scan())
