"""The report of a failure shows the output and the log of the reported run only."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.user_pytest import run_pytest

TESTS = """
import logging, sys, tercet
from hypothesis import given, settings, strategies as st
from tercet.sim.search import earlier_runs

earlier_runs._passes_in_new_interpreter = lambda *_: False  # otherwise each failure starts another pytest

def check(name, number):
    print(f"<{name} out {number}>")
    print(f"<{name} err {number}>", file=sys.stderr)
    logging.warning(f"<{name} log {number}>")
    assert number < 3

async def nothing(world):
    pass

@tercet.simulate(faults="none", seeds=4)
async def test_local(world, capsys):
    check("local", min(world._sim.seed, 3))

@settings(database=None, derandomize=True)
@given(number=st.integers(0, 20))
@tercet.simulate(faults="none", seeds=0)
async def test_given(world, number):
    check("given", number)

@tercet.simulate(faults="none", seeds=4, setup=nothing)
async def test_forked(world):
    check("forked", min(world._sim.seed, 3))
"""


@pytest.mark.costly
def test_only_the_reported_run_is_shown(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(TESTS)
    output = run_pytest(tmp_path)
    for name in ("local", "given", "forked"):
        shown = re.findall(rf"(?m)^(?:WARNING .*)?<{name} (\w+ \d+)>$", output)
        assert shown == ["out 3", "err 3", "log 3"], output
