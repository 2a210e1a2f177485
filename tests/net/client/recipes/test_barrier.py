"""The parties, the beginning and the end of a barrier's rounds."""

from __future__ import annotations

from typing import Any

import pytest

import tercet
from tercet.net.client.recipes.barrier import PARTIES_MAX
from tercet.net.client.rpc.values import Delete, Put

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
    states,
)


@recipe_test
async def test_range_of_parties(env: RecipeEnv) -> None:
    for parties in (0, PARTIES_MAX + 1):
        with pytest.raises(ValueError):
            async with env.db.barrier("b", parties):
                pass
    env.client.loses_responses = True
    async with env.db.barrier("b", 1):
        pass
    assert (await env.enter(env.db.barrier("b", PARTIES_MAX))).state == "entering"


@recipe_test
async def test_rounds_begin_and_end_independently(env: RecipeEnv) -> None:
    first = await env.enter(env.db.barrier("b", 2))
    assert env.client.events == []
    await env.other.put("b/note", "not a party")
    await settle()
    assert first.state == "entering"
    second, third = [await env.enter(env.db.barrier("b", 2)) for _ in range(2)]
    await first.leave()
    assert states(first, second, third) == ["leaving", "inside", "entering"]
    fourth = await env.enter(env.db.barrier("b", 2))
    assert first.handle == second.handle < third.handle == fourth.handle
    await second.leave()
    assert states(first, second, third, fourth) == ["left", "left", "inside", "inside"]


@pytest.mark.parametrize("delayed", ["Range", "Range response", "events"])
@recipe_test
async def test_stale_copy_starts_one_round_of_the_oldest_parties(env: RecipeEnv, delayed: str) -> None:
    with env.client.delaying(delayed):
        parties = [await env.enter(env.db.barrier("b", 2)) for _ in range(3)]
        env.client.calls.clear()
    await settle()
    assert states(*parties) == ["inside", "inside", "entering"]
    assert env.client.calls.count("Txn") == 1
    assert {row.value.split()[0] for row in await env.other.range(prefix="b/")} == {"tercet:barrier:2"}


@recipe_test
async def test_party_that_has_left_starts_no_round(env: RecipeEnv) -> None:
    with env.client.delaying("Range response"):
        first = await env.enter(env.db.barrier("b", 2))
        await (await env.enter(env.db.barrier("b", 2))).cancel()
    await settle()
    assert first.state == "entering"


@pytest.mark.parametrize("write", [Put, Delete])
@recipe_test
async def test_waiting_party_without_its_key_raises(env: RecipeEnv, write: Any) -> None:
    party = await env.enter(env.db.barrier("b", 2))
    [row] = await env.other.range(prefix=b"b/")
    await env.rpc.txn((), [write(row.key)])
    await settle()
    assert party.state is tercet.LeaseLost


@recipe_test
async def test_round_that_ends_does_not_start_the_parties_of_a_larger_one(env: RecipeEnv) -> None:
    smaller = [await env.enter(env.db.barrier("b", 2)) for _ in range(2)]
    await smaller[0].leave()
    larger = [await env.enter(env.other.barrier("b", 3)) for _ in range(2)]
    assert states(*larger) == ["entering", "entering"]


@recipe_test
async def test_party_reads_again_on_a_new_connection(env: RecipeEnv) -> None:
    await env.enter(env.db.barrier("b", 2))
    env.client.calls.clear()
    await env.reset_connections()  # the cluster may have been restored
    assert env.client.calls == ["Range", "Watch"]


@recipe_test
async def test_party_with_a_late_response_finds_its_round_in_the_cache(env: RecipeEnv) -> None:
    with env.client.delaying("Txn response", only=0):
        parties = [await env.enter(env.db.barrier("b", 2)) for _ in range(3)]
    await settle()
    assert states(*parties) == ["inside", "inside", "entering"]
