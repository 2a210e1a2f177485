"""Coverage marks: every failpoint is listed and can be a crash point, and runs count the marks they hit."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import tercet
from tercet.net.common.failpoint_names import POINTS
from tercet.sim.faults.catalog import KINDS, Fault, describe_schedule, parse_kinds
from tercet.sim.recording.coverage_marks import COVERAGE_MARKS

from tests.support.plugins.seeds import Scan
from tests.support.sim import load


@pytest.mark.costly
def test_failpoint_list_matches_the_code() -> None:
    found = set()
    for path in (Path(tercet.__file__).parent / "net").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "point":
                found |= {leaf.value for leaf in ast.walk(node.args[0]) if isinstance(leaf, ast.Constant)}
    assert found == set(POINTS)


@pytest.mark.costly
def test_crash_fires_at_named_failpoint() -> None:
    kind = "crash-at-point:wal.rotate.renamed"
    schedule = (Fault(500, kind, 5000, ("n2",), 1),)
    result, _ = load.run(7, schedule=schedule, knobs={"wal_segment_bytes": 4096, "snapshot_count": 20})
    assert result.violations == []
    assert result.faults_fired == {kind: 1}
    assert kind in describe_schedule(schedule)[0]
    assert parse_kinds(kind) == (kind,) and KINDS[kind] == KINDS["crash-at-point"]
    with pytest.raises(ValueError, match="unknown fault 'crash-at-point:lunch'"):
        parse_kinds("crash-at-point:lunch")


@pytest.mark.nightly
def test_run_counts_coverage_marks(scan: Scan) -> None:
    schedule = (Fault(1000, "isolate-leader", 3000, ("leader",)),)
    knobs = {"snapshot_count": 20, "snapshot_catchup_entries": 3, "wal_segment_bytes": 4096}
    runs = (load.run(seed, schedule=schedule, knobs=knobs)[0].points for seed in scan(range(4, 12)))
    points = next(found for found in runs if "snapshot installed" in found)  # true for most seeds
    assert set(points) <= set(COVERAGE_MARKS)
    assert points["leader elected"] >= 2 and points["leader deposed"] == 1
    assert points["snapshot needed"] and points["committer.install.done"]
    assert "wal.append.after" in points and "entry PUT" in points
    assert "learner" not in points
