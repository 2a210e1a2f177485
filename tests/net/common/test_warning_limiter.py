"""The rate limit on warnings, through the probes of a real and of a simulated host."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from math import inf

import pytest
import trio
import trio.testing

from tercet.net.common import warning_limiter
from tercet.net.common.warning_limiter import INTERVAL_SECONDS, LINES_MAX, MESSAGES_MAX, SUMMARY
from tercet.net.real.world import real_world
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


def logged(world: World) -> list[tuple[str, dict[str, object]]]:
    return [(message, fields) for _, _, message, fields in world.probe.lines]


def run_limited(test: Callable[[World], Awaitable[None]]) -> None:
    async def main(world: World) -> None:
        async with world.probe.limiter.limiting(world.clock):
            await test(world)

    run_in_world(main)


def repeat(world: World, message: str) -> None:
    for _ in range(3):
        world.probe.log("warn", message)


def summary_of(message: str) -> tuple[str, dict[str, object]]:
    return SUMMARY, {"message": message, "suppressed": 2}


@pytest.mark.parametrize("level", ["warn", "error"])
def test_flood_is_counted_and_hides_no_other_message(level: str) -> None:
    async def test(world: World) -> None:
        for number in range(100):
            world.probe.log(level, "slow", number=number)
        world.probe.log(level, "rare")
        await world.clock.sleep(INTERVAL_SECONDS + 1)
        world.probe.log(level, "slow", number=0)
        assert logged(world)[LINES_MAX:] == [
            ("rare", {}),
            (SUMMARY, {"message": "slow", "suppressed": 100 - LINES_MAX}),
            ("slow", {"number": 0}),
        ]

    run_limited(test)


def test_past_burst_hides_no_later_event() -> None:
    async def test(world: World) -> None:
        for number in range(100):
            world.probe.log("warn", "slow", number=number)
        await world.clock.sleep(2)
        for number in range(100, 200):
            world.probe.log("warn", "slow", number=number)
        assert [fields["number"] for _, fields in logged(world)[LINES_MAX:]] == [100, 101, 102]

    run_limited(test)


def test_lasting_cause_is_logged_once_and_hides_no_other_cause() -> None:
    async def test(world: World) -> None:
        for port in range(100):
            world.probe.log("warn", "rejected", error="expired", remote=f"host:{port}")
        world.probe.log("warn", "rejected", error="revoked")
        assert [fields["error"] for _, fields in logged(world)] == ["expired", "revoked"]

    run_limited(test)


async def test_real_log_limits_any_number_of_messages_but_not_info(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warning_limiter, "INTERVAL_SECONDS", inf)
    lines: list[str] = []
    world = real_world("n1", write_log=lines.append)
    async with world.probe.limiter.limiting(world.clock):
        for number in range(MESSAGES_MAX + 50):
            world.probe.log("warn", f"message {number}")
            world.probe.log("info", "added a user")
    *records, summary = map(json.loads, lines)
    levels = [record["level"] for record in records]
    assert levels.count("info") == MESSAGES_MAX + 50
    assert levels.count("warn") == MESSAGES_MAX + 1
    assert summary["suppressed"] == 49


def test_lines_are_suppressed_only_while_a_block_is_open() -> None:
    async def test(world: World) -> None:
        repeat(world, "before")
        async with world.probe.limiter.limiting(world.clock):
            async with world.probe.limiter.limiting(world.clock):
                pass
            repeat(world, "within")
        repeat(world, "after")
        within = [("within", {}), summary_of("within")]
        assert logged(world) == [("before", {})] * 3 + within + [("after", {})] * 3

    run_in_world(test)


def test_each_summary_is_written_when_due_even_during_a_cleanup() -> None:
    async def test(world: World) -> None:
        with trio.CancelScope() as scope:
            async with world.probe.limiter.limiting(world.clock):
                scope.cancel()
                with trio.CancelScope(shield=True):
                    world.probe.log("warn", "first")
                    await world.clock.sleep(10)
                    repeat(world, "second")
                    await world.clock.sleep(10)
                    world.probe.log("warn", "first")
                    world.probe.log("warn", "first")
                    await world.clock.sleep(INTERVAL_SECONDS - 19)
                    assert logged(world)[2:] == [summary_of("first")]
                    await world.clock.sleep(10)
                    assert logged(world)[3:] == [summary_of("second")]

    run_in_world(test)


async def test_limiter_has_a_timer_only_after_any_thread_has_suppressed_a_line() -> None:
    async def has_timer() -> bool:
        await trio.testing.wait_all_tasks_blocked()
        return trio.lowlevel.current_statistics().seconds_to_next_deadline < inf

    world = real_world("n1", write_log=lambda line: None)
    async with world.probe.limiter.limiting(world.clock):
        world.probe.log("warn", "once")
        assert not await has_timer()
        await trio.to_thread.run_sync(repeat, world, "again")
        assert await has_timer()
