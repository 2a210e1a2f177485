"""The program that measures calls from inside a member."""

from __future__ import annotations

from pathlib import Path

from tercet.jepsen_like.bench.state_machines import _PROGRAMS, _from_inside


def test_three_members_of_which_one_calls_itself(tmp_path: Path) -> None:
    program = _PROGRAMS["the same, from inside a member"]
    assert _from_inside(program, ("8", "3", str(tmp_path)), 3.0).throughput > 0
