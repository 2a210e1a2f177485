"""A class behaves in the same way inside and outside a cluster, and values round-trip or are rejected."""

from __future__ import annotations

import copy
import json
import pickle
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta, timezone
from enum import StrEnum
from typing import Any

import msgspec
import pytest

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query

from tests.support.net.statemachine.harness import Harness


@dataclass
class Point:
    x: int


@dataclass
class Point3(Point):
    z: int = 1


@dataclass
class Holder:
    nodes: dict[str, Any]


class Color(StrEnum):
    RED = "red"


def assign(**values: Any) -> Callable[[Any], None]:
    return lambda machine: vars(machine).update(values)


def archive(machine: Any) -> None:
    machine.archive["old"] = machine.nodes
    machine.nodes = {}


def fail_after_changes(machine: Any) -> None:
    del machine.nodes["a"]
    machine.nodes["b"]["load"] = 9
    machine.nodes["c"] = {}
    raise KeyError("rolled back")


ACCEPTED: dict[str, Callable[[Any], Any]] = {
    "json": lambda m: (m.nodes["a"].update(load=5), json.dumps(m.nodes, sort_keys=True))[1],
    "msgspec": lambda m: msgspec.json.encode(m.nodes).decode(),
    "isinstance": lambda m: isinstance(m.nodes, dict) and isinstance(m.tags, set),
    "deepcopy": lambda m: copy.deepcopy(m.nodes)["a"].update(load=7),
    "copy": lambda m: copy.copy(m.nodes).pop("a"),
    "pickle": lambda m: pickle.loads(pickle.dumps(m.nodes)),
    "asdict": lambda m: asdict(Holder(m.nodes)),
    "unpack": lambda m: {**m.nodes}["a"].update(load=3),
    "views": lambda m: [next(reversed(m.nodes.values())), sorted(m.nodes.keys() - {"a"}), m.nodes != {}],
    "reinsert": lambda m: m.nodes.update(a=m.nodes.pop("a")),
    "archive": archive,
    "set": assign(tags={"z", "a"}),
    "int as float": assign(ratio=1),
    "tuple": assign(pair=(3, 4)),
    "UTC": assign(when=datetime(2020, 1, 1, tzinfo=UTC)),
}
REJECTED: dict[str, Callable[[Any], Any]] = {
    "tuple under Any": lambda m: m.nodes["a"].update(load=(1, 2)),
    "set under Any": lambda m: m.nodes.update(c={"load": {1}}),
    "record under Any": lambda m: m.nodes["a"].update(load=Point(1)),
    "enum as str": lambda m: m.tags.add(Color.RED),
    "subclass": lambda m: m.points.append(Point3(1)),
    "defaultdict": assign(nodes=defaultdict(dict)),
    "OrderedDict": lambda m: m.nodes.update(c=OrderedDict()),
    "list as tuple": assign(pair=[3, 4]),
    "list as set": assign(tags=["a"]),
    "time zone": assign(when=datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=2), "EET"))),
    "undeclared field": assign(other=1),
    "tuple result": lambda m: (1, 2),
    "int key result": lambda m: {1: 2},
    "NaN result": lambda m: float("nan"),
    "exception": fail_after_changes,
    "untyped event": lambda m: m.emit({"a": 1}),
    "large event": lambda m: m.emit(Holder({"a": "x" * 20_000})),
    "changed event": lambda m: m.emit(Holder({"a": (1,)})),
    "timer of a query": lambda m: m.set_timer("t", 1, m.dump),
    "timer arguments": lambda m: m.set_timer("t", 1, m.run, 7),
    "timer delay": lambda m: m.set_timer("t", float("nan"), m.fill),
    "timer name": lambda m: m.set_timer(7, 1, m.fill),
    "name of a cancelled timer": lambda m: m.cancel_timer(7),
    "deleted attribute": lambda m: delattr(m, "other"),
}
ACTIONS = ACCEPTED | REJECTED


class Pool(StateMachine):
    nodes: dict[str, dict[str, Any]]
    archive: dict[str, dict[str, Any]]
    tags: set[str]
    points: list[Point]
    pair: tuple[int, int] = (0, 0)
    ratio: float = 0.5
    when: datetime | None = None
    events = (Holder,)

    @command
    def fill(self) -> None:
        self.nodes.update(a={"load": 0}, b={"load": 1})

    @command
    def run(self, action: str) -> Any:
        return ACTIONS[action](self)

    @command
    def place(self, point: Point, note: Any = None) -> None:
        self.points.append(point)

    @query
    def dump(self) -> str:
        stored = msgspec.json.encode([self.nodes, self.archive, self.points, self.when]).decode()
        return f"{stored} {self.nodes} {sorted(self.tags)} {self.pair} {self.ratio}"

    @query
    def time(self) -> float:
        return self.now()


@pytest.mark.parametrize("action", ACTIONS)
def test_action_has_the_same_outcome_inside_and_outside_a_cluster(action: str) -> None:
    member, alone = Harness(Pool), Pool()
    member.call("fill"), alone.fill()  # type: ignore[func-returns-value]
    before = alone.dump()
    outcome = member.call("run", action)
    if action in ACCEPTED:
        assert outcome == alone.run(action)
    else:
        with pytest.raises((TypeError, ValueError, KeyError, AttributeError)) as raised:
            alone.run(action)
        assert str(raised.value) in outcome.message and alone.dump() == before
    assert member.call("dump") == alone.dump()


@pytest.mark.parametrize(
    "arguments", [(Point3(1),), (Point(1), (1, 2)), (Point(1), {1: 2}), (Point(1), b"a")]
)
def test_argument_that_would_change_is_rejected(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(TypeError, match=r"the argument \w+ of Pool.place holds .* declare its exact type"):
        Pool().place(*arguments)


def test_query_cannot_read_the_time() -> None:
    with pytest.raises(TypeError, match="make it a command"):
        Pool().time()
