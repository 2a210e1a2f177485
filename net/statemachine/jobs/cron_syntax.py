"""Translate a cron expression into the fields that cronsim evaluates.

cronsim lacks Debian's shorthands and ranges that wrap around. It also accepts steps that do not mean what
they seem to: ``*/90`` in the minute matches every hour.

Source: crontab(5) of Debian.
"""

from __future__ import annotations

from datetime import datetime
from typing import Final, NamedTuple

_SHORTHANDS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_INTERVAL_HINT: Final = "for an interval, pass a number of seconds, such as 5400 for 90 minutes"


class _Field(NamedTuple):
    title: str
    lowest: int
    highest: int
    names: tuple[str, ...] = ()  # of the values from ``lowest`` on

    def number(self, text: str) -> int | None:
        """Return the value of a name or a number, or None if this field has no such value."""
        if text in self.names:
            return self.lowest + self.names.index(text)
        if text.isdecimal() and self.lowest <= int(text) <= self.highest:
            return int(text)
        return None


_MONTHS: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_WEEKDAY: Final = _Field("day of the week", 0, 7, ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))
_FIELDS: Final = (
    _Field("second", 0, 59),
    _Field("minute", 0, 59),
    _Field("hour", 0, 23),
    _Field("day of the month", 1, 31),
    _Field("month", 1, 12, _MONTHS),
    _WEEKDAY,
)


def cron_fields(expression: str) -> list[str]:
    """Return five fields, or six with the second in front. ``ValueError`` names the fault and a remedy."""
    shorthand = expression.strip().lower()
    if shorthand.startswith("@") and shorthand not in _SHORTHANDS:
        raise ValueError(f"the shorthands are {', '.join(_SHORTHANDS)}; {_INTERVAL_HINT}")
    texts = _SHORTHANDS.get(shorthand, expression).upper().split()
    if len(texts) not in (5, 6):
        raise ValueError(
            f"it needs 5 fields, or 6 with the second in front, but has {len(texts)}; {_INTERVAL_HINT}"
        )
    return [_translate(field, text) for field, text in zip(_FIELDS[-len(texts) :], texts, strict=True)]


def _translate(field: _Field, text: str) -> str:
    from cronsim import CronSim, CronSimError  # imported lazily: most programs have no cron expression

    translated = ",".join(_translate_item(field, item) for item in text.split(","))
    try:  # alone, because cronsim's error has no attribute that names the field
        CronSim(" ".join(translated if other is field else "*" for other in _FIELDS), datetime.min)
    except CronSimError:
        names = f" or {field.names[0]} to {field.names[-1]}" if field.names else ""
        raise ValueError(
            f"the {field.title} is {text!r}, but must consist of {field.lowest} to {field.highest}{names},"
            " with the signs * , - and /"
        ) from None
    return translated


def _translate_item(field: _Field, item: str) -> str:
    """Check the step of one item of a list, and split a range that wraps around, such as ``22-2``."""
    values, _, step = item.partition("/")
    if step.isdecimal():
        _check_step(field, item, values, int(step))

    first_text, _, last_text = values.partition("-")
    first = field.number(first_text)
    last = field.number(last_text)
    if first is None or last is None or first <= last:
        return item
    if item != values:
        raise ValueError(f"the {field.title} {item!r} has a step, so its range must ascend; list the values")
    return f"{first_text}-{field.highest},{field.lowest}-{last_text}"


def _check_step(field: _Field, item: str, values: str, step: int) -> None:
    count = len(field.names) or field.highest - field.lowest + 1  # Sunday has two numbers
    # ``MON/2`` reads as every other Monday, but would match Monday, Wednesday, Friday and Sunday.
    is_one_weekday = field is _WEEKDAY and field.number(values) is not None
    if is_one_weekday or values in ("L", "LW"):
        raise ValueError(f"the {field.title} {item!r} cannot skip weeks or months; {_INTERVAL_HINT}")
    if step > count:
        raise ValueError(
            f"the {field.title} has only {count} values, so the step in {item!r} is too large;"
            f" {_INTERVAL_HINT}"
        )
