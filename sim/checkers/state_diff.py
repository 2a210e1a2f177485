"""Describe how two replicated states differ, by naming the keys, leases and other rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

__all__ = ["describe_difference", "describe_rows"]

_ROWS_SHOWN: Final = 3
_CHARACTERS_MAX: Final = 160
_ABSENT: Final = object()


def describe_difference(dumps: Mapping[str, object], name: str = "") -> str:
    """Return the first difference between results of ``state_dump.dump``, given by location, or "".

    ``name`` precedes the path of each difference.
    """
    rows: dict[str, dict[str, str]] = {where: {} for where in dumps}
    for path, values in _differences(name, list(dumps.values())):
        for where, value in zip(dumps, values, strict=True):
            if value is not _ABSENT:
                rows[where][path.lstrip(".")] = repr(value)
    return describe_rows(rows, shown=1)


def describe_rows(states: Mapping[str, Mapping[str, str]], shown: int = _ROWS_SHOWN) -> str:
    """Return the first rows that differ, as in "lease 5 is TTL 9 on n1 and n2, but absent on n3", or "".

    Args:
        states: For each location, the description of each row by the row's name.
        shown: The number of rows to describe, >= 1. The others are only counted.
    """
    differences = []
    for row in dict.fromkeys(row for rows in states.values() for row in rows):
        locations: dict[str, list[str]] = {}
        for where, rows in states.items():
            locations.setdefault(rows.get(row, "absent"), []).append(where)
        if len(locations) > 1:
            values = (f"{_short(value)} on {' and '.join(names)}" for value, names in locations.items())
            differences.append(f"{row} is {', but '.join(values)}")
    more = len(differences) - shown
    return "; ".join([*differences[:shown], *([f"{more} more differences"] if more > 0 else [])])


def _differences(path: str, values: list[Any]) -> Iterator[tuple[str, list[object]]]:
    """Yield the innermost parts that differ, each with its path."""
    if all(value == values[0] for value in values[1:]):
        return
    if all(isinstance(value, list) for value in values):
        values = [dict(enumerate(value)) for value in values]
    if not all(isinstance(value, dict) for value in values):
        yield path, values
        return
    for key in dict.fromkeys(key for value in values for key in value):
        step = key if isinstance(key, str) and key.startswith(".") else f"[{key!r}]"
        yield from _differences(path + step, [value.get(key, _ABSENT) for value in values])


def _short(text: str) -> str:
    return text if len(text) <= _CHARACTERS_MAX else f"{text[:_CHARACTERS_MAX]}..."
