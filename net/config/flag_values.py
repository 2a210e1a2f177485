"""Convert a member's settings. Every source gives the text of a flag, and ``read_value`` parses that text.

Flags and variables are texts already. ``flag_text`` formats a keyword argument or a YAML value.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from typing import Final

from ..common.user_input import has_password, split_addresses, split_list
from .feature_gates import parse_gates
from .flag_table import PASSWORD_FLAGS, Flag, Kind
from .goflags import parser
from .goflags.go_format import duration_text
from .urls import parse_urls

#: YAML's words for booleans. They are not paths, and a flag takes only those that Go knows.
BOOLEAN_WORDS: Final = {
    **dict.fromkeys(("true", "yes", "y", "on"), True),
    **dict.fromkeys(("false", "no", "n", "off"), False),
}
#: The kinds that Go's ``flag`` package has, and what to write instead of an invalid value.
_ADVICE: Final = {
    Kind.BOOL: "write true or false",
    Kind.UINT: "write a whole number >= 0, without a unit",
    Kind.INT: "write a whole number, without a unit",
    Kind.DURATION: "write a duration with a unit, such as 5s or 500ms",
}
_LISTS: Final = (Kind.LIST, Kind.URLS, Kind.PAIRS, Kind.GATES)
_DISCOVERY_URLS: Final = ("discovery", "discovery-proxy", "discovery-endpoints")


def read_value(flag: Flag, text: str) -> parser.Value:
    """Parse one flag value. Raises ``ValueError`` with etcd's message, followed by the expected form."""
    if flag.kind in _ADVICE:
        try:
            return parser.stdflag_value(parser.Flag(flag.name, flag.kind.value, "", ""), text)
        except ValueError as problem:
            raise ValueError(f"{problem}; {_ADVICE[flag.kind]}") from None
    if flag.kind is Kind.URLS:
        return parse_urls(text)
    if flag.kind is Kind.GATES:
        return parse_gates(text)
    if flag.name in _DISCOVERY_URLS and has_password(text):  # no request would send it
        raise ValueError("URL must not contain a password")
    if flag.kind is Kind.PAIRS:
        return split_addresses(text)
    if flag.kind in _LISTS:
        return split_list(text)
    if flag.kind is Kind.CHOICE and text not in flag.choices:
        raise ValueError(f"invalid value; write {' or '.join(flag.choices)}")
    if flag.kind is Kind.PATH and text.lower() in (*BOOLEAN_WORDS, "0", "1"):
        raise ValueError(f"this is no switch; write a path such as ./{text}, or omit the setting")
    if flag.kind is Kind.PATH and text == "-":
        raise ValueError("this cannot be standard output; write the path of a file, such as ./-")
    return text


def parser_flag(flag: Flag) -> parser.Flag:
    """Return a flag's definition for the parser. ``--machine`` and ``--feature-gates`` may be repeated."""
    if flag.kind in (Kind.BOOL, Kind.OBSOLETE):  # these take a value only after "="
        kind = "bool"
    elif flag.name == "machine" or flag.kind is Kind.GATES:
        kind = "strings"
    else:
        kind = "string"
    return parser.Flag(flag.name, kind, flag.default, flag.help, parse=partial(read_value, flag))


def flag_text(flag: Flag, value: object) -> str:
    """Format a Python or YAML value as on the command line. Raises ``TypeError`` if it has no such form."""
    if flag.kind in _LISTS:
        return ",".join(_item_texts(flag, value))
    if isinstance(value, bool) and flag.kind not in (Kind.BOOL, Kind.OBSOLETE):
        raise TypeError("this is no switch")
    return scalar_text(value)


def shown_value(flag: Flag, value: object) -> str:
    """Format a rejected Python or YAML value for a message, unless it may have a password."""
    return "***" if flag.name in PASSWORD_FLAGS else repr(value)


def _item_texts(flag: Flag, value: object) -> list[str]:
    if isinstance(value, Mapping):
        if flag.kind not in (Kind.PAIRS, Kind.GATES):
            raise TypeError("need a list, not a mapping")
        return [f"{_single_item(name)}={_single_item(item)}" for name, item in value.items()]
    if isinstance(value, bool):
        raise TypeError("this is no switch")
    if not _is_collection(value):
        return [scalar_text(value)]
    assert isinstance(value, Iterable)
    if flag.kind is Kind.LIST:
        return [_single_item(item) for item in value]
    return [text for item in value for text in _item_texts(flag, item)]


def _single_item(value: object) -> str:
    text = scalar_text(value)
    if "," in text:  # the common name "Acme, Inc" must not admit "Acme" and "Inc"
        raise TypeError(f"the item {text!r} cannot contain a comma")
    if not text:  # [""] must not become the empty list, which often allows everything
        raise TypeError("an item cannot be empty")
    return text


def _is_collection(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, str | bytes)


def scalar_text(value: object) -> str:
    """Format a single value. Raises ``TypeError`` for None, bytes or a collection."""
    if value is None or isinstance(value, bytes) or _is_collection(value):
        raise TypeError("need a text or a number. In YAML, put quotes around brackets and braces")
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float) and value.is_integer():  # such as 8e9
        return str(int(value))
    if isinstance(value, timedelta):
        return duration_text(value.total_seconds())
    return str(value.__fspath__() if hasattr(value, "__fspath__") else value)
