"""The two definitions of continuous integration agree."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import yaml

from tests.support.paths import ROOT

WORKFLOW = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())


def test_workflow_runs_the_targets_of_the_script() -> None:
    targets = re.findall(r"^step make (\S+)$", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    assert WORKFLOW["jobs"]["make"]["strategy"]["matrix"]["target"] == targets


def test_script_prints_the_time_of_each_step_and_stops_at_a_failure(tmp_path: Path) -> None:
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci" / "run", tmp_path / ".ci")
    (tmp_path / "Makefile").write_text("test: ; @true\ntest-lowest: ; @false\n")
    done = subprocess.run([script], env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)
    assert done.returncode != 0
    summary = done.stdout.partition("each step:")[2]
    steps = re.findall(r"^ *\d+:\d\d  (.*)", summary, re.MULTILINE)
    assert steps == ["make test", "make test-lowest (failed)", "total"]


def test_workflow_schedules_each_part_of_make_nightly() -> None:
    assert "schedule" in WORKFLOW[True]  # YAML 1.1 reads the key `on` as a boolean
    job = WORKFLOW["jobs"]["nightly"]
    assert job["env"] == {"TARGET": "nightly", "NIGHTLY_PARTS": "${{ matrix.part }}"}
    command = ["make", "--silent", "--eval=parts: ; @echo $(NIGHTLY_PARTS)", "parts"]
    parts = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    assert job["strategy"]["matrix"]["part"] == parts.split()
