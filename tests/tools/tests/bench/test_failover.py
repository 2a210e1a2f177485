"""The failover benchmark: its figures for known outages, and a run on both servers."""

from __future__ import annotations

import json
from math import inf
from pathlib import Path

import pytest
import trio
import trio.testing
from click.testing import CliRunner

from tests.tools.bench.commands import failover
from tests.tools.bench.failover import SECONDS_BEFORE_FAULT, Recovery, recovery_of
from tests.tools.fixed_rate import Second, offer_load

RATE = 10


def measure(outage: float, service_seconds: float) -> Recovery:
    """Measure a server that handles one call at a time, and pauses at the fault, in virtual time."""
    server = trio.Lock()
    seconds: list[Second] = []

    async def call(number: int) -> None:
        async with server:
            if number >= SECONDS_BEFORE_FAULT * RATE:
                await trio.sleep_until(SECONDS_BEFORE_FAULT + outage)
            await trio.sleep(service_seconds)

    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(offer_load, call, RATE, range(SECONDS_BEFORE_FAULT + 10), seconds.append, clock=clock)
    return recovery_of(seconds, RATE)


def test_goodput_returns_after_an_outage() -> None:
    assert measure(2.5, 0) == Recovery(1, success_share=1, first_success=2.5, latency_max=2.5, recovery=2)


def test_lasting_backlog_is_no_recovery_although_every_call_succeeds() -> None:
    result = measure(2.5, 1 / RATE)
    assert (result.good_share_before, result.success_share, result.recovery) == (1, 1, inf)


def test_calls_that_hang_count_as_failed() -> None:
    assert measure(inf, 0) == Recovery(1, success_share=0, first_success=inf, latency_max=0, recovery=inf)


@pytest.mark.nightly
@pytest.mark.needs("etcd37")
def test_reference_runs_only_the_kinds_that_it_has(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    arguments = "--kind put --kind command --fault freeze --via follower --rate 10 --seconds 3 --json"
    result = CliRunner().invoke(failover, arguments, catch_exceptions=False)
    rows = list(map(json.loads, result.stdout.splitlines()))
    assert [(row["kind"], row["target"]) for row in rows] == [
        ("put", "tercet"),
        ("put", "etcd37"),
        ("command", "tercet"),
    ], result.output
