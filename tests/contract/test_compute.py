"""Contract of the Compute port, real and simulated."""

from __future__ import annotations

import pytest
import trio

from tercet.net.world import World

from tests.support.contract.machines import Machine, happens_during


def test_run_returns_result(machine: Machine) -> None:
    async def body(world: World) -> None:
        assert await world.compute.run(lambda: sum(range(1000))) == 499500

    machine.run(body)


def test_run_propagates_exception(machine: Machine) -> None:
    async def body(world: World) -> None:
        with pytest.raises(ZeroDivisionError):
            await world.compute.run(lambda: 1 // 0)

    machine.run(body)


def test_concurrent_runs_all_complete(machine: Machine) -> None:
    async def body(world: World) -> None:
        results: list[int] = []

        async def one(number: int) -> None:
            results.append(await world.compute.run(lambda: number * number))

        async with trio.open_nursery() as nursery:
            for number in range(50):
                nursery.start_soon(one, number)
        assert sorted(results) == [number * number for number in range(50)]

    machine.run(body)


def test_cancelled_caller_does_not_start_function(machine: Machine) -> None:
    async def body(world: World) -> None:
        ran: list[int] = []
        with trio.CancelScope() as scope:
            scope.cancel()
            await world.compute.run(lambda: ran.append(1))
        assert scope.cancelled_caught
        assert not ran

    machine.run(body)


def test_other_tasks_run_between_the_function_and_the_return(machine: Machine) -> None:
    async def body(world: World) -> None:
        results: list[int] = []

        async def compute() -> None:
            await world.compute.run(lambda: results.append(1))
            results.clear()

        assert await happens_during(world, compute, lambda: bool(results))

    machine.run(body)
