"""The stored seeds, the recorded durations, the two test sets and the summary of skips."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import SUPPORT, TESTS


@pytest.fixture
def tests(tmp_path: Path) -> Path:
    """Return an empty test directory with this project's configuration."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --import-mode=importlib\n")
    (tmp_path / "tests").mkdir()
    shutil.copytree(SUPPORT / "plugins", tmp_path / "tests" / "support" / "plugins")
    for name in ("conftest.py", "seeds.py", "support/paths.py"):
        shutil.copy(TESTS / name, tmp_path / "tests" / name)
    for name in ("durations.json", "seeds.json"):
        (tmp_path / "tests" / name).write_text("{}")
    return tmp_path / "tests"


def run(tests: Path, *arguments: str, ci: str = "") -> str:
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "tests", *arguments]
    environment = {"PATH": os.environ["PATH"], "CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=tests.parent, env=environment, capture_output=True, text=True).stdout


@pytest.mark.costly
def test_outdated_seed_falls_back_to_a_scan_and_is_replaced(tests: Path) -> None:
    (tests / "test_a.py").write_text(
        "def test_a(scan):\n    assert any(print('try', seed) or seed == 2 for seed in scan(range(1, 9)))\n"
    )
    (tests / "seeds.json").write_text('{"tests/test_a.py::test_a": 7, "tests/test_a.py::test_removed": 1}')
    assert "try 7\ntry 1\ntry 2\n." in run(tests, "-s", "--store-seeds")
    assert json.loads((tests / "seeds.json").read_text()) == {"tests/test_a.py::test_a": 2}


@pytest.mark.costly
def test_longest_file_starts_first_and_removed_files_are_forgotten(tests: Path) -> None:
    for name in "ab":
        (tests / f"test_{name}.py").write_text("def test_it(): pass\n")
    (tests / "durations.json").write_text('{"tests/test_b.py": 99, "tests/test_removed.py": 20}')
    output = run(tests, "-v", "-n1", "--dist=loadgroup", "--no-loadscope-reorder", "--store-durations")
    assert output.index("PASSED tests/test_b.py") < output.index("PASSED tests/test_a.py")
    assert "tests/test_removed.py" not in json.loads((tests / "durations.json").read_text())


@pytest.mark.costly
def test_missing_program_is_summarized_in_one_line_and_fails_in_ci(tests: Path) -> None:
    (tests / "test_a.py").write_text(
        "import pytest\npytestmark = pytest.mark.needs('absent')\ndef test_a(): pass\ndef test_b(): pass\n"
    )
    assert "    2  not installed: absent\n" in run(tests, "-m", "ecosystem")
    assert "2 errors" in run(tests, ci="true")
