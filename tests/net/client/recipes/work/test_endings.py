"""A real worker against the real scheduler: however its block or its lease ends, a finished job runs once.

Each run has tasks with all outcomes. They end together, so their reports are outstanding when the worker
leaves or loses its lease. A second worker then runs the remaining jobs.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from itertools import cycle, islice
from random import Random
from typing import Any

import pytest
import trio

import tercet
from tercet import Attempt, Client, SimulatedWorld
from tercet.net.client.recipes.work import state
from tercet.net.statemachine.jobs.options import STEPS_MAX

from tests.support.net.client.worker_requests import Send, WorkerRequests, until
from tests.support.net.statemachine.jobs import Queue, wait_for_counts
from tests.support.plugins.tiers import costly, nightly

#: The attempts in one report. Most runs lower the limit to this.
LIMIT = 6
TTL = 2
LARGE = "x" * 70_000
#: The numbers of the attempts that a job runs, by the outcome of the first. A report ends that attempt.
REPORTED = {
    "done": [1], "error": [1, 2], "large error": [1, 2], "deleted": [1], "interrupted": [1, 2],
    "unfetched": [1],
}  # fmt: skip
#: A command of the task ends the first attempt.
SELF_ENDED = {"large result": [1], "postponed": [1, 1], "own fail": [1]}
#: After the cluster has removed a worker, it ignores its reports, and counts each of its attempts.
AFTER_REMOVAL = {"done": [1, 2], "unfetched": [2]}
ENDINGS = ["reports first", "leaves", "leaves with grace", "raises", "outlasts its lease", "is removed"]


class Jobs(Queue, name="queue"):
    @tercet.command
    def postpone(self, key: int) -> None:
        self.jobs.postpone(key, 1)

    @tercet.command
    def fail(self, key: int) -> None:
        self.jobs.fail(key, "hopeless")


class Run:
    """One cluster, and a job for each of ``outcomes``. Its key is its index."""

    def __init__(self, db: Client, requests: WorkerRequests, outcomes: list[str]) -> None:
        self.db = db
        self.requests = requests
        self.outcomes = outcomes
        self.attempts: dict[int, list[int]] = defaultdict(list)  # by key
        self.may_end = trio.Event()

    @property
    def lease(self) -> int:
        """The first lease of the first worker."""
        return self.requests.sent[0].lease

    def keys(self, *outcomes: str) -> list[int]:
        return [key for key, outcome in enumerate(self.outcomes) if outcome in outcomes]

    async def task(self, key: int, value: str, held: Attempt) -> None:
        self.attempts[key].append(held.attempt)
        if self.may_end.is_set():
            return
        outcome = self.outcomes[key]
        if outcome == "large result":
            await self.db.call(Jobs.finish, key, LARGE, held=held)
        elif outcome in SELF_ENDED:
            await self.db.call(Jobs.postpone if outcome == "postponed" else Jobs.fail, key, held=held)
        with trio.CancelScope(shield=True):
            await self.may_end.wait()
        if outcome == "interrupted":
            await trio.sleep_forever()
        elif outcome != "done":  # after the task's own command, the error has no effect
            raise ConnectionError(LARGE if outcome == "large error" else "")

    async def work_until(self, ending: str, world: SimulatedWorld) -> None:
        """Start all tasks, let them end together, and end the block."""
        db = self.db
        requests = self.requests
        unfetched = self.keys("unfetched")
        started = [key for key in range(len(self.outcomes)) if key not in unfetched]
        await db.call(Jobs.add, started)
        grace = 1 if ending == "leaves with grace" else 0
        async with db.work(Jobs.jobs, self.task, slots=len(self.outcomes), ttl=TTL, grace=grace):
            await until(lambda: len(self.attempts) == len(started))
            for key in self.keys("deleted"):
                await db.call(Jobs.cancel, key)
            release_fetches = requests.hold("fetch")
            await db.call(Jobs.add, unfetched)
            await trio.sleep(0.2)
            assert not requests.of("report")
            release_reports = requests.hold("report") if ending == "is removed" else None
            self.may_end.set()
            await trio.sleep(1e-6)  # the tasks end, but no report arrives
            if ending == "raises":
                raise EOFError
            if ending == "outlasts its lease":  # the restarted member extends the lease
                with world.crash(world.members[0]):
                    await trio.sleep(TTL + 1)
            elif release_reports is not None:
                await db._client.lease_revoke(self.lease)
                await wait_for_counts(db, workers=0)
                release_reports()
            if not ending.startswith("leaves"):
                release_fetches()
                await trio.sleep(3)

    async def check(self, ending: str) -> None:
        """Run the remaining jobs, and compare the attempts of all jobs with the tables."""
        db = self.db
        await wait_for_counts(db, 0, workers=0, running=0)
        self.requests.faults.clear()
        if ending not in ("reports first", "is removed"):  # a worker that leaves wants no further jobs
            _, *later = (report for report in self.requests.of("report") if report.lease == self.lease)
            assert {report.arguments[0] for report in later} == {0}
        async with db.work(Jobs.jobs, self.task, slots=len(self.outcomes)):
            await wait_for_counts(db, jobs=1, failed=1)
        expected = REPORTED | SELF_ENDED | (AFTER_REMOVAL if ending == "is removed" else {})
        actual = [(outcome, self.attempts[key]) for key, outcome in enumerate(self.outcomes)]
        assert actual == [(outcome, expected[outcome]) for outcome in self.outcomes]
        assert await db.call(Jobs.read) == dict.fromkeys(self.keys("large result"), LARGE)
        assert (await db.call(Jobs.status, *self.keys("own fail"))).error == "hopeless"


def lose_response(world: SimulatedWorld, requests: WorkerRequests, number: int) -> None:
    """Reset the connection of the host "a" after the member has responded to the report with this number."""
    sim = world._sim
    [link] = sim.network.links(world.members, ["a"])

    async def reset() -> None:
        await trio.sleep(0.05)
        sim.network.reset_between(sim.host(world.members[0]), sim.host("a"))
        link.release()

    async def fault(send: Send) -> Any:
        if len(requests.of("report")) == number:
            link.clogged += 1
            trio.lowlevel.spawn_system_task(reset)
        return await send()

    requests.faults["report"] = fault


def run(monkeypatch: pytest.MonkeyPatch, ending: str, outcomes: list[str], lost_report: int = 0) -> None:
    requests = WorkerRequests(monkeypatch)

    async def program(world: SimulatedWorld) -> None:
        async with tercet.connect(timeout=60) as db:
            run = Run(db, requests, outcomes)
            lose_response(world, requests, lost_report)
            with suppress(EOFError):
                await run.work_until(ending, world)
            assert len(requests.of("report")) >= lost_report
            await run.check(ending)

    SimulatedWorld(1, members=1, machines=[Jobs]).run(lambda world: world.host("a").run(program, world))


@pytest.mark.parametrize(
    ("ending", "outstanding", "lost_report"),
    [
        *((ending, LIMIT + 1, 2) for ending in ENDINGS),
        *((ending, LIMIT, 0) for ending in ENDINGS),
        *(costly(ending, 3 * LIMIT + 1, 3) for ending in ENDINGS),
        *(nightly(ending, LIMIT + 1, 0) for ending in ENDINGS),
    ],
)
def test_each_job_runs_as_often_as_its_outcome_requires(
    monkeypatch: pytest.MonkeyPatch, ending: str, outstanding: int, lost_report: int
) -> None:
    monkeypatch.setattr(state, "STEPS_MAX", LIMIT)
    outcomes = [*islice(cycle(REPORTED), outstanding), *SELF_ENDED]
    Random(f"{ending} {outstanding} {lost_report}").shuffle(outcomes)
    run(monkeypatch, ending, outcomes, lost_report)


@pytest.mark.parametrize("ending", ["leaves", costly("outlasts its lease")])
def test_finished_jobs_that_need_three_full_reports_run_once(
    monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    run(monkeypatch, ending, [*["done"] * (2 * STEPS_MAX), *REPORTED, *SELF_ENDED])
