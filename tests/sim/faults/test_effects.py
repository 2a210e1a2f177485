"""Each fault has an observable effect on a full cluster, and the cluster recovers."""

from __future__ import annotations

import pytest

from tercet.sim.faults.catalog import KINDS, Fault

from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.sim.faults.effects import EFFECTS
from tests.support.sim.load import run

#: One fault of each family. The tests of the nemesis, the operator and the checkers also inject the others.
SAMPLE = {
    "corrupt",
    "duplicate",
    "no-appends",
    "fault-at-rare-point",
    "stall-after-fsync",
    "torn-write",
    "disk-full",
    "rot",
    "forgetful-disk",
}


@pytest.mark.costly
@pytest.mark.parametrize("kind", nightly_except(EFFECTS, SAMPLE))
def test_fault_takes_effect_and_cluster_recovers(kind: str, scan: Scan) -> None:
    point, least, others = EFFECTS[kind]
    row = KINDS[kind]
    amount = row.amounts[1] and max(1, row.amounts[1] // 10)
    fault = Fault(100, kind, 2900 if row.durations[1] else 0, ("n2",), amount)
    short = {"snapshot_count": 10, "snapshot_catchup_entries": 3}
    for seed in scan(range(1, 11)):  # the fault does not take effect in every run
        result, _ = run(seed, seconds=3.0, schedule=(fault, *others), options=short)
        assert result.violations == []
        assert result.faults_fired[kind] == 1
        if result.points.get(point, 0) >= least:
            return
    pytest.fail(f"no run hit the coverage mark {point!r}")


@pytest.mark.costly
@pytest.mark.parametrize("point", [nightly("wal.rotate.renamed"), "committer.commit.before"])
def test_io_error_at_a_failpoint_stops_the_member_until_it_is_restarted(point: str) -> None:
    fault = Fault(100, f"disk-errors:{point}", 2900, ("n2",), 1)
    result, _ = run(1, seconds=3.0, schedule=(fault,), options={"wal_segment_bytes": 4096})
    assert result.violations == []
    assert (result.faults_fired, result.points["disk.error"]) == ({fault.kind: 1}, 1)
    assert result.points["start.counted"] == 4


@pytest.mark.costly
def test_disk_error_that_never_occurs_does_not_count_as_fired() -> None:
    result, _ = run(1, seconds=1.0, schedule=(Fault(100, "disk-errors:start.counted", 800, ("n2",), 1),))
    assert (result.violations, result.faults_fired) == ([], {})
