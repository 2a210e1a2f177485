"""Parse and format numbers, durations, quoted strings and sizes exactly as Go does.

Users' scripts depend on the output. Only the parts of ``strconv``, ``time`` and ``fmt`` that the command-line
tools need are covered.
"""

from __future__ import annotations

import re
from typing import Final

_TRUE: Final = frozenset({"1", "t", "T", "true", "TRUE", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "false", "FALSE", "False"})
_UNITS: Final = {
    "ns": 1, "us": 1_000, "µs": 1_000, "μs": 1_000, "ms": 1_000_000,
    "s": 1_000_000_000, "m": 60_000_000_000, "h": 3_600_000_000_000,
}  # fmt: skip
_BASES: Final = {"0x": 16, "0b": 2, "0o": 8}
_PART: Final = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)([^0-9.]*)")


class OutOfRange(ValueError):
    """A well-formed integer does not fit into 64 bits."""


def _syntax_error(function: str, word: str) -> ValueError:
    return ValueError(f"strconv.{function}: parsing {quoted(word)}: invalid syntax")


def _range_error(function: str, word: str) -> ValueError:
    return OutOfRange(f"strconv.{function}: parsing {quoted(word)}: value out of range")


def _parse_digits(word: str, base: int, function: str) -> int:
    alphabet = "0123456789abcdefghijklmnopqrstuvwxyz"[:base]
    if not word or any(char not in alphabet for char in word.lower()):
        raise _syntax_error(function, word)
    return int(word, base)


def parse_int(word: str, base: int = 10) -> int:
    """Parse a signed 64-bit integer. Raises ``ValueError`` with Go's message.

    Base 0 also accepts the prefixes 0x, 0o and 0b, and underscores as in 1_000.
    """
    sign = -1 if word.startswith("-") else 1
    body = word[1:] if word[:1] in ("-", "+") else word
    actual_base, body = _split_base(body) if base == 0 else (base, body)
    try:
        value = sign * _parse_digits(body, actual_base, "ParseInt")
    except ValueError:
        raise _syntax_error("ParseInt", word) from None
    if not -(1 << 63) <= value < 1 << 63:
        raise _range_error("ParseInt", word)
    return value


def parse_uint(word: str, base: int = 10) -> int:
    """Parse an unsigned 64-bit integer; see ``parse_int``."""
    actual_base, body = _split_base(word) if base == 0 else (base, word)
    try:
        value = _parse_digits(body, actual_base, "ParseUint")
    except ValueError:
        raise _syntax_error("ParseUint", word) from None
    if value >= 1 << 64:
        raise _range_error("ParseUint", word)
    return value


def _split_base(word: str) -> tuple[int, str]:
    """Return the base implied by a number's prefix, and its digits without underscores."""
    prefix = word[:2].lower()
    if prefix in _BASES:
        base = _BASES[prefix]
        digits = word[2:]
    elif len(word) > 1 and word[0] == "0":
        base = 8
        digits = word[1:]
    else:
        base = 10
        digits = word
    if "_" not in digits:
        return base, digits
    groups = (digits if base == 10 else "0" + digits).split("_")  # an underscore may follow a prefix
    if not all(groups):  # a misplaced underscore stays, so that the digits fail to parse
        return base, digits
    return base, "".join(groups)


def parse_bool(word: str) -> bool:
    """Parse a boolean like Go's ``strconv.ParseBool``."""
    if word in _TRUE:
        return True
    if word in _FALSE:
        return False
    raise _syntax_error("ParseBool", word)


def parse_duration(word: str) -> float:
    """Parse a Go duration such as ``1m30s`` or ``-1.5h`` into seconds. Only 0 may omit the unit."""
    body = word[1:] if word[:1] in ("-", "+") else word
    if body == "0":
        return 0.0
    if not body:
        raise ValueError(f"time: invalid duration {quoted(word)}")
    nanoseconds = 0.0
    position = 0
    while position < len(body):
        part = _PART.match(body, position)
        if part is None:
            raise ValueError(f"time: invalid duration {quoted(word)}")
        number, unit = part.groups()
        if not unit:
            raise ValueError(f"time: missing unit in duration {quoted(word)}")
        if unit not in _UNITS:
            raise ValueError(f"time: unknown unit {quoted(unit)} in duration {quoted(word)}")
        nanoseconds += float(number) * _UNITS[unit]
        position = part.end()
    if nanoseconds >= 1 << 63:
        raise ValueError(f"time: invalid duration {quoted(word)}")
    return (-nanoseconds if word.startswith("-") else nanoseconds) / 1e9


def duration_text(seconds: float) -> str:
    """Format a duration as Go does: ``1.5s``, ``2m0s``, ``315.2µs``."""
    nanoseconds = round(abs(seconds) * 1e9)
    sign = "-" if seconds < 0 and nanoseconds else ""
    if nanoseconds == 0:
        return "0s"
    for unit, size in (("ns", 1), ("µs", 1_000), ("ms", 1_000_000)):
        if nanoseconds < size * 1000:
            return sign + _decimal(nanoseconds, size) + unit
    minutes, rest = divmod(nanoseconds, 60_000_000_000)
    text = _decimal(rest, 1_000_000_000) + "s"
    if minutes:
        hours, minutes = divmod(minutes, 60)
        text = f"{minutes}m{text}"
        if hours:
            text = f"{hours}h{text}"
    return sign + text


def _decimal(value: int, unit: int) -> str:
    """Format ``value / unit`` exactly, without trailing zeros. ``unit`` is a power of 10."""
    whole, part = divmod(value, unit)
    if not part:
        return str(whole)
    decimal_places = len(str(unit)) - 1
    digits = str(part).zfill(decimal_places).rstrip("0")
    return f"{whole}.{digits}"


_ESCAPES: Final = {
    "\a": "\\a", "\b": "\\b", "\f": "\\f", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\v": "\\v",
    "\\": "\\\\", '"': '\\"',
}  # fmt: skip


def quoted(value: str | bytes) -> str:
    """Quote like Go's ``%q``. Invalid UTF-8 is escaped byte by byte."""
    data = value.encode("utf-8", "surrogateescape") if isinstance(value, str) else value
    parts = ['"']
    for char in data.decode("utf-8", "surrogateescape"):
        code = ord(char)
        if char in _ESCAPES:
            parts.append(_ESCAPES[char])
        elif 0xDC80 <= code <= 0xDCFF:  # the surrogate escape of an invalid byte
            parts.append(f"\\x{code - 0xDC00:02x}")
        elif char == " " or (char.isprintable() and not char.isspace()):
            parts.append(char)
        elif code < 0x80:
            parts.append(f"\\x{code:02x}")
        elif code < 0x10000:
            parts.append(f"\\u{code:04x}")
        else:
            parts.append(f"\\U{code:08x}")
    return "".join(parts) + '"'


def size_text(size: int) -> str:
    """Format a byte count with decimal units: ``20 kB``, ``1.5 MB``."""
    if size < 10:
        return f"{size} B"
    units = ("B", "kB", "MB", "GB", "TB", "PB", "EB")
    exponent = 0
    while size >= 1000 ** (exponent + 1) and exponent < len(units) - 1:
        exponent += 1
    unit = units[exponent]
    value = int(size / 1000**exponent * 10 + 0.5) / 10  # one decimal, with halves rounded up
    return f"{value:.1f} {unit}" if value < 10 else f"{value:.0f} {unit}"
