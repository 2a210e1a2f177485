"""While a working worker has a free slot, a good job finishes, whatever the other workers and jobs do.

Each run starts some *troubles*, and never ends them: a test that heals its faults first cannot see a job
that waits for the healing. Bursts of good jobs follow, and each must finish within a bound.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from math import inf
from random import Random
from typing import Any

import pytest
import trio
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import tercet

from tests.support.plugins.tiers import nightly_except

FOREVER = 10_000
ACTIONS = "BACKUP RESTART REPORT"
ATTEMPTS_MAX = 5


@pytest.fixture(autouse=True)
def silence_workers(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "tercet.work")


@cache
def release(actions: str = ACTIONS) -> Any:
    """Return a state machine whose enum has these members, numbered from 1."""
    action_type: Any = IntEnum("Action", actions)  # type: ignore[misc]

    @dataclass
    class Job:
        kind: str
        action: action_type
        limit: float
        padding: str

    class Ops(tercet.StateMachine):
        jobs: tercet.JobTable[float, Job] = tercet.job_options(
            max_attempts=ATTEMPTS_MAX, max_backoff=1, on_failure="give_up"
        )

        @tercet.command
        def add(self, key: str, kind: str, label: str, action: str, size: int, limit: str) -> None:
            self.jobs.add(float(key), Job(kind, action_type[action], float(limit), "x" * size), label=label)

        @tercet.command
        def finish(self, key: float) -> None:
            del self.jobs[key]

        @tercet.command
        def give_up(self, key: float) -> None:
            pass

        @tercet.query
        def unfinished(self) -> list[tercet.JobStatus]:
            return [self.jobs.status(key) for key in self.jobs if self.jobs[key].kind == "good"]

    return Ops


async def stay() -> bool:
    await trio.sleep(inf)
    return False


class Run:
    """One simulated cluster. Each method in ``TROUBLES`` returns once its trouble has begun."""

    def __init__(self, world: tercet.SimulatedWorld, db: tercet.Client, random: Random) -> None:
        self.world = world
        self.db = db
        self.random = random
        self.actions: dict[float, str] = {}  # by key
        self.runs: dict[float, list[str]] = {}  # by key: the action that each task has seen
        self.sizes = [0, 3000]
        self.limits = ["1"]
        self.labels = [""]

    async def add(self, kind: str, label: str = "", size: int = 0) -> float:
        key = len(self.actions) + 1
        is_good = kind == "good"
        self.actions[key] = self.random.choice(ACTIONS.split()) if is_good else "BACKUP"
        limit = self.random.choice(self.limits)
        await self.db.call(release().add, str(key), kind, label, self.actions[key], size, limit)
        return key

    async def task(
        self, db: tercet.Client, is_sick: bool, key: float, job: Any, held: tercet.Attempt
    ) -> None:
        self.runs.setdefault(key, []).append(job.action.name)
        if is_sick or job.kind == "poison":
            raise ConnectionError
        if job.kind == "thread":
            await trio.to_thread.run_sync(time.sleep, FOREVER)
        elif job.kind == "epilogue":
            await db.call(release().finish, key, held=held)
        await trio.sleep(1 if job.kind == "good" else FOREVER)

    async def worker(
        self, name: str, *kinds: str, body: Callable[[], Awaitable[object]] = stay, is_sick: bool = False,
        actions: str = ACTIONS, endpoints: Sequence[str] = (), **options: Any,
    ) -> list[float]:  # fmt: skip
        """Start a worker, give it jobs by its label, and return their keys.

        It restarts if ``body`` returns True or raises ``EOFError``.
        """
        options = {"slots": self.random.choice([4, 10]), "labels": [name], "node": name} | options

        async def serve() -> None:
            async with tercet.connect(*endpoints) as db:
                restarts: object = True
                while restarts:
                    with suppress(EOFError):
                        async with db.work(release(actions).jobs, self.task, db, is_sick, **options):
                            restarts = await body()

        self.world.host(name).start(serve)
        await trio.sleep(1)
        keys = [await self.add(kind, name) for kind in kinds]
        await trio.sleep(0.5)
        return keys

    async def stopping(self) -> None:
        """Its block has ended, but a thread continues."""
        stop = trio.Event()
        await self.worker("stopping", "thread", body=stop.wait, grace=self.random.choice([0, 0, 2]))
        stop.set()

    async def draining(self) -> None:
        """Its long grace period begins during a short outage."""
        stop = trio.Event()
        await self.worker("draining", "long", body=stop.wait, slots=20, grace=FOREVER, ttl=30)
        with self.world.cut("draining"):
            stop.set()
            await trio.sleep(self.random.uniform(6, 9))

    async def slow_thread(self) -> None:
        """It loses its lease while a thread runs, and only it has a label."""
        [key] = await self.worker("thread", "thread")
        with self.world.cut("thread"):
            await self.db.call("ops.jobs.delete", key)  # or its retries would block further slots
            await trio.sleep(self.random.uniform(6, 9))
        self.labels.append("thread")

    async def lingering(self) -> None:
        """All its tasks continue after their commands have deleted their jobs."""
        await self.worker("lingering", "epilogue", "epilogue", slots=2)

    async def sick(self) -> None:
        """Each of its tasks raises at once."""
        for number in range(self.random.randint(1, 2)):
            await self.worker(f"sick{number}", is_sick=True, ttl=30)

    async def outdated(self) -> None:
        """Its class lacks an enum member."""
        await self.worker("outdated", actions="BACKUP RESTART", slots=30)

    async def renumbered(self) -> None:
        """Its class numbers an enum differently."""
        await self.worker("renumbered", actions="BACKUP REPORT RESTART")

    async def redeployed(self) -> None:
        """It restarts in order, faster than a job runs."""

        async def body() -> bool:
            await trio.sleep(self.random.uniform(0.5, 0.9))
            return True

        await self.worker("redeployed", body=body)

    async def crash_loop(self) -> None:
        """Its block keeps ending with an error, faster than a job runs."""

        async def body() -> None:
            await trio.sleep(self.random.uniform(0.5, 0.9))
            raise EOFError

        await self.worker("crash_loop", body=body, slots=10)

    async def dead(self) -> None:
        """It crashes, and its lease outlasts it."""
        await self.worker("dead", ttl=10)
        self.world.crash("dead")

    async def lagging(self) -> None:
        """Its member gets heartbeats, but no large entries."""
        follower = next(name for name in self.world.members if name != self.world.leader)
        await self.worker("lagging", endpoints=[f"{follower}:2379"])
        self.world.inflict("mtu", follower, amount=1400)
        await self.add("good", size=3000)

    async def narrow(self) -> None:
        """Only it has a label, and its link needs longer than a timeout for the values of all its slots."""
        size = self.random.choice([60_000, 150_000])
        count = 6_000_000 // size
        for _ in range(count):
            await self.add("good", "narrow", size)
        self.world.host("narrow")
        self.world.inflict("bandwidth", "narrow", amount=1000)
        await self.worker("narrow", slots=count)

    async def choked(self) -> None:
        """Their links need longer than a timeout for one large value."""
        for number in range(self.random.randint(1, 3)):
            await self.worker(f"choked{number}")
            self.world.inflict("bandwidth", f"choked{number}", amount=self.random.choice([10, 30]))
        self.sizes.append(200_000)

    async def poison(self) -> None:
        """A job uses all its attempts."""
        await self.add("poison", "healthy")
        await trio.sleep(7)

    async def odd_values(self) -> None:
        """JSON cannot hold some values."""
        self.limits.append("inf")

    async def check_progress(self) -> None:
        """Add bursts of good jobs. All must finish within 70 s, each with its own value."""
        for label in self.labels:
            await self.add("good", label)
        for _ in range(3):
            for _ in range(self.random.randint(3, 8)):
                await self.add("good", size=self.random.choice(self.sizes))
            await trio.sleep(self.random.uniform(0, 3))
        deadline = self.world.now + 70
        while unfinished := await self.db.call(release().unfinished):
            assert self.world.now < deadline, unfinished
            assert all(job.state != "failed" for job in unfinished), unfinished
            await trio.sleep(3)
        for key, actions in self.runs.items():
            assert set(actions) == {self.actions[key]} and len(actions) <= ATTEMPTS_MAX, (key, actions)


TROUBLES = [
    "sick", "stopping", "draining", "slow_thread", "lingering", "outdated", "renumbered", "redeployed",
    "crash_loop", "dead", "lagging", "narrow", "choked", "poison", "odd_values",
]  # fmt: skip
#: Quicker tests cover the others.
TROUBLES_IN_CI = ["sick", "slow_thread", "lagging", "narrow", "odd_values"]


def run_with(troubles: list[str], seed: int) -> None:
    async def main(world: tercet.SimulatedWorld) -> None:
        await trio.sleep(3)
        leader = f"{world.leader}:2379"
        async with tercet.connect(leader, timeout=30) as db:
            run = Run(world, db, Random(seed))
            # Its long jobs make it look busier than the others, which therefore get jobs first.
            await run.worker("healthy", *["long"] * 10, slots=40, ttl=30, endpoints=[leader])
            for trouble in troubles:
                await getattr(run, trouble)()
            await run.check_progress()

    members = 3 if "lagging" in troubles else 1
    tercet.SimulatedWorld(seed, members=members, machines=[release()], limit=1000).run(main)


@pytest.mark.costly
@pytest.mark.parametrize("trouble", nightly_except(TROUBLES, sample=TROUBLES_IN_CI))
def test_good_jobs_finish_beside_one_trouble(trouble: str) -> None:
    run_with([trouble], seed=1)


@pytest.mark.costly
@pytest.mark.parametrize("examples", nightly_except([2, 200], sample=[2]))
def test_good_jobs_finish_beside_bad_workers(examples: int) -> None:
    # A run takes about a second, and has at most four troubles, so shrinking would cost more than it helps.
    @settings(max_examples=examples, phases=[Phase.reuse, Phase.generate])
    @given(st.lists(st.sampled_from(TROUBLES), min_size=2, max_size=4, unique=True), st.integers(0, 2**32))
    def check(troubles: list[str], seed: int) -> None:
        run_with(troubles, seed)

    check()
