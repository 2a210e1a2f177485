"""The manual stays within its budgets. Words are counted as by ``wc -w``, including code."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.support.paths import DOCS, ROOT

#: With the tutorial, these lead from the installation to a service with jobs and a mirror on three hosts.
FIRST_SERVICE = ("install.md", "state-machines.md", "jobs.md", "mirrors.md", "embed.md")


def words(pages: Iterable[Path]) -> int:
    return sum(len(page.read_text(encoding="utf-8").split()) for page in pages)


def test_manual_is_short() -> None:
    assert words(DOCS.rglob("*.md")) <= 115_000


def test_first_service_needs_few_pages() -> None:
    assert words([*DOCS.glob("tutorial/*.md"), *(DOCS / page for page in FIRST_SERVICE)]) <= 14_000


def test_readme_is_short() -> None:
    assert words([ROOT / "README.md"]) <= 850
