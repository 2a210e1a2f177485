"""The description of a method's types: what it keeps, what its digest covers, and its limits."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from enum import IntEnum
from typing import Annotated, Any

import msgspec
import pytest
from msgspec.structs import replace

import tercet
from tercet.net.statemachine.calls.attributes import BY_NAME
from tercet.net.statemachine.calls.caller_types import compare_caller, subscriber_failure
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.values.call_types import (
    DESCRIPTION_BYTES_MAX,
    CallTypes,
    Description,
    check_traversable,
    read_description,
    reduced,
    shape_with_defaults,
)
from tercet.net.values.names import ANY
from tercet.net.values.shape import UNION, Shape, shape_of
from tercet.net.values.signatures import OtherCaller

from tests.support.net.statemachine.edits import enum
from tests.support.net.statemachine.releases import conversion, release

STATE = enum("NEW PAID", IntEnum)
SWAPPED = enum("PAID NEW", IntEnum)


def record(*fields: Any) -> Any:
    return make_dataclass("Record", fields)


def with_default(default: int) -> Any:
    return record(("number", int, field(default_factory=lambda: default)))


def digest(parameter: Any, result: Any = None, name: str = "value") -> int:
    return CallTypes({name: shape_with_defaults(parameter)}, shape_of(result)).names_digest


@pytest.mark.parametrize(("parameter", "has_records"), [(dict[str, STATE], False), (list[record()], True)])
def test_call_by_name_is_checked_only_for_a_record(parameter: Any, has_records: bool) -> None:
    def send(self: Any, value: Any) -> Any:
        pass

    send.__annotations__["value"] = parameter
    function = definition_of(release({}, send=tercet.query(send))).methods["send"]
    assert compare_caller(function, Calls("shop", "send", [])) is (BY_NAME if has_records else None)


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ([with_default(1)], [with_default(2)], True),
        ([Annotated[list[STATE], msgspec.Meta(max_length=1)]], [list[STATE]], True),
        ([record(("a", int), ("b", str))], [record(("b", str), ("a", int))], True),
        ([record(("number", int))], [record(("number", str))], False),
        ([record(("number", int))], [record(("count", int))], False),
        ([STATE], [SWAPPED], False),
        ([int, str], [int, bytes], False),
        ([int, None, "euros"], [int, None, "cents"], False),
    ],
)
def test_digest_covers_every_name_and_type(first: Any, second: Any, is_equal: bool) -> None:
    assert (digest(*first) == digest(*second)) == is_equal


def test_digest_that_idempotency_keys_store_does_not_change() -> None:
    assert digest(with_default(1), list[STATE]) == 0x30C4C1BD55F7D47


def test_schema_gives_a_command_the_digest_that_its_keys_store() -> None:
    def pay(self: Any, order: Any, cents: int = 1) -> Any: ...

    order = with_default(1)
    pay.__annotations__.update({"order": order, "return": order | None})
    method = tercet.command(formerly={"cents": "amount"})(pay)
    definition = definition_of(release({}, 2, pay=method, convert=conversion(order, 2, dict)))
    [description] = definition.schema.descriptions_of("pay")
    assert description.digest() == definition.methods["pay"].types.digest


class Tree(msgspec.Struct):
    children: list[Tree]


def test_description_keeps_a_recursive_reference() -> None:
    assert reduced(shape_of(Tree)).parts["children"].parts["item"].is_recursive_reference


def padded(size: int, **values: Shape) -> bytes:
    """Return a description with this size."""

    def encode(length: int) -> bytes:
        return msgspec.msgpack.encode(Description({**values, "padding": Shape("x" * length)}))

    return encode(2 * size - len(encode(size)))


@pytest.mark.parametrize("excess", [0, 1])
def test_description_may_exceed_that_of_the_active_class_by_the_limit(excess: int) -> None:
    definition = definition_of(release({}))
    size = DESCRIPTION_BYTES_MAX + len(definition.methods["run"].types.encoded) + excess
    calls = Calls("shop", "run", [], version=1, types_digest=1, types=padded(size))
    assert isinstance(compare_caller(definition.methods["run"], calls), Failure if excess else OtherCaller)
    schema_row = msgspec.msgpack.encode(definition.schema)
    types = padded(DESCRIPTION_BYTES_MAX + len(schema_row) + excess)
    assert bool(subscriber_failure(schema_row, "shop", 1, types)) == bool(excess)


def nested(levels: int, kind: str, innermost: Shape = ANY) -> Shape:
    return Shape(kind, {"item": nested(levels - 1, kind, innermost)}) if levels else innermost


def union(count: int, *, has_tags: bool = False) -> Shape:
    tags = [("type", number) if has_tags else None for number in range(count)]
    return Shape(UNION, {str(number): Shape("record", tag=tag) for number, tag in enumerate(tags)})


REFERENCE = Shape("recursive", levels=2)


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        (nested(150, "list"), nested(151, "list")),
        (nested(2, "record", REFERENCE), nested(1, "record", REFERENCE)),
        (nested(1, "record", replace(REFERENCE, levels=1)), nested(1, "list", replace(REFERENCE, levels=1))),
        (ANY, replace(REFERENCE, levels=-1)),
        (union(9), union(10)),
        (union(10, has_tags=True), Shape(UNION, {"0": union(5), "1": union(5)})),
        (nested(8, UNION), nested(9, UNION)),
        (replace(union(10), kind="tuple"), nested(1, "list", union(10))),
    ],
)
def test_shape_is_traversable_up_to_each_limit_also_as_a_result(valid: Shape, invalid: Shape) -> None:
    check_traversable(valid)
    with pytest.raises(ValueError, match=r"levels|refers to|told apart"):
        read_description(msgspec.msgpack.encode(Description({}, invalid)))
