"""The program of an embedded member exchanges no enum value that the active class numbers differently."""

from __future__ import annotations

from dataclasses import make_dataclass
from enum import IntEnum
from types import GenericAlias
from typing import Any

import pytest
import trio

import tercet
from tercet.net.statemachine.calls.callers import why_misread

from tests.support.net.statemachine.edits import KEY_PLACES, VALUE_PLACES, Store, Typed, enum
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.releases import Table, conversion, deploy, release

OLD = enum("NEW PAID SHIPPED", IntEnum)
INSERTED = enum("NEW CANCELLED PAID SHIPPED", IntEnum)
APPENDED = enum("NEW PAID SHIPPED CANCELLED", IntEnum)
REMEDY = "write PAID = 2"
PEERS = {"a": "a", "b": "b", "c": "c"}


def renumber(old: int) -> int:
    return {1: 1, 2: 3, 3: 4}[old]


def shop(state: Any, version: int = 1, **members: Any) -> Any:
    changed = make_dataclass("Changed", [("state", state)])

    def set_state(self: Any, order: int, value: Any) -> None:
        self.orders[order] = value
        self.parcels.add(order, value)
        self.emit(changed(value))

    def names(self: Any) -> list[str]:
        return [value.name for value in self.orders.values()]

    set_state.__annotations__["value"] = state
    fields = {"orders": Table[int, state], "parcels": GenericAlias(tercet.JobTable, (int, state))}
    methods = {"set_state": tercet.command(set_state), "names": tercet.query(names)}
    return release(fields, version, events=(changed,), **methods, **members)


@pytest.mark.costly
def test_node_with_a_renumbered_enum_is_rejected_from_its_start() -> None:
    active = shop(OLD)
    renumbered = shop(INSERTED)
    corrected = shop(APPENDED)

    async def serve(name: str) -> None:
        async with tercet.member(name, peers=PEERS, machines=[active]):
            await trio.sleep_forever()

    async def ship(*job: object) -> None:
        raise AssertionError(f"the worker has received {job}")

    async def restart_with_renumbered_class() -> None:
        async with tercet.member("c", peers=PEERS, machines=[renumbered]) as db:
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await db.call(renumbered.set_state, 2, INSERTED.PAID)
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await db.call(renumbered.names)
            with pytest.raises(tercet.Rejected, match=REMEDY):
                await anext(db.subscribe(renumbered, *renumbered.events, since=0))
            with pytest.raises(tercet.Rejected, match=REMEDY):
                async with db.subscribe(renumbered, *renumbered.events, name="receipts"):
                    pass
            with pytest.raises(tercet.Rejected, match=REMEDY):
                async with db.work(renumbered.parcels, ship, slots=1):
                    pass
            assert await db.call("shop.names") == ["PAID"]

    async def restart_with_corrected_class() -> None:
        async with tercet.member("c", peers=PEERS, machines=[corrected]) as db:
            await db.call(corrected.set_state, 2, APPENDED.PAID)
            assert await db.call(corrected.names) == ["PAID", "PAID"]

    async def test(world: tercet.SimulatedWorld) -> None:
        programs = {name: world.host(name).start(serve, name) for name in PEERS}
        async with tercet.connect("a:2379", timeout=60) as db:
            await db.call(active.set_state, 1, OLD.PAID)
        await trio.sleep(5)
        await programs["c"].stop()
        await world.host("c").run(restart_with_renumbered_class)
        await world.host("c").run(restart_with_corrected_class)

    tercet.SimulatedWorld(1, members=0).run(test)


def caller_problem(harness: Harness, machine: Any) -> str:
    return why_misread(machine, harness.member.custom.groups, writes_max=1 << 20)


def store(place: str, state: Any, **options: Any) -> Store:
    return Store(place, Typed(state, state.PAID), **options)


def harness_with(place: str) -> Harness:
    first = store(place, OLD)
    harness = Harness(first.machine)
    assert first.write(harness) is None
    return harness


@pytest.mark.parametrize("place", [*VALUE_PLACES, *KEY_PLACES, "job", "job key"])
def test_only_other_numbers_are_rejected(place: str) -> None:
    harness = harness_with(place)
    assert REMEDY in caller_problem(harness, store(place, INSERTED).machine)
    assert REMEDY in caller_problem(harness, store(place, INSERTED, version=2).machine)
    assert not caller_problem(harness, store(place, APPENDED).machine)
    deploy(harness, store(place, APPENDED).machine)
    assert not caller_problem(harness, store(place, OLD).machine)


def test_class_that_is_rejected_for_another_reason_can_call() -> None:
    harness = harness_with("item")
    other = release({"data": Table[str, OLD]})
    assert harness.why_unreadable(other)
    assert not caller_problem(harness, other)


@pytest.mark.parametrize("place", [*VALUE_PLACES, "job"])
def test_conversion_is_left_to_the_check_of_versions(place: str) -> None:
    harness = harness_with(place)
    converting = store(place, INSERTED, version=2, convert=conversion(INSERTED, 2, renumber)).machine
    assert not caller_problem(harness, converting)
    deploy(harness, converting)
    assert not caller_problem(harness, store(place, OLD).machine)


def test_older_caller_is_not_rejected_after_the_conversion_is_dropped() -> None:
    harness = Harness(store("timer", OLD).machine)
    deploy(harness, store("timer", INSERTED, version=2, convert=conversion(INSERTED, 2, renumber)).machine)
    deploy(harness, store("timer", INSERTED, version=2).machine)
    assert not caller_problem(harness, store("timer", OLD).machine)


def test_upgrade_that_renumbers_keys_rejects_neither_version() -> None:
    def upgrade(self: Any, version: int) -> None:
        self.data = {renumber(key): value for key, value in self.former_value("data").items()}

    harness = harness_with("table key")
    upgrading = store("table key", INSERTED, version=2, upgrade=upgrade).machine
    assert not caller_problem(harness, upgrading)
    deploy(harness, upgrading)
    assert not caller_problem(harness, store("table key", OLD).machine)


def test_rejection_outlasts_a_new_version_without_a_conversion() -> None:
    harness = Harness(shop(OLD))
    deploy(harness, shop(APPENDED, version=2))
    assert REMEDY in caller_problem(harness, shop(INSERTED))
    assert not caller_problem(harness, shop(OLD))


def test_event_can_be_renumbered_while_none_is_retained() -> None:
    harness = Harness(store("event", OLD).machine)
    assert not caller_problem(harness, store("event", INSERTED).machine)
