"""The default search finds each planted bug in ``django_orders``, and passes the correct project."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.support.user_pytest import run_pytest

PROJECT = Path(__file__).parent / "django_orders"
#: Each bug, and the message of the assertion that it violates.
BUGS = {
    "lost-update": "the stock is wrong",
    "task-before-commit": "a task has failed",
    "task-not-idempotent": "an order has several invoices",
}
DEFAULT_EXAMPLES = 100
#: Shrinking would add a minute for each bug.
SETTINGS = """
from hypothesis import Phase, settings

settings.register_profile("orders", max_examples={}, derandomize=True, database=None, phases=[Phase.generate])
settings.load_profile("orders")
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    search_path = [
        str(Path(entry).resolve()) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry
    ]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(search_path))  # the copy is another working directory
    return shutil.copytree(PROJECT, tmp_path / "project")


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found_and_replayed(bug: str, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ORDERS_BUG", bug)
    (project / "conftest.py").write_text(SETTINGS.format(DEFAULT_EXAMPLES))
    output = run_pytest(project, "invariants.py")
    assert f"AssertionError: {BUGS[bug]}" in output, output
    plan = re.findall(r"--tercet-replay '([^']+)'", output)[0]
    replayed = run_pytest(project, "invariants.py", "--tercet-replay", plan)
    assert f"AssertionError: {BUGS[bug]}" in replayed, replayed


def test_correct_project_passes(project: Path) -> None:
    (project / "conftest.py").write_text(SETTINGS.format(20))
    output = run_pytest(project, "invariants.py")
    assert "1 passed" in output, output
