"""A built-in value may stand for the declared type, as a tuple for a list, if its parts arrive unchanged."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import IntEnum
from math import inf, nan
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

import tercet
from tercet.net.values.arguments import encode_arguments


@dataclass(frozen=True)
class Line:
    item: str
    quantity: float | None = 1


@dataclass(frozen=True)
class GiftLine(Line):
    recipient: str = ""


@dataclass
class Gross:
    cents: int

    def __post_init__(self) -> None:
        self.cents += self.cents // 5


class Pair(NamedTuple):
    label: str
    count: int = 0


class Tagged(msgspec.Struct, tag="tagged", rename="upper"):
    label: str


class Row(msgspec.Struct, tag="row", array_like=True):
    label: str


class Trimmed(pydantic.BaseModel, str_strip_whitespace=True):
    label: str


Level = IntEnum("Level", "LOW")


def send(kind: Any, value: Any) -> str:
    def take(self: object, value: Any) -> None: ...

    take.__annotations__["value"] = kind
    return encode_arguments(take, [value], {})


@pytest.mark.parametrize(("kind", "value"), [
    (Line, {"item": "tea", "quantity": 2}), (list[Line], (Line("tea"), {"item": "milk"})),
    (Gross, {"cents": 100}), (Trimmed, {"label": " tea "}),
    (Tagged, {"type": "tagged", "LABEL": "a"}), (Row, ["row", "a"]),
    (Pair, ["a"]), (list[int], {3, 1, 2}), (set[int], [3, 1, 1]), (set[float], [10, 2]),
    (frozenset[Line], [{"quantity": 2, "item": "b"}, {"item": "a"}]), (set[date], {"2027-01-02"}),
    (list[Level], (1,)), (list[Decimal], (1, "1.10")), (dict[int, str], {"1": "a"}),
])  # fmt: skip
def test_conversion_that_keeps_every_part_is_allowed(kind: Any, value: Any) -> None:
    assert send(kind, value).startswith("[")


@pytest.mark.parametrize(("kind", "value", "text"), [
    (Line, {"item": "tea", "quantiy": 50}, "the key 'quantiy', which Line lacks"),
    (Trimmed, {"label": "a", "": 1}, "which Trimmed lacks"),
    (Line, {"item": b"tea"}, "b'tea'"), (Line, {"item": "tea", "quantity": nan}, "nan"),
    (list[Line], (GiftLine("tea", 1, "bob"),), "GiftLine"), (list[Gross], (Gross(100),), "144"),
    (list[str], (b"abc",), "b'abc'"), (set[str], [b"abc"], "b'abc'"), (set[str], {b"abc"}, "b'abc'"),
    (list[float | None], (inf,), "inf"), (set[Line], [{"item": "a"}, {"item": "b", "typo": 1}], "holds|typo"),
    (list[float], (2**53 + 1,), "9007199254740993"), (dict[str, int], {7: 1}, "holds 7"),
    (Row, ["row", "a", "dropped"], "dropped"), (Pair, [b"abc"], "b'abc'"),
])  # fmt: skip
def test_conversion_that_changes_a_part_is_rejected(kind: Any, value: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        send(kind, value)


class Limits(tercet.StateMachine):
    @tercet.query
    def echo(self, limits: list[float | None]) -> list[float | None]:
        return limits


def test_call_by_name_rejects_nan_and_infinity_but_not_none() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            assert await db.call("limits.echo", [None, 1.5]) == [None, 1.5]
            with pytest.raises(TypeError, match="NaN or infinity"):
                await db.call("limits.echo", [inf])
            with pytest.raises(TypeError, match="NaN or infinity"):
                await db.call("limits.echo", limits=(nan,))

    tercet.SimulatedWorld(1, members=1, machines=[Limits]).run(test)
