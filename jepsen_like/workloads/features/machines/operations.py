"""Drive imports, renamings and deletions, and check their rules on names that have no class."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from msgspec import msgpack
from msgspec.structs import replace

from tercet.core.rpc_errors import NO_SPACE, RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine import lifecycle
from tercet.net.statemachine.definition import definition_of
from tercet.net.statemachine.layout import EVENTS, TIMERS, Event, Timer
from tercet.net.statemachine.schema import Schema, Step, Stored
from tercet.net.statemachine.shape import Shape, shape_of, table_shape

from ..base import FeatureClient, Indeterminate
from .releases import ItemC, StockC
from .requests import TIME_WAS_RESET, expect, export, poll, retry, send, unique_number

__all__ = ["Manage", "check_operations", "finish", "import_request"]

Manage: TypeAlias = rpc.ManageRequest
_Row: TypeAlias = rpc.MachineRow
_INVALID_ROWS: Final = (
    [_Row(group="x")],
    [_Row(key=b"%d" % number) for number in range(1001)],
    [_Row(group="/due")],
    [_Row(key=b"twice")] * 2,
    [_Row(key=bytes(600))],
    [_Row(group=".items", key=b"x")],
    [_Row(group="/subscriptions", key=b"x")],
    [_Row(group=EVENTS, key=b"x", value=msgpack.encode(Event(1, "", "")))],
    [_Row(group=TIMERS, key=b"x", value=msgpack.encode(Timer("y", 1.0, "", "")))],
    [_Row(group=TIMERS, key=b"x", value=msgpack.encode(Timer("x", float("inf"), "", "")))],
)


def _schema(steps: tuple[Step, ...] = (), changes: Any = (), **fields: Shape) -> bytes:
    """Return the schema row of ``StockC`` with other fields, unfinished ``steps``, or other attributes."""
    schema = definition_of(StockC).schema
    fields = schema.fields | fields
    stored = {name: Stored(name, shape, len(steps), steps) for name, shape in fields.items()}
    return msgpack.encode(replace(schema, fields=fields, stored=stored, **dict(changes)))


_INT: Final = Shape("int")
_ITEM: Final = shape_of(ItemC)
#: States that ``StockC`` cannot take over.
_INCOMPATIBLE: Final = (
    _schema(label=_INT),
    _schema(label=table_shape(int, _INT)),
    _schema(best=_INT),
    _schema(best=replace(_ITEM, parts={**_ITEM.parts, "spares": shape_of(dict[str, None])})),
    _schema(best=Shape("record")),
    _schema(best=replace(_ITEM, parts={**_ITEM.parts, "required": _INT})),
    _schema(items=table_shape(str, _ITEM)),
    _schema(changes={"version": 3}),
    _schema(changes={"conversions": ()}),
    _schema(changes={"formerly": {}}, goods=_INT),
    _schema((Step(1, Shape("int", conversions={2: "removed"})),), hidden=_INT),
)


def import_request(exported: rpc.ExportResponse, machine: str, number: int) -> Manage:
    """Return the request that starts an import with the ID ``number``."""
    return Manage(
        kind=Manage.IMPORT, id=number, machine=machine, replace=True, schema=exported.schema,
        row_count=exported.row_count, time_shift=exported.time_shift, checksum=str(number),
        size=sum(len(row.key) + len(row.value) for row in exported.rows),
    )  # fmt: skip


def _changed(request: Manage, **fields: Any) -> Manage:
    return Manage(**{field.name: value for field, value in request.ListFields()} | fields)


async def _advance(feature: FeatureClient, request: Manage) -> Any:
    response = await send(feature, "Manage", request)
    if isinstance(response, RpcError) and response.code == Status.RESOURCE_EXHAUSTED:
        raise Indeterminate(NO_SPACE.message)
    feature.check(not isinstance(response, RpcError), f"an operation on {request.machine} failed: {response}")
    return response


async def finish(feature: FeatureClient, request: Manage, rows: Sequence[_Row] = ()) -> None:
    """Start or continue an operation until it is done. After ``Indeterminate``, it can be called again."""

    async def is_done() -> bool:
        progress = await _advance(feature, request)
        while rows and not progress.is_done and not progress.is_deleting:
            start = progress.rows_stored
            end = min(len(rows), start + min(lifecycle.ROWS_MAX, 20))
            part = _changed(
                request, schema=b"", has_started=True, offset=start, rows=rows[start:end],
                is_last=end == len(rows),
            )  # fmt: skip
            for _ in range(feature.rng.choice((1, 1, 1, 2))):
                progress = await retry(partial(_advance, feature, part))
            text = f"an import has {progress.rows_stored} rows and is not done after {end} of {len(rows)}"
            feature.check(progress.is_done or end <= progress.rows_stored < len(rows), text)
        return bool(progress.is_done)

    await poll(feature, f"an operation on {request.machine}", is_done)


async def check_operations(feature: FeatureClient, exported: rpc.ExportResponse) -> None:
    """Import under a new name, compare, and delete it. A late request can affect only that name."""
    new_id, rng = partial(unique_number, feature), feature.rng
    name = f"copy-{new_id()}"
    given, expected = _with_subscription(exported, [b"lock", 1, 0]), _with_subscription(exported, None)
    request = _changed(import_request(given, name, new_id()), replace=rng.random() < 0.5)
    await _advance(feature, request)
    refused, invalid = Status.FAILED_PRECONDITION, Status.INVALID_ARGUMENT
    rejections = (
        ("Manage", _changed(request, rows=rng.choice(_INVALID_ROWS)), invalid),
        ("Manage", _changed(request, rows=rng.choice(_INVALID_ROWS)), invalid),
        ("Manage", _changed(request, id=new_id(), has_started=True), refused),
        ("Manage", _changed(request, id=new_id(), checksum="other"), refused),
        ("Manage", Manage(kind=Manage.RENAME, id=new_id(), machine=f"{name}-2", source=name), refused),
        (
            "Manage",
            _changed(request, id=new_id(), machine=f"{name}-2", size=1 << 40),
            Status.RESOURCE_EXHAUSTED,
        ),
        ("Inspect", rpc.InspectRequest(machine=name), refused),
        ("Events", rpc.EventsRequest(machine=name), refused),
        ("Call", rpc.CallRequest(machine=name, method="read"), refused),
    )
    chosen = rng.sample(rejections, 4)
    for schema in rng.sample(_INCOMPATIBLE, 2):
        chosen.append(("Manage", _changed(request, id=new_id(), machine="stock_c", schema=schema), refused))
    await feature.concurrently(*(partial(expect, feature, *one) for one in chosen))
    listed = await expect(feature, "List", rpc.ListMachinesRequest())
    is_usable = any(one.name == name and not one.problem for one in listed.machines)
    feature.check(not is_usable, f"{name} is listed without a problem during its import")
    if rng.random() < 0.7:  # otherwise the deletion abandons the import
        resumed = _changed(request, id=rng.choice((request.id, new_id())))
        await retry(partial(finish, feature, resumed, given.rows))
        await expect(feature, "Manage", _changed(request, id=new_id(), replace=False), Status.ALREADY_EXISTS)
        found = await export(feature, name)
        feature.check_equal("the schema after an import", _stored_schema(found), _stored_schema(exported))
        feature.check_equal("the rows after an import", _rows(feature, found), _rows(feature, expected))
    events = (msgpack.decode(row.value, type=Event) for row in given.rows if row.group == EVENTS)
    last_event = max(event.number for event in events)
    deletion = Manage(kind=Manage.DELETE, id=new_id(), machine=name)
    await feature.concurrently(
        partial(_wait_for_event, feature, name, last_event),
        partial(retry, partial(finish, feature, deletion)),
    )
    await expect(feature, "Inspect", rpc.InspectRequest(machine=name), Status.NOT_FOUND)


async def _wait_for_event(feature: FeatureClient, name: str, last: int) -> None:
    """Check that a subscriber gets no event from a state machine that is being deleted."""
    found = await send(feature, "Events", rpc.EventsRequest(machine=name, after=last, wait_ms=100))
    feature.check(isinstance(found, RpcError) or not found.events, f"a deletion has emitted {found}")


def _with_subscription(exported: rpc.ExportResponse, consumer: object) -> rpc.ExportResponse:
    """Return a copy with an overdue timer and a subscription, whose consumer an import does not keep."""
    rows = [*exported.rows, _Row(group="/subscriptions", key=b"s", value=msgpack.encode([1, consumer]))]
    rows.append(_Row(group=TIMERS, key=b"overdue", value=msgpack.encode(Timer("overdue", 0.0, "ship", ""))))
    rows.sort(key=lambda row: row.group)
    return rpc.ExportResponse(
        schema=exported.schema, time_shift=exported.time_shift, row_count=len(rows), rows=rows
    )


def _stored_schema(exported: rpc.ExportResponse) -> bytes:
    """Return the schema without the summary of the rows, which ``_with_subscription`` does not update."""
    return msgpack.encode(replace(msgpack.decode(exported.schema, type=Schema), exported=None))


def _rows(feature: FeatureClient, exported: rpc.ExportResponse) -> list[tuple[str, bytes, bytes]]:
    """Return the rows, without the values of timers if an import may have shifted their due times."""
    shifted = TIMERS if TIME_WAS_RESET in feature.recorder.shared else None
    return [(row.group, row.key, b"" if row.group == shifted else row.value) for row in exported.rows]
