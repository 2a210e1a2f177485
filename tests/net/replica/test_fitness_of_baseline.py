"""Fitness in a rolling upgrade: the released build neither sends nor reads the newer fields of heartbeats."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

import tercet
from tercet.core.raft import RaftState
from tercet.core.raft.types import HeartbeatReply, HeartbeatRequest, Message
from tercet.net.replica.fitness import Fitness

pytestmark = pytest.mark.costly


@pytest.fixture(autouse=True)
def without_newer_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    observe = Fitness.observe

    def observe_older_fields(self: Fitness, message: Message, state: RaftState) -> None:
        if type(message) is HeartbeatRequest:
            message = replace(message, is_quorum_late=False, commit_index=0)
        elif type(message) is HeartbeatReply:
            message = replace(message, is_late=False, blames_leader=False)
        observe(self, message, state)

    monkeypatch.setattr(Fitness, "observe", observe_older_fields)


def test_follower_without_entries_leaves_its_service_and_returns() -> None:
    async def main(world: tercet.SimulatedWorld) -> None:
        leader = await world.wait_for_leader()
        follower = next(name for name in world.members if name != leader)
        async with tercet.connect(f"{follower}:2379") as db, tercet.connect(f"{leader}:2379") as writer:
            with trio.fail_after(20), pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=3):
                    with world.inflict("no-appends", follower):
                        await writer.put("key", "value")
                        await trio.sleep_forever()
            await trio.sleep(5)
            async with db.lease(ttl=3):
                await trio.sleep(20)

    tercet.SimulatedWorld(1, members=3).run(main)
