"""Installing a snapshot frees the previous state machine."""

from __future__ import annotations

import weakref

import pytest

from tercet.core.raft.types import SnapshotMeta
from tercet.net.replica.loop import RaftLoop
from tercet.sim.faults.catalog import Fault

from tests.support.plugins.seeds import Scan
from tests.support.sim.load import run


@pytest.mark.costly
def test_replaced_state_is_freed_without_garbage_collection(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    """The cycle collector is disabled in simulation, and skips the frozen startup state in production."""
    kept: list[bool] = []
    original = RaftLoop._install

    async def install(self: RaftLoop, meta: SnapshotMeta) -> None:
        before = weakref.ref(self._replica.machine.auth)
        await original(self, meta)
        kept.append(before() is not None)

    monkeypatch.setattr(RaftLoop, "_install", install)
    fault = Fault(100, "black-hole", 2900, ("n2",))
    short = {"snapshot_count": 10, "snapshot_catchup_entries": 3}
    for seed in scan(range(1, 11)):
        run(seed, seconds=3.0, schedule=(fault,), options=short)
        if kept:
            break
    assert kept and not any(kept)
