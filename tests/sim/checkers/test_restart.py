"""The restart checker finds bugs of the recovery code in runs without any restart."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.mvcc.changelog import ChangeLog
from tercet.core.mvcc.chunk_map import ChunkMap
from tercet.sim.checkers import restart
from tercet.sim.cluster import Cluster
from tercet.sim.simulation import Simulation
from tercet.sim.world.disk import SimDisk
from tercet.sim.world.world import SimWorld

from tests.support.sim import load
from tests.support.simulated_cluster import run_checked

_restart = raft.restart


def _index_of_changes_is_not_rebuilt(monkeypatch: pytest.MonkeyPatch) -> None:
    of = ChangeLog.of
    monkeypatch.setattr(ChangeLog, "of", lambda _, first, newest: of({}, first, newest))


def _vote_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft, "restart", lambda *a, **k: replace(_restart(*a, **k), voted_for=0))


def _entries_lose_their_data(monkeypatch: pytest.MonkeyPatch) -> None:
    def damaged(config: Any, state: Any, entries: Any, *rest: Any, **named: Any) -> raft.RaftState:
        entries = tuple(replace(one, data=b"") if one.index > 5 else one for one in entries)
        return _restart(config, state, entries, *rest, **named)

    monkeypatch.setattr(raft, "restart", damaged)


def _chunks_load_with_a_stale_record(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replicated state is intact, until a later compaction deletes a chunk that seems to be empty."""
    add = ChunkMap.add

    def add_with_stale_row(self: ChunkMap, first: int, sizes: list[int], gone: object = None) -> None:
        add(self, first, sizes, () if gone is None else [0])

    monkeypatch.setattr(ChunkMap, "add", add_with_stale_row)


@pytest.mark.costly
@pytest.mark.parametrize(("plant", "rule", "words"), [
    (_index_of_changes_is_not_rebuilt, "memory equals disk", "that revision 2 has changed is () on its disk"),
    (_chunks_load_with_a_stale_record, "memory equals disk", ".gone"),
    (_vote_is_forgotten, "durable vote", "a vote for 0"),
    (_entries_lose_their_data, "memory equals disk", "a log without its durable entry"),
])  # fmt: skip
def test_planted_recovery_bug_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None], rule: str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    monkeypatch.setitem(restart.RATES, "a backend commit", 1.0)  # one client causes few commits
    (found,) = load.run(1, schedule=(), knobs={}, clients=1, until=4.0)[0].violations
    assert found.property == rule
    assert words in found.detail


def test_copies_lose_power_before_a_directory_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only then can a copy lose the final name of a new WAL segment. It does so under POSIX rules."""
    models = []
    power_cut = SimDisk.power_cut

    def observe(self: SimDisk, mode: str | None = None) -> str:
        segments = {path for path in self.files if path.endswith(".wal")}
        chosen = power_cut(self, mode)
        if not segments <= self.files.keys():
            models.append(self.model)
        return chosen

    monkeypatch.setattr(SimDisk, "power_cut", observe)
    monkeypatch.setitem(restart.RATES, "an fsync", 1.0)
    monkeypatch.setattr(restart, "_DAMAGE_RATE", 0.0)

    async def rotate(sim: SimWorld, cluster: Cluster) -> None:
        sim.adopt("c1")
        async with cluster.client("c1") as client:
            for _ in range(25):
                await client.put(b"key", bytes(3000))

    simulation = Simulation(1, members=1, options={"wal_segment_bytes": 4096}, file_system="common")
    run_checked(simulation, lambda: rotate(simulation.sim, simulation.cluster))
    assert set(models) == {"posix"}


@pytest.mark.costly
def test_recovery_of_copies_does_not_change_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    digests = set()
    for rate in (0.0, 1.0):
        monkeypatch.setattr(restart, "RATES", dict.fromkeys(restart.RATES, rate))
        result, _ = load.run(1, schedule=(), nodes=1, clients=1, seconds=0.5)
        assert result.violations == []
        digests.add(result.digest)
    assert len(digests) == 1
