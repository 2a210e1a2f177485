"""Rates, pauses and the choice of a worker, measured by the starts of tasks on simulated hosts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

import pytest
import trio

import tercet
from tercet.net.statemachine.jobs.takers import PROBE_SECONDS

from tests.support.net.pairs import diagonal
from tests.support.net.statemachine.job_leader import queue_with
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

RATE = 4
#: The seconds from the addition of a job to each step of a worker with a latency of 100 ms.
MOMENTS = {"poll": 0, "fetch": 0.15, "response": 0.25}


class Start(NamedTuple):
    time: float
    node: str
    key: int


class Site:
    """A job table with these options, and its workers. A task acts as ``behavior`` of its node prescribes."""

    def __init__(self, members: int = 1, **options: Any) -> None:
        class Hooks(queue_with(**options), name="queue"):  # type: ignore[misc]
            @tercet.command
            def postpone(self, key: int) -> None:
                self.jobs.postpone(key, 1)

        self.machine: Any = Hooks
        self.world = tercet.SimulatedWorld(1, members=members, machines=[Hooks])
        self.behavior: dict[str, str] = {}
        self.starts: list[Start] = []

    def run(self, scenario: Callable[[tercet.Client], Awaitable[None]]) -> None:
        async def main(_: tercet.SimulatedWorld) -> None:
            async with tercet.connect(timeout=30) as db:
                await scenario(db)

        self.world.run(main)

    async def start_workers(
        self, node: str, count: int = 1, slots: int = 5, endpoints: Sequence[str] = ()
    ) -> None:
        async def task(db: tercet.Client, key: int, value: str, held: tercet.Attempt) -> None:
            self.starts.append(Start(self.world.now, node, key))
            behavior = value or self.behavior.get(node)
            if behavior == "fails":
                raise ConnectionError
            if behavior == "postpones":
                await db.call(self.machine.postpone, key, held=held)
            if behavior == "endless":
                await trio.sleep_forever()

        async def serve() -> None:
            async with (
                tercet.connect(*endpoints) as db,
                db.work(self.machine.jobs, task, db, slots=slots, ttl=20, node=node),
            ):
                await trio.sleep_forever()

        for _ in range(count):
            self.world.host(node).start(serve)
        await trio.sleep(2)

    def starts_since(self, time: float, node: str = "") -> list[Start]:
        return [start for start in self.starts if start.time >= time and node in ("", start.node)]

    def most_in_a_second(self) -> int:
        times = [start.time for start in self.starts]
        return max(sum(first <= time < first + 1 for time in times) for first in times)


@pytest.mark.nightly
@pytest.mark.parametrize(("option", "slots"), [("rate", 5), ("rate", 1), ("group_rate", 5)])
def test_rate_holds_for_many_workers_after_each_freeze(option: str, slots: int) -> None:
    site = Site(group_limit=100, max_attempts=1, **{option: RATE})

    async def scenario(db: tercet.Client) -> None:
        await site.start_workers("host", 12, slots)
        await db.call(site.machine.add, list(range(60)), group="g")
        for _ in range(4):
            await trio.sleep(2)
            with site.world.pause("host"):
                await trio.sleep(4)
        await trio.sleep(10)

    site.run(scenario)
    assert site.most_in_a_second() <= 2 * RATE
    assert sorted(start.key for start in site.starts) == list(range(60))


@pytest.mark.parametrize(("frozen_in", "group"), diagonal(MOMENTS, ["", "g"], others=pytest.mark.nightly))
def test_frozen_worker_starts_no_job_in_a_pause(group: str, frozen_in: str) -> None:
    site = Site(group_limit=9, max_attempts=1)

    async def scenario(db: tercet.Client) -> None:
        await site.start_workers("host")
        site.world.inflict("latency", "host", amount=100)
        await trio.sleep(1)
        await db.call(site.machine.add, [1, 2], group="g")
        await trio.sleep(MOMENTS[frozen_in])
        with site.world.pause("host"):
            await db.call("queue.jobs.pause", group)
            await trio.sleep(3)
        await trio.sleep(3)
        assert not site.starts
        await db.call("queue.jobs.resume", group)
        await trio.sleep(3)

    site.run(scenario)
    assert sorted(start.key for start in site.starts) == [1, 2]


def test_frozen_worker_starts_no_job_of_a_member_that_has_missed_the_pause() -> None:
    site = Site(members=3)
    world = site.world

    async def scenario(db: tercet.Client) -> None:
        await db.call(site.machine.counts)
        follower = next(member for member in world.members if member != world.leader)
        await site.start_workers("host", endpoints=[f"{follower}:2379"])
        async with tercet.connect(f"{world.leader}:2379") as operator:
            with world.pause("host"):
                await operator.call(site.machine.add, [1])
                await trio.sleep(0.5)
                world.cut(follower, *(member for member in world.members if member != follower))
                await operator.call("queue.jobs.pause")
            await trio.sleep(2)
        assert not site.starts

    site.run(scenario)


@pytest.mark.parametrize("latency_ms", [nightly(200), 600])
def test_workers_on_a_slow_link_still_start_jobs_with_a_rate(latency_ms: int) -> None:
    site = Site(rate=RATE)

    async def scenario(db: tercet.Client) -> None:
        await site.start_workers("host", 3, slots=20)
        site.world.inflict("latency", "host", amount=latency_ms)
        await db.call(site.machine.add, list(range(20)))
        await trio.sleep(70)

    site.run(scenario)
    assert sorted(start.key for start in site.starts) == list(range(20))


@pytest.mark.parametrize("blocked", [nightly(1), 3])
def test_postponed_jobs_reach_a_busier_worker_that_also_postpones_one(blocked: int) -> None:
    site = Site(max_postponements=12)

    async def scenario(db: tercet.Client) -> None:
        await site.start_workers("healthy", slots=10)
        await db.call(site.machine.add, [100], "endless")
        for node in map(str, range(blocked)):
            site.behavior[node] = "postpones"
            await site.start_workers(node, slots=10)
        await db.call(site.machine.add, [101], "postpones")
        await db.call(site.machine.add, list(range(6)))
        await trio.sleep(20)

    site.run(scenario)
    assert {start.key for start in site.starts_since(0, "healthy")} >= set(range(6))


@pytest.mark.nightly
def test_sick_workers_get_only_probes_until_one_succeeds(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL", "tercet.work")
    site = Site(rate=1)
    site.behavior["sick"] = "fails"

    async def scenario(db: tercet.Client) -> None:
        await site.start_workers("healthy")
        await site.start_workers("sick", 3)
        await db.call(site.machine.add, list(range(200)))
        await trio.sleep(15)
        begin = site.world.now
        await trio.sleep(2 * PROBE_SECONDS)
        assert len(site.starts_since(begin, "sick")) == 2
        site.behavior.clear()
        await trio.sleep(PROBE_SECONDS + 10)
        assert len(site.starts_since(site.world.now - 10, "sick")) >= 4

    site.run(scenario)
