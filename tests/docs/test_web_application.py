"""Follow the tutorial "Test your web application"."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support.docs.tutorials import SETTINGS, write_files
from tests.support.paths import ROOT
from tests.support.plugins.software import missing_program
from tests.support.user_pytest import run_pytest

pytestmark = pytest.mark.costly

GUIDE = (ROOT / "docs" / "web-application.md").read_text()
[REPORT] = re.findall(r"```text\n(.*?)```", GUIDE, re.DOTALL)
[PLAN] = re.findall(r"--tercet-replay '([^']+)'", REPORT)
#: `python -m tests.tools install` installs psycopg and requests here.
PACKAGES = Path(sys.prefix) / "applications" / "site-packages"
DEFAULT_EXAMPLES = 100

needs_postgresql = pytest.mark.needs("psql", "cc")


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    if not PACKAGES.is_dir():
        missing_program("psycopg is not installed: run `python -m tests.tools install`")
    monkeypatch.setenv("PYTHONPATH", str(PACKAGES), prepend=os.pathsep)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    return tmp_path


def run_step(directory: Path, patches: int, examples: int, *arguments: str) -> str:
    write_files(GUIDE, directory, patches)
    (directory / "conftest.py").write_text(SETTINGS.format(examples))
    return run_pytest(directory, *arguments)


def without_times(text: str) -> str:
    return re.sub(r" +", " ", re.sub(r"\b\d+\.\d{3}\b", "", text))


@needs_postgresql
@pytest.mark.nightly
def test_default_search_finds_the_double_charge(directory: Path) -> None:
    output = run_step(directory, 0, DEFAULT_EXAMPLES)
    assert "assert [500, 500] == [500]" in output, output
    assert "Fails with 1 injected fault:" in output


@needs_postgresql
def test_replay_prints_the_report_of_the_guide(directory: Path) -> None:
    output = without_times(run_step(directory, 0, DEFAULT_EXAMPLES, "--tercet-replay", PLAN))
    position = 0
    for line in without_times(REPORT).splitlines():
        shown = line.removesuffix("...").strip()
        position = output.find(shown, position)
        assert position >= 0, f"{shown!r} is missing or out of order in:\n{output}"


@pytest.mark.nightly
@needs_postgresql
@pytest.mark.parametrize("arguments", [(), ("--tercet-replay", PLAN)], ids=["search", "replay"])
def test_fixed_shop_passes(directory: Path, arguments: tuple[str, ...]) -> None:
    output = run_step(directory, 1, DEFAULT_EXAMPLES, *arguments)
    assert "1 passed" in output, output
