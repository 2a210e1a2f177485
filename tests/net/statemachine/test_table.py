"""A dict field behaves like a built-in dict, including order, under any sequence of operations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import tercet
from tercet.net.statemachine.requests import Calls

from .harness import Harness

KEYS = st.integers(0, 5)
STEPS: dict[str, Callable[[Any, int, int], Any]] = {
    "set": lambda m, key, value: m.items.__setitem__(key, [value]),
    "grow": lambda m, key, value: m.items.setdefault(key, []).append(value),
    "grow all": lambda m, key, value: [one.append(value) for one in m.items.values()],
    "delete": lambda m, key, _: m.items.pop(key, None),
    "pop": lambda m, key, _: m.items.popitem() if m.items else None,
    "first": lambda m, key, _: next(iter(m.items), None),
    "clear": lambda m, key, value: m.items.clear() if value == 0 else None,
    "merge": lambda m, key, value: m.items.update({key: [value], value: [key]}),
    "filter": lambda m, key, _: setattr(m, "items", {k: v for k, v in m.items.items() if k != key}),
    "sort": lambda m, key, _: setattr(m, "items", dict(sorted(m.items.items(), reverse=key > 2))),
    "get": lambda m, key, _: m.items.get(key),
    "in": lambda m, key, _: key in m.items,
}
CALL = st.lists(st.tuples(st.sampled_from(sorted(STEPS)), KEYS, KEYS), max_size=6)


def play(machine: Any, steps: list[tuple[str, int, int]]) -> str:
    seen = [repr(STEPS[step](machine, key, value)) for step, key, value in steps]
    return repr((seen, machine.items, list(reversed(machine.items.items())), len(machine.items)))


class Player(tercet.StateMachine):
    items: dict[int, list[int]]

    @tercet.command
    def play(self, steps: list[tuple[str, int, int]]) -> str:
        return play(self, steps)


@dataclass
class Model:
    items: dict[int, list[int]]


@given(st.lists(st.tuples(st.lists(CALL, min_size=1, max_size=3), st.booleans()), max_size=6))
def test_table_matches_dict_across_entries_and_restarts(entries: list[tuple[list[Any], bool]]) -> None:
    harness, model = Harness(Player), Model({})
    for calls, restart in entries:
        arguments = [str([steps]).replace("'", '"').replace("(", "[").replace(")", "]") for steps in calls]
        assert harness.request(Calls("player", "play", arguments)) == [play(model, one) for one in calls]
        if restart:
            harness.restart()
    harness.restart()
    assert harness.call("play", []) == play(model, [])


@dataclass(frozen=True)
class Seat:
    row: float
    tags: frozenset[str]


NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(("kind", "stored", "equal", "other"), [
    (Any, 1, 1.0, "1"),
    (Any, True, 1, 2**70),
    (float, 2, 2.0, object()),
    (str, "k" * 1000, "k" * 1000, "k" * 999),
    (str, "a", "a", "\ud800"),
    (Decimal, Decimal("1.50"), Decimal("1.5"), Decimal("1.51")),
    (datetime, NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON.replace(hour=14)),
    (tuple[int, str], (1, "a"), (True, "a"), (1,)),
    (Seat, Seat(1, frozenset("abcdef")), Seat(1.0, frozenset("fedcba")), Seat(1, frozenset("a"))),
], ids=lambda value: type(value).__name__)  # fmt: skip
def test_equal_keys_find_the_same_item(kind: Any, stored: Any, equal: Any, other: Any) -> None:
    def put(self: Any) -> None:
        self.items[stored] = 1

    def find(self: Any) -> list[Any]:
        self.items[equal] += 1
        return [len(self.items), self.items[stored], other in self.items]

    members = {"put": tercet.command(put), "find": tercet.command(find)}
    harness = Harness(
        type("Keys", (tercet.StateMachine,), {"__annotations__": {"items": dict[kind, int]}, **members})
    )
    assert harness.call("put") is None
    assert harness.call("find") == [1, 2, False]


def test_mutation_during_iteration_raises_like_dict() -> None:
    class Growing(tercet.StateMachine):
        items: dict[int, int]

        @tercet.command
        def grow(self) -> None:
            for key in self.items:
                self.items[key + 1] = 0

    machine = Growing()
    machine.items[1] = 1
    with pytest.raises(RuntimeError, match="changed size during iteration"):
        machine.grow()


class User(msgspec.Struct, frozen=True, tag=True):
    id: int


class Team(msgspec.Struct, frozen=True, tag=True):
    id: int


def test_keys_of_different_alternatives_with_equal_values_are_different_items() -> None:
    class Accounts(tercet.StateMachine):
        balances: dict[User | Team | tuple[int], int]

        @tercet.command
        def open(self) -> list[int]:
            for balance, key in enumerate((User(1), Team(1), (1,))):
                self.balances.setdefault(key, balance)
            return list(self.balances.values())

    harness = Harness(Accounts)
    assert harness.call("open") == harness.call("open") == [0, 1, 2]


@pytest.mark.parametrize("key", [3, 1.5, "a"])
def test_instance_of_a_subclass_finds_the_item_of_its_value(key: Any) -> None:
    class Scores(tercet.StateMachine):
        items: dict[Any, int]

        @tercet.command
        def find(self) -> int | None:
            self.items[key] = 1
            return self.items.get(type("Scalar", (type(key),), {})(key))  # like numpy's scalars

    assert Harness(Scores).call("find") == 1
