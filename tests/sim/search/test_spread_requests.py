"""A search aims at the writes of a program's tasks before the requests with which ``spread`` places them."""

from __future__ import annotations

import pytest
import trio

import tercet
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.search.baselines import BaselinePool
from tercet.sim.search.budget import Shard
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.plan import TestPlan, sorted_by_time
from tercet.sim.search.point_coverage import PointCoverage
from tercet.sim.search.request_faults import plan_late_at_takeover
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.testbed.sent_requests import Effect

from tests.support.net.client.spread_table import Jobs
from tests.support.plugins.tiers import nightly
from tests.support.sim.embedded import embed

pytestmark = pytest.mark.costly

HOSTS = ("c1", "c2")
FENCED_WRITE = "local Txn put result"


async def work(db: tercet.Client, _row: int, held: tercet.LockHandle) -> None:
    await db.put("result", "x", held=held)


async def serve(name: str) -> None:
    async with embed(name, HOSTS, machines=[Jobs]) as db, db.spread("work", Jobs.rows, work, db):
        await db.call(Jobs.change, list(range(6)), [])
        await trio.sleep_forever()


@pytest.fixture(scope="module")
def baseline() -> SimulationResult:
    async def test(world: tercet.SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, serve, name)
        await trio.sleep(3)

    with override_knobs({"spread.buckets": 5}):
        result = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    assert result.error is None
    return result


def test_requests_of_spread_are_routine_but_a_write_with_held_is_not(baseline: SimulationResult) -> None:
    texts = {
        request.text
        for request in baseline.sent.requests
        if request.effect not in (Effect.ROUTINE, Effect.AWAIT)
    }
    assert texts == {FENCED_WRITE, "local Call jobs.change"}


def test_late_write_has_the_first_rank_on_the_leader_and_on_a_follower(baseline: SimulationResult) -> None:
    pool = BaselinePool(["slow-sender"], choose_fault_lengths(baseline, None), PointCoverage())
    pool.add(baseline, Shard())
    first_rank = pool.at_requests[0].priority.rank
    points = [attempt.points[0] for attempt in pool.at_requests if attempt.priority.rank == first_rank]
    hosts = {point.io.host for point in points if point.request and point.request.text == FENCED_WRITE}
    assert hosts == set(HOSTS)


@pytest.mark.parametrize("on_leader", [True, nightly(False)])
def test_late_write_without_held_arrives_after_its_successors_write(on_leader: bool) -> None:
    stale_after: list[float] = []  # the seconds for which each successor's write has lasted

    async def test(world: tercet.SimulatedWorld) -> None:
        async def write(db: tercet.Client, name: str, _key: str, _held: tercet.LockHandle) -> None:
            await trio.sleep(0.5)
            revision = await db.put("owner", name, held=tercet.UNFENCED)
            written_at = world.now
            async for _ in db.watch("owner", since=revision):
                stale_after.append(world.now - written_at)

        async def take_part(name: str) -> None:
            async with embed(name) as db:
                await db.get("owner")  # waits for a leader
                follower = min(host.name for host in world.clients if host.name != world.leader)
                if name != (world.leader if on_leader else follower):
                    await trio.sleep(3)
                async with db.spread("work", ["only"], write, db, name):
                    await trio.sleep_forever()

        for host in world.clients:
            host.start(take_part, host.name)
        await trio.sleep(3)
        await world.wait_until_healed()

    config = WorldConfig(members=0, clients=3, limit=60)
    first_run = run_test(test, config, TestPlan())
    assert first_run.error is None
    pool = BaselinePool(["slow-sender"], choose_fault_lengths(first_run, None), PointCoverage())
    pool.add(first_run, Shard())
    late = pool.at_requests[0]
    late_run = run_test(test, config, TestPlan(schedule=sorted_by_time(late.faults)))
    assert stale_after[0] > 1

    stale_after.clear()
    at_takeover = plan_late_at_takeover(late, late_run)
    assert at_takeover is not None
    run_test(test, config, TestPlan(schedule=sorted_by_time(at_takeover.faults)))
    assert stale_after[0] < 0.01
