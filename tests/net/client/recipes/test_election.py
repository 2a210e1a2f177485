"""The published value of an election."""

from __future__ import annotations

import pytest

import tercet

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
)


@recipe_test
async def test_only_the_leader_publishes_and_reads_are_linearizable_by_default(env: RecipeEnv) -> None:
    election = env.db.election("e")
    await env.other.put("e/note", "not a candidate")
    assert await election.leader() is None
    async with election.campaign("old") as leader:
        await env.enter(env.other.election("e").campaign("next"))
        env.client.loses_responses = True
        await leader.proclaim("new")
        published = await anext(election.leaders())
        assert published is not None and published.value == "new"
    with pytest.raises(tercet.OutcomeUnknown):  # the attempt without a response may have been applied
        await leader.proclaim("late")
    env.client.loses_responses = False
    with pytest.raises(tercet.Conflict):
        await leader.proclaim("late")
    assert not any(request.serializable for request in env.client.requests["Range"])
