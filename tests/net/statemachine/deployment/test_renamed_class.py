"""A member's class creates no state machine while that member lacks the class of a stored one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

import tercet
from tercet.core.wire.proto.machines_pb2 import ManageRequest
from tercet.net.server.http.health import HealthChecks
from tercet.net.server.machines.rollout import POLL_SECONDS, Rollout
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import stored_schemas

from tests.support.net.statemachine.operations import export, importing, rename, send_rows
from tests.support.plugins.tiers import costly, nightly


class Seats(tercet.StateMachine):
    taken: int = 0

    @tercet.command
    def book(self) -> int:
        self.taken += 1
        return self.taken


class Car(Seats):
    pass


class Bus(Seats):
    pass


class CarWithOldName(Seats, name="seats"):
    pass


_Test = Callable[[tercet.SimulatedWorld, tercet.Client], Awaitable[None]]


def after_first_booking(test: _Test, members: int = 1) -> None:
    async def main(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect(timeout=30) as db:
            assert await db.call(Seats.book) == 1
            with trio.fail_after(120):
                await test(world, db)

    tercet.SimulatedWorld(1, members=members, machines=[Seats]).run(main)


async def rejection(db: tercet.Client) -> str:
    with pytest.raises(tercet.Rejected, match="car is not created") as caught:
        await db.call(Car.book)
    assert not isinstance(caught.value, tercet.Unavailable)
    return str(caught.value)


async def restart(world: tercet.SimulatedWorld, name: str, *machines: type[Seats]) -> None:
    world._cluster.reconfigure(name, machines=tuple(map(definition_of, machines)))
    await world._restart_member(name)
    await trio.sleep(5 * POLL_SECONDS)


def warning_of(world: tercet.SimulatedWorld, name: str) -> str:
    """Return the warning in a member's health check, which must not fail."""
    rollout = world._cluster.services[name].rollout
    assert not rollout.unavailable_machines()
    return HealthChecks(world._cluster.replicas[name], None, world._cluster.members[name].notices).warning(())


def stored_names(world: tercet.SimulatedWorld) -> set[str]:
    replicas = world._cluster.replicas.values()
    return {name for replica in replicas for name in stored_schemas(replica.machine.custom.groups)}


@pytest.mark.parametrize(
    ("choice", "members"),
    [
        *((choice, 1) for choice in ("name", "list", "rename", "delete")),
        costly("rename", 3),
        *(nightly(choice, 3) for choice in ("name", "list", "delete")),
    ],
)
def test_renamed_class_is_rejected_until_a_choice_is_made(members: int, choice: str) -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        with pytest.raises(tercet.Rejected, match=r"class Car: .*none for the stored seats"):
            await world.deploy(Car)
        started = trio.current_time()
        message = await rejection(db)
        assert trio.current_time() - started < POLL_SECONDS
        for advice in ('name="seats"', "list its class too", "rename seats car", "delete seats"):
            assert advice in message
        first = world._cluster.names[0]
        assert warning_of(world, first).startswith("STATE MACHINE NOT CREATED: car")
        assert stored_names(world) == {"seats"}

        if choice == "name":
            await world.deploy(CarWithOldName)
            assert await db.call(CarWithOldName.book) == 2
        elif choice == "list":
            await world.deploy(Car, Seats)
            assert await db.call(Car.book) == 1
        else:
            deletion = ManageRequest(kind="DELETE", id=1, machine="seats")
            request = rename("seats", "car") if choice == "rename" else deletion
            assert (await send_rows(db, request, [])).is_done
            assert await db.call(Car.book) == (2 if choice == "rename" else 1)
        await trio.sleep(2 * POLL_SECONDS)
        assert not warning_of(world, first)

    after_first_booking(test, members)


@pytest.mark.costly
def test_rolling_deployment_creates_nothing_and_offers_no_deletion_of_a_state_in_use() -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        first, second, last = world._cluster.names
        await restart(world, first, Car)
        assert warning_of(world, first)
        assert not warning_of(world, second)
        await restart(world, second, Car)
        assert "delete" not in await rejection(db)
        assert await db.call(Seats.book) == 2

        # The leader has both classes, but the others do not count toward a majority.
        await restart(world, last, Car, Seats)
        assert "delete" not in await rejection(db)

        world._sim.kill(last)  # it may come back with its class
        await trio.sleep(15)
        assert "delete" not in await rejection(db)
        assert stored_names(world) == {"seats"}

    after_first_booking(test, members=3)


@pytest.mark.costly
def test_class_can_be_added_and_another_dropped_afterwards() -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        await world.deploy(Seats, Bus)
        assert await db.call(Bus.book) == 1
        with pytest.raises(tercet.Rejected, match=r"class Car: .*none for the stored seats"):
            await world.deploy(Bus, Car)
        assert await db.call(Bus.book) == 2
        await rejection(db)

    after_first_booking(test, members=3)


@pytest.mark.costly
def test_leader_gives_up_nothing_for_classes_that_create_nothing() -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        leader = world.leader
        for name in world._cluster.names:
            if name != leader:
                await restart(world, name, Car, Bus)
        assert world.leader == leader
        assert await db.call(Seats.book) == 2

    after_first_booking(test, members=3)


def test_stored_class_is_upgraded_although_another_is_lacking() -> None:
    class Newer(Seats, name="seats", version=2):
        def upgrade(self, version: int) -> None:
            self.taken += 10

    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        await world.deploy(Seats, Bus)
        assert await db.call(Bus.book) == 1
        await world.deploy(Newer)
        assert await db.call(Newer.book) == 12

    after_first_booking(test)


async def poll_with_outdated_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Decide as a new leader that has not applied the end of its log yet."""
    decide = Rollout._decide

    def decide_without_rows(rollout: Rollout, *, is_complete: bool) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(rollout._replica.machine.custom, "groups", {})
            decide(rollout, is_complete=is_complete)

    with monkeypatch.context() as patch:
        patch.setattr(Rollout, "_decide", decide_without_rows)
        await trio.sleep(3 * POLL_SECONDS)


def test_decision_from_outdated_rows_creates_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        with pytest.raises(tercet.Rejected, match=r"class Car: .*none for the stored seats"):
            await world.deploy(Car)
        await poll_with_outdated_rows(monkeypatch)
        assert stored_names(world) == {"seats"}

    after_first_booking(test)


def test_decision_from_outdated_rows_does_not_interrupt_an_import(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: tercet.SimulatedWorld, db: tercet.Client) -> None:
        first, rows = await export(db, "seats")
        request = importing(first, "seats", replace=True)
        assert not (await send_rows(db, request, [])).is_done
        await poll_with_outdated_rows(monkeypatch)
        assert stored_names(world) == set()
        assert (await send_rows(db, request, rows)).is_done
        assert await db.call(Seats.book) == 2

    after_first_booking(test)
