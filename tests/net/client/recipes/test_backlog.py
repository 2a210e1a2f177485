"""Which jobs a client offers to its workers, and what it reads for that."""

from __future__ import annotations

import pytest
import trio

from tercet.net.client.recipes.backlog import (
    CHOICES_PER_WORKER,
    CONTENDED_SECONDS,
    SPARE_JOBS,
    Backlog,
    Contention,
    QueueKeys,
)
from tercet.net.client.recipes.key_cache import KeyCaches
from tercet.net.client.rpc.values import Put

from tests.support.net.client.recipes import (
    LONG_TTL,
    Block,
    RecipeEnv,
    recipe_test,
    settle,
)

KEYS = QueueKeys(b"q")


async def open_backlog(env: RecipeEnv, contention: Contention | None = None) -> Backlog:
    backlog = Backlog(env.client, KEYS, contention or Contention(env.client))
    await env.enter(KeyCaches(env.client).open("q", lambda: backlog))
    return backlog


async def write(env: RecipeEnv, prefix: bytes, *numbers: int) -> int:
    """Create leased jobs or claims, and return their revision."""
    lease = await env.rpc.lease_grant(LONG_TTL)
    result = await env.rpc.txn((), [Put(prefix + b"%02d" % number, b"", lease.id) for number in numbers])
    await settle()
    return result.header.revision


def offers(*workers: Block) -> list[int | None]:
    return [worker.handle and int(worker.handle.number) for worker in workers]


@recipe_test
async def test_contention_ends_separately_for_each_queue(env: RecipeEnv) -> None:
    contention = Contention(env.client)
    queues = [KEYS, QueueKeys(b"other")]
    assert not contention.is_recent(KEYS)
    for keys in queues:
        contention.record(keys)
        assert contention.is_recent(KEYS)
        await trio.sleep(0.6 * CONTENDED_SECONDS)
    assert [contention.is_recent(keys) for keys in queues] == [False, True]


@recipe_test
async def test_backlog_reads_once_for_each_worker_that_finds_a_job(env: RecipeEnv) -> None:
    await write(env, KEYS.jobs, 0, 1, 2)
    await write(env, KEYS.claims, 0)
    backlog = await open_backlog(env)
    workers = [await env.enter(backlog.reserve()) for _ in range(2)]
    assert (offers(*workers), env.client.calls) == ([1, 2], ["Txn", "Txn"])
    jobs = env.client.requests["Txn"][-1].success[1].request_range
    assert (jobs.keys_only, jobs.limit) == (True, 3 + SPARE_JOBS)  # one claim, one user and one choice

    workers[0].handle.taken_revision = 1000  # as before a restore
    await workers[0].leave()
    assert offers(await env.enter(backlog.reserve())) == [1]


@recipe_test
async def test_watching_backlog_offers_the_oldest_free_job_to_the_first_worker(env: RecipeEnv) -> None:
    await write(env, KEYS.claims, 0)
    backlog = await open_backlog(env)
    cancelled, first, second = [await env.enter(backlog.reserve()) for _ in range(3)]
    assert env.client.events == []
    await cancelled.cancel()
    await write(env, KEYS.jobs, *range(6))
    await write(env, KEYS.claims, 3)
    await env.rpc.delete(KEYS.jobs + b"04")
    await settle()
    later = [await env.enter(backlog.reserve()) for _ in range(4)]
    assert offers(first, second, *later) == [1, 2, 5, None, None, None]
    await first.cancel()
    assert offers(*later) == [5, 1, None, None]
    await env.rpc.delete(KEYS.claims + b"03")
    await env.rpc.put(KEYS.claims + b"00", b"no lease")
    await settle()
    assert (offers(*later), env.client.calls) == ([5, 1, 3, 0], ["Txn", "Watch"])


@recipe_test
async def test_job_is_offered_again_once_the_copy_has_the_revision_of_the_attempt(env: RecipeEnv) -> None:
    backlog = await open_backlog(env)
    first, second = [await env.enter(backlog.reserve()) for _ in range(2)]
    revision = await write(env, KEYS.jobs, 1)
    first.handle.taken_revision = revision + 1
    await first.leave()
    assert offers(second) == [None]
    await write(env, KEYS.all, 1)
    assert offers(second) == [1]


@recipe_test
async def test_backlog_does_not_watch_a_long_queue(env: RecipeEnv) -> None:
    backlog = await open_backlog(env)
    await env.enter(backlog.reserve())
    await write(env, KEYS.jobs, *range(2 * SPARE_JOBS))
    env.client.events.clear()
    await write(env, KEYS.claims, 1)
    assert (offers(await env.enter(backlog.reserve())), env.client.events) == ([2], [])


@recipe_test
async def test_worker_finds_a_job_behind_more_claims_than_the_first_read_covers(env: RecipeEnv) -> None:
    await write(env, KEYS.jobs, *range(2 * SPARE_JOBS + 1))
    await write(env, KEYS.claims, *range(2 * SPARE_JOBS))
    backlog = await open_backlog(env)
    assert offers(await env.enter(backlog.reserve())) == [2 * SPARE_JOBS]


@pytest.mark.parametrize("other_workers", [0, 2])
@recipe_test
async def test_choice_after_a_lost_race_grows_with_the_other_workers(
    env: RecipeEnv, other_workers: int
) -> None:
    contention = Contention(env.client)
    backlog = await open_backlog(env, contention)
    await (await env.enter(backlog.reserve())).cancel()
    await write(env, KEYS.jobs, *range(20))
    await write(env, KEYS.claims, *range(20 - other_workers, 20))
    contention.record(KEYS)
    chosen = set()
    for _ in range(100):
        async with backlog.reserve() as offer:
            chosen.add(int(offer.number))
    assert chosen == set(range(1 + CHOICES_PER_WORKER * other_workers))
