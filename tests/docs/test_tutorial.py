"""Run ``docs/tutorial.md``: the service works, the simulator finds its bug, and the fix resolves it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.docs.console_blocks import run_console_block
from tests.support.e2e.processes import Cluster
from tests.support.paths import ROOT
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

GUIDE = (ROOT / "docs" / "tutorial.md").read_text()
MAX_LINES = 60


def write_files(directory: Path) -> dict[str, str]:
    """Write the tutorial's code blocks to the files named in their first lines; return them by name."""
    files = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", GUIDE, re.DOTALL))
    for name, text in files.items():
        (directory / name).write_text(text)
    return files


def test_tutorial_service_runs_on_real_members(tmp_path: Path) -> None:
    files = write_files(tmp_path)
    assert sum(bool(line.strip()) for text in files.values() for line in text.splitlines()) <= MAX_LINES
    block = re.search(r"```console\n(.*?)```", GUIDE, re.DOTALL)
    assert block is not None
    first, *lines = block[1].splitlines()
    machine = re.fullmatch(r"\$ tercet cluster --machine (jobs.py:Jobs) &", first)
    assert machine is not None
    with Cluster(tmp_path / "data", flags=["--machine", f"{tmp_path}/{machine[1]}"]) as cluster:
        run_console_block(lines, cluster, tmp_path)


@pytest.mark.nightly
def test_tutorial_test_fails_before_the_fix_and_passes_after_it(tmp_path: Path) -> None:
    files = write_files(tmp_path)
    output = run_pytest(tmp_path, "test_jobs.py")
    assert "1 failed" in output and "== {'cat', 'cow', 'dog'}" in output
    assert re.search(r"Fails with \d+ injected faults?:", output)
    fix = re.search(r"```python\n( +if self.*\n)```", GUIDE)
    assert fix is not None
    buggy_line = re.search(r"^ +if self.workers.*\n", files["jobs.py"], re.MULTILINE)
    assert buggy_line is not None
    (tmp_path / "jobs.py").write_text(files["jobs.py"].replace(buggy_line[0], fix[1]))
    assert "1 passed" in run_pytest(tmp_path, "test_jobs.py")


def test_tutorial_test_passes_without_faults(tmp_path: Path) -> None:
    write_files(tmp_path)
    output = run_pytest(tmp_path, "test_jobs.py", "--tercet-replay=0")
    assert "1 passed" in output, output
