"""The cost of a recipe does not grow with its waiters or its backlog."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.net.client.recipes.queue_workers import FIRST_JOB_LIMIT, WATCHERS_MAX
from tercet.net.client.rpc.connection import GrpcConnection

from tests.support.net.client.world import ClusterEnv, with_cluster

pytestmark = pytest.mark.costly

WORKERS = 20


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The paths of the calls that all clients start, except for the periodic renewals of leases."""
    paths: list[str] = []
    start = GrpcConnection.start

    def record(channel: GrpcConnection, path: str, *arguments: Any, **options: Any) -> Any:
        if not path.endswith("KeepAlive"):
            paths.append(path)
        return start(channel, path, *arguments, **options)

    monkeypatch.setattr(GrpcConnection, "start", record)
    return paths


async def work(done: list[int], count: int, db: tercet.Client) -> None:
    """Run ``count`` workers, which append their jobs to ``done``."""

    async def take_jobs() -> None:
        while True:
            async with db.queue("jobs").take(ttl=60) as job:
                done.append(int(job.value))

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(take_jobs)


@pytest.mark.parametrize("clients", [1, WORKERS])
@pytest.mark.parametrize("has_backlog", [True, False])
def test_queue_workers_do_not_race_for_a_job(requests: list[str], clients: int, has_backlog: bool) -> None:
    jobs = range(40)

    async def test(env: ClusterEnv) -> None:
        done: list[int] = []

        async def add_jobs() -> None:
            for job in jobs:
                await db.queue("jobs").put(str(job))
                await trio.sleep(0.05)

        async with env.connect() as db:
            if has_backlog:
                await add_jobs()
            for client in range(clients):
                env.start(f"w{client}", partial(work, done, WORKERS // clients))
            await trio.sleep(1)
            if not has_backlog:
                await add_jobs()
                assert done == list(jobs)
            assert sorted(done) == list(jobs)
            assert 5 * len(jobs) < len(requests) <= 13 * len(jobs) + 4 * WORKERS

    with_cluster(test)


def test_concurrent_workers_get_the_oldest_jobs() -> None:
    workers = FIRST_JOB_LIMIT + 3

    async def test(env: ClusterEnv) -> None:
        held: list[int] = []

        async def hold(db: tercet.Client) -> None:
            async with db.queue("jobs").take() as job:
                held.append(int(job.value))
                await trio.sleep_forever()

        async with env.connect() as db:
            for job in range(workers + 5):
                await db.queue("jobs").put(str(job))
        for worker in range(workers):
            env.start(f"w{worker}", hold)
        await trio.sleep(0.3)
        assert sorted(held) == list(range(workers))

    with_cluster(test)


@pytest.mark.parametrize(("dead_workers", "seconds"), [(1, 1), (WATCHERS_MAX + 2, 12)])
def test_job_does_not_wait_for_the_leases_of_dead_idle_workers(dead_workers: int, seconds: int) -> None:
    async def test(env: ClusterEnv) -> None:
        done: list[int] = []
        for host, count in (("victim", dead_workers), ("survivor", 1)):
            env.start(host, partial(work, done, count))
            await trio.sleep(0.5)
        env.sim.kill("victim")
        async with env.connect() as db:
            await db.queue("jobs").put("7")
        await trio.sleep(seconds)
        assert done == [7]

    with_cluster(test)


def test_waiter_that_has_lost_its_lease_does_not_wait_behind_its_own_key() -> None:
    """A new leader extends all leases, so the key would remain for another TTL."""

    async def wait(db: tercet.Client) -> None:
        async with db.lock("lock", ttl=10):
            await db.put("acquired", "yes")

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            async with db.lock("lock", ttl=60):
                env.start("waiter", wait)
                await trio.sleep(0.5)
                env.sim.kill("n1")
                await trio.sleep(11)
                env.sim.restart("n1")
                await trio.sleep(5)
            await trio.sleep(0.5)
            assert await db.get("acquired") == "yes"

    with_cluster(test)


def test_workers_whose_keys_are_deleted_wait_again() -> None:
    async def test(env: ClusterEnv) -> None:
        env.start("w", partial(work, [], WORKERS))
        await trio.sleep(0.5)
        async with env.connect() as db:
            assert await db.delete(prefix="jobs/") == WORKERS
            await trio.sleep(0.5)
            assert len(await db.range(prefix="jobs/workers/")) == WORKERS

    with_cluster(test)


@pytest.mark.parametrize("size", [1, 3])
def test_release_does_not_wake_all_waiters(requests: list[str], size: int) -> None:
    """Every third waiter gives up before it acquires."""
    waiters = 60

    async def hold(db: tercet.Client, number: int) -> None:
        with trio.move_on_after(60 if number % 3 else 0.1 + number / 100):
            async with db.semaphore("slots", size):
                await trio.sleep(0.1 + number / 100)

    async def test(env: ClusterEnv) -> None:
        with trio.fail_after(25 / size):
            async with env.connect() as db, trio.open_nursery() as nursery:
                for number in range(waiters):
                    nursery.start_soon(hold, db, number)
        assert 3 * waiters < len(requests) <= (8 + 2 * size) * waiters

    with_cluster(test)


def test_watch_backs_off_while_its_member_has_no_leader(requests: list[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        async with tercet.connect("n1:2379") as db, db.watch("key") as events:
            env.sim.kill("n2")
            env.sim.kill("n3")
            with trio.move_on_after(20):
                await anext(events)
        assert 5 < requests.count("/etcdserverpb.Watch/Watch") < 40

    with_cluster(test, members=3)
