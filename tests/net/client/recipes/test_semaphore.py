"""Which waiters of a semaphore wake up."""

from __future__ import annotations

import pytest
import trio

from tercet.net.client.rpc.errors import ConnectionLost

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
    states,
)


@pytest.mark.parametrize("size", [1, 2, 3])
@recipe_test
async def test_release_wakes_only_the_oldest_waiter(env: RecipeEnv, size: int) -> None:
    holders = [await env.enter(env.other.semaphore("s", size)) for _ in range(size)]
    waiters = [await env.enter(env.db.semaphore("s", size)) for _ in range(2)]
    reads = env.client.take_calls().count("Range")
    assert reads == len(env.client.events) == (0 if size == 1 else 1)  # one slot needs no cache
    await holders[0].leave()
    assert states(*waiters) == ["inside", "entering"]
    assert env.client.calls.count("Txn") == 1
    await waiters[0].leave()
    assert waiters[1].state == "inside"
    with pytest.raises(ValueError):
        env.db.semaphore("s", 0)


@pytest.mark.parametrize("delayed", ["Range", "Watch"])
@recipe_test
async def test_slot_that_is_freed_before_the_watch_starts_is_taken(env: RecipeEnv, delayed: str) -> None:
    holders = [await env.enter(env.other.semaphore("s", 2)) for _ in range(2)]
    with env.client.delaying(delayed):
        waiter = await env.enter(env.db.semaphore("s", 2))
        await env.rpc.put(holders[0].handle.key, b"no lease")
    await settle()
    assert waiter.state == "inside"


@recipe_test
async def test_waiter_whose_key_is_deleted_queues_again_immediately(env: RecipeEnv) -> None:
    for db in (env.other, env.other, env.db):
        await env.enter(db.semaphore("s", 2))
    newest = max(await env.other.range(prefix=b"s/"), key=lambda row: row.create_revision)
    await env.rpc.delete(newest.key)
    await trio.sleep(0.2)
    assert len(await env.other.range(prefix=b"s/")) == 3


@recipe_test
async def test_stale_cache_wakes_no_waiter(env: RecipeEnv) -> None:
    for db in (env.other, env.other, env.db):
        await env.enter(db.semaphore("s", 2))
    env.client.calls.clear()
    with env.client.delaying("events"):
        await env.enter(env.db.semaphore("s", 2))
    await env.other.put("s/note", "")
    await settle()
    assert env.client.calls == ["LeaseGrant", "Txn", "Txn"]


@recipe_test
async def test_waiter_with_a_late_read_finds_its_slot_in_the_cache(env: RecipeEnv) -> None:
    holders = [await env.enter(env.other.semaphore("s", 2)) for _ in range(2)]
    with env.client.delaying("Txn response", only=1):
        waiters = [await env.enter(env.db.semaphore("s", 2)) for _ in range(2)]
        await holders[0].leave()
    await settle()
    assert states(*waiters) == ["inside", "entering"]
    assert [read.serializable for read in env.client.requests["Range"]] == [True]  # no load on the leader


@recipe_test
async def test_slot_that_is_freed_while_the_watch_is_broken_is_taken(env: RecipeEnv) -> None:
    holders = [await env.enter(env.other.semaphore("s", 2)) for _ in range(2)]
    with env.client.delaying("Watch"):
        waiter = await env.enter(env.db.semaphore("s", 2))
        await holders[0].leave()
        env.client.errors["Watch"].append(ConnectionLost("the watch has ended"))
    await trio.sleep(0.5)
    assert env.client.calls.count("Range") == 2  # only the second read shows the free slot
    assert waiter.state == "inside"
