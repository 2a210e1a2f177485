"""Decide which characters of a user's text a report shows as they are, and which as escapes.

``str.isprintable`` and ``repr`` are too strict: they reject a full-width space, the joiner in an emoji, and
each character that is newer than the interpreter. Here, a character is escaped only if a terminal would
execute it, UTF-8 cannot encode it, or it would hide or reorder text.
"""

from __future__ import annotations

import re
from typing import Final

#: Control characters except tab and newline, and the surrogates that ``os.fsdecode`` makes of other bytes.
_CONTROLS: Final = r"\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff"
_DIRECTIONS: Final = r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
_INVISIBLE: Final = r"\xad\u180e\u200b\u2028\u2029\u2060-\u2065\u206a-\u206f\ufeff\ufff9-\uffff"
#: These shape emoji and scripts such as Persian. Elsewhere, they are invisible.
_JOINERS: Final = r"\u200c\u200d"
_TAGS: Final = r"\U000e0000-\U000e007f"
_SUSPECT: Final = re.compile(f"[{_CONTROLS}{_DIRECTIONS}{_INVISIBLE}{_JOINERS}{_TAGS}]")
_IN_CONTEXT: Final = re.compile(
    rf"(?P<kept>\U0001f3f4[{_TAGS}]{{3,7}}"  # the flag of a region, such as Wales
    rf"|(?<=[^\x00-\xff{_DIRECTIONS}{_INVISIBLE}{_JOINERS}{_TAGS}])[{_JOINERS}])"
    f"|{_SUSPECT.pattern}"
)
_BINARY: Final = re.compile(rf"[{_CONTROLS}\t\n]")
#: An escaped backslash matches too, so that the letter after it starts no escape.
_ESCAPE: Final = re.compile(r"\\\\|\\u(?P<short>[0-9a-f]{4})|\\U(?P<long>000[0-9a-f]{5})")


def printable(text: str) -> str:
    """Escape the characters that are not safe to show. Tabs and newlines stay."""
    if not _SUSPECT.search(text):
        return text
    return _IN_CONTEXT.sub(lambda match: match["kept"] or ascii(match[0])[1:-1], text)


def is_text(text: str) -> bool:
    """Return whether decoded bytes are one line of text, rather than binary data."""
    return not _BINARY.search(text)


def readable(representation: str) -> str:
    """Return the result of ``repr`` with only the escapes that ``printable`` would make."""

    def unescape(match: re.Match[str]) -> str:
        digits = match["short"] or match["long"]
        return chr(int(digits, 16)) if digits else match[0]

    return printable(_ESCAPE.sub(unescape, representation))


def quoted_unless_plain(text: str) -> str:
    """Return a text as it is if it needs no escape, and otherwise as a literal."""
    return text if is_text(text) and printable(text) == text else readable(repr(text))
