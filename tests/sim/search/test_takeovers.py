"""A search delivers a write past its lease, delays a subscription, and sends work back to its first host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio
from msgspec.structs import replace

import tercet
from tercet.sim.search.baselines import BaselinePool
from tercet.sim.search.budget import Shard
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.fault_points import Attempt
from tercet.sim.search.plan import TestPlan, read_plan, sorted_by_time
from tercet.sim.search.point_coverage import PointCoverage
from tercet.sim.search.request_faults import has_missed_delivery
from tercet.sim.search.request_search import _REQUIRED_RANKS_WITH_MEMBERS
from tercet.sim.search.runs import SimulatedTest, SimulationResult, WorldConfig, run_test
from tercet.sim.search.takeovers import Returns, has_returned

from tests.support.plugins.tiers import nightly
from tests.support.sim.embedded import HOSTS, embed

pytestmark = pytest.mark.costly

Body = Callable[[tercet.Client, str], Awaitable[None]]


@dataclass
class Opened:
    pass


class Door(tercet.StateMachine):
    is_open: bool = False
    jobs: tercet.JobTable[str, None]
    events = (Opened,)

    @tercet.command
    def open(self) -> None:
        self.is_open = True
        self.emit(Opened())

    @tercet.command
    def add_job(self) -> None:
        self.jobs.add("job", None)

    @tercet.query
    def read(self) -> bool:
        return self.is_open


def on_three_nodes(body: Body, members: int) -> SimulatedTest:
    """Return a test in which each node runs ``body`` again after every error."""

    async def serve(name: str) -> None:
        async with tercet.connect() if members else embed(name, machines=[Door]) as db:
            while True:
                with suppress(tercet.TercetError):
                    await body(db, name)
                    await trio.sleep_forever()
                await trio.sleep(1)

    async def test(world: tercet.SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, serve, name)
        await trio.sleep(5)
        await world.wait_until_healed()
        await trio.sleep(3)

    return test


def run(test: SimulatedTest, members: int, attempt: Attempt | None = None) -> SimulationResult:
    plan = TestPlan(0, sorted_by_time(attempt.faults if attempt else ()))
    config = WorldConfig(members=members, clients=0, limit=600, machines=(Door,) if members else ())
    result = run_test(test, config, read_plan(str(plan)))  # as a replay would
    assert result.error is None
    return result


def planned(test: SimulatedTest, members: int, kinds: str, name: str, longest: float = 15) -> list[Attempt]:
    """Return the attempts with this name at the first of equal requests, the most promising one first."""
    baseline = run(test, members)
    pool = BaselinePool(kinds.split(","), choose_fault_lengths(baseline, longest), PointCoverage())
    pool.add(baseline, Shard())
    return [attempt for attempt in pool.at_requests if attempt.name == name and not attempt.is_repetition]


async def write_twice(values: list[Any], db: tercet.Client, name: str) -> None:
    async def task(_key: str, _held: tercet.LockHandle) -> None:
        await db.put("first", name, held=tercet.UNFENCED)
        await db.put("second", name, held=tercet.UNFENCED)
        await trio.sleep_forever()

    async with db.spread("work", ["only"], task), db.watch(prefix="", since=1) as events:
        async for event in events:
            if name == "c1":
                values.append((event.key, event.value))


@pytest.mark.parametrize("members", [1, nightly(0)], ids=["connected", "embedded"])
def test_each_write_of_a_holder_arrives_after_that_of_its_successor(members: int) -> None:
    writes: list[tuple[str, str]] = []
    test = on_three_nodes(partial(write_twice, writes), members)
    late_keys = []
    for attempt in planned(test, members, "slow-sender", "late past the lease"):
        writes.clear()
        result = run(test, members, attempt)
        assert attempt.is_main
        assert not has_missed_delivery(attempt, result)
        holder = attempt.points[0].io.host
        successors_write = next(
            index for index, (key, name) in enumerate(writes) if key == "second" and name != holder
        )
        late_keys.append(next(key for key, name in writes[successors_write:] if name == holder))
    assert sorted(late_keys) == ["first", "second"]


def test_write_is_not_called_late_past_the_lease_unless_it_arrives_after_that() -> None:
    test = on_three_nodes(partial(write_twice, []), members=1)
    assert planned(test, 1, "slow-sender", "late past the lease", longest=4) == []
    attempt, _ = planned(test, 1, "slow-sender", "late past the lease")
    [slowdown] = attempt.faults
    kill = replace(attempt.points[0].fault("kill", lag=1000), targets=("n1",))
    assert has_missed_delivery(attempt, run(test, 1, attempt._replace(faults=(slowdown, kill))))


async def wait_for_event(db: tercet.Client) -> None:
    if not await db.call(Door.read):
        async with db.subscribe(Door, Opened) as events:
            await anext(events)


async def wait_for_key(db: tercet.Client) -> None:
    if await db.get("door") is None:
        async with db.watch("door") as events:
            await anext(events)


@pytest.mark.parametrize(
    ("wait", "members"),
    [(wait_for_event, 0), (wait_for_key, 1), nightly(wait_for_event, 1), nightly(wait_for_key, 0)],
)
def test_late_subscription_misses_a_change_after_the_read(
    wait: Callable[[tercet.Client], Awaitable[None]], members: int
) -> None:
    woken: list[str] = []

    async def body(db: tercet.Client, name: str) -> None:
        await db.get("ready")
        if name == "c1":
            await wait(db)
            woken.append(name)
        elif name == "c2":
            await trio.sleep(4)
            await db.put("door", "open")
            await db.call(Door.open)

    test = on_three_nodes(body, members)
    [attempt] = planned(test, members, "pause,delay-message", "late subscription")
    assert woken == ["c1"]
    result = run(test, members, attempt)
    assert not has_missed_delivery(attempt, result)
    assert woken == ["c1"], "only the run without faults has woken the node"


async def count(db: tercet.Client, name: str, starts: list[str]) -> None:
    starts.append(name)
    while True:
        await trio.sleep(1)
        await db.put("counter", name, held=tercet.UNFENCED)  # the ``held`` of a job protects no key


async def in_spread(starts: list[str], db: tercet.Client, name: str) -> None:
    async with db.spread("work", ["only"], lambda _key, _held: count(db, name, starts)):
        await trio.sleep_forever()


async def in_job(starts: list[str], db: tercet.Client, name: str) -> None:
    await db.call(Door.add_job, idempotency_key="once")
    async with db.work(Door.jobs, lambda _key, _value, _held: count(db, name, starts), slots=1):
        await trio.sleep_forever()


async def in_lock(starts: list[str], db: tercet.Client, name: str) -> None:
    async with db.lock("work", ttl=5):
        await count(db, name, starts)


def test_late_write_of_a_connected_holder_replaces_as_many_required_runs_as_it_adds() -> None:
    baseline = run(on_three_nodes(partial(in_lock, []), members=1), members=1)

    def required_at_write(kinds: str) -> list[str]:
        pool = BaselinePool(kinds.split(","), choose_fault_lengths(baseline, 15), PointCoverage())
        pool.add(baseline, Shard())
        return [
            attempt.name
            for attempt in pool.at_requests
            if "counter" in str(attempt.points[0].request)
            and attempt.priority.rank <= _REQUIRED_RANKS_WITH_MEMBERS["requests"]
        ]

    others = "kill,pause,isolate,drop-message,delay-message"
    names = required_at_write(f"{others},slow-sender")
    follow_ups = names.count("late past the lease")  # each may get a "late at the takeover"
    assert follow_ups > 0
    assert len(names) + follow_ups <= len(required_at_write(others))


@pytest.mark.parametrize(
    ("body", "members"), [nightly(in_spread, 1), nightly(in_spread, 0), (in_job, 1), nightly(in_lock, 1)]
)
def test_takeovers_go_on_until_the_work_returns(body: Callable[..., Awaitable[None]], members: int) -> None:
    starts: list[str] = []
    test = on_three_nodes(partial(body, starts), members)
    pauses = planned(test, members, "pause", "long pause")
    attempt = next(pause for pause in pauses if "counter" in str(pause.points[0].request))
    returns = Returns(pause_ms=15_000)
    first_attempt = attempt
    first_result = result = run(test, members, attempt)
    while follow_up := returns.plan_after(attempt, result):
        attempt = follow_up
        starts.clear()
        result = run(test, members, attempt)
    assert attempt.name == "takeover and return"
    assert has_returned(attempt, result)
    assert starts[-1] in starts[:-2]
    assert not has_returned(attempt, first_result)
    assert returns.plan_after(first_attempt, first_result) is None, "this takeover has been followed"


def test_summary_lists_the_faults_that_took_effect(capsys: pytest.CaptureFixture[str]) -> None:
    async def body(db: tercet.Client, name: str) -> None:
        async with db.watch("door"):
            await in_spread([], db, name)

    search = tercet.simulate(members=1, faults="pause,slow-sender,delay-message", seeds=10, longest_fault=12)
    search(on_three_nodes(body, members=1))()
    summary = capsys.readouterr().err
    for name in ("late past the lease", "late subscription", "takeover and return"):
        assert f"{name} 1 of 1" in summary
