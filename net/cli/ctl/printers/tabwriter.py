"""Elastic tabstops, as in Go's ``text/tabwriter``.

A cell ends at a tab, and a column is a run of adjacent lines with a cell at the same position. Widths are
multiples of 8 and padded with tabs. The last cell of a line is not part of a column.
"""

from __future__ import annotations

__all__ = ["align"]

TAB = 8


def align(text: str) -> str:
    """Align the tab-separated cells of a text."""
    rows = [line.split("\t") for line in text.split("\n")]
    widths: list[list[int]] = [[] for _ in rows]
    _columns(rows, widths, 0, len(rows), 0)
    return "\n".join(_line(row, width) for row, width in zip(rows, widths, strict=True))


def _columns(rows: list[list[str]], widths: list[list[int]], start: int, end: int, column: int) -> None:
    """Compute the width of ``column`` for each run of lines in [start, end), then recurse."""
    row = start
    while row < end:
        if len(rows[row]) - 1 <= column:
            row += 1
            continue
        first = row
        while row < end and len(rows[row]) - 1 > column:
            row += 1
        widest = max(len(rows[line][column]) + 1 for line in range(first, row))
        width = -(-widest // TAB) * TAB
        for line in range(first, row):
            widths[line].append(width)
        _columns(rows, widths, first, row, column + 1)


def _line(cells: list[str], widths: list[int]) -> str:
    parts = []
    for cell, width in zip(cells, widths, strict=False):
        parts.append(cell + "\t" * -(-(width - len(cell)) // TAB))
    return "".join(parts) + cells[-1]
