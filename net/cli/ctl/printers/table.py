"""``--write-out=table``: ASCII tables for tabular responses."""

from __future__ import annotations

import textwrap
from typing import Any

from ..output import write
from .printer import unsupported
from .rows import HEADERS, ROWS

__all__ = ["TablePrinter", "framed"]

#: Longer cells are wrapped at spaces.
CELL_WIDTH = 30


def framed(headers: tuple[str, ...], rows: list[list[str]]) -> str:
    """Render a table with centered uppercase headers and right-aligned cells."""
    titles = [head.upper() for head in headers]
    wrapped = [[_lines(cell) for cell in row] for row in rows]
    widths = [
        max([len(title), *(len(line) for row in wrapped for line in row[column])])
        for column, title in enumerate(titles)
    ]
    rule = "+" + "+".join("-" * (width + 2) for width in widths) + "+\n"
    parts = [rule, _row([_centered(title, width) for title, width in zip(titles, widths, strict=True)]), rule]
    for row in wrapped:
        for number in range(max(len(lines) for lines in row)):
            cells = (lines[number] if number < len(lines) else "" for lines in row)
            parts.append(_row([cell.rjust(width) for cell, width in zip(cells, widths, strict=True)]))
    return "".join([*parts, rule])


def _lines(cell: str) -> list[str]:
    words = cell.split()
    width = max([CELL_WIDTH, *(len(word) for word in words)])
    return textwrap.wrap(cell, width, break_long_words=False, break_on_hyphens=False) or [""]


def _centered(text: str, width: int) -> str:
    left = (width - len(text)) // 2
    return (" " * left + text).ljust(width)


def _row(cells: list[str]) -> str:
    return "| " + " | ".join(cells) + " |\n"


class TablePrinter:
    """The printer for ``--write-out=table``."""

    format = "table"

    def __init__(self, hexadecimal: bool) -> None:
        self.value_only = False

    def show(self, kind: str, response: Any, *more: Any) -> None:
        if kind not in ROWS:
            raise unsupported("table")
        write(framed(HEADERS[kind], ROWS[kind](response)))
