"""How an owner notices the loss of its key."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    PERMISSION_DENIED,
)
from tercet.net.client.rpc.values import Delete, Put

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
    states,
)


@pytest.mark.parametrize("change", ["delete", "overwrite", "recreate"])
@pytest.mark.parametrize("noticed_by", ["watch", "read", "exit"])
@recipe_test
async def test_loss_is_noticed(env: RecipeEnv, change: str, noticed_by: str) -> None:
    holder = await env.enter(env.db.lock("l", ttl=3))
    held = holder.handle
    with env.client.delaying("events"):
        await env.rpc.txn((), [Put(held.key) if change == "overwrite" else Delete(held.key)])
        if change == "recreate":
            await env.rpc.put(held.key, b"", lease=held.lease.id)
        if noticed_by == "read":
            await trio.sleep(1)
        elif noticed_by == "exit":
            await holder.leave()
        assert held.lost == (noticed_by != "watch")
    await settle()
    assert holder.state is tercet.LeaseLost


@recipe_test
async def test_holder_reads_three_times_per_ttl_and_backs_off_after_errors(env: RecipeEnv) -> None:
    holder = await env.enter(env.db.lock("l", ttl=3))
    await trio.sleep(3)
    assert (env.client.take_calls().count("Range"), env.client.events) == (3, [])
    env.client.errors["Watch"] = [tercet.Compacted(1)] * 10
    await trio.sleep(2)
    assert holder.state == "inside" and env.client.errors["Watch"]
    env.client.errors["Range"] = [PERMISSION_DENIED] * 2
    await holder.leave()
    assert states(holder) == [tercet.LeaseLost]


@recipe_test
async def test_shielded_cleanup_learns_of_a_loss(env: RecipeEnv) -> None:
    with suppress(tercet.LeaseLost), trio.CancelScope() as scope:
        async with env.db.lock("l") as held:
            scope.cancel()
            with trio.CancelScope(shield=True):
                await env.rpc.delete(held.key)
                await settle()
                assert held.lost
