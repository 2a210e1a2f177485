"""Timestamps in etcd's format: RFC 3339 in UTC, with up to 9 fractional digits.

A timestamp is a number of nanoseconds since 1970. The calendar arithmetic is implemented here because the
core may not use a clock module, and ``datetime`` has only microsecond precision.

Source: https://howardhinnant.github.io/date_algorithms.html for days and dates.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["SECOND", "format_timestamp", "parse_timestamp"]

#: One second in nanoseconds.
SECOND: Final = 1_000_000_000
_DAY: Final = 86_400
_TEXT: Final = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)T(\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(?:Z|([+-])(\d\d):(\d\d))", re.ASCII
)


def format_timestamp(timestamp: int) -> str:
    """Format a timestamp, for example as 2026-12-18T01:27:26.06338913Z."""
    seconds, fraction = divmod(timestamp, SECOND)
    days, seconds = divmod(seconds, _DAY)
    year, month, day = _date(days)
    decimals = f".{fraction:09d}".rstrip("0") if fraction else ""
    hours, seconds = divmod(seconds, 3600)
    return f"{year:04d}-{month:02d}-{day:02d}T{hours:02d}:{seconds // 60:02d}:{seconds % 60:02d}{decimals}Z"


def parse_timestamp(text: str) -> int:
    """Parse an RFC 3339 timestamp. Raises ``ValueError`` if it is malformed."""
    found = _TEXT.fullmatch(text)
    if found is None:
        raise ValueError(f"invalid timestamp: {text!r}")
    year, month, day, hours, minutes, seconds = map(int, found.group(1, 2, 3, 4, 5, 6))
    fraction = int((found[7] or "0").ljust(9, "0"))
    offset = 60 * (60 * int(found[9]) + int(found[10])) if found[8] else 0
    total = _days(year, month, day) * _DAY + 3600 * hours + 60 * minutes + seconds
    return (total + (offset if found[8] == "-" else -offset)) * SECOND + fraction


def _date(days: int) -> tuple[int, int, int]:
    """Return year, month and day. Internally a year starts in March, so that a leap day comes last."""
    era, of_era = divmod(days + 719_468, 146_097)
    year = (of_era - of_era // 1460 + of_era // 36_524 - of_era // 146_096) // 365
    of_year = of_era - (365 * year + year // 4 - year // 100)
    shifted = (5 * of_year + 2) // 153
    day = of_year - (153 * shifted + 2) // 5 + 1
    month = shifted + 3 if shifted < 10 else shifted - 9
    return year + 400 * era + (month <= 2), month, day


def _days(year: int, month: int, day: int) -> int:
    year -= month <= 2
    era, of_era = divmod(year, 400)
    of_year = (153 * (month - 3 if month > 2 else month + 9) + 2) // 5 + day - 1
    return era * 146_097 + of_era * 365 + of_era // 4 - of_era // 100 + of_year - 719_468
