"""The steps of a compaction, which more than one task may run."""

from __future__ import annotations

import pytest
import trio

from tercet.net.storage.committer import CompactionRunner
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster


def test_two_tasks_can_pause_at_the_failpoint_of_the_last_step(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        monkeypatch.setattr(sim.world_for("c1").probe, "point", lambda name: 0.002)
        runner = CompactionRunner(sim.world_for("c1"), records=10)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(runner.step, cluster.replicas["n1"].machine)
        assert sum("finished scheduled compaction" in line for line in sim.host("c1").lines) == 2

    in_cluster(test, members=1)
