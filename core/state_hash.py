"""Hashes of the replicated state at one log index, for the corruption check
(``net.background.corruption_check``).

Only the key-value store has a history that members can compare by revision (``mvcc.hashing``). Everything
else must be compared at the same log index. A ``CAPTURE_STATE`` entry marks that index. A member that applies
it copies references to its immutable rows, in steps, and changes nothing. It hashes the copy later, also in
steps, while it applies further entries.

The hash of a component is the sum of its rows' BLAKE2b hashes modulo 2**64. It therefore needs no sorting and
does not depend on the order of a dict, which differs between a member that applied the whole log and one that
loaded a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from .alarms import Alarm
from .apply_version import ApplyVersion
from .auth.store import AuthStore
from .auth.values import User, encode_role
from .command import Handled
from .incarnation import Incarnation
from .lease.lessor import Lessor
from .machine_rows import MachineRows
from .members import Members, MemberView
from .mvcc.incremental import PAGE_BYTES, PAGE_KEYS, Steps, run_first_step
from .mvcc.record import Delta
from .mvcc.store import Store
from .v2.store import V2Store
from .versions import Versions

#: Captures that a member keeps until they are requested; one more evicts the oldest.
CAPTURES_MAX: Final = 8
#: Copying a reference is much cheaper than visiting a key, so one step copies this many pages.
_PAGES_PER_STEP: Final = 10

_Page: TypeAlias = dict[Any, Any]
#: Turns a row's key and value into the name of its component and the bytes to hash.
_Encoder: TypeAlias = Callable[[Any, Any], tuple[str, bytes]]

_pack: Final = msgspec.msgpack.Encoder().encode


class _State(Protocol):
    """The attributes of ``core.machine.Machine`` that this module hashes."""

    applied_index: int
    store: Store
    lessor: Lessor
    alarms: tuple[Alarm, ...]
    members: Members
    incarnation: Incarnation
    auth: AuthStore
    versions: Versions
    apply_version: ApplyVersion
    v2: V2Store
    custom: MachineRows


class ComponentHash(msgspec.Struct, frozen=True, array_like=True):
    """The hash of one component. Two members' values are comparable only if their layouts are equal."""

    value: int  # unsigned, 64 bits
    layout: str = ""  # describes what may differ between correct members


class Capture(msgspec.Struct):
    """The state of one member at one log index. Later entries do not affect it."""

    layouts: dict[str, str] = {}  # of every component, including the empty ones
    pages: list[tuple[_Encoder, _Page]] = []


class _Source(msgspec.Struct):
    """A collection of rows, and the layouts of the components that they belong to."""

    layouts: dict[str, str]
    rows: Iterable[tuple[Any, Any]]  # unique keys; keys and values are immutable
    encode: _Encoder


class Captures:
    """The captures of one member that have not been requested yet. They are not part of the state."""

    def __init__(self) -> None:
        self.pending: dict[int, Capture] = {}  # by log index, oldest first

    def handle(self, machine: _State, payload: bytes) -> Handled:
        """Apply a ``CAPTURE_STATE`` entry. The response is its log index in 8 bytes, big-endian."""
        result = run_first_step(self._capture(machine, machine.applied_index))
        if not isinstance(result, tuple):  # a large state needs further steps
            return result
        (body,), delta = result  # the response has a single part
        return body, delta

    def _capture(self, machine: _State, index: int) -> Steps[tuple[list[bytes], Delta]]:
        """Copy the rows into ``pending[index]`` in steps, and return the response with no events."""
        capture = Capture()
        rows_in_step = 0
        for source in _sources(machine):
            capture.layouts |= source.layouts
            rows = iter(source.rows)
            while page := dict(islice(rows, PAGE_KEYS)):
                capture.pages.append((source.encode, page))
                rows_in_step += len(page)
                if rows_in_step >= _PAGES_PER_STEP * PAGE_KEYS:
                    rows_in_step = 0
                    yield
        self.pending[index] = capture
        if len(self.pending) > CAPTURES_MAX:
            del self.pending[min(self.pending)]
        return [index.to_bytes(8, "big")], ()


def hash_capture(capture: Capture) -> Steps[dict[str, ComponentHash]]:
    """Return the hash of each component by name. This consumes the capture.

    One step hashes at most ``PAGE_KEYS`` rows and about ``PAGE_BYTES`` bytes, or one larger row.
    """
    sum_by_component = dict.fromkeys(capture.layouts, 0)
    rows_in_step = 0
    bytes_in_step = 0
    while capture.pages:
        encode, page = capture.pages.pop()
        for key, value in page.items():
            name, data = encode(key, value)
            sum_by_component[name] += int.from_bytes(blake2b(data, digest_size=8).digest(), "big")
            bytes_in_step += len(data)
            rows_in_step += 1
            if rows_in_step >= PAGE_KEYS or bytes_in_step >= PAGE_BYTES:
                rows_in_step = 0
                bytes_in_step = 0
                yield
    return {
        name: ComponentHash(total % 2**64, capture.layouts[name]) for name, total in sum_by_component.items()
    }


def _sources(machine: _State) -> Iterator[_Source]:
    """Yield all replicated state except the records of the key-value store.

    A row is a key and a value. Values that have no key of their own are keyed by their position.
    """
    store = machine.store
    auth = machine.auth
    v2 = machine.v2
    custom = machine.custom
    yield _component("revision", enumerate((store.revision, store.compacted)))
    # The record of a key names its lease, so the hash of the keys covers which keys are attached.
    yield _component(
        "leases", ((lease.id, (lease.ttl, lease.remaining, len(lease.keys))) for lease in machine.lessor)
    )
    yield _component("alarms", enumerate(machine.alarms))
    yield _component("versions", enumerate((machine.versions.cluster, machine.versions.downgrade)))
    yield _component("apply version", enumerate((machine.apply_version.active,)))
    yield _component("incarnation", enumerate((machine.incarnation.id,)))
    yield _component("members", enumerate(machine.members.all()), _without_initial_name)
    reasons = machine.members.removal_reasons
    yield _component("removed members", ((key, reasons.get(key)) for key in machine.members.removed))
    yield _component("auth", enumerate((auth.enabled, auth.revision)))
    yield _component("auth users", auth.users.items(), _without_password)
    yield _component("auth roles", auth.roles.items(), encode_role)
    yield _component("v2 index", enumerate((v2.index,)))
    yield _component("v2 keys", v2.tree.nodes.items())
    yield _component("v2 auth", v2.secrets.nodes.items())
    # Members that migrated from etcd data directories start their event histories at different indexes.
    oldest_index = v2.oldest_watchable_index
    yield _component(
        "v2 events", enumerate(v2.events_from(oldest_index)), layout=f"from index {oldest_index}"
    )
    yield _component("state machine groups", dict.fromkeys(custom.groups).items())
    for name, rows in custom.groups.items():
        yield _component(f"state machine {name}", rows.items())


def _without_initial_name(member: MemberView) -> MemberView:
    """Drop the name until the member has published it. Until then, it is from the local --initial-cluster."""
    return member if member.client_urls else msgspec.structs.replace(member, name="")


def _without_password(user: User) -> User:
    """Drop the password hash, which differs between correct members if their data came from etcd 3.4.

    etcd 3.4 salts a password separately on each member. The auth revision still covers a missed change.
    """
    return msgspec.structs.replace(user, password=b"")


def _component(
    name: str, rows: Iterable[tuple[Any, Any]], convert: Callable[[Any], Any] | None = None, layout: str = ""
) -> _Source:
    """Describe one component. ``convert`` turns each value into the part that members must share."""

    def encode(key: Any, value: Any) -> tuple[str, bytes]:
        return name, _pack((key, value if convert is None else convert(value)))

    return _Source({name: layout}, rows, encode)
