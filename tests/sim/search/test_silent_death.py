"""A host loses power while its connections are quiet, so that its peers get no sign of that."""

from __future__ import annotations

import socket
import socketserver
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import settings
from msgspec.structs import replace

import tercet
from tercet.sim.faults.catalog import Fault
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.request_faults import RequestFaults
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable, QuickTable, SeedsTable

from tests.support.sim.search.invocations import invoke


def serve(sessions: list[object], timeout: float | None = None) -> None:
    """Keep a session for as long as its connection is open."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            sessions.append(self)
            self.request.settimeout(timeout)
            with suppress(OSError):
                while self.request.recv(1):
                    self.request.send(b"y")  # a host that has restarted answers with a reset
            sessions.remove(self)

    socketserver.ThreadingTCPServer(("0.0.0.0", 80), Handler).serve_forever()


def call(pauses: tuple[float, ...] = (1,), kind: int = socket.SOCK_STREAM) -> None:
    """Send a byte before each pause."""
    with suppress(OSError), socket.socket(type=kind) as connection:
        connection.connect(("server", 80))
        for seconds in pauses:
            connection.send(b"x")
            time.sleep(seconds)


def log_and_call() -> None:
    Path("log").write_text("calling")
    call()


@pytest.mark.costly
@pytest.mark.parametrize("caller", [call, log_and_call])
@pytest.mark.parametrize("timeout", [None, 3])
def test_session_of_a_dead_caller_ends_only_by_a_timeout(caller: Callable[[], None], timeout: int) -> None:
    @tercet.simulate(faults="kill,power-cut", exempt=["server"])
    async def test(world: tercet.SimulatedWorld) -> None:
        sessions: list[object] = []
        world.host("server", serve, sessions, timeout)
        await world.host("caller").run(caller)
        await world.wait_until_healed()
        await trio.sleep(5)
        assert not sessions

    summary = invoke(test, is_quick=True, collects_summary=True).summary
    if timeout is None:
        with pytest.raises(AssertionError, match=r"power-cut\S*:caller~send1\+\d"):
            test()
    else:
        test()
        assert "silent death 1 of 1" in str(summary)


def planned_deaths(
    program: Callable[..., Any],
    *arguments: object,
    kinds: tuple[str, ...] = ("power-cut",),
    hosts: str = "a",
    members: int = 0,
) -> list[tuple[str, int]]:
    """Return the host of each silent death, and the number of the send that it follows."""

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("server", serve, [])
        for host in hosts:
            await world.host(host).run(program, *arguments)

    baseline = run_test(test, WorldConfig(members=members, clients=0, limit=60), TestPlan())
    assert baseline.error is None
    table = QuickTable(SearchSpace(baseline, kinds, members), Summary())
    deaths = [attempt for attempt in table.pool.at_requests if attempt.name == "silent death"]
    assert len({attempt.key for attempt in deaths if attempt.is_main}) == len(deaths)
    faults: list[Fault] = [attempt.faults[0] for attempt in deaths]
    return sorted((fault.host, fault.count) for fault in faults)


def test_each_host_dies_after_its_last_send_that_a_silence_follows() -> None:
    assert planned_deaths(call, (1, 1), hosts="ab") == [("a", 2), ("b", 2)]
    # The third send is followed by the fourth, and that by the end of the test.
    assert planned_deaths(call, (1, 1, 0.2, 0.1)) == [("a", 2)]


def test_no_death_without_a_connection_or_without_power_cuts() -> None:
    assert planned_deaths(call, (1,), socket.SOCK_DGRAM) == []
    assert planned_deaths(call, kinds=("kill",)) == []


@pytest.mark.costly
def test_no_death_after_a_request_to_a_host_that_only_runs_a_member() -> None:
    async def write() -> None:
        async with tercet.connect() as db:
            await db.put("key", "value")
            await trio.sleep(1)

    assert planned_deaths(write, members=1) == []


@pytest.mark.parametrize(
    ("seeds", "examples", "death_count"), [(2, None, 0), (5, None, 1), (10, None, 2), (None, 10, 1)]
)
def test_short_search_makes_its_deaths_in_addition_to_its_other_runs(
    seeds: int | None, examples: int | None, death_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("server", serve, [])
        for host in "abc":
            await world.host(host).run(call)

    baseline = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    space = SearchSpace(baseline, ("kill", "power-cut", "drop-message", "pause"))

    def plans_of_search() -> list[TestPlan]:
        plans = []

        def pretend(plan: TestPlan) -> SimulationResult:
            plans.append(plan)
            return replace(baseline, plan=plan)

        if seeds is None:
            options = HypothesisOptions(settings(database=None, max_examples=examples), "test", 1)
            Search(DefaultTable(space, Summary(), options), pretend).find_failure()
        else:
            Search(SeedsTable(space, Summary(), range(seeds)), pretend).find_failure()
        return plans

    plans = plans_of_search()
    monkeypatch.setattr(RequestFaults, "silent_death", lambda self, point: None)
    without_deaths = plans_of_search()
    assert [plan for plan in plans if plan in without_deaths] == without_deaths
    added = [plan.schedule[0] for plan in plans if plan not in without_deaths]
    assert [(fault.kind, fault.lag) for fault in added] == [("power-cut", 250)] * death_count
