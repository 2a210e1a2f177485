"""Read the state machines of a backup in the current ``layout``, whichever build has saved it.

Format 4 has two layouts. In the earlier one, a schema ends with ``stored`` or ``past_conversions``, and lacks
``events`` and ``commands``. The shapes of events are in a group of their own, and two indexes are missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.snapshot import Import
from tercet.core.group import Group

from ..evolution.schema import Schema
from ..rows.layout import (
    EVENTS,
    NEWEST_EVENTS,
    OPERATIONS,
    SCHEMAS,
    TIMER_COUNTS,
    TIMERS,
    Event,
    PendingRows,
    Timer,
    short_key,
)
from ..rows.timers import TimerQueue
from ..values.shape import Shape
from .operations import Operation

_EVENT_TYPES: Final = "/event-types"
_EARLY_SCHEMA_FIELDS: Final = 6


def machine_rows_of(backup: Import) -> Iterable[tuple[bytes, bytes]]:
    """Return the backend rows of the state machines, sorted by key. Raises ``DamagedDatabase``."""
    if backup.versions.format != 4:
        return backup.machines()
    groups = defaultdict[str, Group](Group)
    try:
        for backend_key, value in backup.machines():
            name, _, key = backend_key.partition(b"\0")
            groups[name.decode()].put(key, value)
        rows = PendingRows(groups)
        _convert_early_layout(rows)
    except (msgspec.MsgspecError, UnicodeDecodeError, KeyError) as problem:
        raise DamagedDatabase(f"the state machines in the snapshot are damaged: {problem}") from None
    return ((f"{name}\0".encode() + key, value) for name in sorted(rows) for key, value in rows[name].items())


def _convert_early_layout(rows: PendingRows) -> None:
    """Convert the rows in place. This does not change those of the later layout."""
    for key, data in list(rows[SCHEMAS].items()):
        rows.write(SCHEMAS, key, _converted_schema(rows, data, [key.decode()]))
    for key, data in list(rows[OPERATIONS].items()):
        operation = decode(data, type=Operation)
        if operation.schema:  # during a renaming, the rows are under both names
            schema = _converted_schema(rows, operation.schema, [key.decode(), operation.other])
            rows.write(OPERATIONS, key, encode(replace(operation, schema=schema)))
    for name in list(rows):
        if name.endswith(_EVENT_TYPES):
            rows.write(name, None, None)


def _converted_schema(rows: PendingRows, data: bytes, machines: list[str]) -> bytes:
    """Return a schema in the current layout, and add the missing indexes of the ``machines`` that have it."""
    fields = decode(data, type=list[msgspec.Raw])
    if len(fields) > _EARLY_SCHEMA_FIELDS:
        return data
    events = {}
    for machine in machines:
        _build_indexes(rows, machine)
        for shape in rows[machine + _EVENT_TYPES].values():
            events[decode(shape, type=dict)["name"]] = decode(shape, type=Shape)
    # The parameters of commands were not stored. The first class that is deployed supplies them.
    schema = decode(encode([*fields[:4], events, {}, *fields[4:]]), type=Schema)
    return encode(replace(schema, stored_events=events))


def _build_indexes(rows: PendingRows, machine: str) -> None:
    """Write the number of the newest event of each class, and the number of timers of each command."""
    for data in rows[machine + EVENTS].values():
        event = decode(data, type=Event)
        rows.write(machine + NEWEST_EVENTS, short_key(event.type.encode()), encode(event.number))
    if not rows[machine + TIMER_COUNTS]:  # the source of a renaming may be visited twice
        queue = TimerQueue(rows, machine)
        for data in rows.pop(machine + TIMERS, Group()).values():
            queue.put(decode(data, type=Timer))
