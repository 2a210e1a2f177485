"""Check that every guide in the navigation of the site works with one loopback address."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.paths import DOCS, ROOT

#: The sections of the navigation that hold reference and design pages.
OTHER_SECTIONS = ("Reference", "Contribute")


def guides(entry: str | list[Any] | dict[str, Any]) -> Iterator[Path]:
    """Yield the source file of each guide below an entry of the navigation."""
    if isinstance(entry, dict):
        yield from guides([child for title, child in entry.items() if title not in OTHER_SECTIONS])
    elif isinstance(entry, list):
        for child in entry:
            yield from guides(child)
    elif entry == "index.md":
        yield ROOT / "README.md"
    elif entry.endswith(".md") and "reference/" not in entry:
        yield DOCS / entry if (DOCS / entry).exists() else ROOT / entry


GUIDES = {
    path.relative_to(ROOT).as_posix(): path
    for path in guides(yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"])
}


def test_guides_exclude_reference_and_design_pages() -> None:
    assert {"README.md", "docs/membership.md", "examples/queue_worker.md", "docs/zh/lab.md"} <= GUIDES.keys()
    assert not {"docs/raft.md", "CHANGELOG.md", "docs/reference/service-discovery.md"} & GUIDES.keys()


@pytest.mark.parametrize("guide", GUIDES)
def test_guide_uses_one_loopback_address(guide: str) -> None:
    # The last part may be computed, as in 127.0.0.$n or 127.0.0.{n}.
    addresses = re.findall(r"(?<![\d.])127\.\d+\.\d+\.[\d${%]*", GUIDES[guide].read_text(encoding="utf-8"))
    assert set(addresses) <= {"127.0.0.1"}, "macOS has only 127.0.0.1: use different ports"
