"""The manual stays within its budgets. Words are counted as by ``wc -w``, including code."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from tests.support.paths import DOCS, ROOT

#: With the tutorial, these lead from the installation to a service with jobs and a mirror on three hosts.
FIRST_GUIDES = ("install.md", "state-machines.md", "jobs.md", "mirrors.md", "embed.md")
FIRST_SERVICE = (*sorted(DOCS.glob("tutorial/*.md")), *(DOCS / page for page in FIRST_GUIDES))


def words(pages: Iterable[Path]) -> int:
    return sum(len(page.read_text(encoding="utf-8").split()) for page in pages)


def bold_phrases(page: Path) -> list[str]:
    prose = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    return re.findall(r"\*\*(.+?)\*\*", prose, flags=re.DOTALL)


def test_manual_is_short() -> None:
    assert words(DOCS.rglob("*.md")) <= 122_000


def test_first_service_needs_few_pages() -> None:
    assert words(FIRST_SERVICE) <= 14_000


def test_first_service_has_few_warnings_in_bold() -> None:
    """Bold type is for a rule whose breach is silent. For any other, the error gives the remedy."""
    warnings = [phrase for page in FIRST_SERVICE for phrase in bold_phrases(page)]
    assert 0 < len(warnings) <= 12, warnings


def test_readme_is_short() -> None:
    assert words([ROOT / "README.md"]) <= 1_000
