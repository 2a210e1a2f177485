"""The plain tables of Tercet's own commands."""

from __future__ import annotations

from collections.abc import Container, Sequence


def aligned(headers: Sequence[str], rows: Sequence[Sequence[str]], *, right: Container[str]) -> str:
    """Return aligned columns, with ``-`` in empty cells; "" if there are no rows.

    ``right`` has the headers of the columns that are aligned to the right.
    """
    if not rows:
        return ""
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    lines = []
    for row in (headers, *rows):
        cells = []
        for header, width, cell in zip(headers, widths, row, strict=True):
            align = str.rjust if header in right else str.ljust
            cells.append(align(cell or "-", width))
        lines.append("  ".join(cells).rstrip() + "\n")
    return "".join(lines)
