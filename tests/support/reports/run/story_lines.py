"""The lines of a story, as the terminal and the page show them."""

from __future__ import annotations

import re
from html import unescape


def section_of(page: str, anchor: str) -> str:
    return page.partition(f'<section class="story" id="{anchor}"')[2].partition("</section>")[0]


def page_lines(page: str, anchor: str = "story") -> list[str]:
    """Return the lines of one story in a page, with single spaces between their columns."""
    lines = []
    for attributes, item in re.findall(r'<li (class="[^>]*)>(.*?)</li>', section_of(page, anchor)):
        columns = [text for _, text in re.findall(r"<(small|time|b|span)>(.*?)</\1>", item)]
        lines.append(" ".join([">" if "marked" in attributes else "", *columns]))
        lines += (f"{name}: {text}" for name, text in re.findall("<dt>(.*?)</dt><dd>(.*?)</dd>", item))
    return [" ".join(unescape(re.sub("</?a[^>]*>", "", line)).split()) for line in lines]


def terminal_lines(text: str) -> list[str]:
    """Return the lines of the story in a text report, in the format of ``page_lines``."""
    story = text.partition("The story of ")[2]
    lines = re.findall(r"^(?:[> ] *(?:\+\d+ +)?[\d.]+  | +(?:expected|seen): ).*", story, re.MULTILINE)
    return [" ".join(re.sub(r"^>", "> ", line).split()) for line in lines]
