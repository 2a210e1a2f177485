"""Check that the Chinese README has the structure, code, links and figures of the English one."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT

_LINK = r"\]\(([^)#]+)"
#: The parts that a translation leaves unchanged.
_PARTS = {
    "outline": r"^(?:#+|-|\|)(?= )",
    "code blocks": r"(?s)^```\w+\n.*?^```",
    "code spans": r"`[^`\n]+`",
    "links": _LINK,
    "numbers": r"\d+(?:\.\d+)*",
}


def comparable_text(name: str) -> str:
    """Return a README without its code comments, with each link pointing to the English page."""
    text = re.sub(r"  # .*", "", (ROOT / name).read_text())
    return text.replace("docs/zh/", "docs/").replace("README.zh.md", "README.md")


@pytest.mark.parametrize("part", _PARTS)
def test_chinese_readme_matches_the_english_one_in_each_section(part: str) -> None:
    def by_section(name: str) -> list[list[str]]:
        sections = comparable_text(name).split("\n## ")
        return [sorted(re.findall(_PARTS[part], section, re.MULTILINE)) for section in sections]

    english = by_section("README.md")
    assert any(english)
    assert by_section("README.zh.md") == english


def test_chinese_readme_links_resolve() -> None:
    targets = re.findall(_LINK, (ROOT / "README.zh.md").read_text())
    assert [target for target in targets if not (ROOT / target).exists()] == []
