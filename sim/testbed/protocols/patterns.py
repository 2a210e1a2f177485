"""Reduce the values in a request to what the search needs: a pattern without IDs, and lengths of time."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

__all__ = ["periods_among_numbers", "times_in", "without_ids"]

_UUID: Final = r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
_WORD_WITH_DIGIT: Final = r"(?<![a-zA-Z])[a-zA-Z]*+\d[a-zA-Z\d]*+"
_ID: Final = re.compile(rf"(?:{_UUID}|{_WORD_WITH_DIGIT})(?:[-._]{_WORD_WITH_DIGIT})*+")
#: Seconds or milliseconds since 1970, from the year 2001 on.
_UNIX_TIME: Final = re.compile(r"(?<![\w.])([1-9]\d{9})(?:\d{3})?(?:\.\d+)?(?![\w.])")
_ISO_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d")
_INTEGER: Final = re.compile(r"(?<![\w.])([1-9]\d{1,5})(?:\.0+)?(?![\w.])")
#: Leases are usually multiples of this many seconds. Counts and limits, such as 100 and 500, are not.
_ROUND_SECONDS: Final = 30


def without_ids(text: str) -> str:
    """Replace each UUID, and each word that has a digit, with "#"."""
    return _ID.sub("#", text)


def times_in(text: str) -> list[float]:
    """Return the timestamps in a text, in seconds since 1970. A date is taken to be in UTC."""
    times = [float(seconds) for seconds in _UNIX_TIME.findall(text)]
    for date in _ISO_TIME.findall(text):
        with suppress(ValueError):  # such as month 13
            times.append(datetime.fromisoformat(date).replace(tzinfo=UTC).timestamp())
    return times


def periods_among_numbers(texts: Iterable[str]) -> list[float]:
    """Return the round numbers in the arguments of a script, as the seconds that they may stand for.

    The unit of such a number is unknown. One that is round in milliseconds is taken to be in that unit.
    """
    periods: list[float] = []
    for text in texts:
        for number in map(int, _INTEGER.findall(text)):
            if number % (_ROUND_SECONDS * 1000) == 0:
                periods.append(number / 1000)
            elif number % _ROUND_SECONDS == 0:
                periods.append(number)
    return periods
