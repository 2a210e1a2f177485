"""Describe stored state machines without their classes, one page at a time. No user code runs.

A page token names the last element of a page, not an offset, so concurrent commands do not make a reader skip
or repeat an element that they do not move.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from tercet.core.machine_rows import Group
from tercet.core.mvcc.incremental import Pace, Steps
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from .codec import encode
from .conversion import split_stamp
from .layout import EVENTS, SCHEMAS, TIMERS, Event, Timer, event_key, last_number, stored_time
from .operations import require_stored
from .preview import preview, preview_json, shorten
from .rewrite import position_of, rows_of
from .schema import Schema
from .shape import TABLE
from .subscriptions import SUBSCRIPTIONS, positions
from .table_keys import decode_key

__all__ = ["LIMIT_DEFAULT", "LIMIT_MAX", "RESPONSE_BYTES", "Summary", "inspect", "summarize"]

#: Elements per page.
LIMIT_DEFAULT, LIMIT_MAX = 100, 1000
#: A page ends with the element that exceeds this size.
RESPONSE_BYTES: Final = 512 << 10
_LAST_MS: Final = 253_402_300_799_999  # the end of the year 9999

_Groups: TypeAlias = Mapping[str, Group]
#: Elements with their page tokens. None ends a step.
_Elements: TypeAlias = Iterator[tuple[str, Any] | None]

_EMPTY: Final = Group()
_timer: Final = msgspec.msgpack.Decoder(Timer).decode


class Summary(NamedTuple):
    """A stored state machine. ``rows`` and ``size``, in bytes, cover its fields, timers and events."""

    name: str
    version: int
    rows: int
    size: int


def summarize(backend_rows: Iterable[tuple[bytes, bytes]]) -> list[Summary]:
    """Return the state machines in the rows of a backend or a snapshot file, sorted by name."""
    rows, sizes, schemas = Counter[str](), Counter[str](), {}
    for backend_key, value in backend_rows:
        prefix, _, key = backend_key.partition(b"\0")
        group = prefix.decode()
        rows[group] += 1
        sizes[group] += len(key) + len(value)
        if group == SCHEMAS:
            schemas[key.decode()] = msgspec.msgpack.decode(value, type=Schema)
    found = []
    for name, schema in sorted(schemas.items()):
        groups = _groups_of(name, schema)
        found.append(
            Summary(name, schema.version, sum(rows[g] for g in groups), sum(sizes[g] for g in groups))
        )
    return found


def _groups_of(machine: str, schema: Schema) -> list[str]:
    tables = [f"{machine}.{one.row}" for one in schema.stored.values() if one.shape.kind == TABLE]
    return [machine, machine + TIMERS, machine + EVENTS, *tables]


def inspect(groups: _Groups, request: rpc.InspectRequest) -> Steps[rpc.InspectResponse]:
    """Return the response to an ``Inspect`` request. ``groups`` must not change between the steps.

    Raises:
        RpcRejected: NOT_FOUND for an unknown state machine or field, INVALID_ARGUMENT, or the error of
            an unfinished import, renaming or deletion.
    """
    machine = request.machine
    schema = msgspec.msgpack.decode(require_stored(groups, machine), type=Schema)
    timers, events = groups.get(machine + TIMERS, _EMPTY), groups.get(machine + EVENTS, _EMPTY)
    response = rpc.InspectResponse(version=schema.version, timer_count=len(timers), event_count=len(events))
    limit = min(request.limit or LIMIT_DEFAULT, LIMIT_MAX)
    if request.part not in request.Part.values() or (request.field and request.part != request.FIELDS):
        raise RpcRejected(Status.INVALID_ARGUMENT, "request either FIELDS, one field, TIMERS or EVENTS")
    fields = sorted(name for name in schema.stored if name[0] != "/")
    if request.field and request.field not in fields:
        raise _not_found(f"{machine} has no field {request.field[:100]!r}", fields)

    page: Any
    if request.part == request.TIMERS:
        page, elements = response.timers, _timers(timers, stored_time(groups).shift, request.after, limit + 1)
    elif request.part == request.EVENTS:
        page, elements = response.events, _events(events, request.after)
    elif request.field and schema.stored[request.field].shape.kind == TABLE:
        response.fields.append(_field(groups, machine, schema, request.field))
        page, elements = (
            response.items,
            _items(groups.get(rows_of(machine, schema, request.field)[0], _EMPTY), request.after),
        )
    else:
        names = [request.field] if request.field else fields
        page = response.fields
        elements = ((name, _field(groups, machine, schema, name)) for name in names if name > request.after)
        if not request.field:
            subscriptions = positions(groups.get(machine + SUBSCRIPTIONS, _EMPTY))
            for position, name in sorted(subscriptions, key=lambda one: one[1]):
                response.subscriptions.add(name=name, position=position, lag=last_number(events) - position)
            stored = [groups.get(name, _EMPTY) for name in _groups_of(machine, schema)]
            response.rows, response.size = sum(map(len, stored)), sum(one.size for one in stored)
            response.rewrites.extend(_rewrites(groups, machine, schema))
    response.next = yield from _fill(page, elements, limit)
    return response


def _not_found(text: str, available: Iterable[str]) -> RpcRejected:
    return RpcRejected(Status.NOT_FOUND, f"{text}; available: {', '.join(available) or 'none'}")


def _fill(page: Any, elements: _Elements, limit: int) -> Steps[str]:
    """Append elements to a repeated field. Return the token of the next page; "" if there is none."""
    pace, size, last = Pace(), 0, ""
    for element in elements:
        if element is None:
            yield
            continue
        if len(page) == limit or size > RESPONSE_BYTES:
            return last
        last, message = element
        page.append(message)
        size += message.ByteSize()
        if pace.add(message.ByteSize()):  # a preview takes about as long per byte as a read per key
            yield
    return ""


def _field(groups: _Groups, machine: str, schema: Schema, name: str) -> rpc.InspectedField:
    (group, row), is_hidden = rows_of(machine, schema, name), name not in schema.fields
    rows = groups.get(group, _EMPTY)
    if row is None:
        return rpc.InspectedField(name=name, is_table=True, item_count=len(rows), is_hidden=is_hidden)
    value, is_cut = preview(split_stamp(rows.get(row, b""))[1])
    return rpc.InspectedField(name=name, value=value, is_cut=is_cut, is_hidden=is_hidden)


def _rewrites(groups: _Groups, machine: str, schema: Schema) -> Iterator[rpc.InspectedRewrite]:
    for name, stored in sorted(schema.stored.items()):
        if stored.steps:
            (group, row), position = rows_of(machine, schema, name), position_of(groups, machine, name)
            total = 1 if row else len(groups.get(group, ()))
            yield rpc.InspectedRewrite(
                name=name, visited=min(position.visited, total), total=total, failed=position.failed,
                error=position.error,
            )  # fmt: skip


def _items(rows: Group, after: str) -> _Elements:
    try:
        last = bytes.fromhex(after)
    except ValueError:
        raise _invalid_token(after) from None
    pace = Pace()
    for row_key, row in rows.scan(last + b"\0"):
        (key, is_key_cut), (value, is_cut) = (
            preview(encode(decode_key(row_key))),
            preview(split_stamp(row)[1]),
        )
        yield row_key.hex(), rpc.InspectedItem(key=key, value=value, is_cut=is_cut or is_key_cut)
        if pace.add(size=len(row)):
            yield None


def _timers(rows: Group, shift: float, after: str, count: int) -> _Elements:
    """Yield the ``count`` earliest timers. This scans all of them, because suspended ones have no index."""
    due, _, key = after.partition("/")
    try:
        start = (float(due), bytes.fromhex(key)) if after else None
    except ValueError:
        raise _invalid_token(after) from None
    earliest: list[tuple[float, bytes]] = []
    pace = Pace()
    for row_key, row in rows.items():
        rank = _timer(row).due, row_key
        if start is None or rank > start:
            earliest.append(rank)
        if pace.add(size=len(row)):
            earliest = sorted(earliest)[:count]
            yield None
    for _, row_key in sorted(earliest)[:count]:
        timer = _timer(rows[row_key])
        name, (arguments, is_cut) = shorten(timer.name), preview_json(timer.arguments)
        yield f"{timer.due!r}/{row_key.hex()}", rpc.InspectedTimer(
            name=name, due_unix_ms=round(min((timer.due - shift) * 1000, _LAST_MS)), method=timer.method,
            arguments=arguments, is_cut=is_cut or name != timer.name, failures=timer.failures,
            error=timer.error, is_suspended=timer.is_suspended,
        )  # fmt: skip


def _events(rows: Group, after: str) -> _Elements:
    for _, row in rows.scan(stop=event_key(_number(after)) if after else None, reverse=True):
        event = msgspec.msgpack.decode(row, type=Event)
        yield str(event.number), rpc.InspectedEvent(number=event.number, type=event.type, data=event.data)


def _number(token: str) -> int:
    if token and not (token.isascii() and token.isdigit() and len(token) < 20):
        raise _invalid_token(token)
    return int(token or 0)


def _invalid_token(token: str) -> RpcRejected:
    text = f"invalid page token {token[:100]!r}: pass the one that the previous page returned"
    return RpcRejected(Status.INVALID_ARGUMENT, text)
