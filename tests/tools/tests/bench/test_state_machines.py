"""The benchmark program that measures calls from inside a member."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.tools.bench.state_machines import _PROGRAMS, _measure_embedded
from tests.tools.bench.targets import TargetFailed


@pytest.mark.nightly
def test_in_member_benchmark_has_throughput_with_three_members(tmp_path: Path) -> None:
    program = _PROGRAMS["db.call, embedded member"]
    assert _measure_embedded(program, ("8", "3", str(tmp_path)), 3.0).throughput > 0


def test_run_in_which_no_call_finishes_is_an_error() -> None:
    # The leader prints 0 at the start, and its throughput at the end. Two members stand for the two lines.
    program = ("-c", "import signal; print(0.0, flush=True); signal.pause()")
    with pytest.raises(TargetFailed, match="no embedded call finished in 2 s"):
        _measure_embedded(program, (), 2.0)
