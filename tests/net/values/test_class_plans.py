"""What is decided once for a class holds for each instance, including one that differs from the first."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import cached_property
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic
import pytest

import tercet
from tercet.net.values.arguments import arguments_to_json
from tercet.net.values.codec import Codec, encode
from tercet.net.values.constraints import has_only_constraints
from tercet.net.values.round_trip import check_round_trip

DEFAULT_TAGS = ["new"]


@dataclass
class Point:
    x: int
    y: int


class Mixin:
    pass


class Card(Mixin, pydantic.BaseModel):
    number: int = 0
    kind: Literal["card"] = "card"
    tags: list[str] = pydantic.Field(default_factory=lambda: DEFAULT_TAGS)

    @cached_property
    def label(self) -> str:
        return f"card {self.number}"


class Cash(pydantic.BaseModel):
    kind: Literal["cash"] = "cash"


def test_decoded_models_share_no_object() -> None:
    decode = Codec(Card, "card").decode
    first = decode(encode({}))
    first.tags.clear()
    first.model_fields_set.add("number")
    second = decode(encode({}))
    assert second.tags == ["new"]
    assert second.model_fields_set == set()


def test_omitting_defaults_does_not_change_the_argument() -> None:
    card = Card()
    assert b"number" not in arguments_to_json(card)
    assert card == Card()


def test_discriminator_keeps_its_position() -> None:
    decoded = Codec(Card | Cash, "payment").decode(encode(Card()))
    assert decoded.model_dump_json() == Card().model_dump_json()


def test_cached_property_is_not_encoded() -> None:
    card = Card()
    before = encode(card)
    assert card.label
    assert encode(card) == before


def test_fields_are_compared_by_name_in_any_order_of_assignment() -> None:
    point = Point(1, 2)
    del point.x
    point.x = 1
    check_round_trip(point, Point(1, 2), "the point")
    with pytest.raises(TypeError, match="holds 1"):
        check_round_trip(point, Point(2, 1), "the point")


def test_extra_attribute_of_a_later_instance_is_rejected() -> None:
    points = [Point(1, 2), Point(3, 4)]
    points[1].z = 5
    with pytest.raises(TypeError, match="would lose the attribute z"):
        Codec(list[Point], "points").encode(points)


class Stock(pydantic.BaseModel):
    count: int = pydantic.Field(ge=0)


class Lowered(pydantic.BaseModel, str_to_lower=True):
    name: str


class LoweredAfterInit(pydantic.BaseModel):
    name: str

    def model_post_init(self, context: Any) -> None:
        self.name = self.name.lower()


class LoweredInInit(pydantic.BaseModel):
    name: str

    def __init__(self, name: str) -> None:
        super().__init__(name=name.lower())


def checks_of(kind: Any, value: Any) -> tuple[Any, list[Any]]:
    """Return a model with one field, and functions that store and return an unvalidated instance of it."""
    model = pydantic.create_model("Holder", content=(kind, ...))
    instance = model.model_construct(content=value)

    def read(self: Any) -> Any:
        return instance

    read.__annotations__ = {"return": model}
    machine = type("Shop", (tercet.StateMachine,), {"read": tercet.query(read)})
    return model, [lambda: Codec(model, "holder").check(instance, encode(instance)), machine().read]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Annotated[float, pydantic.Field(ge=0)], 0.5),
        (dict[str, list[bytes | None]], {"A": [b" a", None]}),
        (datetime, datetime(2020, 1, 2, microsecond=3, tzinfo=UTC)),
        (dict[UUID, date], {UUID(int=1): date(2020, 1, 2)}),
        (Stock, Stock(count=1)),
    ],
)
def test_constraints_accept_a_valid_value_unchanged(kind: Any, value: Any) -> None:
    model, checks = checks_of(kind, value)
    assert has_only_constraints(list[model])
    assert repr(model(content=value).content) == repr(value)
    for check in checks:
        check()


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Stock, Stock.model_construct(count=-1), "is invalid"),
        (list[int], (1,), "would be read back as"),
        # Validation restores the tuple, but a reader does not validate.
        (Annotated[Any, pydantic.AfterValidator(tuple)], (1,), "would be read back as"),
        # The validated value is equal, but has another type.
        (
            Annotated[int, pydantic.GetPydanticSchema(lambda _, handler: handler(bool))],
            1,
            "validator changes",
        ),
    ],
)
def test_invalid_or_changed_value_is_rejected(kind: Any, value: Any, message: str) -> None:
    _, checks = checks_of(kind, value)
    for check in checks:
        with pytest.raises(TypeError, match=message):
            check()


@pytest.mark.parametrize(
    "kind",
    [
        Lowered,
        list[LoweredAfterInit],
        LoweredInInit | None,
        Annotated[str, pydantic.StringConstraints(strip_whitespace=True)],
        list[pydantic.OnErrorOmit[pydantic.PositiveInt]],
    ],
)
def test_model_that_can_change_a_value_gets_the_general_check(kind: Any) -> None:
    assert not has_only_constraints(tuple[Stock, pydantic.create_model("Holder", content=(kind, ...))])
