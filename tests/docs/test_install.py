"""Check the install commands: those of install.md, and of the pages that are read without it."""

from __future__ import annotations

import re
import tomllib

import pytest

from tests.support.paths import ROOT

#: The extra of each page, or None if the base package is enough.
EXTRAS: dict[str, str | None] = {
    "docs/course/index.md": None,
    "docs/lab.md": None,
    "docs/teaching.md": None,
    "docs/zh/course/index.md": None,
    "docs/zh/lab.md": None,
    "docs/zh/teaching.md": None,
    "examples/README.md": "testing",
    "examples/booking.md": "testing",
}


def leading_install_blocks(text: str) -> str:
    """Return the code of a page up to the first block that installs nothing."""
    code = ""
    for block in re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL):
        if not re.match(r"(pip|uv|sudo apt-get) ", block):
            break
        code += block
    return code


@pytest.mark.parametrize("guide", EXTRAS)
def test_guide_starts_with_its_install_commands(guide: str) -> None:
    extra = EXTRAS[guide]
    target = re.escape(f"'/path/to/tercet[{extra}]'" if extra else "/path/to/tercet")
    code = leading_install_blocks((ROOT / guide).read_text())
    assert re.search(rf"^pip install {target}\s", code, re.MULTILINE)
    assert re.search(rf"^uv (add|add --dev|tool install|pip install) {target}\s", code, re.MULTILINE)


def test_install_page_installs_the_testing_extra_for_the_tutorial() -> None:
    page = (ROOT / "docs/install.md").read_text()
    for tool in ("pip install", "uv add"):
        assert f"\n{tool} '/path/to/tercet[testing]'" in page
    assert "(../install.md) with the extra `testing`" in (ROOT / "docs/tutorial/1-one-member.md").read_text()


def test_documents_install_from_a_checkout_with_extras_that_exist() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for page in [*(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").glob("*.md")]:
        text = page.read_text()
        # Tercet is not on PyPI, so a bare name would install another project, or nothing.
        assert not re.search(r"(pip install|uv add|uv tool install)( --\w+)* '?tercet(?!-)", text), page
        for names in re.findall(r"/path/to/tercet\[(.*?)\]", text):
            assert set(names.split(",")) <= extras.keys(), page
