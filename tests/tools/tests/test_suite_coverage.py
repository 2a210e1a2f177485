"""``make coverage`` measures subprocesses, and adds up the branches of each package."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT, TESTS
from tests.tools.suite_coverage import table_by_package

PARENT = """
import os, subprocess, sys
subprocess.run([sys.executable, os.path.abspath("core/raft/child.py")], cwd="net")
"""
CHILD = """
import os
if os.name:
    os._exit(0)
"""


@pytest.mark.nightly
def test_report_has_the_branches_of_a_subprocess_and_of_unused_modules(tmp_path: Path) -> None:
    for package in ("core/raft", "net", "sim", "jepsen_like", "reports", "src/tercet"):
        (tmp_path / package).mkdir(parents=True)
    (tmp_path / "parent.py").write_text(PARENT)
    (tmp_path / "core/raft/child.py").write_text(CHILD)
    (tmp_path / "core/unused.py").write_text(CHILD)
    variables = {"COVERAGE_RCFILE": str(TESTS / "tools" / "coverage.ini")}
    for command in ("run parent.py", "combine", "json"):
        subprocess.run(
            [sys.executable, "-m", "coverage", *command.split()], cwd=tmp_path, env=variables, check=True
        )

    _, *rows = table_by_package(json.loads((tmp_path / "coverage.json").read_bytes()))
    assert [row.split() for row in rows] == [
        ["core", "4", "3", "25.0%"],
        ["core/raft", "2", "1", "50.0%"],
        ["total", "4", "3", "25.0%"],
    ]


@pytest.mark.nightly
def test_tests_of_time_limits_pass_under_coverage(tmp_path: Path) -> None:
    coverage = [sys.executable, "-m", "coverage", "run", f"--data-file={tmp_path / 'data'}"]
    tests = ["tests/net/statemachine/evaluator/test_user_code.py", "tests/sim/host_os/test_limits.py"]
    subprocess.run(
        [*coverage, "-m", "pytest", "-q", "--tier=basic", *tests], cwd=ROOT, check=True, timeout=300
    )
