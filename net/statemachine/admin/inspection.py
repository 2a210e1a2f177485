"""Describe stored state machines without their classes, one page at a time. No user code runs.

A page token names the last element of a page, not an offset, so concurrent commands do not make a reader skip
or repeat an element that they do not move.

The work runs in steps, between which it yields to the event loop. ``Pace.add`` counts work, and returns True
when the current step has done enough.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, cast, get_args

import msgspec

from tercet.core.group import Group
from tercet.core.mvcc.incremental import Pace, Steps
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ...values.codec import encode
from ...values.shape import TABLE
from ...values.unset_fields import json_without_marks
from ..calls.subscriptions import SUBSCRIPTIONS, positions
from ..deployment.rewrite import locate_values, rewrite_position
from ..evolution.conversion import split_stamp
from ..evolution.schema import Schema
from ..jobs.rows import JobState, field_of, part_name
from ..jobs.stored import INCONSISTENT_ROWS, StoredJobs, stored_job_tables
from ..rows.event_log import EventLog
from ..rows.layout import (
    EVENTS,
    SCHEMAS,
    TIMERS,
    Event,
    Time,
    Timer,
    event_key,
    is_field,
    stored_time,
)
from ..rows.table_keys import decode_key
from .job_descriptions import (
    UNIX_MS_MAX,
    add_able_workers,
    describe_group,
    describe_job,
    describe_job_table,
    describe_worker,
    has_own_controls,
)
from .key_selection import ALL_KEYS, KeyRange, prefix_range, row_key_of, search_range
from .operations import require_schema_row
from .preview import preview, preview_json, shorten

#: Elements per page.
LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 1000
#: A page ends with the element that exceeds this size.
RESPONSE_BYTES: Final = 512 << 10
#: A page also ends after this many elements that the request does not select.
SKIPPED_MAX: Final = 10_000
_KEYS_PER_DECODED_ROW: Final = 10  # the work for one job or group, in the unit of ``Pace``
_JOB_TABLE_PARTS: Final = (rpc.InspectRequest.JOBS, rpc.InspectRequest.WORKERS, rpc.InspectRequest.GROUPS)
_EVENT_TOKEN_DIGITS_MAX: Final = 19  # any such number fits in 64 bits

_Groups: TypeAlias = Mapping[str, Group]


class _PageElement(NamedTuple):
    """A field, an item, a job, a worker, a group, a timer or an event in a listing."""

    token: str  # a request with this page token continues after this element
    message: Any  # its protobuf description; None: the request does not select it


class _TimerPosition(NamedTuple):
    """The place of a timer in the listing, which is sorted by these two values."""

    due: float
    row_key: bytes


#: Among the elements of a listing, this asks the reader to let the event loop run.
_PAUSE: Final = None
_Elements: TypeAlias = Iterator[_PageElement | None]  # None is ``_PAUSE``

_NO_ROWS: Final = Group()
_decode_timer: Final = msgspec.msgpack.Decoder(Timer).decode


class Summary(NamedTuple):
    """A stored state machine. ``rows`` and ``size``, in bytes, cover its fields, timers and events."""

    name: str
    version: int
    rows: int
    size: int


def summarize(backend_rows: Iterable[tuple[bytes, bytes]]) -> list[Summary]:
    """Return the state machines in the rows of a backend or a snapshot file, sorted by name."""
    row_counts = Counter[str]()  # by group
    sizes = Counter[str]()  # by group
    schemas = {}
    for backend_key, value in backend_rows:
        # A backend key is the name of a group of rows, a zero byte, and the key within that group.
        prefix, _, key = backend_key.partition(b"\0")
        group = prefix.decode()
        row_counts[group] += 1
        sizes[group] += len(key) + len(value)
        if group == SCHEMAS:
            schemas[key.decode()] = msgspec.msgpack.decode(value, type=Schema)

    summaries = []
    for name, schema in sorted(schemas.items()):
        groups = _group_names_of(name, schema)
        rows = sum(row_counts[group] for group in groups)
        size = sum(sizes[group] for group in groups)
        summaries.append(Summary(name, schema.version, rows, size))
    return summaries


def _group_names_of(machine: str, schema: Schema) -> list[str]:
    """Return the names of the groups that hold the fields, timers and events of a state machine."""
    tables = [f"{machine}.{stored.row}" for stored in schema.stored.values() if stored.shape.kind == TABLE]
    return [machine, machine + TIMERS, machine + EVENTS, *tables]


def inspect(groups: _Groups, request: rpc.InspectRequest) -> Steps[rpc.InspectResponse]:
    """Return the response to an ``Inspect`` request: one page of the part that it names.

    This is a generator that yields to let the event loop run. ``groups`` must not change meanwhile.

    Raises:
        RpcRejected: NOT_FOUND for an unknown state machine or field, INVALID_ARGUMENT, or the error of
            an unfinished import, renaming or deletion. DATA_LOSS if the rows of a job table contradict each
            other.
    """
    machine = request.machine
    schema = msgspec.msgpack.decode(require_schema_row(groups, machine), type=Schema)
    timers = groups.get(machine + TIMERS, _NO_ROWS)
    events = groups.get(machine + EVENTS, _NO_ROWS)
    fields = _field_names(schema)
    _check_request(request, fields)
    key_range = _selected_range(schema, request)
    response = rpc.InspectResponse(version=schema.version, timer_count=len(timers), event_count=len(events))
    limit = min(request.limit or LIMIT_DEFAULT, LIMIT_MAX)

    if request.part == request.TIMERS:
        # One timer beyond the limit shows that there is a next page.
        elements = _timer_elements(
            timers, shift=stored_time(groups).shift, page_token=request.after, count=limit + 1
        )
        response.next = yield from _fill_page(response.timers, elements, limit)
    elif request.part == request.EVENTS:
        elements = _event_elements(events, request.after)
        response.next = yield from _fill_page(response.events, elements, limit)
    elif request.part in _JOB_TABLE_PARTS:
        response.next = yield from _add_job_table_page(response, groups, schema, request, key_range, limit)
    elif request.field:
        response.next = yield from _add_requested_field(response, groups, schema, request, key_range, limit)
    else:
        _add_overview(response, groups, machine, schema)
        elements = _field_elements(groups, machine, schema, fields, request.after)
        response.next = yield from _fill_page(response.fields, elements, limit)
    return response


def read_stored_value(groups: _Groups, machine: str, field: str, key: str) -> bytes:
    """Return the msgpack of the whole value of an ordinary field, an item or a job.

    Args:
        key: As in ``InspectedItem.key``; "" for an ordinary field.

    Raises:
        RpcRejected: As ``inspect`` does, and NOT_FOUND if the table lacks the key.
    """
    schema = msgspec.msgpack.decode(require_schema_row(groups, machine), type=Schema)
    _require_field(machine, field, _field_names(schema))
    stored_name = _stored_name(schema, field)
    group, row_key = locate_values(machine, schema, stored_name)
    if row_key is None:
        row_key = row_key_of(schema.stored[stored_name].shape.parts["key"], field, key)
    elif key:
        raise RpcRejected(Status.INVALID_ARGUMENT, f"{machine}.{field} is not a table, and so has no keys")
    row = groups.get(group, _NO_ROWS).get(row_key)
    if row is None:
        raise RpcRejected(Status.NOT_FOUND, f"{machine}.{field}[{key[:300]}] does not exist")
    _stamp, data = split_stamp(row)
    return bytes(data)


def _field_names(schema: Schema) -> list[str]:
    names = {field_of(name) for name in schema.stored if is_field(name)}
    # An imported schema may have only some parts of a job table.
    return sorted(name for name in names if _stored_name(schema, name) in schema.stored)


def _stored_name(schema: Schema, field: str) -> str:
    """Return the name under which the values of a field are stored. For a job table, it is that of a part."""
    values = part_name(field, "values")
    return values if values in schema.stored and field not in schema.fields else field


def _add_requested_field(
    response: rpc.InspectResponse,
    groups: _Groups,
    schema: Schema,
    request: rpc.InspectRequest,
    key_range: KeyRange,
    limit: int,
) -> Steps[str]:
    """Add the field that ``request`` names to ``response``, and for a table up to ``limit`` of its items.

    Yield to let the event loop run. Return the token of the next page; "" if there is none.
    """
    machine = request.machine
    stored_name = _stored_name(schema, request.field)
    is_table = schema.stored[stored_name].shape.kind == TABLE
    if not is_table:
        # The response is a page of the list of fields, restricted to this one.
        elements = _field_elements(groups, machine, schema, [request.field], request.after)
        return (yield from _fill_page(response.fields, elements, limit))
    # Each response describes the table, and has one page of its items.
    response.fields.append(_describe_field(groups, machine, schema, request.field))
    table_group, _ = locate_values(machine, schema, stored_name)
    rows = groups.get(table_group, _NO_ROWS)
    response.previous = _previous_token(rows, key_range, request.after, limit)
    return (yield from _fill_page(response.items, _item_elements(rows, key_range, request.after), limit))


def _previous_token(rows: Group, key_range: KeyRange, page_token: str, limit: int) -> str:
    """Return the token of the ``limit`` items that end with ``page_token``; "" if no item precedes them."""
    start, stop = key_range
    page_start = _parse_hex_token(page_token) + b"\0"
    earlier_rows = rows.scan(start, min(page_start, stop or page_start), reverse=True)
    row_key, _ = next(islice(earlier_rows, limit, None), (b"", b""))
    return row_key.hex()


def _selected_range(schema: Schema, request: rpc.InspectRequest) -> KeyRange:
    """Return the row keys that a request selects. Raises ``RpcRejected`` if its selection fits no key."""
    if not request.prefix and not request.search:
        return ALL_KEYS
    stored_name = _stored_name(schema, request.field)
    if not request.field or schema.stored[stored_name].shape.kind != TABLE:
        raise RpcRejected(Status.INVALID_ARGUMENT, "a prefix needs a field that is a table")
    shape = schema.stored[stored_name].shape.parts["key"]
    if request.search:
        return search_range(shape, request.field, request.search)
    return prefix_range(shape, request.field, request.prefix)


def _check_request(request: rpc.InspectRequest, fields: list[str]) -> None:
    """Raise ``RpcRejected`` unless a request asks for something that exists.

    With FIELDS it may name one of the stored ``fields``, and with JOBS, WORKERS or GROUPS it must.
    """
    is_valid_part = request.part in request.Part.values()
    has_conflicting_field = request.field and request.part in (request.TIMERS, request.EVENTS)
    if not is_valid_part or has_conflicting_field:
        text = "request either FIELDS, one field, JOBS, WORKERS, GROUPS, TIMERS or EVENTS"
        raise RpcRejected(Status.INVALID_ARGUMENT, text)
    if request.job_group and request.part != request.JOBS:
        raise RpcRejected(Status.INVALID_ARGUMENT, "a group selects only jobs")
    if request.prefix and request.search:
        raise RpcRejected(Status.INVALID_ARGUMENT, "pass either a prefix or a search")
    selects_keys = request.prefix or request.search
    if selects_keys and request.part in (request.WORKERS, request.GROUPS):
        raise RpcRejected(Status.INVALID_ARGUMENT, "a prefix selects only items and jobs")
    if request.job_state:
        if request.job_state not in get_args(JobState):
            states = ", ".join(get_args(JobState))
            text = f"unknown job state {request.job_state[:100]!r}; available: {states}"
            raise RpcRejected(Status.INVALID_ARGUMENT, text)
        if request.part != request.JOBS or selects_keys:
            raise RpcRejected(Status.INVALID_ARGUMENT, "a state selects only jobs, and only without a prefix")
    if request.field or request.part in _JOB_TABLE_PARTS:
        _require_field(request.machine, request.field, fields)


def _require_field(machine: str, field: str, fields: list[str]) -> None:
    if field not in fields:
        available = ", ".join(fields) or "none"
        raise RpcRejected(Status.NOT_FOUND, f"{machine} has no field {field[:100]!r}; available: {available}")


def _add_overview(response: rpc.InspectResponse, groups: _Groups, machine: str, schema: Schema) -> None:
    """Add the subscriptions, the size and the unfinished rewrites of a state machine to ``response``."""
    events = EventLog(groups, machine)
    subscriptions = groups.get(machine + SUBSCRIPTIONS, _NO_ROWS)
    position_by_name = {name: position for position, name in positions(subscriptions)}
    for name, position in sorted(position_by_name.items()):
        response.subscriptions.add(name=name, position=position, lag=events.count_after(position))

    own_groups = [groups.get(name, _NO_ROWS) for name in _group_names_of(machine, schema)]
    response.rows = sum(len(group) for group in own_groups)
    response.size = sum(group.size for group in own_groups)
    response.rewrites.extend(_describe_rewrites(groups, machine, schema))


def _fill_page(page: Any, elements: _Elements, limit: int) -> Steps[str]:
    """Append up to ``limit`` elements to ``page``. Return the token of the next page; "" if there is none.

    This generator yields no values. At each ``yield``, its caller lets the event loop run other tasks.

    Args:
        page: A repeated field of the protobuf response.
        elements: The elements in order. A ``_PAUSE`` among them requests such a pause.
    """
    pace = Pace()
    page_bytes = 0
    skipped = 0
    last_token = ""
    for element in elements:
        if element is _PAUSE:
            yield
            continue
        if element.message is None:
            skipped += 1
            if skipped == SKIPPED_MAX:
                return element.token
            continue
        is_page_full = len(page) == limit or page_bytes > RESPONSE_BYTES
        if is_page_full:
            return last_token  # ``element`` will be the first of the next page
        page.append(element.message)
        last_token = element.token
        message_bytes = element.message.ByteSize()
        page_bytes += message_bytes
        # ``Pace`` says when a pause is due. Its unit of work is the read of one key from the key-value store,
        # and producing one byte here takes about as long.
        is_pause_due = pace.add(keys=message_bytes)
        if is_pause_due:
            yield
    return ""


def _field_elements(
    groups: _Groups, machine: str, schema: Schema, names: list[str], page_token: str
) -> _Elements:
    """Yield those of the fields ``names`` that sort after the page token, which is a field's name."""
    for name in names:
        if name > page_token:
            yield _PageElement(token=name, message=_describe_field(groups, machine, schema, name))


def _describe_field(groups: _Groups, machine: str, schema: Schema, name: str) -> rpc.InspectedField:
    """Describe a table by its number of items, and an ordinary field by a preview of its value."""
    stored_name = _stored_name(schema, name)
    group, row_key = locate_values(machine, schema, stored_name)
    rows = groups.get(group, _NO_ROWS)
    is_hidden = stored_name not in schema.fields
    if row_key is None:  # a table has the whole group, and not a single row
        field = rpc.InspectedField(name=name, is_table=True, item_count=len(rows), is_hidden=is_hidden)
        if stored_name != name and not is_hidden:
            with suppress(*INCONSISTENT_ROWS):  # its values and the other fields are still readable
                field.job_table.CopyFrom(describe_job_table(stored_job_tables(groups, machine)[name]))
        return field
    value, is_cut = _preview_row(rows.get(row_key, b""))
    return rpc.InspectedField(name=name, value=value, is_cut=is_cut, is_hidden=is_hidden)


def _preview_row(row: bytes) -> tuple[str, bool]:
    """Return a stored value as text, without its stamp, and whether that text was shortened."""
    _stamp, data = split_stamp(row)
    text, is_cut = preview(data)
    return json_without_marks(text), is_cut


def _describe_rewrites(groups: _Groups, machine: str, schema: Schema) -> Iterator[rpc.InspectedRewrite]:
    """Yield the progress of each unfinished rewrite of a state machine.

    A rewrite converts, in the background, the values that an earlier class has stored.
    """
    for name, stored in sorted(schema.stored.items()):
        if not stored.migrations:
            # No stored value needs a conversion.
            continue
        group, row_key = locate_values(machine, schema, name)
        is_ordinary_field = bool(row_key)
        total = 1 if is_ordinary_field else len(groups.get(group, ()))
        position = rewrite_position(groups, machine, name)
        # Commands may have deleted rows that the rewrite has visited, so ``visited`` can exceed the total.
        yield rpc.InspectedRewrite(
            name=field_of(name),
            visited=min(position.visited, total),
            total=total,
            failed=position.failed,
            error=position.error,
        )


def _item_elements(rows: Group, key_range: KeyRange, page_token: str) -> _Elements:
    """Yield the items of a table that follow a page token, each with its own token.

    From time to time this yields ``_PAUSE`` instead, which asks the caller to let the event loop run.

    Args:
        page_token: The row key of the last item of the previous page, in hexadecimal digits.
    """
    last_key = _parse_hex_token(page_token)
    pace = Pace()
    start, stop = key_range
    for row_key, row in rows.scan(max(start, last_key + b"\0"), stop):  # the smallest key above ``last_key``
        yield _PageElement(token=row_key.hex(), message=_describe_item(row_key, row))
        is_step_over = pace.add(size=len(row))
        if is_step_over:
            yield _PAUSE


def _parse_hex_token(token: str) -> bytes:
    try:
        return bytes.fromhex(token)
    except ValueError:
        raise _invalid_token(token) from None


def _describe_item(row_key: bytes, row: bytes) -> rpc.InspectedItem:
    """Describe an item of a table by previews of its key and its value."""
    key_as_msgpack = encode(decode_key(row_key))  # row keys have an encoding that ``preview`` cannot read
    key, is_key_cut = preview(key_as_msgpack)
    value, is_value_cut = _preview_row(row)
    return rpc.InspectedItem(key=key, value=value, is_cut=is_value_cut or is_key_cut)


def _add_job_table_page(
    response: rpc.InspectResponse,
    groups: _Groups,
    schema: Schema,
    request: rpc.InspectRequest,
    key_range: KeyRange,
    limit: int,
) -> Steps[str]:
    """Add a job table to ``response``, with up to ``limit`` of its jobs, workers or groups.

    Yield to let the event loop run. Return the token of the next page; "" if there is none.
    """
    name = f"{request.machine}.{request.field}"
    tables = stored_job_tables(groups, request.machine)
    if request.field not in tables:
        available = ", ".join(tables) or "none"
        raise RpcRejected(Status.INVALID_ARGUMENT, f"{name} is not a job table; available: {available}")
    table = tables[request.field]
    after = _parse_hex_token(request.after)
    response.fields.append(_describe_field(groups, request.machine, schema, request.field))
    try:
        if request.part == request.WORKERS:
            return (yield from _fill_page(response.workers, _worker_elements(table, after), limit))
        if request.part == request.GROUPS:
            return (yield from _fill_page(response.groups, _group_elements(table, after), limit))
        values_group, _ = locate_values(request.machine, schema, part_name(request.field, "values"))
        values = groups.get(values_group, _NO_ROWS)
        elements = _job_elements(table, values, request, key_range, after, stored_time(groups))
        next_token = yield from _fill_page(response.jobs, elements, limit)
        if request.prefix and len(response.jobs) == 1 and response.jobs[0].state != "running":
            row_keys = [row_key for row_key, _ in islice(values.scan(*key_range), 2)]
            if len(row_keys) == 1:
                add_able_workers(response, table, decode_key(row_keys[0]))
        return next_token
    except INCONSISTENT_ROWS:
        text = f"the rows of {name} contradict each other: import an unmodified export"
        raise RpcRejected(Status.DATA_LOSS, text) from None


def _job_elements(
    table: StoredJobs,
    values: Group,
    request: rpc.InspectRequest,
    key_range: KeyRange,
    after: bytes,
    time: Time,
) -> _Elements:
    """Yield the jobs that a request selects. A page token is a row key, or with a state a job's position."""
    if request.job_state:
        keys = table.keys_in(cast(JobState, request.job_state), after)
    else:
        start, stop = key_range
        keys = (decode_key(row_key) for row_key, _ in values.scan(max(start, after + b"\0"), stop))
    pace = Pace()
    for key in keys:
        row_key = table.row_key("values", key)
        row = values[row_key]
        position = table.position(key) if request.job_state else row_key
        message = None
        if not request.job_group or table.jobs[key].group == request.job_group:
            message = describe_job(table, key, _describe_item(row_key, row), time)
        yield _PageElement(position.hex(), message)
        if pace.add(keys=_KEYS_PER_DECODED_ROW, size=len(row)):
            yield _PAUSE


def _worker_elements(table: StoredJobs, after: bytes) -> _Elements:
    """Yield the workers of a job table. A page token is a row key."""
    for lease in table.keys_after("workers", after):
        token = table.row_key("workers", lease).hex()
        yield _PageElement(token, describe_worker(lease, table.workers[lease]))


def _group_elements(table: StoredJobs, after: bytes) -> _Elements:
    """Yield the groups of a job table that have controls of their own. A page token is a row key."""
    pace = Pace()
    for name in table.keys_after("groups", after):
        group = table.groups[name]
        message = describe_group(name, group) if has_own_controls(group) else None
        yield _PageElement(table.row_key("groups", name).hex(), message)
        if pace.add(keys=_KEYS_PER_DECODED_ROW):
            yield _PAUSE


def _timer_elements(rows: Group, shift: float, page_token: str, count: int) -> _Elements:
    """Yield the ``count`` earliest timers that follow a page token, each with its own token.

    Before those, this yields ``_PAUSE`` from time to time, so that the event loop can run.

    Args:
        shift: The seconds by which stored due times are ahead of Unix time (``Time.shift``).
        page_token: ``DUE/ROW_KEY`` of the last timer of the previous page; "" for the first page.
    """
    last_listed = _parse_timer_token(page_token) if page_token else None
    row_keys = yield from _find_earliest_timers(rows, last_listed, count)
    for row_key in row_keys:
        timer = _decode_timer(rows[row_key])
        yield _PageElement(token=f"{timer.due!r}/{row_key.hex()}", message=_describe_timer(timer, shift))


def _find_earliest_timers(rows: Group, after: _TimerPosition | None, count: int) -> Steps[list[bytes]]:
    """Return the row keys of the ``count`` earliest timers, in order. Yield to let the event loop run.

    This scans all timers, because the index of due times omits the suspended ones.

    Args:
        after: Skip the timers up to this due time and row key; None: skip none.
    """
    candidates: list[_TimerPosition] = []
    pace = Pace()
    for row_key, row in rows.items():
        position = _TimerPosition(_decode_timer(row).due, row_key)
        if after is None or position > after:
            candidates.append(position)
        is_step_over = pace.add(size=len(row))
        if is_step_over:
            # Keep only the earliest after each step, so that no single sort has much to do.
            candidates = sorted(candidates)[:count]
            yield
    return [position.row_key for position in sorted(candidates)[:count]]


def _parse_timer_token(token: str) -> _TimerPosition:
    """Return the due time and the row key in a page token. Raises ``RpcRejected`` if it is malformed."""
    due, _, row_key = token.partition("/")
    try:
        return _TimerPosition(float(due), bytes.fromhex(row_key))
    except ValueError:
        raise _invalid_token(token) from None


def _describe_timer(timer: Timer, shift: float) -> rpc.InspectedTimer:
    """Describe a timer, with its name and arguments shortened.

    Stored due times do not change when an operator sets the cluster's time back, so they are then ahead of
    Unix time. ``shift`` is that difference in seconds (``Time.shift``).
    """
    name = shorten(timer.name)
    arguments, are_arguments_cut = preview_json(json_without_marks(timer.arguments))
    # A timer may be due after the last date that can be displayed.
    due_unix_ms = min((timer.due - shift) * 1000, UNIX_MS_MAX)
    return rpc.InspectedTimer(
        name=name,
        due_unix_ms=round(due_unix_ms),
        method=timer.method,
        arguments=arguments,
        is_cut=are_arguments_cut or name != timer.name,
        failures=timer.failures,
        error=timer.error,
        is_suspended=timer.is_suspended,
    )


def _event_elements(rows: Group, page_token: str) -> _Elements:
    """Yield the events that are older than the page token, which is an event's number, newest first."""
    stop = event_key(_parse_event_token(page_token)) if page_token else None
    for _, row in rows.scan(stop=stop, reverse=True):
        event = msgspec.msgpack.decode(row, type=Event)
        message = rpc.InspectedEvent(
            number=event.number, type=event.type, data=json_without_marks(event.data)
        )
        yield _PageElement(token=str(event.number), message=message)


def _parse_event_token(token: str) -> int:
    """Return the number of the event in a page token. Raises ``RpcRejected`` if it is malformed."""
    if not token.isascii() or not token.isdigit() or len(token) > _EVENT_TOKEN_DIGITS_MAX:
        raise _invalid_token(token)
    return int(token)


def _invalid_token(token: str) -> RpcRejected:
    text = f"invalid page token {token[:100]!r}: pass the one that the previous page returned"
    return RpcRejected(Status.INVALID_ARGUMENT, text)
