"""Membership changes complete while writes continue at a fixed rate, above one per commit latency."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

import tercet
from tercet.net.common.tasks import in_background

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.deployment import Deployment
from tests.support.net.membership import LOOSE, log_count, move_leader
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

RATE = 30  # writes per second
LATENCY_MS = 25
SHORT_LOG = {"snapshot_count": 20, "snapshot_catchup_entries": 5}


@asynccontextmanager
async def under_load(write: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Start writes from 1 s before the body until 1 s after it. 90% of them must have succeeded by then."""
    successes = 0

    async def write_once() -> None:
        nonlocal successes
        with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
            await write()
            successes += 1

    async def offer_load() -> None:
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(write_once)
                await trio.sleep(1 / RATE)

    started_at = trio.current_time()
    async with in_background(offer_load):
        await trio.sleep(1)
        yield
        await trio.sleep(1)
    assert successes >= 0.9 * RATE * (trio.current_time() - started_at)


@pytest.mark.parametrize("needs_snapshot", [nightly(False), True])
def test_nodes_with_peers_join_replace_and_leave_under_load(needs_snapshot: bool) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        site = Deployment(world, **(SHORT_LOG if needs_snapshot else {}))
        a, _, _ = await site.found("abc")
        (d,) = site.add("d")
        world.inflict("wan-latency", amount=LATENCY_MS)
        endpoints = [f"{host}:2379" for host in site.addresses().values()]
        async with tercet.connect(endpoints) as db, under_load(partial(db.put, "key", "value")):
            await site.start(d)
            await site.until(site.has_converged, 6)
            assert log_count(world._sim, d.host, "applied snapshot") == needs_snapshot

            await site.wipe(a)  # the client's member
            await site.start(a, update=True)
            await site.until(site.has_converged, 15)

            leader = site.leader()
            leader.leaves.set()
            await site.until(lambda: leader.has_exited, 4)
            assert leader.error is None

    tercet.SimulatedWorld(1).run(test)


@pytest.mark.parametrize("auto_promote", [nightly(False), True])
def test_learner_is_promoted_and_takes_over_under_load(auto_promote: bool) -> None:
    async def test(env: ClusterEnv) -> None:
        names = [*env.cluster.names, "n4"]
        env.sim.host("n4")
        for link in env.sim.network.links(names, names):
            link.extra_latency = LATENCY_MS * 1_000_000
        async with env.connect() as db, under_load(partial(db.put, "key", "value")):
            learner = await db.add_member("http://n4:2380", learner=True)
            env.cluster.options_of["n4"] = {"auto_promote": auto_promote}
            env.cluster.join("n4", names[:3])
            if auto_promote:
                await trio.sleep(13)
            else:
                await trio.sleep(2)
                await db.promote_member(learner.id)
            await move_leader(env.sim, env.cluster, "n4")
            assert env.cluster.leader() == "n4"
            assert log_count(env.sim, "n4", "applied snapshot") == 1

    with_cluster(test, members=3, options=LOOSE | SHORT_LOG)
