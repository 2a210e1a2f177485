"""Run ``docs/tutorial.md``: the service works, the simulator finds its bug, and the fix resolves it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.docs.shell import run_page
from tests.support.docs.tutorials import write_files
from tests.support.paths import ROOT
from tests.support.user_pytest import run_pytest

GUIDE = (ROOT / "docs" / "tutorial.md").read_text()


def test_tutorial_has_fewer_than_1300_words() -> None:
    assert len(GUIDE.split()) < 1300


@pytest.mark.costly
@pytest.mark.needs("curl")
def test_tutorial_service_runs_on_three_real_nodes(tmp_path: Path) -> None:
    write_files(GUIDE, tmp_path, patches=1)  # with the bug, a job that moves could stay unfinished
    run_page(GUIDE, tmp_path)


@pytest.mark.nightly
def test_tutorial_test_fails_before_the_fix_and_passes_after_it(tmp_path: Path) -> None:
    write_files(GUIDE, tmp_path, patches=0)
    output = run_pytest(tmp_path, "test_jobs.py")
    assert "1 failed" in output and "'running'} != {" in output, output
    assert re.search(r"Fails with 1 injected fault:\n.* (kill|power-cut|terminate)", output), output
    write_files(GUIDE, tmp_path, patches=1)
    assert "1 passed" in run_pytest(tmp_path, "test_jobs.py")


@pytest.mark.costly
def test_tutorial_test_passes_without_faults(tmp_path: Path) -> None:
    write_files(GUIDE, tmp_path, patches=0)
    output = run_pytest(tmp_path, "test_jobs.py", "--tercet-replay=0")
    assert "1 passed" in output, output
