"""The cost of a recipe does not grow with its waiters or its backlog."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.net.client.recipes.backlog import SPARE_JOBS
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.values import WatchBatch
from tercet.net.client.rpc.watch import Watch

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.pairs import diagonal
from tests.support.plugins.tiers import nightly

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


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[WatchBatch]:
    """The batches that the watches of all clients receive."""
    received: list[WatchBatch] = []
    receive = Watch.receive

    async def record(watch: Watch) -> WatchBatch:
        batch = await receive(watch)
        received.append(batch)
        return batch

    monkeypatch.setattr(Watch, "receive", record)
    return received


async def work(done: list[int], count: int, db: tercet.Client) -> None:
    """Run ``count`` workers, which append their jobs to ``done``."""

    async def take_jobs() -> None:
        while True:
            async with db.queue("jobs").take(ttl=60) as job:
                done.append(int(job.value))

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(take_jobs)


@pytest.mark.parametrize(
    ("has_backlog", "clients"), diagonal([False, True], [1, WORKERS], others=pytest.mark.nightly)
)
def test_job_takes_few_requests(requests: list[str], clients: int, has_backlog: bool) -> None:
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
            requests_per_job = 13 if has_backlog else 10 + clients  # idle clients race for a new job
            assert 5 * len(jobs) < len(requests) <= requests_per_job * len(jobs) + 4 * WORKERS

    with_cluster(test)


def test_workers_of_one_client_get_the_oldest_jobs() -> None:
    workers = SPARE_JOBS + 3

    async def test(env: ClusterEnv) -> None:
        held: list[int] = []

        async def hold(db: tercet.Client) -> None:
            async with db.queue("jobs").take() as job:
                held.append(int(job.value))
                await trio.sleep_forever()

        async with env.connect() as db:
            for job in range(workers + 5):
                await db.queue("jobs").put(str(job))
            async with trio.open_nursery() as nursery:
                for _ in range(workers):
                    nursery.start_soon(hold, db)
                await trio.sleep(0.3)
                assert sorted(held) == list(range(workers))
                nursery.start_soon(hold, db)  # its first read contains only claimed jobs
                await trio.sleep(0.3)
                assert held[-1] == workers
                nursery.cancel_scope.cancel()

    with_cluster(test)


def test_dead_idle_workers_do_not_delay_a_job() -> None:
    async def test(env: ClusterEnv) -> None:
        done: list[int] = []
        for host, count in (("victim", WORKERS), ("survivor", 1)):
            env.start(host, partial(work, done, count))
            await trio.sleep(0.5)
        env.sim.kill("victim")
        async with env.connect() as db:
            await db.queue("jobs").put("7")
        await trio.sleep(0.1)
        assert done == [7]

    with_cluster(test)


def test_waiter_that_has_lost_its_lease_does_not_wait_behind_its_own_key() -> None:
    """A new leader extends all leases, so the key would remain for another TTL."""

    async def wait(db: tercet.Client) -> None:
        async with db.lock("lock", ttl=10) as held:
            await db.put("acquired", "yes", held=held)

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


def test_last_worker_gets_jobs_in_order_after_a_race() -> None:
    async def take(db: tercet.Client) -> int:
        async with db.queue("jobs").take() as job:
            return int(job.value)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as first, env.connect() as second:
            async with trio.open_nursery() as nursery:
                for db in (first, second):
                    nursery.start_soon(take, db)
                await trio.sleep(0.1)
                for job in range(12):
                    await first.queue("jobs").put(str(job))
            assert [await take(db) for db in (first, second) * 5] == list(range(2, 12))

    with_cluster(test)


def test_job_of_a_worker_that_cannot_claim_goes_to_the_next_one() -> None:
    """The first worker's lease is revoked, so its attempt causes no event."""

    async def test(env: ClusterEnv) -> None:
        done: list[int] = []
        async with env.connect() as db, trio.open_nursery() as nursery:
            nursery.start_soon(work, done, 1, db)
            await trio.sleep(0.1)
            [lease_id] = await db._client.leases()
            nursery.start_soon(work, done, 1, db)
            await trio.sleep(0.1)
            await db._client.lease_revoke(lease_id)
            await db.queue("jobs").put("7")
            await trio.sleep(0.02)  # less than the first worker's backoff
            assert done == [7]
            nursery.cancel_scope.cancel()

    with_cluster(test)


def test_idle_workers_of_one_client_share_a_watch(requests: list[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            with trio.move_on_after(1):
                await work([], WORKERS, db)
            assert requests.count("/etcdserverpb.Watch/Watch") == 1
            assert not db._caches._caches

    with_cluster(test)


@pytest.mark.parametrize("size", [1, nightly(3), 10])
def test_release_does_not_wake_all_waiters(requests: list[str], batches: list[WatchBatch], size: int) -> None:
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
        assert 3 * waiters < len(requests) <= 10 * waiters
        assert len(batches) <= 3 * waiters

    with_cluster(test)


@pytest.mark.parametrize("parties", [3, 30])
def test_arrival_at_a_barrier_does_not_wake_all_parties(requests: list[str], parties: int) -> None:
    rounds: list[int] = []

    async def take_part(db: tercet.Client) -> None:
        async with db.barrier("step", parties, ttl=60) as revision:
            rounds.append(revision)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(take_part, db)
                await trio.sleep(0.01)
        assert {rounds.count(revision) for revision in rounds} == {parties}
        assert len(requests) <= 9 * 30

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
