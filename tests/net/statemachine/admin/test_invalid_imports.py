"""An import rejects malformed rows, and a schema that the class of its name cannot read."""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Any, Final, TypeAlias

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.jepsen_like.workloads.features.machines.releases import ItemC, StockC
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import Migration, Stored
from tercet.net.statemachine.rows.layout import EVENTS, TIMERS, Event, Timer
from tercet.net.values.shape import Shape, shape_of, table_shape

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.service import send

_Row: TypeAlias = rpc.MachineRow
_OPTIONS: Final = {"machines": (definition_of(StockC),)}
_import_request: Final[Any] = partial(
    rpc.ManageRequest, kind=rpc.ManageRequest.IMPORT, id=1, replace=True, row_count=2000, checksum="1"
)
#: Parts that an import must reject.
_INVALID_ROWS: Final = (
    [_Row(group="x")],  # the name of a group is empty, or starts with "." or "/"
    [_Row(key=b"%d" % number) for number in range(1001)],  # more rows than the default of ``ROWS_MAX``
    [_Row(group="/due")],  # an index, which no export contains
    [_Row(key=b"twice")] * 2,
    [_Row(key=bytes(600))],  # too long for a key
    [_Row(group=".items", key=b"x")],  # not the encoded key of a table
    [_Row(group="/subscriptions", key=b"x")],  # lacks its position
    # The leader reads these two groups by itself, when idempotency keys expire.
    [_Row(group="/key-users", key=bytes(16), value=msgpack.encode([2, 2, 1, 0]))],  # ends before it starts
    [_Row(group="/key-users", key=bytes(16), value=msgpack.encode([0, 0, 0, -1]))],  # a negative size
    [_Row(group="/keys", key=bytes(24))],  # lacks its record
    # The key of an event must be its number, and that of a timer its name. A due time must be finite.
    [_Row(group=EVENTS, key=b"x", value=msgpack.encode(Event(number=1, type="", data="")))],
    [_Row(group=TIMERS, key=b"x", value=msgpack.encode(Timer("y", due=1.0, method="", arguments="")))],
    [_Row(group=TIMERS, key=b"x", value=msgpack.encode(Timer("x", due=inf, method="", arguments="")))],
)


def _variant_of_stock_schema(
    migrations: tuple[Migration, ...] = (), changes: dict[str, Any] | None = None, **fields: Shape
) -> bytes:
    """Return the schema of ``StockC`` with some differences, encoded as in an export.

    Args:
        migrations: The migrations that the rows of every field still have to go through.
        changes: New values for attributes of the ``Schema``, such as its version.
        fields: The types of the fields to add or replace.
    """
    schema = definition_of(StockC).schema
    all_fields = schema.fields | fields
    current_stamp = len(migrations)
    # An import accepts a schema only if it also describes how the rows of each field are stored.
    stored = {
        name: Stored(row=name, shape=shape, stamp=current_stamp, migrations=migrations)
        for name, shape in all_fields.items()
    }
    variant = replace(schema, fields=all_fields, stored=stored)
    if changes is not None:
        variant = replace(variant, **changes)
    return msgpack.encode(variant)


_INT_SHAPE: Final = Shape("int")
_ITEM_SHAPE: Final = shape_of(ItemC)
#: The schemas of states that ``StockC`` cannot take over. That class has version 2, and declares ``label``
#: as a str, ``best`` as an optional item, and ``items`` as a table of items with int keys.
_INCOMPATIBLE_SCHEMAS: Final = (
    _variant_of_stock_schema(label=_INT_SHAPE),
    _variant_of_stock_schema(label=table_shape(int, _INT_SHAPE)),
    _variant_of_stock_schema(best=_INT_SHAPE),
    # The stored item has an attribute of another type, lacks a required one, or has one that the class lacks.
    _variant_of_stock_schema(
        best=replace(_ITEM_SHAPE, parts={**_ITEM_SHAPE.parts, "spares": shape_of(dict[str, None])})
    ),
    _variant_of_stock_schema(best=Shape("record")),
    _variant_of_stock_schema(best=replace(_ITEM_SHAPE, parts={**_ITEM_SHAPE.parts, "required": _INT_SHAPE})),
    _variant_of_stock_schema(items=table_shape(str, _ITEM_SHAPE)),
    _variant_of_stock_schema(changes={"version": 3}),  # a version cannot be rolled back
    # Version 2 is active, so the class's conversions would never run.
    _variant_of_stock_schema(changes={"conversions": ()}),
    # The class renames ``goods`` to a field that exists too.
    _variant_of_stock_schema(changes={"formerly": {}}, goods=_INT_SHAPE),
    # The stored values still need a conversion, named "removed", that the class lacks.
    _variant_of_stock_schema(
        migrations=(Migration(stamp=1, shape=Shape("int", conversions={2: "removed"})),), hidden=_INT_SHAPE
    ),
)


def test_malformed_rows_are_rejected() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await setting.sim.sleep(1)  # until the member has announced its classes
            request = partial(_import_request, machine="copy", schema=_variant_of_stock_schema())
            await send(db, "Manage", request())
            for rows in _INVALID_ROWS:
                with pytest.raises(RpcError) as raised:
                    await send(db, "Manage", request(rows=rows))
                assert raised.value.code == Status.INVALID_ARGUMENT, rows[0]
            progress = await send(db, "Manage", request(rows=[_Row(key=b"valid")]))
            assert progress.rows_stored == 1

    with_cluster(test, options=_OPTIONS)


def test_incompatible_schemas_are_rejected() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await setting.sim.sleep(1)  # until the member has announced its classes
            request = partial(_import_request, machine="stock_c")
            for number, schema in enumerate(_INCOMPATIBLE_SCHEMAS):
                with pytest.raises(RpcError) as raised:
                    await send(db, "Manage", request(schema=schema))
                assert raised.value.code == Status.FAILED_PRECONDITION, number
            await send(db, "Manage", request(schema=_variant_of_stock_schema()))  # the class can read this

    with_cluster(test, options=_OPTIONS)
