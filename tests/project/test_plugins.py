"""The stored seeds, the recorded durations, the tiers and the summary of skips."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tercet.net.real.world import RealNetwork

from tests.support.paths import ROOT, SUPPORT, TESTS
from tests.support.plugins.tiers import BASIC_PROGRAMS


@pytest.fixture
def tests(tmp_path: Path) -> Path:
    """Return an empty test directory with this project's configuration."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --import-mode=importlib\n")
    (tmp_path / "tests").mkdir()
    shutil.copytree(SUPPORT / "plugins", tmp_path / "tests" / "support" / "plugins")
    for name in ("conftest.py", "support/paths.py"):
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
def test_longest_file_starts_first_and_files_that_left_the_tier_are_forgotten(tests: Path) -> None:
    for name in "ab":
        (tests / f"test_{name}.py").write_text("def test_it(): pass\n")
    (tests / "test_moved.py").write_text("import pytest\n@pytest.mark.costly\ndef test_it(): pass\n")
    basic = {"tests/test_b.py": 99, "tests/test_removed.py": 20, "tests/test_moved.py": 20}
    (tests / "durations.json").write_text(json.dumps({"basic": basic, "nightly": {"tests/test_a.py": 5}}))
    order = ("-n1", "--dist=loadgroup", "--no-loadscope-reorder")
    output = run(tests, "-v", *order, "--tier=basic", "--store-durations")
    assert output.index("PASSED tests/test_b.py") < output.index("PASSED tests/test_a.py")
    stored = json.loads((tests / "durations.json").read_text())
    assert list(stored["basic"]) == ["tests/test_a.py", "tests/test_b.py"]
    assert stored["basic"]["tests/test_b.py"] < 99
    assert stored["nightly"] == {"tests/test_a.py": 5}


MARKED_TESTS = """
import pytest
def test_plain(): pass
@pytest.mark.needs("curl")
def test_curl(): pass
@pytest.mark.needs("chromium")
def test_browser(): pass
@pytest.mark.costly
def test_costly(): pass
@pytest.mark.nightly
def test_search(): pass
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("selection", "names"),
    [
        ("--tier=basic", ["plain", "curl"]),
        ("--tier=extended", ["browser", "costly"]),
        ("--tier=nightly", ["search"]),
        ("-m=not costly", ["plain", "curl", "browser"]),
        ("-m=not needs", ["plain", "costly", "search"]),
    ],
)
def test_markers_put_each_test_in_one_tier(tests: Path, selection: str, names: list[str]) -> None:
    (tests / "test_a.py").write_text(MARKED_TESTS)
    assert re.findall(r"::test_(\w+)", run(tests, "-q", "--collect-only", selection)) == names


def test_makefile_installs_the_programs_of_the_basic_tier() -> None:
    installers = (ROOT / "tests" / "tools" / "install.mk").read_text()
    [programs] = re.findall(r"^BASIC_PROGRAMS := (.*)$", installers, re.MULTILINE)
    assert set(programs.split()) == BASIC_PROGRAMS


@pytest.mark.costly
def test_missing_program_is_summarized_in_one_line_and_fails_in_ci(tests: Path) -> None:
    (tests / "test_a.py").write_text(
        "import pytest\npytestmark = pytest.mark.needs('absent')\ndef test_a(): pass\ndef test_b(): pass\n"
    )
    assert "    2  not installed: absent\n" in run(tests)
    assert "2 errors" in run(tests, ci="true")


@pytest.mark.parametrize("port", [2379, 2380])
async def test_listening_on_a_default_port_fails_the_test(port: int) -> None:
    with pytest.raises(AssertionError, match=f"etcd's default port {port}"):
        await RealNetwork().listen("127.0.0.1", port)
