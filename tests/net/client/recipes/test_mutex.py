"""The wait queue of locks and elections: its order, its deadlines and its requests."""

from __future__ import annotations

import pytest
import trio

import tercet
from tercet.net.client.recipes.contenders import contender_key

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
    states,
)


@pytest.mark.parametrize(("lease", "key"), [(255, b"l/ff"), (-1, b"l/ffffffffffffffff")])
def test_key_has_the_unsigned_lease_id(lease: int, key: bytes) -> None:
    assert contender_key(b"l/", lease) == key


@recipe_test
async def test_waiter_reads_again_only_when_its_direct_predecessor_leaves(env: RecipeEnv) -> None:
    first = await env.enter(env.other.lock("l"))
    second = await env.enter(env.other.election("l").campaign("old"))
    waiter = await env.enter(env.db.lock("l"))
    assert env.client.take_calls() == ["LeaseGrant", "Txn", "Txn", "Watch"]
    await first.leave()
    assert env.client.events == []
    await second.handle.proclaim("new")
    await settle()
    assert (waiter.state, env.client.calls) == ("entering", [])
    await second.leave()
    assert waiter.state == "inside"
    waiter.handle.check()
    await waiter.leave()
    with pytest.raises(tercet.LeaseLost):
        waiter.handle.check()


@recipe_test
async def test_other_keys_neither_hide_the_holder_nor_block_a_waiter(env: RecipeEnv) -> None:
    holder = await env.enter(env.other.lock("l"))
    await env.other.put("l/0", "no lease")
    async with env.other.lease(5) as lease:
        await env.other.put("l/note", "", lease=lease)
        waiter = await env.enter(env.db.lock("l"))
        assert waiter.state == "entering"
        await env.rpc.put(holder.handle.key, b"no lease")
        await settle()
        assert states(holder, waiter) == [tercet.LeaseLost, "inside"]


@pytest.mark.parametrize("wait", [0, 0.5])
@recipe_test
async def test_wait_limits_only_the_time_behind_a_holder(env: RecipeEnv, wait: float) -> None:
    async with env.other.lock("l", wait=wait):
        started_at = trio.current_time()
        with pytest.raises(tercet.NotAcquired):
            async with env.db.lock("l", wait=wait):
                pytest.fail("two holders")
        assert wait <= trio.current_time() - started_at < wait + 0.1
        waiter = await env.enter(env.db.lock("l", wait=1))
    await settle()
    assert waiter.state == "inside"


@recipe_test
async def test_lost_responses_change_neither_the_lease_nor_the_token(env: RecipeEnv) -> None:
    env.client.loses_responses = True
    env.nursery.start_soon(write_continuously, env.other)
    async with env.db.lock("l", wait=0) as held:
        [row] = (await env.rpc.get(held.key)).kvs
        assert (row.create_revision, row.version) == (held.revision, 1)
    assert env.client.calls.count("LeaseGrant") == 1


async def write_continuously(db: tercet.Client) -> None:
    while True:
        await db.put("unrelated", "")
        await trio.sleep(0.02)


@recipe_test
async def test_waiter_keeps_its_place_and_backs_off_while_its_watch_fails(env: RecipeEnv) -> None:
    first = await env.enter(env.other.lock("l"))
    second = await env.enter(env.other.lock("l"))
    env.client.errors["Watch"] = [tercet.Compacted(1)] * 5
    waiter = await env.enter(env.db.lock("l"))
    await env.enter(env.other.lock("l"))
    assert env.client.errors["Watch"]
    await trio.sleep(2)
    env.client.errors["Watch"] = [tercet.Compacted(1)]  # the next outage starts with a short pause
    await second.cancel()
    await first.leave()
    assert waiter.state == "inside"


@recipe_test
async def test_waiter_without_its_key_goes_to_the_end_of_the_queue(env: RecipeEnv) -> None:
    holder = await env.enter(env.other.lock("l"))
    evicted = await env.enter(env.db.lock("l"))
    [row] = [row for row in await env.other.range(prefix=b"l/") if row.key != holder.handle.key]
    await env.rpc.delete(row.key)
    later = await env.enter(env.other.lock("l"))
    await holder.leave()
    assert states(evicted, later) == ["entering", "inside"]
    await later.leave()
    assert evicted.state == "inside"
