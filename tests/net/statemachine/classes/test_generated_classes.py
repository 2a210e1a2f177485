"""Hypothesis generates state machine classes that misbehave, and deploys them to a simulated cluster.

The properties: no member stops, all members have equal rows, a rejected call changes nothing, and a query
over all fields succeeds after every accepted call. An edit of a class is rejected, or keeps the meaning of
every stored value.
"""

from __future__ import annotations

import random
import uuid
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from enum import IntEnum
from fractions import Fraction
from typing import Any, NamedTuple, get_origin

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

import tercet
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import Failure

from tests.support.net.statemachine.edits import EDITS, KEY_PLACES, VALUE_PLACES, WRAPPERS, Edit, deploy_edit
from tests.support.net.statemachine.harness import Harness, world_for_broken_class
from tests.support.plugins.tiers import nightly


class Level(IntEnum):
    LOW = 1


class Number(float):
    """Like ``numpy.float64``."""


class Text(str):
    __slots__ = ()


class Pair(NamedTuple):
    left: int
    right: list[int]


class Unprintable(tercet.Rejected):
    def __str__(self) -> str:
        raise SystemExit

    __repr__ = __str__


class Hostile:
    """Raises in every hook."""

    def __getattribute__(self, name: str) -> Any:
        raise Unprintable

    def __eq__(self, other: object) -> bool:
        raise GeneratorExit

    def __hash__(self) -> int:
        return 1


@dataclass
class Checked:
    """Can be changed into a state that cannot be decoded."""

    value: int = 0

    def __post_init__(self) -> None:
        if self.value < 0:
            raise KeyError(self.value)


def spoiled() -> Checked:
    value = Checked()
    value.value = -1
    return value


def cycle() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


#: Values that are put anywhere, whatever type is declared there.
ODD: list[Callable[[], Any]] = [
    lambda: Level.LOW, lambda: Number(1.5), lambda: Text("a"), lambda: True, lambda: 1, lambda: 2**64,
    lambda: float("nan"), lambda: Fraction(1, 3), lambda: "\ud800", lambda: (1, 2), lambda: {1}, lambda: None,
    lambda: defaultdict(list), lambda: OrderedDict(a=1), lambda: bytearray(b"a"), lambda: iter(()), Hostile,
    spoiled, cycle, random.random, uuid.uuid4, lambda: {random.random(): {uuid.uuid4().hex}},
]  # fmt: skip
ERRORS: list[Callable[[], BaseException]] = [
    SystemExit, KeyboardInterrupt, StopIteration, MemoryError, Unprintable, lambda: tercet.Rejected(10**5000),
    lambda: KeyError(Hostile()), lambda: tercet.Rejected("\ud800"), lambda: tercet.OutcomeUnknown("no"),
]  # fmt: skip

#: A type, and a strategy for its values.
Kind = tuple[Any, st.SearchStrategy[Any]]
SMALL = st.integers(-2, 2)
KEYS: list[Kind] = [
    (int, SMALL), (str, st.text("aé", max_size=2)), (bytes, st.binary(max_size=2)),
    (float, SMALL | st.just(0.5)),
    (Level, st.just(Level.LOW)), (uuid.UUID, st.uuids()), (tuple[int, int], st.tuples(SMALL, SMALL)),
    (frozenset[int], st.frozensets(SMALL)),
]  # fmt: skip
LEAVES: list[Kind] = [
    *KEYS, (Any, SMALL | st.lists(SMALL)), (int | None, st.none() | SMALL), (datetime, st.datetimes()),
    (Decimal, st.decimals(allow_nan=False)), (Checked, st.builds(Checked, st.integers(0, 2))),
    (Pair, st.builds(Pair, SMALL, st.lists(SMALL))),
]  # fmt: skip


def dict_of(key: Kind, value: Kind) -> Kind:
    return dict[key[0], value[0]], st.dictionaries(key[1], value[1], max_size=3)  # type: ignore[valid-type]


def table_of(key: Kind, value: Kind) -> Kind:
    return tercet.Table[key[0], value[0]], dict_of(key, value)[1]  # type: ignore[valid-type]


def record_of(part: Kind, is_struct: bool) -> Kind:
    kind: Any = (msgspec.defstruct if is_struct else make_dataclass)(
        "Record", [("part", part[0]), ("extra", int, 0)]
    )
    return kind, st.builds(kind, part[1])


KINDS = st.recursive(
    st.sampled_from(LEAVES),
    lambda parts: st.one_of(
        parts.map(lambda one: (list[one[0]], st.lists(one[1], max_size=3))),  # type: ignore[valid-type]
        st.sampled_from(KEYS).map(lambda one: (set[one[0]], st.sets(one[1], max_size=3))),  # type: ignore[valid-type]
        st.builds(dict_of, st.sampled_from(KEYS), parts),
        st.builds(record_of, parts, st.booleans()),
    ),
    max_leaves=3,
)
FIELDS = st.dictionaries(
    st.sampled_from("abc"), KINDS | st.builds(table_of, st.sampled_from(KEYS[:-1]), KINDS), min_size=1
)


@dataclass
class Event:
    value: Any


def put_inside(target: Any, value: Any, depth: int) -> None:
    """Change a container in place, as deep inside as it goes."""
    parts = (
        list(target.values()) if isinstance(target, Mapping) else target if isinstance(target, list) else []
    )
    if depth and (parts or hasattr(target, "part")):
        put_inside(parts[0] if parts else target.part, value, depth - 1)
    elif isinstance(target, dict | tercet.Table):
        target[next(iter(target), value)] = value
    elif isinstance(target, list | set):
        (target.append if isinstance(target, list) else target.add)(value)
    else:
        target.part = value


def throw(error: BaseException) -> None:
    raise error


Step = Callable[[Any], Any]


def steps_for(fields: dict[str, Kind]) -> st.SearchStrategy[Step]:
    names, odd = st.sampled_from(sorted(fields)), st.sampled_from(ODD)
    valid = names.flatmap(lambda name: fields[name][1].map(lambda value: (name, value)))

    def merge(machine: Any, name: str, value: Any) -> None:
        if isinstance(value, dict | set):
            getattr(machine, name).update(value)
        else:
            setattr(machine, name, value)

    accepted = st.one_of(
        valid.map(lambda one: lambda m: setattr(m, one[0], deepcopy(one[1]))),
        valid.map(lambda one: lambda m: merge(m, one[0], deepcopy(one[1]))),
    )
    return st.one_of(
        accepted, accepted, accepted.map(lambda step: step),
        st.builds(lambda name, make: lambda m: setattr(m, name, make()), names, odd),
        st.builds(lambda f, make, n: lambda m: put_inside(getattr(m, f), make(), n), names, odd, SMALL),
        st.builds(lambda f, g: lambda m: put_inside(getattr(m, f), getattr(m, g), 0), names, names),
        st.builds(lambda one, other: lambda m: setattr(m, one, getattr(m, other)), names, names),
        names.map(lambda name: lambda m: getattr(m, name).clear()),
        names.map(lambda name: lambda m: getattr(m, name)),
        odd.map(lambda make: lambda m: make()),
        odd.map(lambda make: lambda m: m.emit(Event(make()))),
        odd.map(lambda make: lambda m: m.set_timer("t", make(), m.run, 0)),
        st.sampled_from(ERRORS).map(lambda make: lambda m: throw(make())),
    )  # fmt: skip


@dataclass
class Release:
    """A class, and the calls to make while it is deployed: ``run(n)`` performs ``calls[n]``."""

    machine: type[Any]
    calls: list[list[Step]] = field(repr=False)


@st.composite
def releases(draw: st.DrawFn) -> list[Release]:
    found: list[Release] = []
    fields: dict[str, Kind] = {}
    for version in range(1, draw(st.integers(1, 3)) + 1):
        fields = {name: kind for name, kind in fields.items() if draw(st.integers(0, 3))} | draw(FIELDS)
        calls = draw(st.lists(st.lists(steps_for(fields), min_size=1, max_size=2), min_size=1, max_size=6))
        defaults = {name: draw(values) for name, (_, values) in fields.items()}
        reset = {name: deepcopy(value) for name, value in defaults.items() if draw(st.integers(0, 5))}
        found.append(Release(build(version, fields, defaults, reset, calls), calls))
    return found


def build(
    version: int,
    fields: dict[str, Kind],
    defaults: dict[str, Any],
    reset: dict[str, Any],
    calls: list[list[Step]],
) -> type[Any]:
    def run(self: Any, number: int) -> Any:
        return [step(self) for step in calls[number]][-1]

    def read(self: Any) -> int:
        return len(repr([getattr(self, name) for name in fields]))

    def upgrade(self: Any, _: int) -> None:
        vars(self).update(deepcopy(reset))

    namespace = {
        name: one for name, one in defaults.items() if get_origin(fields[name][0]) is not tercet.Table
    }
    namespace |= {
        "run": tercet.command(run),
        "read": tercet.query(read),
        "upgrade": upgrade,
        "events": (Event,),
    }
    namespace["__annotations__"] = {name: kind for name, (kind, _) in fields.items()}
    return type("Generated", (tercet.StateMachine,), namespace, version=version)


@pytest.mark.costly
@pytest.mark.parametrize("examples", [40, nightly(200)])
def test_generated_calls_change_the_rows_completely_or_not_at_all(examples: int) -> None:
    settings(max_examples=examples)(given(releases())(check_calls))()


def check_calls(found: list[Release]) -> None:
    harness = Harness(found[0].machine)
    for release in found:
        before = harness.state()
        if harness.deploy(release.machine):
            assert harness.state() == before
            return
        for number in range(len(release.calls)):
            harness.run()  # fires the timers, which could change the state during the next call
            before, timers = harness.state(), "generated/timers" in harness.state()
            if isinstance(harness.call("run", number), Failure):
                assert timers or harness.state() == before
            assert not isinstance(harness.call("read"), Failure)
        harness.restart()


@pytest.mark.nightly
@settings(max_examples=8)
@given(releases(), st.integers(0, 1000))
def test_generated_classes_stop_no_member_and_leave_equal_rows(found: list[Release], seed: int) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=20) as db:
            for release in found:
                if release is not found[0]:
                    try:
                        await world.deploy(release.machine)
                    except tercet.Rejected:
                        return
                for number in range(len(release.calls)):
                    try:
                        await db.call("generated.run", number)
                    except tercet.Rejected as error:
                        if "cannot be activated" in str(error):
                            return
                    assert await db.call("generated.read") > 0
        with trio.fail_after(5):
            rows = (replica.machine.custom for replica in world._cluster.replicas.values())
            first, *others = rows
            while any(one.groups != first.groups for one in others):  # noqa: ASYNC110
                await trio.sleep(0.013)

    assert definition_of(found[0].machine).name == "generated"
    world_for_broken_class(3, found[0].machine, seed).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("examples", [150, nightly(600)])
def test_edit_of_a_class_is_rejected_or_keeps_the_meaning_of_stored_values(examples: int) -> None:
    settings(max_examples=examples)(given(EDITS, st.data())(check_edit))()


def check_edit(edit: Edit, data: st.DataObject) -> None:
    place = data.draw(st.sampled_from(VALUE_PLACES + KEY_PLACES if edit.can_be_key else VALUE_PLACES))
    wrap = WRAPPERS[
        data.draw(st.sampled_from(["nothing", "tuple"] if place in KEY_PLACES else list(WRAPPERS)))
    ]
    deploy_edit(place, wrap(edit.old), wrap(edit.new), version=data.draw(st.integers(1, 2)))
