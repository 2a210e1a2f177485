"""Run ``docs/tutorial.md``: the service works, the simulator finds its bug, and the fix resolves it."""

from __future__ import annotations

import re
from pathlib import Path

from .e2e.processes import Cluster
from .test_examples import play
from .test_pytest_plugin import run_pytest

GUIDE = (Path(__file__).parent.parent / "docs" / "tutorial.md").read_text()
LINES_MAX = 60


def write_files(folder: Path) -> dict[str, str]:
    """Write the tutorial's code blocks to the files named in their first lines; return them by name."""
    files = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", GUIDE, re.DOTALL))
    for name, text in files.items():
        (folder / name).write_text(text)
    return files


def test_tutorial_service_runs_on_real_members(tmp_path: Path) -> None:
    files = write_files(tmp_path)
    assert sum(bool(line.strip()) for text in files.values() for line in text.splitlines()) <= LINES_MAX
    block = re.search(r"```console\n(.*?)```", GUIDE, re.DOTALL)
    assert block is not None
    first, *lines = block[1].splitlines()
    machine = re.fullmatch(r"\$ tercet cluster --machine (jobs.py:Jobs) &", first)
    assert machine is not None
    with Cluster(tmp_path / "data", flags=["--machine", f"{tmp_path}/{machine[1]}"]) as cluster:
        play(lines, cluster, tmp_path)


def test_tutorial_test_fails_before_the_fix_and_passes_after_it(tmp_path: Path) -> None:
    files = write_files(tmp_path)
    told = run_pytest(tmp_path, "test_jobs.py")
    assert "1 failed" in told and "== {'cat', 'cow', 'dog'}" in told
    assert re.search(r"Fails with \d+ injected faults?:", told)
    cure = re.search(r"```python\n( +if self.*\n)```", GUIDE)
    assert cure is not None
    ill = re.search(r"^ +if self.workers.*\n", files["jobs.py"], re.MULTILINE)
    assert ill is not None
    (tmp_path / "jobs.py").write_text(files["jobs.py"].replace(ill[0], cure[1]))
    assert "1 passed" in run_pytest(tmp_path, "test_jobs.py")
