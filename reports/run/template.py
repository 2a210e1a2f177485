"""Assemble pages from the files in ``page``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from html import escape
from importlib import resources


def fill_template(name: str, parts: dict[str, str]) -> str:
    """Return a page of this package with its style, and with each ``%%KEY%%`` replaced by HTML."""
    parts = {"STYLE": asset("page/style.css"), "FOLDERSCRIPT": asset("page/folder.js"), **parts}
    return re.sub("%%([A-Z]+)%%", lambda field: parts[field[1]], asset(name))


def folded_section(heading: str, html: str) -> str:
    """Return a section that the reader can open, or "" if it would be empty."""
    return f'<details class="folded"><summary>{heading}</summary>{html}</details>' if html else ""


@cache
def asset(name: str) -> str:
    """Return the text of a file of this package."""
    return (resources.files(__package__) / name).read_text(encoding="utf-8").rstrip()


def paragraphs(texts: Iterable[str]) -> str:
    """Return a paragraph for each text that is not empty."""
    return "".join(f"<p>{escape(text)}</p>" for text in texts if text)
