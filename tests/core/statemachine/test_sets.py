"""Sets in fields, arguments and results have one order, whatever the hash seed, history or restarts."""

from __future__ import annotations

import json
import operator
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.statemachine.codec import Codec
from tercet.core.statemachine.declare import StateMachine, command
from tercet.core.statemachine.definition import definition_of
from tercet.core.statemachine.sets import SortedFrozenSet, SortedSet
from tercet.core.statemachine.state import State

NAMES = [f"seat-{number:02}" for number in range(20)]


class Team(msgspec.Struct, frozen=True):
    names: frozenset[str]


@dataclass(slots=True)
class Room:
    names: set[str]


class Pair(NamedTuple):
    names: frozenset[str]


class Pool(StateMachine):
    free: set[str]
    rooms: dict[str, list[Room]]
    teams: set[Team]
    by_team: dict[frozenset[str], int]
    pair: Pair | None = None
    anything: Any = None
    listed: list[str]

    @command
    def fill(self, names: list[str]) -> Any:
        self.free = self.anything = self.listed = set(names)  # type: ignore[assignment]
        self.rooms["a"] = [Room(set(names))]
        self.teams = {Team(frozenset({name, "z"})) for name in names}
        self.by_team[frozenset(names)] = 1
        self.pair = Pair(frozenset(names))
        return {"z": 0, "names": set(names)}

    @command
    def orders(self, given: set[str]) -> list[list[str]]:
        assert self.pair is not None
        return [
            list(given), list(self.free), list(self.free - {""}), list(self.free.union(given)),
            list(self.rooms["a"][0].names), [next(iter(team.names)) for team in self.teams],
            list(next(iter(self.by_team))), list(self.pair.names), self.anything, self.listed,
            str(self.free)[2:-2].split("', '"), [self.free.pop() for _ in given],
        ]  # fmt: skip


@pytest.mark.parametrize("restart", [False, True])
def test_every_set_that_a_command_reads_is_sorted(restart: bool) -> None:
    definition, rows = definition_of(Pool), dict[bytes, bytes]()
    state, arguments = State(definition, rows, lambda *_: None), json.dumps([NAMES[::-1]])
    filled = json.loads(state.command(definition.function("fill", 1), arguments, 1))
    assert list(filled.items()) == [("z", 0), ("names", NAMES)]
    if restart:
        state = State(definition, dict(rows), lambda *_: None)
    assert json.loads(state.command(definition.function("orders", 1), arguments, 2)) == [NAMES] * 12


def test_a_dict_of_sets_keeps_its_insertion_order() -> None:
    codec = Codec(list[dict[str, set[int]]])
    assert list(codec.decode(codec.encode([{"b": {1}, "a": {2}}]))[0]) == ["b", "a"]


DAYS = [date(2020, 1, 1), datetime(2020, 1, 1), datetime(2020, 1, 1, tzinfo=UTC)]
ELEMENTS = st.recursive(
    st.none() | st.integers(-3, 3) | st.sampled_from([0.5, "a", "b", b"a", UUID(int=1), *DAYS]),
    lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=3),
    max_leaves=4,
)


@given(st.lists(ELEMENTS, max_size=8), st.randoms(use_true_random=False))
def test_mixed_and_nested_elements_have_a_total_order(elements: list[Any], random: Any) -> None:
    first, second = SortedSet(elements), SortedSet([*range(10, 99), *random.sample(elements, len(elements))])
    second.difference_update(range(10, 99))
    assert list(first) == list(second)
    assert Codec(Any).encode(first) == Codec(Any).encode(second)


OPERATORS = [operator.ior, operator.iand, operator.isub, operator.ixor, operator.or_, operator.xor]


@given(st.lists(st.tuples(st.sampled_from(OPERATORS), st.sets(st.sampled_from(NAMES)))))
def test_pop_takes_the_smallest_element_after_any_change(steps: list[tuple[Any, set[str]]]) -> None:
    found, model = SortedSet(NAMES), set(NAMES)
    for change, other in steps:
        found, model = change(found, other), change(model, other)
        if model:
            assert found.pop() == min(model)
            model.remove(min(model))
        assert list(found) == sorted(model)
    assert list(set(NAMES) - found) == sorted(set(NAMES) - model)
    assert list(SortedFrozenSet(NAMES) & model) == sorted(model)
