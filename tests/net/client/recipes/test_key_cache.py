"""The life cycle and the retries of a cache, here that of a queue."""

from __future__ import annotations

from functools import partial

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    PERMISSION_DENIED,
    RpcRejected,
)
from tercet.net.client.recipes.backlog import Backlog, Contention, QueueKeys
from tercet.net.client.recipes.key_cache import KeyCaches

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    states,
)


@recipe_test
async def test_cache_lasts_as_long_as_its_users(env: RecipeEnv) -> None:
    queue = env.db.queue("q")
    first = await env.enter(queue.take())
    second = await env.enter(queue.take())
    await first.cancel()
    third = await env.enter(queue.take())
    assert env.client.calls.count("Watch") == 1
    await second.cancel()
    await third.cancel()
    await queue.put("job")
    assert (await env.enter(queue.take())).state == "inside"
    assert env.client.events == []


@recipe_test
async def test_next_user_after_the_last_gets_a_new_cache(env: RecipeEnv) -> None:
    caches = KeyCaches(env.client)
    create = partial(Backlog, env.client, QueueKeys(b"q"), Contention(env.client))
    async with caches.open("q", create) as first, caches.open("q", create) as second:
        assert first is second
    async with caches.open("q", create) as third:
        assert third is not first


@recipe_test
async def test_transient_errors_are_retried_with_pauses_and_others_are_raised(env: RecipeEnv) -> None:
    env.client.errors["Watch"] = [*[tercet.Compacted(1)] * 4, PERMISSION_DENIED]
    worker = await env.enter(env.db.queue("q").take())
    assert worker.state == "entering"
    await trio.sleep(1)
    assert states(worker) == [RpcRejected]


@recipe_test
async def test_periodic_read_finds_a_missed_change_and_resets_the_backoff(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.client.recipes.key_cache.RECHECK_SECONDS", 0.2)
    env.client.errors["Txn"] = [tercet.Unavailable("no leader")] * 5
    worker = await env.enter(env.db.queue("q").take())
    await trio.sleep(2)
    env.client.errors["Txn"] = [tercet.Unavailable("no leader")]
    with env.client.delaying("events"):
        await env.other.queue("q").put("job")
        await trio.sleep(0.35)
        assert worker.state == "inside"
