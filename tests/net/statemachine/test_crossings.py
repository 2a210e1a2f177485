"""A value that crosses between two releases arrives equal or is refused, whichever way it takes."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import make_dataclass
from enum import Enum, IntFlag
from itertools import chain
from types import GenericAlias
from typing import Any, NamedTuple

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

import tercet
from tercet.net.statemachine.rows.table import ItemCodec

from tests.support.net.statemachine.edits import VALUE_PLACES, WRAPPERS, Store, Typed, enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.made_values import KINDS, WAYS, made
from tests.support.net.statemachine.releases import Table, release
from tests.support.net.statemachine.type_pairs import FAMILIES, arrives_equal
from tests.support.paths import ROOT
from tests.support.plugins.tiers import costly, nightly


class Release:
    """A class that has one type in every place from which a value can reach another program."""

    def __init__(self, typed: Typed) -> None:
        kind = typed.kind
        self._value = typed.value
        self.received: list[Any] = []
        self.event = make_dataclass("Changed", [("value", kind)])
        self.error: Any = type("Declined", (tercet.Rejected,), {"__annotations__": {"value": kind}})
        fields = {"rows": Table[int, kind], "jobs": GenericAlias(tercet.JobTable, (int, kind))}
        with suppress(TypeError):
            ItemCodec(kind, int, name="keys", group="keys")
            fields["keys"] = Table[kind, int]
        self.has_keys = "keys" in fields

        def fill(machine: Any) -> None:
            machine.rows[1] = self.value
            machine.jobs.add(1, self.value)
            machine.emit(self.event(self.value))
            if self.has_keys:
                machine.keys[self.value] = 1

        def take(machine: Any, argument: Any) -> None:
            self.received.append(argument)

        def give(machine: Any) -> Any:
            return self.value

        def decline(machine: Any) -> None:
            error = self.error("declined")
            error.value = self.value
            raise error

        take.__annotations__["argument"] = give.__annotations__["return"] = kind
        commands = {function.__name__: tercet.command(function) for function in (fill, take, give, decline)}
        self.machine = release(fields, events=(self.event,), **commands)

        async def take_remotely(_: Any, argument: Any) -> None:
            self.received.append(argument)

        async def give_remotely(_: Any) -> Any:
            return self.value

        async def stream(_: Any) -> Any:
            yield self.value

        take_remotely.__annotations__["argument"] = give_remotely.__annotations__["return"] = kind
        stream.__annotations__["return"] = GenericAlias(AsyncIterator, kind)
        methods = {"take": take_remotely, "give": give_remotely, "stream": stream}
        self.served: Any = type("Served", (), {name: tercet.remote(each) for name, each in methods.items()})

    @property
    def value(self) -> Any:
        """A new copy, because one crossing may complete a value in place, and so hide a fault of the next."""
        return deepcopy(self._value)


async def send_argument(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    await db.call(own.machine.take, own.value)
    return active.received[-1:]


async def get_result(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    return [await db.call(own.machine.give)]


async def repeat_key(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    await db.call(active.machine.give, idempotency_key="key")
    return [await db.call(own.machine.give, idempotency_key="key")]


async def subscribe(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    _number, event = await anext(db.subscribe(own.machine, own.event, since=0))
    return [event.value]


async def catch_error(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    try:
        await db.call(own.machine.decline)
    except own.error as error:
        return [error.value]
    pytest.fail("the command has not raised")


async def work(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    values = []

    async def task(key: int, value: Any, held: Any) -> None:
        values.append(value)

    async with db.work(own.machine.jobs, task, slots=1):
        await trio.sleep(1)
    return values


async def mirror(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    with trio.move_on_after(1):
        async with db.mirror(own.machine.rows) as rows:
            return [(await rows.latest())[1]]
    return []


async def spread(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    keys = []
    has_started = trio.Event()

    async def task(key: Any, held: Any) -> None:
        keys.append(key)
        has_started.set()
        await trio.sleep_forever()

    if active.has_keys and own.has_keys:
        async with db.spread("tasks", own.machine.keys, task):
            with trio.move_on_after(5):
                await has_started.wait()
    return keys


async def instance_of(db: tercet.Client, active: Release) -> tercet.Target:
    [key] = await db.served(active.served)
    return db.at(key)


async def send_remote_argument(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    await (await instance_of(db, active)).call(own.served.take, own.value)
    return active.received[-1:]


async def get_remote_result(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    return [await (await instance_of(db, active)).call(own.served.give)]


async def read_stream(db: tercet.Client, active: Release, own: Release) -> list[Any]:
    async with (await instance_of(db, active)).stream(own.served.stream) as items:
        return [item async for item in items]


class Crossing(NamedTuple):
    """``cross`` returns what has arrived, or raises. ``modules`` in ``net`` compare or decode it."""

    cross: Callable[[tercet.Client, Release, Release], Awaitable[list[Any]]]
    modules: str
    may_ignore: bool = True  # whether the receiver may lack an attribute


CROSSINGS = {
    "argument": Crossing(send_argument, "values/signatures", may_ignore=False),
    "result": Crossing(get_result, "values/signatures client/machines/calls"),
    "stored result": Crossing(repeat_key, "statemachine/calls/repeats client/machines/calls"),
    "event": Crossing(subscribe, "statemachine/calls/caller_types client/machines/subscription"),
    "error": Crossing(catch_error, "values/error_attributes values/error_args"),
    "job": Crossing(work, "statemachine/jobs/transfer client/recipes/work/worker", may_ignore=False),
    "mirrored row": Crossing(mirror, "statemachine/evolution/readers client/mirror/state"),
    "key of spread": Crossing(spread, "statemachine/evolution/readers client/recipes/spread/table_view"),
    "remote argument": Crossing(send_remote_argument, "client/remote/signature", may_ignore=False),
    "remote result": Crossing(get_remote_result, "client/remote/signature"),
    "remote item": Crossing(read_stream, "client/remote/signature"),
}


def test_table_has_every_module_that_compares_types_or_decodes_a_users_type_in_a_client() -> None:
    compares = re.compile(r"names import .*\bmisreading\b")
    decodes = re.compile(r"\b(create_decoder|json_decoder_for|reader_codec|key_problem|codec\.decode)\(")
    found = set()
    for path in (ROOT / "net").rglob("*.py"):
        name = path.relative_to(ROOT / "net").with_suffix("").as_posix()
        source = path.read_text(encoding="utf-8")
        if compares.search(source) or (name.startswith("client/") and decodes.search(source)):
            found.add(name)
    assert found == {module for crossing in CROSSINGS.values() for module in crossing.modules.split()}


def cross_all(active_type: Typed, own_type: Typed, *, adds_only_defaults: bool = False) -> set[str]:
    """Check each crossing, and return those over which the value has arrived.

    Args:
        adds_only_defaults: An attribute that only one side has is at its default, so it may be dropped.
    """
    active = Release(active_type)
    own = Release(own_type)  # a caller finds the class of an error that was defined last
    arrived = set()

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db, db.serve(active.served()):
            await db.call(active.machine.fill)
            for name, crossing in CROSSINGS.items():
                try:
                    values = await crossing.cross(db, active, own)
                except tercet.StateMachineError:
                    raise
                except tercet.TercetError:
                    continue
                sent = own.value if name.endswith("argument") else active.value
                may_ignore = crossing.may_ignore or adds_only_defaults
                for value in values:
                    # As in a dict, -0.0 and 0.0 are one key.
                    is_zero = name == "key of spread" and "-0.0" in repr(sent) and sent == value
                    assert is_zero or arrives_equal(sent, value, may_ignore=may_ignore), (name, sent, value)
                    arrived.add(name)

    tercet.SimulatedWorld(1, members=1, machines=[active.machine]).run(test)
    return arrived


def member(names: str, name: str) -> Typed:
    kind = enum(names, Enum)
    return Typed(kind, kind[name])


@pytest.mark.costly
def test_older_program_ignores_an_appended_attribute_of_a_named_tuple_except_in_a_job() -> None:
    longer: Any = NamedTuple("Route", [("sender", str), ("hops", int)])
    shorter: Any = NamedTuple("Route", [("sender", str)])
    arrived = cross_all(Typed(longer, longer("ann", 2)), Typed(shorter, shorter("ann")))
    assert arrived == {
        "result",
        "stored result",
        "event",
        "error",
        "mirrored row",
        "remote result",
        "remote item",
    }


def test_added_enum_member_stops_no_crossing_and_a_renumbered_one_stops_each() -> None:
    assert cross_all(member("A B C", "B"), member("A B", "B")) == set(CROSSINGS)
    assert cross_all(member("A B C", "B"), member("C A B", "B")) == set()


@pytest.mark.costly
def test_added_enum_member_stops_each_value_that_uses_it() -> None:
    assert cross_all(member("A B C", "C"), member("A B", "B")) == {"argument", "remote argument"}


@st.composite
def type_pairs(draw: st.DrawFn) -> tuple[Typed, Typed]:
    """Draw two types, which are mostly of one family, at the same place in another type."""
    family = draw(st.sampled_from([*FAMILIES, list(chain(*FAMILIES))]))
    wrap = WRAPPERS[draw(st.sampled_from(["nothing", "nothing", "list", "tuple", "dict", "dataclass"]))]
    return wrap(draw(st.sampled_from(family))), wrap(draw(st.sampled_from(family)))


@pytest.mark.parametrize("examples", [costly(12), nightly(1000)])
def test_value_arrives_equal_or_is_refused(examples: int) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(type_pairs())
    @example((Typed(str, "abcd"), Typed(bytes, b"abc")))
    def check(pair: tuple[Typed, Typed]) -> None:
        cross_all(*pair)

    check()


def store_all(old_type: Typed, new_type: Typed) -> set[str]:
    """Check each place in which a value waits for the next release, and return those that keep it."""
    kept = set()
    for place in (*VALUE_PLACES, "job"):
        writer = Store(place, deepcopy(old_type))
        reader = Store(place, new_type)
        harness = Harness(writer.machine)
        assert writer.write(harness) is None
        if not harness.deploy(reader.machine):
            [value] = reader.read(harness, writer)
            assert arrives_equal(old_type.value, value), (place, old_type.value, value)
            kept.add(place)
    return kept


class Made(NamedTuple):
    """A record in two releases, and the way in which each has made its value."""

    way: str
    kind: str
    other_kind: str
    other_default: int = 2
    other_names: str = "ab"
    wrapper: str = "nothing"

    def pair(self) -> tuple[Typed, Typed]:
        wrap = WRAPPERS[self.wrapper]
        first = made(self.kind, self.way, "ab", default=1)
        return wrap(first), wrap(made(self.other_kind, self.way, self.other_names, self.other_default))


@st.composite
def made_records(draw: st.DrawFn) -> Made:
    kind = draw(st.sampled_from(list(KINDS)))
    # A receiver whose type cannot hold ``UNSET`` gives such an attribute of a result its default.
    other_kinds = st.sampled_from([other for other in KINDS if (other == "unset") == (kind == "unset")])
    return Made(
        way=draw(st.sampled_from(WAYS)),
        kind=kind,
        other_kind=draw(st.just(kind) | other_kinds),
        other_default=draw(st.sampled_from([2, 1])),
        other_names=draw(st.sampled_from(["ab", "abc"])),
        wrapper=draw(st.sampled_from(["nothing", "optional", "list", "dict", "dataclass", "model"])),
    )


@pytest.mark.parametrize("examples", [costly(4), nightly(500)])
def test_record_arrives_as_it_was_made_or_is_refused(examples: int) -> None:
    reached = set()

    @settings(max_examples=examples, deadline=None)
    @given(made_records())
    @example(Made("constructor", "without init", "without init"))
    @example(Made("partial JSON", "dataclass", "dataclass", wrapper="list"))
    @example(Made("unset fields", "model", "model"))
    @example(Made("partial JSON", "model with factories", "dataclass"))
    def check(record: Made) -> None:
        places = cross_all(*record.pair(), adds_only_defaults=True) | store_all(*record.pair())
        reached.update((record.way, place) for place in places)

    check()
    places = {*CROSSINGS, *VALUE_PLACES} - {"key of spread"}  # a record cannot be a key
    assert reached >= {(way, place) for way in WAYS for place in places}


@pytest.mark.costly
def test_integer_that_a_float_would_round_stays_an_integer_except_in_an_argument() -> None:
    large = WRAPPERS["dataclass"](Typed(int, 2**53 + 1))
    rounding = WRAPPERS["dataclass"](Typed(float, 0.5))
    assert cross_all(large, rounding) == set(CROSSINGS) - {"key of spread", "argument", "remote argument"}
    assert not cross_all(rounding, large) & {"argument", "remote argument"}
    assert store_all(large, rounding) == {*VALUE_PLACES, "job"}


@pytest.mark.costly
def test_unknown_flag_in_the_key_of_a_dict_stops_an_argument_and_a_job() -> None:
    def counts(names: str) -> Typed:
        flag = enum(names, IntFlag)
        return Typed(GenericAlias(dict, (flag, int)), {list(flag)[-1]: 1})

    assert not cross_all(counts("A"), counts("A B")) & {"argument", "remote argument"}
    assert "job" not in cross_all(counts("A B"), counts("A"))
