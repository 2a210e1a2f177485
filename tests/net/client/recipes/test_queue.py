"""Claiming and removing the jobs of a queue."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import trio

import tercet

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
    states,
)


@recipe_test
async def test_job_is_claimed_and_removed_once_although_responses_are_lost(env: RecipeEnv) -> None:
    queue = env.db.queue("q")
    env.client.loses_responses = True
    with pytest.raises(tercet.OutcomeUnknown):  # a retry could add a job that is already done
        await queue.put("job")
    assert await queue.size() == 1
    [read] = env.client.requests["Range"]
    assert read.count_only and not read.serializable
    async with queue.take() as job:
        assert job.value == "job"
    assert env.client.calls.count("LeaseGrant") == 1
    assert env.client.calls.count("Txn") == 5  # two for the put, a read, the claim and the removal
    assert not await env.other.range(prefix="q/")


@pytest.mark.parametrize("is_done", [False, True])
@recipe_test
async def test_worker_tries_a_job_of_another_worker_only_once(env: RecipeEnv, is_done: bool) -> None:
    loser = await env.enter(env.db.queue("q").take())
    env.client.calls.clear()
    with ExitStack() as stale:
        with env.client.delaying("Txn"):
            await env.other.queue("q").put("first")
            await settle()
            stale.enter_context(env.client.delaying("events"))
            winner = await env.enter(env.other.queue("q").take())
            if is_done:
                await winner.leave()
        await settle()
    await settle()
    assert (loser.state, env.client.calls) == ("entering", ["Txn"])
    assert winner.state == ("left" if is_done else "inside")
    await env.other.queue("q").put("second")
    await settle()
    assert loser.handle.value == "second"


@recipe_test
async def test_claim_without_a_lease_is_replaced(env: RecipeEnv) -> None:
    await env.other.queue("q").put("job")
    first = await env.enter(env.other.queue("q").take())
    second = await env.enter(env.db.queue("q").take())
    env.client.loses_responses = True
    await env.rpc.put(first.handle.key, b"")
    await trio.sleep(0.5)
    assert states(first, second) == [tercet.LeaseLost, "inside"]
    assert second.handle.revision > first.handle.revision
    assert env.client.calls.count("LeaseGrant") == 1


@recipe_test
async def test_job_stays_if_its_claim_is_lost_just_before_its_removal(env: RecipeEnv) -> None:
    await env.other.queue("q").put("job")
    worker = await env.enter(env.db.queue("q").take())
    with env.client.delaying("Txn"):
        await worker.leave()
        await env.rpc.delete(worker.handle.key)
    await settle()
    with pytest.raises(tercet.Conflict):
        await env.db.queue("q").put("follow-up", held=worker.handle)
    assert (worker.state, await env.db.queue("q").size()) == (tercet.LeaseLost, 1)
