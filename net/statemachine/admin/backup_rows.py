"""Read the state machines of a backup in the current ``layout``, whichever build has saved it.

Format 4 has two layouts. In the earlier one, a schema ends with ``stored`` or ``past_conversions``, and lacks
``events`` and ``commands``. The shapes of events are in a group of their own, and two indexes are missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from heapq import merge
from typing import Final

import msgspec
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.schema import Entries
from tercet.core.etcd.snapshot import Import
from tercet.core.group import Group
from tercet.core.machine_rows import ALL_MACHINES, EVENT_FLOORS, backend_key
from tercet.core.revision_raise import TARGET_MAX

from ...values.shape import Shape
from ..evolution.schema import Schema
from ..rows.event_log import highest_number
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
from .operations import Operation

_EVENT_TYPES: Final = "/event-types"
_EARLY_SCHEMA_FIELDS: Final = 6


def machine_rows_of(backup: Import) -> Iterable[tuple[bytes, bytes]]:
    """Return the backend rows of the state machines, sorted by key. Raises ``DamagedDatabase``."""
    if backup.versions.format != 4:
        return backup.machines()
    groups = defaultdict[str, Group](Group)
    try:
        for row_key, value in backup.machines():
            name, _, key = row_key.partition(b"\0")
            groups[name.decode()].put(key, value)
        rows = PendingRows(groups)
        _convert_early_layout(rows)
    except (msgspec.MsgspecError, UnicodeDecodeError, KeyError) as problem:
        raise DamagedDatabase(f"the state machines in the snapshot are damaged: {problem}") from None
    return ((f"{name}\0".encode() + key, value) for name in sorted(rows) for key, value in rows[name].items())


def rows_with_bumped_events(backup: Import, bump: int) -> Entries:
    """Return the backend rows of the state machines, with a floor that skips ``bump`` event numbers."""
    numbered = defaultdict[str, Group](Group)  # the rows that can have the highest number
    for row_key, value in backup.machines():
        name, _, key = row_key.partition(b"\0")
        if name == EVENT_FLOORS.encode():
            numbered[EVENT_FLOORS].put(key, value)
        elif name.endswith(EVENTS.encode()):
            numbered[name.decode()] = Group({key: b""})  # the rows are sorted, so the newest remains
    floor_key = backend_key(EVENT_FLOORS, ALL_MACHINES)
    floor_row = encode(min(highest_number(numbered) + bump, TARGET_MAX))

    def entries() -> Iterable[tuple[bytes, bytes]]:
        others = (row for row in backup.machines() if row[0] != floor_key)
        return merge(others, [(floor_key, floor_row)])

    return entries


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
