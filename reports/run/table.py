"""Tables with a row of headings."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def draw_table(headings: Sequence[str], rows: Iterable[Sequence[str]], css_class: str) -> str:
    """Return a table. The headings and the cells are HTML, so the caller escapes their text."""
    head = "".join(f"<th>{heading}</th>" for heading in headings)
    body = "".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<table class="table {css_class}"><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>'
