"""Contract of the Clock, Rng and Probe interfaces, real and simulated."""

from __future__ import annotations

import pytest
import trio

from tercet.net.world import World

from tests.support.contract.machines import Machine


def test_sleep_lasts_at_least_its_duration(machine: Machine) -> None:
    async def body(world: World) -> None:
        before = world.clock.monotonic()
        await world.clock.sleep(0.01)
        middle = world.clock.monotonic()
        assert middle - before >= 0.0099
        await world.clock.sleep(0)
        assert world.clock.monotonic() >= middle

    machine.run(body)


def test_zero_sleep_yields_to_other_tasks(machine: Machine) -> None:
    async def body(world: World) -> None:
        ran = []

        async def other() -> None:
            ran.append(True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            for _ in range(10):
                await world.clock.sleep(0)
            assert ran

    machine.run(body)


def test_negative_sleep_raises_value_error(machine: Machine) -> None:
    async def body(world: World) -> None:
        with pytest.raises(ValueError):
            await world.clock.sleep(-1e-9)

    machine.run(body)


def test_effective_deadline_covers_timeouts_and_cancel_scopes_up_to_a_shield(machine: Machine) -> None:
    async def body(world: World) -> None:
        clock = world.clock
        with clock.timeout(9000), trio.CancelScope(shield=True):
            assert clock.seconds_until_cancelled() == float("inf")
            with trio.move_on_after(3000), clock.timeout(4000):
                assert 2000 < clock.seconds_until_cancelled() < 3001
                await clock.sleep(0)
                with clock.timeout(2000) as scope:
                    assert 1000 < clock.seconds_until_cancelled() < 2001
                    scope.cancel()
                    assert clock.seconds_until_cancelled() == 0

    machine.run(body)


def test_timeout_cancels_only_its_body(machine: Machine) -> None:
    async def body(world: World) -> None:
        with world.clock.timeout(0.01) as scope:
            await trio.Event().wait()
        assert scope.cancelled_caught
        with world.clock.timeout(60) as scope:
            await world.clock.sleep(0)
        assert not scope.cancelled_caught
        with world.clock.timeout(-0.01) as scope:  # already expired
            await world.clock.sleep(0)
        assert scope.cancelled_caught

    machine.run(body)


def test_wall_time_is_unix_time(machine: Machine) -> None:
    async def body(world: World) -> None:
        assert world.clock.wall() > 1_500_000_000

    machine.run(body)


def test_named_random_streams_are_independent(machine: Machine) -> None:
    draws: list[list[float]] = []

    async def body(world: World) -> None:
        one = world.rng.stream("one")
        assert world.rng.stream("one") is one
        first = one.random()
        if draws:
            world.rng.stream("another").random()
        draws.append([first, one.random()])

    machine.run(body)
    machine.run(body)
    assert draws[0] == draws[1]
    assert draws[0][0] != draws[0][1]


def test_probe_accepts_all_calls(machine: Machine) -> None:
    async def body(world: World) -> None:
        probe = world.probe
        probe.log("info", "hello", number=1, raw=b"\xff", error=ValueError("no"))
        probe.count("calls", 2, kind="put")
        probe.gauge("level", 3.5)
        probe.observe("seconds", 0.25)
        probe.add_source(list)
        assert probe.point("somewhere") is None
        assert probe.step is None

    machine.run(body)


def test_limiter_suppresses_a_message_at_its_limit(machine: Machine) -> None:
    async def body(world: World) -> None:
        limiter = world.probe.limiter
        async with limiter.limiting(world.clock):
            assert not limiter.try_suppress("slow")
            admitted = [limiter.try_admit("warn", "slow", {"number": number}) for number in range(100)]
        assert 0 < admitted.count(True) < 100

    machine.run(body)
