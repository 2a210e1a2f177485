"""The rate limit on warnings, through the probes of a real and of a simulated host."""

from __future__ import annotations

import json
from math import inf

import pytest

from tercet.net.common import warning_limiter
from tercet.net.common.warning_limiter import INTERVAL_SECONDS, LINES_MAX, MESSAGES_MAX, SUMMARY
from tercet.net.real.world import real_world
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


def logged(world: World) -> list[tuple[str, dict[str, object]]]:
    return [(message, fields) for _, _, message, fields in world.probe.lines]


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

    run_in_world(test)


def test_past_burst_hides_no_later_event() -> None:
    async def test(world: World) -> None:
        for number in range(100):
            world.probe.log("warn", "slow", number=number)
        await world.clock.sleep(2)
        for number in range(100, 200):
            world.probe.log("warn", "slow", number=number)
        assert [fields["number"] for _, fields in logged(world)[LINES_MAX:]] == [100, 101, 102]

    run_in_world(test)


def test_lasting_cause_is_logged_once_and_hides_no_other_cause() -> None:
    async def test(world: World) -> None:
        for port in range(100):
            world.probe.log("warn", "rejected", error="expired", remote=f"host:{port}")
        world.probe.log("warn", "rejected", error="revoked")
        assert [fields["error"] for _, fields in logged(world)] == ["expired", "revoked"]

    run_in_world(test)


def test_real_log_limits_any_number_of_messages_but_not_info(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warning_limiter, "INTERVAL_SECONDS", inf)
    lines: list[str] = []
    probe = real_world("n1", write_log=lines.append).probe
    for number in range(MESSAGES_MAX + 50):
        probe.log("warn", f"message {number}")
        probe.log("info", "added a user")
    probe.limiter.end_all_intervals()
    *records, summary = map(json.loads, lines)
    levels = [record["level"] for record in records]
    assert levels.count("info") == MESSAGES_MAX + 50
    assert levels.count("warn") == MESSAGES_MAX + 1
    assert summary["suppressed"] == 49
