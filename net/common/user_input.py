"""Shared rules for what a user types: lists, seconds, and how a message shows a value."""

from __future__ import annotations

import re
import string
from typing import Final, SupportsFloat

_SEPARATOR: Final = re.compile(r"[,\n]")
#: The patterns below take quadratic time, and a message may quote a request.
_MESSAGE_LENGTH_MAX: Final = 8192  # Fixed: only decides what is shown.
#: Matches a secret as ``kubectl`` prints it, also in several lines. In base64, each group of three
#: hexadecimal digits starts with one of seven letters.
SECRET_IN_BASE64: Final = r"(?:[MNOQRYZ][A-Za-z0-9]{3}){8}(?:[A-Za-z0-9+=\r\n]|\\[rn])*"
#: Each matches the text before a credential as its first group, and then the credential.
_CREDENTIALS: Final = (
    # An address without quotes, so its password may extend to the message's last "@".
    re.compile(r"""(//[^/:\s]*:|(?:^|[\s"'=,])[\w.@+-]*:(?!//|\s))(?!\*\*\*@).*(?=@)""", re.DOTALL),
    re.compile(r"(-(?:password|secret|jwt-token)=|-user=[^:\s]*:).+", re.DOTALL),  # a misspelled flag
)
_SECRETS: Final = (
    # Also an incomplete one, but not a hash within a path.
    re.compile(r"(\\[nrt]|(?<![/\w]))[0-9a-fA-F]{48,}(?!\w)"),
    re.compile(f"(){SECRET_IN_BASE64}"),
)
_QUOTED: Final = re.compile(r"""(?<!\w)(["'])(?:\\.|(?!\1).)*+\1?""", re.DOTALL)
#: Any colon but that of a known scheme, because a password may start with two slashes.
_PASSWORD_START: Final = re.compile(r":(?!//)|(?<!http)(?<!https)(?<!unix)(?<!unixs):", re.IGNORECASE)
#: This also matches a member's ``name=url``. The path of a socket may have both a colon and an "@".
_SOCKET_FILE: Final = re.compile(r"([^=:]*=)?unixs?:/.*", re.IGNORECASE)
_HOST_AFTER_USER: Final = re.compile(r"@[^/]*:\d+/?$")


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


def split_addresses(*texts: str) -> tuple[str, ...]:
    """Like ``split_list``, but also raise ``ValueError`` if a separator may be part of a password.

    Otherwise, the first half of ``http://name:pass,word@host:1`` would be shown as an invalid address.
    Valid items prove nothing: ``u:a@b:1,x:y@h:1`` may be one address with the password ``a@b:1,x:y``.
    """
    items = split_list(*texts)
    last = max((n for n, item in enumerate(items) if _may_end_password(item)), default=0)
    if any(map(_PASSWORD_START.search, items[:last])):
        shown = displayable(repr(",".join(items)))
        raise ValueError(f"invalid addresses {shown}: pass the user and the password as separate settings")
    return items


def _may_end_password(item: str) -> bool:
    if _SOCKET_FILE.match(item):  # or the second half of ``u:12,unix:/y@h:1``
        return bool(_HOST_AFTER_USER.search(item))
    return "@" in item


def has_password(address: str) -> bool:
    """Return whether an address has the form ``name:password@host``, whatever the password's characters."""
    return bool(_PASSWORD_START.search(address.rpartition("@")[0])) and not _SOCKET_FILE.match(address)


def mask_password(value: str) -> str:
    """Return a value with ``***`` in place of all that may be the password of an address."""
    before, _, after = value.rpartition("@")
    start = _PASSWORD_START.search(before)
    return f"{before[: start.end()]}***@{after}" if start else value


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
    message = _QUOTED.sub(lambda value: mask_password(value[0]), message)
    for pattern in (*_CREDENTIALS, *_SECRETS):
        message = pattern.sub(r"\1***", message)
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
