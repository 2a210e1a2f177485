"""Copy all state of an object into plain values, so that two ways of reaching a state can be compared.

``dump`` follows every attribute. New state, including an index or a cache, is therefore compared without a
change here. An attribute in which correct members may differ fails every run until it has a row in ``LOCAL``
or ``VIEWS``. The order of a mapping is not compared. A large value becomes a ``Digest``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import FunctionType, MethodType, NoneType
from typing import Any, Final

import msgspec

from tercet.core.apply_version import ApplyVersion
from tercet.core.auth.store import AuthStore
from tercet.core.auth.values import READ
from tercet.core.group import Group
from tercet.core.lease.commands import LeaseCommands
from tercet.core.lease.lessor import Lessor
from tercet.core.machine import Machine
from tercet.core.machine_rows import MachineRows
from tercet.core.members import Members
from tercet.core.mvcc.chunk_map import ChunkInfo
from tercet.core.mvcc.record import Record
from tercet.core.mvcc.store import Store
from tercet.core.v2.store import V2Store
from tercet.core.v2.tree import Tree
from tercet.core.v2.values import Event, Node
from tercet.net.statemachine.calls.sessions import Sessions, _Session

from .digests import SMALL_MAX, digest_of, small_or_digest

#: The attributes that are not compared.
LOCAL: Final[dict[type, tuple[str, ...]]] = {
    Machine: (
        "counters", "captures",  # for this member's metrics and corruption check
        "changes", "_earlier", "purging",  # work for the committer
        "_handlers",  # code
    ),
    Store: (
        "fresh", "dropped", "purged", "_purge_horizon", "_purged_keys",  # work for the committer
        "_pins", "_counts",  # of this member's reads
        "value_cache",  # the view of ``_histories`` reads through it
    ),
    MachineRows: ("observed_writes",),  # queues for this member's table feeds
    Lessor: ("_granted", "_removed"),  # queues for the lease expirer
    LeaseCommands: ("_store", "_lessor", "_counters"),  # references to other parts of the machine
    ApplyVersion: ("_members",),  # likewise
    Members: ("version",),  # counts the changes since the start
    AuthStore: ("_token_events",),  # a queue; ``state.StateChecker`` compares the resulting tokens
    V2Store: (
        "counters", "auth_changes",  # since the start
        "last_event", "unpublished",  # for this member's clients
        "_saved_index", "_history", "_earlier_rows",  # work for the committer
    ),
    Tree: ("touched", "deleted"),  # work for the committer
    Sessions: ("_rows", "_last_expiry_check", "_cached_row", "_cached_outcomes"),  # source, rate limit, cache
    _Session: ("user",),  # a reference to its owner
}  # fmt: skip


def _records(store: Store) -> dict[tuple[bytes, int, int], Record]:
    """Return the records that are not compacted, by key and position, with their values."""
    records = list(store.records())
    return {
        (record.key, record.mod_revision, record.sub): msgspec.structs.replace(
            record, data=data if len(data) <= SMALL_MAX else digest_of(data, len(record.key))
        )
        for record, data in zip(records, store.data_of_all(records), strict=True)
    }


def _rows(rows: Group) -> dict[object, object]:
    values: dict[object, object] = {key: small_or_digest(value) for key, value in rows.scan()}
    return {**values, ".count": len(rows), ".size": rows.size}


def _v2_node(node: Node | None) -> Node | None:
    if node is None or node.value is None or len(node.value) <= SMALL_MAX:
        return node
    return msgspec.structs.replace(node, value=small_or_digest(node.value))


def _v2_events(v2: V2Store) -> list[Event]:
    return [
        msgspec.structs.replace(event, node=_v2_node(event.node), previous=_v2_node(event.previous))
        for event in v2.events_from(v2.oldest_watchable_index)
    ]


def _key_index(store: Store) -> dict[str, list[bytes]]:
    """Return the live keys, and any deleted key that only the index or only the histories have."""
    unmatched = store._histories.keys() ^ store._keys.known(b"", None)
    return {"live": list(store._keys.live(b"", None, 0)), "unmatched": sorted(unmatched)}


def _changed_keys(store: Store) -> dict[int, tuple[bytes, ...]]:
    revisions = range(max(2, store.compacted), store._changes.end)
    return {revision: store._changes.keys_at(revision) for revision in revisions}


def _permissions(auth: AuthStore) -> object:
    """Fill the cache of permissions, as a request of each user would, and return it."""
    for user in auth.users:
        auth.permits(user, b"\0", b"", READ)
    return dump({user: ranges for user, ranges in auth._coverage.items() if not auth.is_root(user)})


#: Attributes whose representation depends on a member's past, each with a function that copies its meaning.
VIEWS: Final[dict[tuple[type, str], Callable[[Any], object]]] = {
    (Store, "_histories"): _records,
    (Store, "_keys"): _key_index,
    (Store, "_changes"): _changed_keys,
    (ChunkInfo, "gone"): lambda chunk: sorted(chunk.gone or ()),
    (AuthStore, "_coverage"): _permissions,
    (V2Store, "events"): _v2_events,
    (Sessions, "_users"): lambda index: {
        name: dump(user) for name, user in index._users.items() if user.sessions
    },
    (_Session, "result_rows"): lambda session: dump(sorted(session.result_rows)),
}


def dump(value: object) -> Any:
    """Return a copy that later changes do not affect. An object becomes a dict with keys such as ".name".

    A ``Machine`` must be between two entries.

    Raises:
        Corruption, OSError: The value of a key cannot be read from the backend.
        TypeError: The state has an object whose attributes are not visible.
    """
    kind: type = type(value)
    return _copier(kind)(value)


@cache
def _copier(kind: type) -> Callable[[Any], object]:
    """Return the function that dumps the values of a type. It keeps small immutable ones, and omits code."""
    if kind in (bytes, str):
        return small_or_digest
    if kind is Node:
        return _v2_node
    is_frozen = issubclass(kind, msgspec.Struct) and kind.__struct_config__.frozen
    if is_frozen or issubclass(kind, int | float | str | bytes | NoneType):
        return lambda value: value
    if issubclass(kind, FunctionType | MethodType | partial):
        return lambda _: None
    if kind is Group:
        return _rows
    if issubclass(kind, Mapping):
        return lambda mapping: {key: dump(value) for key, value in mapping.items()}
    if issubclass(kind, set | frozenset):
        return frozenset
    if issubclass(kind, list | tuple | deque):
        return lambda values: list(map(dump, values))
    slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
    if not slots and not kind.__dictoffset__:
        raise TypeError(f"cannot compare a {kind.__name__}: add its attribute to state_dump.VIEWS or LOCAL")
    return partial(_attributes, slots)


def _attributes(slots: list[str], value: object) -> dict[str, object]:
    """Dump an object's attributes, except those in ``LOCAL``. One in ``VIEWS`` is copied by its function."""
    kind = type(value)
    attributes = {}
    for name in (*slots, *getattr(value, "__dict__", ())):
        if name not in LOCAL.get(kind, ()):
            view = VIEWS.get((kind, name))
            attributes[f".{name}"] = view(value) if view else dump(getattr(value, name))
    return attributes
