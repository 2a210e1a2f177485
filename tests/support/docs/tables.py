"""Find a row in the tables of the manual."""

from __future__ import annotations

from tests.support.paths import DOCS


def table_row(page: str, label: str) -> list[str]:
    """Return the cells of the only row whose first cell starts with ``label``."""
    lines = (DOCS / page).read_text(encoding="utf-8").splitlines()
    rows = [line for line in lines if line.startswith(f"| {label}")]
    assert len(rows) == 1, f"{page} has {len(rows)} rows that start with {label!r}"
    return [cell.strip() for cell in rows[0].split("|")[1:-1]]
