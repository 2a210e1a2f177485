"""The server's Lock and Election services keep their queue, at whichever step a call is disturbed."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from tercet import Client, OutcomeUnknown
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto.election_pb2 import LeaderRequest, LeaderResponse
from tercet.core.wire.services import METHODS
from tercet.net.client.client import rpc_client_of

from tests.support.net.disturbances import Disturbance, SweepEnv, cancel, lose_request, sweep_cluster
from tests.support.plugins.tiers import costly

LOCK = "/v3lockpb.Lock/Lock"
UNLOCK = "/v3lockpb.Lock/Unlock"
CAMPAIGN = "/v3electionpb.Election/Campaign"
PROCLAIM = "/v3electionpb.Election/Proclaim"
RESIGN = "/v3electionpb.Election/Resign"
OBSERVE = "/v3electionpb.Election/Observe"
SERVER_STEPS = ("n1 receive", "n1 sync")
#: The leases of the contenders. None expires during a run.
FIRST, CLIENT, LAST = 1, 2, 3


async def call(db: Client, path: str, **fields: Any) -> Any:
    method = METHODS[path]
    return await rpc_client_of(db).call(path, method.request(**fields), method.response.FromString)


async def grant_leases(env: SweepEnv) -> None:
    for lease in (FIRST, CLIENT, LAST):
        await env.rpc.lease_grant(60, lease_id=lease)


async def revoke(env: SweepEnv) -> None:
    await env.rpc.lease_revoke(CLIENT)


@pytest.mark.parametrize(
    ("path", "disturb"),
    [(LOCK, cancel), costly(LOCK, revoke), costly(CAMPAIGN, lose_request), costly(CAMPAIGN, revoke)],
)
def test_waiter_that_leaves_neither_wins_nor_blocks_its_successor(path: str, disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        winners: list[int] = []

        async def contend(lease: int, db: Client) -> None:
            with suppress(RpcError, OutcomeUnknown):
                await call(db, path, name=b"r", lease=lease)
                winners.append(lease)

        await grant_leases(env)
        await contend(FIRST, env.db)
        async with env.disturbing(disturb, at=SERVER_STEPS):
            env.start_client(partial(contend, CLIENT))
            await env.sim.sleep(0.1)
            await env.db.get("other")  # a step during the wait
        env.start("last", partial(contend, LAST))
        await env.sim.sleep(0.3)
        assert winners == [FIRST]
        successor = CLIENT if env.sim.running("client") else LAST
        await call(env.db, UNLOCK, key=b"r/1")
        await env.sim.sleep(0.1)
        assert winners == [FIRST, successor]

    sweep_cluster(script, steps_min=3)


@pytest.mark.parametrize("path", [LOCK, costly(CAMPAIGN)])
def test_waiter_wins_once_all_predecessors_have_left(path: str) -> None:
    async def script(env: SweepEnv) -> None:
        await grant_leases(env)
        await call(env.db, path, name=b"r", lease=FIRST)
        await env.rpc.put(b"r/2", b"", lease=CLIENT)
        async with env.disturbing(revoke, at=SERVER_STEPS):
            env.start("last", partial(call, path=path, name=b"r", lease=LAST))
            await env.sim.sleep(0.1)
        await env.sim.sleep(0.1)
        assert env.sim.running("last")
        await env.db.delete("r/2")
        await env.db.delete("r/1")
        with trio.fail_after(0.1):
            await env.wait_exited("last")

    sweep_cluster(script, steps_min=3)


@pytest.mark.costly
def test_observer_gets_each_value_of_each_leader_despite_a_compaction() -> None:
    async def script(env: SweepEnv) -> None:
        observed: list[bytes] = []

        async def observe(db: Client) -> None:
            stream = (await rpc_client_of(db).connection()).start(OBSERVE)
            stream.send(LeaderRequest(name=b"r").SerializeToString(), end=True)
            while message := await stream.receive():
                observed.append(LeaderResponse.FromString(message).kv.value)

        async def compact(env: SweepEnv) -> None:
            await env.db.put("other", "")
            await env.rpc.compact(await env.db.put("other", ""), physical=True)

        async def call_later(path: str, **fields: Any) -> Any:
            await env.outlast_disturbance()
            return await call(env.db, path, **fields)

        await grant_leases(env)
        env.start("client", observe)
        async with env.disturbing(compact, at=["app send"]):
            first = await call_later(CAMPAIGN, name=b"r", lease=FIRST, value=b"a")
            await call_later(PROCLAIM, leader=first.leader, value=b"b")
            await call_later(RESIGN, leader=first.leader)
            with pytest.raises(RpcError, match="not leader"):
                await call_later(PROCLAIM, leader=first.leader, value=b"stale")
            await call_later(CAMPAIGN, name=b"r", lease=LAST, value=b"c")
        await env.sim.sleep(0.1)
        assert observed == [b"a", b"b", b"c"]

    sweep_cluster(script, steps_min=5)
