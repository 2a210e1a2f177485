"""Run the examples of docs/protocols.md as a user would, and check the output that it shows."""

from __future__ import annotations

import re
from functools import reduce

import pytest

from tests.support.paths import DOCS
from tests.support.user_pytest import apply_diff, assert_report_includes, run_pytest

GUIDE = (DOCS / "protocols.md").read_text()
EXAMPLE = """
from hypothesis import example
@settings(phases=["explicit"])
@example(scripts=(["read"], ["read", "read", "write", "read"]))"""
PLANS = {
    "test_chain.py": "12303,cut-link@145+2100:c/monitor",
    "test_one_tail.py": "1,cut-link@200+4000:c/monitor",
}
SEED = ("-p", "_hypothesis_pytestplugin", "--hypothesis-seed=1")
SLOW_TAIL = """\
    world.inflict("clock-rate", world.host("c"), amount=-50_000)
    for name in NODES:"""

pytestmark = pytest.mark.costly


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)


def write_files(directory, *, is_fixed=False, has_one_example=False):
    for text in blocks("python"):
        name = text.split()[1]
        if is_fixed and name == "chain.py":
            text = reduce(apply_diff, blocks("diff"), text)
        if has_one_example:
            text = text.replace("@settings(max_examples=200)", EXAMPLE)
        (directory / name).write_text(text)


@pytest.mark.parametrize(("name", "story"), list(zip(PLANS, blocks("text"), strict=True)), ids=list(PLANS))
def test_failure_has_the_shown_story_until_the_tail_has_a_lease(name, story, tmp_path):
    write_files(tmp_path, has_one_example=True)
    assert_report_includes(run_pytest(tmp_path, name, "--tercet-replay", PLANS[name]), story)
    write_files(tmp_path, has_one_example=True, is_fixed=True)
    assert "1 passed" in run_pytest(tmp_path, name, "--tercet-replay", PLANS[name])


def test_lease_does_not_survive_a_leap_of_the_monitors_clock(tmp_path):
    write_files(tmp_path, is_fixed=True)
    output = run_pytest(tmp_path, "test_one_tail.py", "--tercet-replay", "0,clock-leap@700+0:monitor=2000")
    assert "assert 2 <= 1" in output, output


@pytest.mark.nightly
def test_both_searches_find_the_mistake(tmp_path):
    write_files(tmp_path)
    output = run_pytest(tmp_path, *SEED, "--tercet-jobs=1")
    assert "2 failed" in output, output
    assert "Violated property: linearizability" in output
    assert "the invariant one_tail raised this" in output


@pytest.mark.nightly
def test_fixed_protocol_passes_also_with_drifting_clocks(tmp_path):
    write_files(tmp_path, is_fixed=True)
    for path in tmp_path.glob("test_*.py"):
        path.write_text(path.read_text().replace("    for name in NODES:", SLOW_TAIL))
    output = run_pytest(tmp_path, *SEED)
    assert "2 passed" in output, output
