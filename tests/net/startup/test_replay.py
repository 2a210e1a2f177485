"""Tests that a restart replays a long WAL in batches, and keeps only its end in memory."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tercet.core.raft.quorum import Configuration
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.storage.committer import Committer
from tercet.sim.checkers.restart import recovered_copy
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

BATCH = 5_000
VALUE = 1_000
PUTS = 40


@pytest.mark.costly
def test_restart_applies_a_long_unsaved_log_in_batches() -> None:
    batches: list[int] = []  # the number of entries in each
    commit_replayed = Committer.commit_replayed

    async def count_and_commit(committer: Committer, configuration: Configuration) -> None:
        batches.append(committer.machine.applied_index - committer.meta.index)
        await commit_replayed(committer, configuration)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await client.put(b"saved", b"value")
            await sim.sleep(2)
            await cluster.parts["n1"].committer._busy.acquire()  # as during a defragmentation
            add = (await client.connection()).start("/etcdserverpb.Cluster/MemberAdd")
            learner = rpc.MemberAddRequest(peerURLs=["http://n9:2380"], isLearner=True)
            add.send(learner.SerializeToString(), end=True)
            await add.receive()
            for number in range(PUTS):
                await client.put(b"key%d" % number, bytes(VALUE))
        configuration = cluster.replicas["n1"].state.configuration
        assert configuration.learners
        sim.kill("n1")
        counting = patch.object(Committer, "commit_replayed", count_and_commit)
        with counting, recovered_copy(cluster.registered["n1"], None) as recovered:
            log = recovered.state.log
            assert (log.last_index - log.base_index) * VALUE <= 2 * BATCH
            assert recovered.state.configuration == configuration
        assert max(batches) * VALUE <= BATCH < sum(batches) * VALUE
        sim.restart("n1")
        await sim.sleep(2)
        async with cluster.client("c1") as client:
            for number in range(PUTS):
                assert (await client.get(b"key%d" % number)).kvs[0].value == bytes(VALUE)

    with override_knobs({"replay.replay_bytes": BATCH}):
        in_cluster(test, members=1, snapshot_count=10_000, strict_reconfig_check=False)


@pytest.mark.costly
def test_restart_loads_only_the_end_of_a_long_saved_log() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            for number in range(PUTS):
                await client.put(b"key%d" % number, bytes(VALUE))
        await sim.sleep(2)
        sim.kill("n1")
        with recovered_copy(cluster.registered["n1"], None) as recovered:
            log = recovered.state.log
            assert recovered.committer.meta.base_index == 0
            assert BATCH // 2 <= (log.last_index - log.base_index) * VALUE <= 2 * BATCH

    with override_knobs({"replay.replay_bytes": BATCH}):
        in_cluster(test, members=1, snapshot_count=10_000)
