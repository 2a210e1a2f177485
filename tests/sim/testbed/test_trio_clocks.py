"""Faults of a host's monotonic clock reach Trio's time and deadlines on that host, as on Linux."""

from __future__ import annotations

import time

import pytest
import trio

import tercet


async def sleep(seconds):
    await trio.sleep(seconds)


async def time_out_in_child(seconds):
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)


async def move_deadline(seconds):
    start = trio.current_time()
    with trio.move_on_after(3 * seconds) as scope:
        await trio.sleep(seconds / 5)
        scope.deadline = start + seconds
        await trio.sleep_forever()
    assert scope.deadline == start + seconds


@pytest.mark.costly
@pytest.mark.parametrize("wait", [sleep, time_out_in_child, move_deadline])
@pytest.mark.parametrize("start", [0, 2], ids=["waiting", "later"])
@pytest.mark.parametrize(
    ("kind", "amount", "true_seconds"),
    [
        ("clock-rate", -200_000, (12.25, 14.75)),
        ("clock-rate", 250_000, (8.2, 9.8)),
        ("clock-leap", 500, (9.5, 11.5)),
    ],
)
def test_wait_follows_the_clock_of_its_host_only(wait, start, kind, amount, true_seconds):
    async def test(world):
        async def measure():
            await trio.sleep(start)
            by_trio, by_time = trio.current_time(), time.monotonic()
            await wait(10)
            return trio.current_time() - by_trio, time.monotonic() - by_time, world.now

        programs = [world.host(name).start(measure) for name in "ab"]
        await trio.sleep(1)
        world.inflict(kind, "a", amount=amount)
        return [await program.wait() for program in programs]

    faulty, healthy = tercet.SimulatedWorld(1).run(test)
    assert faulty == pytest.approx((10, 10, true_seconds[bool(start)]), abs=0.01)
    assert healthy == pytest.approx((10, 10, start + 10), abs=0.01)


def test_trio_is_unchanged_after_the_run():
    def methods():
        return vars(trio.CancelScope)[
            "_might_change_registered_deadline"
        ], trio._core._run.Runner.current_time

    async def test(world):
        world.inflict("clock-leap", world.host("a"), amount=500)
        return methods()

    before = methods()
    assert tercet.SimulatedWorld(1).run(test) != before
    assert methods() == before


@pytest.mark.costly
@pytest.mark.parametrize(("kind", "amount"), [("clock-rate", 50_000), ("clock-leap", 3000)])
def test_embedded_member_keeps_serving(kind, amount):
    async def serve():
        async with tercet.member("a", peers={"a": "a"}) as db:
            for number in range(10):
                with trio.fail_after(10):
                    await db.put("key", str(number))
                await trio.sleep(0.5)
            return await db.get("key")

    async def test(world):
        program = world.host("a").start(serve)
        await trio.sleep(2)
        world.inflict(kind, "a", amount=amount)
        return await program.wait()

    assert tercet.SimulatedWorld(1).run(test) == "9"


def test_fractional_amount_is_rejected():
    async def test(world):
        world.inflict("clock-rate", world.host("a"), amount=1.05)

    with pytest.raises(ValueError, match=r"must be an integer, in ppm; got 1\.05"):
        tercet.SimulatedWorld(1).run(test)
