"""The benchmark program that measures calls from inside a member."""

from __future__ import annotations

from pathlib import Path

from tercet.jepsen_like.bench.state_machines import _PROGRAMS, _measure_embedded


def test_in_member_benchmark_has_throughput_with_three_members(tmp_path: Path) -> None:
    program = _PROGRAMS["db.call, embedded member"]
    assert _measure_embedded(program, ("8", "3", str(tmp_path)), 3.0).throughput > 0
