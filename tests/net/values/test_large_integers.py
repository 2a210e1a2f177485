"""A reader that declares ``float`` keeps each integer that a float would round."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

import tercet
from tercet.net.values.codec import encode, to_json
from tercet.net.values.models import create_decoder
from tercet.net.values.sender_values import keeping_large_integers

from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, deploy, read, release, run

LARGE = 2**53 + 1


@dataclass(frozen=True)
class Frozen:
    number: float


class Tagged(msgspec.Struct, array_like=True, tag=True, frozen=True):
    number: float


class Renamed(msgspec.Struct, rename="upper"):
    number: float


class Pair(NamedTuple):
    number: float
    other: float = 0.5


class Keys(TypedDict):
    number: float


class Model(pydantic.BaseModel):
    number: float


def decoded(kind: Any, value: Any) -> list[Any]:
    from_msgpack = keeping_large_integers(create_decoder(msgspec.msgpack.Decoder, kind), kind)
    return [from_msgpack(encode(value)), create_decoder(msgspec.json.Decoder, kind)(to_json(value))]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (float, LARGE),
        (float | None, -LARGE),
        (list[float], [0.5, LARGE, LARGE + 2]),
        (dict[int, tuple[str, float]], {1: ("a", LARGE), 2: ("b", 0.5)}),
        (set[float], {2.0**53, LARGE, 0.5}),
        (Frozen, Frozen(LARGE)),
        (Tagged, Tagged(LARGE)),
        (Renamed, Renamed(LARGE)),
        (Pair, Pair(LARGE)),
        (Keys, Keys(number=LARGE)),
        (Model, Model.model_construct(number=LARGE)),
    ],
)
def test_large_integer_is_not_rounded(kind: Any, value: Any) -> None:
    assert decoded(kind, value) == [value, value]


def test_integer_that_a_float_holds_becomes_one() -> None:
    assert repr(decoded(list[float], [1, 2**60])) == repr([[1.0, 2.0**60]] * 2)


def test_large_integer_in_a_set_of_records_is_refused() -> None:
    with pytest.raises(msgspec.ValidationError, match="declare it as int"):
        decoded(set[Frozen], {Frozen(LARGE)})


def with_large_item() -> Harness:
    harness = Harness(release({"data": Table[int, int]}))
    run(harness, lambda shop: shop.data.update({1: LARGE, 2: 5}))
    return harness


def test_rewrite_keeps_a_large_integer() -> None:
    harness = with_large_item()
    deploy(harness, release({"data": Table[int, float]}))
    harness.rewrite()
    assert repr(read(harness)) == repr({"1": LARGE, "2": 5.0})


def test_table_with_a_large_integer_cannot_become_a_dict_of_floats() -> None:
    harness = with_large_item()
    assert str(LARGE) in harness.deploy(release({"data": dict[int, float]}, data={}))


class Meter(tercet.StateMachine):
    @tercet.command
    def show(self, readings: list[float], serial: int = 0) -> str:
        return repr((readings, serial))


def test_call_by_name_refuses_an_integer_that_its_float_would_round() -> None:
    harness = Harness(Meter)
    assert f"has the int {LARGE}" in harness.call("show", [LARGE]).message
    assert "has the int" in harness.call("show", [10**400]).message
    assert harness.call("show", [2**60], LARGE) == repr(([2.0**60], LARGE))


def test_call_by_name_may_write_a_float_without_an_exponent() -> None:
    # JavaScript and Go write 2.0**60 as the shortest digits that identify it, and then zeros.
    assert Harness(Meter).call("show", [1152921504606847000]) == repr(([2.0**60], 0))


@pytest.mark.parametrize("space", [" ", "\n", "\t", "\r"])
def test_large_integer_is_found_after_any_white_space(space: str) -> None:
    assert create_decoder(msgspec.json.Decoder, list[float])(f"[{space}{LARGE}]") == [LARGE]
