"""Check that the Chinese README shows the same commands and output as the English one."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parent.parent
_BLOCK = re.compile(r"```console\n.*?```", re.DOTALL)


def sections(file: str, heading: str) -> dict[str, list[str]]:
    """Map each English heading to the console blocks in its section."""
    parts = re.split(heading, (ROOT / file).read_text(), flags=re.MULTILINE)
    return dict(zip(parts[1::2], map(_BLOCK.findall, parts[2::2]), strict=True))


def test_chinese_readme_has_the_same_commands_as_the_english_one() -> None:
    english = sections("README.md", r"^## (.*)$")
    chinese = sections("README.zh.md", r"^## .*\n<!-- (.*) -->$")
    assert len(chinese) >= 2
    for heading, blocks in chinese.items():
        assert blocks == english[heading], heading


def test_chinese_readme_links_resolve() -> None:
    targets = re.findall(r"\]\(([^)#]+)\)", (ROOT / "README.zh.md").read_text())
    assert [target for target in targets if not (ROOT / target).exists()] == []
