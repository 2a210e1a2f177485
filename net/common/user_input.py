"""Shared rules for what a user types: lists, seconds, and how a message shows a value."""

from __future__ import annotations

import re
import string
from typing import Final, SupportsFloat

_SEPARATOR: Final = re.compile(r"[,\n]")
#: The patterns below take quadratic time, and a message may quote a request.
_MESSAGE_LENGTH_MAX: Final = 8192  # Fixed: only decides what is shown.
#: Each matches the text before a credential as its first group, and then the credential.
_CREDENTIALS: Final = (
    re.compile(r"(//[^/:\s]*:)(?:\S*|[^\"'@]*)(?=@)"),  # http://name:password@host, also with spaces
    re.compile(r"((?:^|[\s\"'=,])[\w.@+-]*:)(?!//)[^\s,]*(?=@)"),  # name:password@host
    re.compile(r"(-(?:password|secret|jwt-token)=|-user=[^:\s]*:).+", re.DOTALL),  # a misspelled flag
    re.compile(r"(?<![/\w])()[0-9a-fA-F]{64}(?![/\w])"),  # a cluster's secret, but no part of a path
)


def split_list(*texts: str) -> tuple[str, ...]:
    """Return the items of lists whose separators are commas or newlines.

    White space and double quotes around an item are removed, and empty items are skipped.

    Raises:
        ValueError: A text has separators or spaces, but no item. ``"$A,$B"`` gives that if both variables
            are unset. An empty list often allows everything, so it must be requested with an empty text.
    """
    items: list[str] = []
    for text in filter(None, texts):
        parts = [part.strip(string.whitespace + '"\xa0') for part in _SEPARATOR.split(text)]
        if not any(parts):
            raise ValueError(f"the list {text!r} has no items")
        items += filter(None, parts)
    return tuple(items)


def check_seconds(name: str, value: object) -> None:
    """Raise ``TypeError`` unless the argument ``name`` is a number, and ``ValueError`` unless it is > 0."""
    if isinstance(value, bool) or not isinstance(value, SupportsFloat):
        raise TypeError(f"{name} must be a number of seconds, got {value!r}")
    if not float(value) > 0:  # also NaN
        raise ValueError(f"{name} must be > 0 seconds, got {value}")


def displayable(message: str) -> str:
    """Return a message about a user's input with credentials masked and invisible characters escaped."""
    if len(message) > _MESSAGE_LENGTH_MAX:  # cut between words, so that no half of a credential remains
        message = message[:_MESSAGE_LENGTH_MAX].rpartition(" ")[0] + " ..."
    for pattern in _CREDENTIALS:
        message = pattern.sub(r"\1***", message)
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
