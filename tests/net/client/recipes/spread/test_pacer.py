"""The backoff, the throttle of retries and the slow start."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from tercet.net.client.recipes.spread.pacer import SLOW_START_SECONDS, Pacer
from tercet.net.client.rpc.client import open_client
from tercet.net.common.task_events import Reason
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


def new_pacer(world: World, count_running: Callable[[], int] = lambda: 0) -> Pacer:
    return Pacer(open_client(world, ["http://n1:2379"]), count_running)


async def measure_wait(pacer: Pacer, row: bytes) -> float:
    began_at = trio.current_time()
    await pacer.wait_for_turn(row)
    return round(trio.current_time() - began_at, 3)


@pytest.mark.parametrize(
    ("reason", "pauses"),
    [
        (Reason.FAILED, [0.25, 0.5, 1, 2, 4, 4, 0.25, 0.5]),
        (Reason.RETURNED, [0.25, 0.5, 1, 2, 4, 4, 0, 0.25]),
        (None, [0] * 8),
    ],
)
def test_pause_doubles_until_a_long_run_resets_it(reason: Reason | None, pauses: list[float]) -> None:
    async def test(world: World) -> None:
        pacer = new_pacer(world)
        for duration, pause in zip([0] * 6 + [5, 0], pauses, strict=True):
            now = world.clock.monotonic()
            pacer.record_run(b"row", reason, now - duration, now)
            assert pause / 2 <= await measure_wait(pacer, b"row") <= pause

    run_in_world(test)


def test_only_retries_are_throttled_until_no_run_has_failed_for_the_longest_pause() -> None:
    async def test(world: World) -> None:
        pacer = new_pacer(world)
        now = world.clock.monotonic()
        async with trio.open_nursery() as waiting:
            for number in range(300):
                pacer.record_run(number.to_bytes(2), Reason.FAILED, now, now)
                waiting.start_soon(pacer.wait_for_turn, number.to_bytes(2))
            await trio.sleep(2.125)
            assert len(waiting.child_tasks) == pytest.approx(200, abs=2)
            assert await measure_wait(pacer, b"new") == 0
        assert world.clock.monotonic() - now == pytest.approx(4, abs=0.05)

    run_in_world(test)


def test_slow_start_delays_only_a_new_maximum_of_tasks_and_ends_without_one() -> None:
    async def test(world: World) -> None:
        running = 0
        pacer = new_pacer(world, lambda: running)
        assert await measure_wait(pacer, b"row") == 0
        for _ in range(2):
            pacer.begin_slow_start()
            for count, wait in [(0, 0.02), (1, 0.02), (2, 0.02), (2, 0), (3, 0)]:
                running = count
                assert await measure_wait(pacer, b"row") == wait
                await trio.sleep(0.6 * SLOW_START_SECONDS)

    run_in_world(test)
