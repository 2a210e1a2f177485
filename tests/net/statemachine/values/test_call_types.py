"""The description of a method's types: what it keeps, what its digest covers, and the limits of its forms."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from enum import IntEnum
from typing import Annotated, Any

import msgspec
import pytest
from msgspec.structs import replace

import tercet
from tercet.net.statemachine.calls.attributes import BY_NAME, OtherCaller
from tercet.net.statemachine.calls.caller_types import compare_caller, subscriber_failure
from tercet.net.statemachine.calls.compact_types import PREFIX, compact_if_large, read_either_form
from tercet.net.statemachine.calls.requests import Calls
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.values.call_types import (
    ANY,
    DESCRIPTION_BYTES_MAX,
    CallTypes,
    Description,
    check_traversable,
    describe_events,
    reduced,
)
from tercet.net.statemachine.values.shape import UNION, Shape, shape_of

from tests.support.net.statemachine.edits import enum
from tests.support.net.statemachine.releases import release

STATE = enum("NEW PAID", IntEnum)
SWAPPED = enum("PAID NEW", IntEnum)


def record(*fields: Any) -> Any:
    return make_dataclass("Record", fields)


def with_default(default: int) -> Any:
    return record(("number", int, field(default_factory=lambda: default)))


def digest(parameter: Any, result: Any = None) -> int:
    return CallTypes({"value": parameter}, result).digest


@pytest.mark.parametrize(
    ("parameter", "result", "has_digest", "has_records"),
    [
        (dict[str, set[int]], record(("number", int)), False, False),
        (list[record()], None, True, True),
        (list[STATE], None, True, False),
        (int, record(("state", STATE)), True, False),
    ],
)
def test_only_a_record_in_a_parameter_or_an_enum_needs_a_check(
    parameter: Any, result: Any, has_digest: bool, has_records: bool
) -> None:
    def send(self: Any, value: Any) -> Any:
        pass

    send.__annotations__.update({"value": parameter, "return": result})
    function = definition_of(release({}, send=tercet.query(send))).methods["send"]
    assert (function.types.digest != 0, function.types.has_records) == (has_digest, has_records)
    assert function.types.digest < 1 << 64
    assert compare_caller(function, Calls("shop", "send", [])) is (BY_NAME if has_records else None)


@pytest.mark.parametrize(
    ("first", "second", "is_equal"),
    [
        ([with_default(1)], [with_default(2)], True),
        ([with_default(1)], [record(("number", str))], True),
        ([Annotated[list[STATE], msgspec.Meta(max_length=1)]], [list[STATE]], True),
        ([int, record(("state", STATE), ("number", int))], [int, record(("state", STATE, STATE.NEW))], True),
        ([record(("number", int))], [record(("count", int))], False),
        ([STATE], [SWAPPED], False),
        ([int, STATE], [int, SWAPPED], False),
    ],
)
def test_digest_covers_only_what_decoding_would_not_report(first: Any, second: Any, is_equal: bool) -> None:
    assert (digest(*first) == digest(*second)) == is_equal


def test_description_omits_what_has_no_record_enum_or_set() -> None:
    types = CallTypes({"plain": dict[str, list[int]], "mixed": tuple[int, STATE]}, list[int])
    assert (types.description.values["plain"], types.description.result) == (ANY, ANY)
    assert list(types.description.values["mixed"].parts) == ["1"]
    events = {"Plain": shape_of(record(("number", int))), "Changed": shape_of(record(("state", STATE)))}
    assert list(read_either_form(describe_events(events)).values) == ["Changed"]
    assert describe_events({"Plain": events["Plain"]}) == b""


class Tree(msgspec.Struct):
    children: list[Tree]


def test_description_keeps_a_recursive_reference() -> None:
    assert reduced(shape_of(Tree)).parts["children"].parts["item"].is_recursive_reference


def padded(size: int, **values: Shape) -> bytes:
    """Return a description with this size."""

    def encode(length: int) -> bytes:
        return msgspec.msgpack.encode(Description({**values, "padding": Shape("x" * length)}))

    return encode(2 * size - len(encode(size)))


def test_only_a_description_above_the_limit_is_compacted_and_it_keeps_each_enum() -> None:
    values = {"first": shape_of(STATE), "second": shape_of(list[SWAPPED]), "third": shape_of(STATE)}
    largest = padded(DESCRIPTION_BYTES_MAX, **values)
    assert compact_if_large(largest) == largest
    large = padded(DESCRIPTION_BYTES_MAX + 1, **values)
    compact = compact_if_large(large)
    assert compact.startswith(PREFIX) and compact.count(b"PAID") == 2
    assert len(msgspec.msgpack.decode(compact.removeprefix(PREFIX))[0]) == 2  # the listed enums
    assert read_either_form(compact) == read_either_form(large)


@pytest.mark.parametrize("excess", [0, 1])
def test_description_may_have_the_limit_and_that_of_a_subscriber_also_the_size_of_the_schema(
    excess: int,
) -> None:
    definition = definition_of(release({}))
    calls = Calls("shop", "run", [], version=1, types_digest=1, types=padded(DESCRIPTION_BYTES_MAX + excess))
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
        (union(8), union(9)),
        (union(9, has_tags=True), Shape(UNION, {"0": union(0)})),
        (replace(union(9), kind="tuple"), nested(1, "list", union(9))),
    ],
)
def test_shape_is_traversable_up_to_each_limit_also_as_a_result(valid: Shape, invalid: Shape) -> None:
    check_traversable(valid)
    with pytest.raises(ValueError, match=r"levels|refers to|told apart"):
        read_either_form(msgspec.msgpack.encode(Description({}, invalid)))
