"""Describe how two replicated states differ, by naming the keys, leases and other rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from tercet.core.mvcc.record import Record, value_of
from tercet.core.serialize import State

__all__ = ["describe_difference", "describe_rows"]

_ROWS_SHOWN: Final = 3
_CHARACTERS_MAX: Final = 160
_SCALARS: Final = (
    "revision", "compacted", "alarms", "removed", "cluster_version", "downgrade", "apply_version",
    "applied_index", "applied_term",
)  # fmt: skip


def describe_difference(snapshots: Mapping[str, bytes]) -> str:
    """Return the first differences between the results of ``Machine.snapshot``, given by location."""
    states = {where: msgspec.msgpack.decode(data, type=State) for where, data in snapshots.items()}
    return describe_rows({where: dict(_rows(state)) for where, state in states.items()})


def describe_rows(states: Mapping[str, Mapping[str, str]]) -> str:
    """Return the first rows that differ, as in "lease 5 is TTL 9 on n1 and n2, but absent on n3", or "".

    Args:
        states: For each location, the description of each row by the row's name.
    """
    differences = []
    for row in dict.fromkeys(row for rows in states.values() for row in rows):
        locations: dict[str, list[str]] = {}
        for where, rows in states.items():
            locations.setdefault(rows.get(row, "absent"), []).append(where)
        if len(locations) > 1:
            values = (f"{_short(value)} on {' and '.join(names)}" for value, names in locations.items())
            differences.append(f"{row} is {', but '.join(values)}")
    more = len(differences) - _ROWS_SHOWN
    return "; ".join([*differences[:_ROWS_SHOWN], *([f"{more} more differences"] if more > 0 else [])])


def _rows(state: State) -> Iterator[tuple[str, str]]:
    """Yield the name and description of each row, those that users know best first."""
    for lease in state.leases:
        keys = [_text(key) for key in lease.keys]
        yield f"lease {lease.id:x}", f"(TTL {lease.ttl} s, checkpoint {lease.remaining} s, keys {keys})"
    for record in sorted(state.records, key=lambda record: (record.mod_revision, record.sub)):
        yield f"key {_text(record.key)!r} at revision {record.mod_revision}", _record(record)
    for bucket, key, value in (*state.auth, *(("state machine", *row) for row in state.custom)):
        yield f"{bucket} row {_text(key)!r}", repr(value)
    yield from ((f"member {member.id:x}", repr(member)) for member in state.members)
    yield from ((f"v2 key {node.key!r}", repr(node)) for node in (*state.v2.nodes, *state.v2.secrets))
    yield "the v2 index", f"{state.v2.index} (history from {state.v2.known_from})"
    yield from ((f"v2 event {number}", repr(event)) for number, event in enumerate(state.v2.events))
    yield from ((f"the field {name!r}", repr(getattr(state, name))) for name in _SCALARS)


def _record(record: Record) -> str:
    if not record.version:
        return "deleted"
    lease = f", lease {record.lease:x}" if record.lease else ""
    value = _text(value_of(record.data or b""))
    return f"(version {record.version}, created at {record.create_revision}{lease}, value {value!r})"


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def _short(text: str) -> str:
    return text if len(text) <= _CHARACTERS_MAX else f"{text[:_CHARACTERS_MAX]}..."
