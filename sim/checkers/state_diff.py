"""Describe how two replicated states differ, by naming the keys, leases and other rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from tercet.core.mvcc.record import Record, make_record
from tercet.core.wire.proto import kv_pb2

from ..common.objects import Component, ObjectId, key_text
from ..common.violation import Discrepancy
from .digests import Digest

#: The keys that lead to a part of a result of ``state_dump.dump``. That of an attribute begins with ".".
_Path: TypeAlias = tuple[Any, ...]

_ROWS_SHOWN: Final = 3
_CHARACTERS_MAX: Final = 160
_CANDIDATES_MAX: Final = 1000  # the differences among which the most specific one is chosen
_ABSENT: Final = object()
#: By the first step of a path: the component that changes this part of the state.
_COMPONENT_OF_ATTRIBUTES: Final = {
    ".lessor": Component.LEASES,
    ".auth": Component.AUTH,
    ".v2": Component.V2,
    ".custom": Component.MACHINES,
    ".sessions": Component.MACHINES,
    ".schemas": Component.MACHINES,
    ".operations": Component.MACHINES,
    ".members": Component.MEMBERSHIP,
    "._alarms": Component.ALARMS,
}


class _Part(NamedTuple):
    """A part of the state: its name for people, and the objects to which it belongs."""

    name: str
    objects: tuple[ObjectId, ...]
    is_derived: bool = False  # an index or a total, which differs whenever its source does


def find_difference(dumps: Mapping[str, object], *root: str) -> Discrepancy | None:
    """Return the most specific difference between results of ``state_dump.dump``, or None if they are equal.

    Args:
        dumps: By location. The last one is the reference.
        root: The path of the dumped object within a ``Machine``, such as ".auth".
    """
    differences = list(islice(_differences(root, list(dumps.values())), _CANDIDATES_MAX))
    if not differences:
        return None
    # Prefer the first difference in a source, because an index or a total differs whenever its source does.
    in_sources = ((path, values) for path, values in differences if not _part_at(path).is_derived)
    path, values = next(in_sources, differences[0])
    part = _part_at(path)
    rows = {
        where: {} if value is _ABSENT else {part.name: _describe_value(value)}
        for where, value in zip(dumps, values, strict=True)
    }
    return Discrepancy(describe_rows(rows), part.objects)


def describe_rows(states: Mapping[str, Mapping[str, str]]) -> str:
    """Return the first rows that differ, as in "lease 5 is TTL 9 on n1 and n2, but absent on n3", or "".

    Args:
        states: For each location, the description of each row by the row's name.
    """
    differences = []
    row_names = dict.fromkeys(row for rows in states.values() for row in rows)
    for row in row_names:
        locations_by_value: dict[str, list[str]] = {}
        for where, rows in states.items():
            locations_by_value.setdefault(rows.get(row, "absent"), []).append(where)
        if len(locations_by_value) > 1:
            values = [
                f"{_short(value)} on {' and '.join(locations)}"
                for value, locations in locations_by_value.items()
            ]
            differences.append(f"{row} is {', but '.join(values)}")
    shown = differences[:_ROWS_SHOWN]
    if len(differences) > _ROWS_SHOWN:
        shown.append(f"{len(differences) - _ROWS_SHOWN} more differences")
    return "; ".join(shown)


def _differences(path: _Path, values: list[Any]) -> Iterator[tuple[_Path, list[object]]]:
    """Yield the path of each innermost part that differs, with its value at each location."""
    if all(value == values[0] for value in values[1:]):
        return
    if all(isinstance(value, list) for value in values):
        values = [dict(enumerate(value)) for value in values]
    if not all(isinstance(value, dict) for value in values):
        yield path, values
        return
    all_keys = dict.fromkeys(key for value in values for key in value)
    for key in all_keys:
        yield from _differences((*path, key), [value.get(key, _ABSENT) for value in values])


def _part_at(path: _Path) -> _Part:
    """Name the part of a ``Machine`` that a path leads to. An unknown path is spelled out."""
    compaction = ObjectId.component(Component.COMPACTION)
    match path:
        case (".store", "._histories", (key, revision, _)):
            name = f"the record of key {key_text(key)!r} at revision {revision}"
            return _Part(name, (ObjectId.key(key), ObjectId.revision(revision)))
        case (".store", ".compacted"):
            return _Part("the compacted revision", (compaction,))
        case (".store", "._changes", revision, *_):
            name = f"the list of keys that revision {revision} has changed"
            return _Part(name, (ObjectId.revision(revision), compaction), is_derived=True)
        case (".lessor", "._leases", lease_id, ".keys", key):
            name = f"the attachment of key {key_text(key)!r} to lease {lease_id}"
            return _Part(name, (ObjectId.lease(lease_id), ObjectId.key(key)))
        case (".lessor", "._leases", lease_id, *rest):
            return _Part(_with_rest(f"lease {lease_id}", rest), (ObjectId.lease(lease_id),))
        case (".auth", ".users", user, *rest):
            return _Part(_with_rest(f"user {user!r}", rest), (ObjectId.user(user),))
        case (".auth", ".roles", role, *rest):
            return _Part(_with_rest(f"role {role!r}", rest), (ObjectId.role(role),))
        case (".auth", "._coverage", user, *rest):
            name = _with_rest(f"the cache of the permissions of user {user!r}", rest)
            return _Part(name, (ObjectId.user(user),), is_derived=True)
        case (".auth", ".enabled"):
            return _Part("whether authentication is enabled", (ObjectId.component(Component.AUTH),))
        case (".v2", ".tree", ".nodes" | ".expirations" as table, key, *_):
            name = f"v2 key {key!r}" if table == ".nodes" else f"the expiration of v2 key {key!r}"
            return _Part(name, (ObjectId.key(key),))
        case (".custom", ".groups", group, bytes(key)):
            return _Part(f"row {group}[{key_text(key)!r}]", (ObjectId.row(group, key), *_machine_of(group)))
        case (".custom", ".groups", group, *rest):
            objects = _machine_of(group) or (ObjectId.component(Component.MACHINES),)
            return _Part(_with_rest(f"the group of rows {group!r}", rest), objects, is_derived=bool(rest))
    component = _COMPONENT_OF_ATTRIBUTES.get(path[0] if path else "", Component.STORAGE)
    return _Part(_path_text(path), (ObjectId.component(component),), is_derived=True)


def _machine_of(group: str) -> tuple[ObjectId, ...]:
    """Return the state machine that owns a group of rows. One that begins with "*" belongs to all."""
    machine, _, _ = group.replace("/", ".").partition(".")
    return () if group.startswith("*") else (ObjectId.machine(machine),)


def _with_rest(name: str, rest: list[Any]) -> str:
    return f"{_path_text(tuple(rest))} of {name}" if rest else name


def _path_text(path: _Path) -> str:
    steps = (key if isinstance(key, str) and key.startswith(".") else f"[{key!r}]" for key in path)
    return "".join(steps).lstrip(".")


def _describe_value(value: object) -> str:
    """Return the text for a part of a dump. A dict whose keys all begin with "." is an object."""
    if isinstance(value, Record):
        if not value.version:
            return "a tombstone"
        data = _value_in(value)
        lease = f", lease {value.lease}" if value.lease else ""
        return f"version {value.version}, created at {value.create_revision}{lease}, value {data!r}"
    if isinstance(value, dict) and all(isinstance(key, str) and key.startswith(".") for key in value):
        return "(" + ", ".join(f"{key[1:]} {field!r}" for key, field in value.items()) + ")"
    return repr(value)


def _value_in(record: Record) -> bytes | Digest:
    """Return the value in a dumped record. The checksum of a large one also covers the other fields."""
    data: bytes | Digest | None = record.data
    if not isinstance(data, Digest):
        return kv_pb2.KeyValue.FromString(data or b"").value
    # Protobuf cannot parse a truncated message. The value follows these fields, its tag and its length.
    fields = make_record(record.key, record.create_revision, record.mod_revision, 0, record.version, b"", 0)
    start = len(fields.data or b"") + 1
    size = 0
    for position, byte in enumerate(data.head[start:]):
        size |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return Digest(size, data.checksum, data.head[start + position + 1 :])
    return data


def _short(text: str) -> str:
    return text if len(text) <= _CHARACTERS_MAX else f"{text[:_CHARACTERS_MAX]}..."
