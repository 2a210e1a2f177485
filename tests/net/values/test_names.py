"""The comparison of two types: what it accepts is never misread, and it accepts what releases may add."""

from __future__ import annotations

from collections import Counter
from dataclasses import make_dataclass
from decimal import Decimal
from enum import IntEnum, StrEnum
from itertools import chain, product
from typing import Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from msgspec.structs import replace

from tercet.net.values.call_types import reduced
from tercet.net.values.models import create_decoder
from tercet.net.values.names import ANY, misreading, receiving_parameters
from tercet.net.values.sender_values import keeping_large_integers
from tercet.net.values.shape import Shape, shape_of

from tests.support.net.statemachine.edits import WRAPPERS, enum
from tests.support.net.statemachine.type_pairs import FAMILIES, arrives_equal
from tests.support.plugins.tiers import costly, nightly


def problem(writer: Any, reader: Any) -> str:
    return misreading("value", reduced(shape_of(writer)), reduced(shape_of(reader)))


def decoders_of(kind: Any) -> dict[Any, Any]:
    return {
        msgspec.json: create_decoder(msgspec.json.Decoder, kind),
        msgspec.msgpack: keeping_large_integers(create_decoder(msgspec.msgpack.Decoder, kind), kind),
    }


@pytest.mark.parametrize("wrapper", ["nothing", costly("dict"), nightly("dataclass"), nightly("tuple")])
def test_value_of_each_type_arrives_equal_in_each_other_type_or_is_refused(wrapper: str) -> None:
    values = [WRAPPERS[wrapper](typed) for typed in chain(*FAMILIES)]
    shapes = [reduced(shape_of(typed.kind)) for typed in values]
    decoders = [decoders_of(typed.kind) for typed in values]
    counts = Counter[str]()
    for (sent, writer, _), (other, reader, by_codec) in product(
        zip(values, shapes, decoders, strict=True), repeat=2
    ):
        if misreading("value", writer, reader):
            assert sent is not other
            counts["compared"] += 1
            continue
        for codec, decode in by_codec.items():
            try:
                received = decode(codec.encode(sent.value))
            except msgspec.ValidationError:
                counts["undecodable"] += 1
                continue
            assert arrives_equal(sent.value, received), (sent, other.kind, received)
            counts["equal"] += 1
    assert min(counts.values()) > 100 and len(counts) == 3


def record(*fields: Any) -> Any:
    return make_dataclass("Record", fields)


def sparse(default: Any, kind: Any = int) -> Any:
    """Return a class whose encoding omits a price that has its default."""
    return msgspec.defstruct("Record", [("price", kind, default)], omit_defaults=True)


class Tree(msgspec.Struct):
    children: list[Tree]


class Labelled(msgspec.Struct):
    children: list[Labelled]
    label: str = ""


class Card(msgspec.Struct, tag=True):
    pass


class Cash(msgspec.Struct, tag=True):
    pass


def model(kind: Any, *names: str) -> Any:
    """Return a Pydantic model. In a union, its attribute ``kind`` is a tag."""
    attributes: dict[str, Any] = {"kind": (kind, ...)} | dict.fromkeys(names, (int, 0))
    return pydantic.create_model("Payment", **attributes)


CARD = model(Literal["card"], "cents")
PAYMENT = CARD | model(Literal["cash"])


@pytest.mark.parametrize(("first", "second"), [
    (CARD, PAYMENT), (CARD | None, PAYMENT | None),
    (int, float), (list[int], tuple[int, ...]), (set[int], frozenset[int]), (str, enum("A", StrEnum)),
    (int, Literal[1]), (Literal[1, "a"], int | str), (int, int | None), (Card, Card | Cash), (Tree, Labelled),
    (record(("a", int)), record(("a", int), ("b", bytes, b""))),
    (enum("A B", IntEnum), enum("A B C")), (enum("A B"), enum({"A": 1, "C": 2, "B": 2})),
    (enum({"A": "a"}), enum({"B": "a"})),
    (Any, None), (Any, dict[str, list[int | str]]), (Any, record(("a", Literal["x"]))), (object, Tree),
    (sparse(5), sparse(5)), (sparse(5), record(("price", int, 5))), (sparse([], list), sparse([], list)),
    (sparse(msgspec.field(default_factory=int)), sparse(msgspec.field(default_factory=lambda: 5))),
])  # fmt: skip
def test_safe_difference_is_accepted_in_both_directions(first: Any, second: Any) -> None:
    assert problem(first, second) == problem(second, first) == ""


@pytest.mark.parametrize(("writer", "reader", "text"), [
    (str, bytes, "value is str for the sender, but bytes for the receiver"),
    (int | None, int | str, "is number or none for the sender"),
    (Decimal | int, Decimal, "is decimal or number"),
    (Card, Cash, "is record with type='Card'"),
    (model(Literal["card"], "euros"), PAYMENT, "has euros for the sender, but cents for"),
    (model(Literal["gift"]), PAYMENT, "is record for"),
    (model(Literal["card", "cash"]), PAYMENT, "is record for"),
    (record(("cents", int)), PAYMENT, "is record for"),
    (Any, dict[int, int], "is untyped"),
    (list[bytes], Any, "but untyped"),
    (record(("price", int, 0)), record(("cents", int, 0)), "has price for the sender, but cents for"),
    (record(("a", int)), record(("a", int), ("b", int)), "lacks b, which the receiver requires"),
    (NamedTuple("R", [("a", int), ("b", int)]), NamedTuple("R", [("b", int), ("a", int)]), "has 0:a for"),
    (list[record(("a", enum("A B")))], list[record(("a", enum("B A")))], "value.item.a has A = 1 for"),
    (enum("NEW CANCELLED"), enum("NEW REFUNDED"), "CANCELLED = 2 for the sender, but REFUNDED = 2"),
    (enum({"A": "a", "B": "b"}), enum({"A": "b", "B": "a"}), "A = 'a' for the sender, but A = 'b'"),
    (sparse(500), sparse(0), "omits price if it has its default, but the receiver has another default"),
    (sparse([], list), sparse(msgspec.field(default_factory=lambda: [1]), list), "omits price"),
])  # fmt: skip
def test_unsafe_difference_is_named(writer: Any, reader: Any, text: str) -> None:
    assert text in problem(writer, reader)


def test_hidden_attribute_is_no_former_name_but_keeps_its_type() -> None:
    stored = Shape("record", {"old": Shape("int", is_hidden=True)})
    assert not misreading("value", stored, shape_of(record(("new", int, 0))))
    assert misreading("value", stored, shape_of(record(("old", str, ""))))


def test_undescribed_or_converted_part_is_not_compared() -> None:
    assert not misreading("value", ANY, Shape("bytes")) and not misreading("value", Shape("bytes"), ANY)
    converted = replace(shape_of(record(("cents", int))), conversions={2: "to_cents"})
    assert not misreading("value", shape_of(record(("euros", int))), converted)


def test_attribute_that_the_sender_never_omits_may_have_any_default() -> None:
    assert not problem(sparse(msgspec.field(default_factory=int)), sparse(5))


def test_recursive_types_must_refer_to_the_same_record() -> None:
    assert misreading("value", Shape("recursive", levels=1), Shape("recursive", levels=2))


def test_union_that_an_alias_nests_in_another_has_the_same_alternatives() -> None:
    nested = Shape("union", {"0": Shape("union", {"0": Shape("int"), "1": Shape("str")}), "1": Shape("none")})
    flat = Shape("union", {"0": Shape("int"), "1": Shape("none"), "2": Shape("str")})
    assert not misreading("value", nested, flat) and not misreading("value", flat, nested)
    assert misreading("value", nested, Shape("bytes"))


def parameters(**former_names: str) -> dict[str, Shape]:
    return {name: replace(ANY, former_names=tuple(former)) for name, former in former_names.items()}


def test_parameter_is_found_by_a_former_name_of_either_side_unless_that_is_ambiguous() -> None:
    older = parameters(a="", x="")
    newer = parameters(y="", b="a")
    assert receiving_parameters(older, newer) == {"a": "b"}
    assert receiving_parameters(newer, older) == {"b": "a"}
    for sides in ((parameters(a="", b=""), newer), (newer, parameters(a="", b=""))):
        with pytest.raises(ValueError, match="former name"):
            receiving_parameters(*sides)
