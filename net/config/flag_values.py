"""Parse server flag values as etcd does, with Go's error messages."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

from .feature_gates import parse_gates
from .flag_table import Flag, Kind
from .goflags import parser


def _parse_urls(text: str) -> tuple[str, ...]:
    """Parse a comma-separated URL list, sorted and deduplicated as in etcd."""
    if not text:
        return ()
    urls = {check_url(part.strip()) for part in text.split(",")}
    return tuple(sorted(urls))


def check_url(url: str) -> str:
    """Return a listen or advertise URL with its scheme in lower case. Raises ``ValueError`` like etcd."""
    try:
        parts = urlsplit(url)
    except ValueError as problem:
        raise ValueError(f"parse {url!r}: {problem}") from None
    if parts.scheme not in ("http", "https", "unix", "unixs"):
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {url}")
    _, _, after_scheme = url.partition(":")
    url = f"{parts.scheme}:{after_scheme}"  # ``urlsplit`` has converted the scheme to lower case
    if parts.scheme in ("unix", "unixs"):
        return url
    host, colon, port = parts.netloc.rpartition(":")
    is_ipv6_without_brackets = ":" in host and not host.startswith("[")
    if not colon or not port.isdigit() or is_ipv6_without_brackets:
        raise ValueError(f'URL address does not have the form "host:port": {url}')
    if int(port) > 65535:
        raise ValueError(f"URL port must be at most 65535: {url}")
    if parts.path:
        raise ValueError(f"URL must not contain a path: {url}")
    return url


def _parse_choice(choices: tuple[str, ...], text: str) -> str:
    if text not in choices:
        raise ValueError("invalid value")
    return text


def _parse_list(text: str) -> tuple[str, ...]:
    return tuple(text.split(",")) if text else ()


def parser_flag(flag: Flag) -> parser.Flag:
    """Return a flag's definition for the parser. ``--machine`` and ``--feature-gates`` may be repeated."""
    if flag.kind in (Kind.BOOL, Kind.UINT, Kind.INT, Kind.DURATION):
        return parser.Flag(flag.name, flag.kind.value, flag.default, flag.help)
    if flag.kind is Kind.OBSOLETE:
        # Like a boolean flag, it does not consume the next argument, but it accepts any value after "=".
        return parser.Flag(flag.name, "bool", flag.default, flag.help, parse=str)
    parsers: dict[Kind, Callable[[str], parser.Value]] = {
        Kind.URLS: _parse_urls,
        Kind.CHOICE: partial(_parse_choice, flag.choices),
        Kind.LIST: _parse_list,
        Kind.GATES: parse_gates,
    }
    is_repeatable = flag.name == "machine" or flag.kind is Kind.GATES
    kind = "strings" if is_repeatable else "string"
    return parser.Flag(flag.name, kind, flag.default, flag.help, parse=parsers.get(flag.kind))


def read_value(flag: Flag, text: str) -> parser.Value:
    """Parse one flag value. Raises ``ValueError`` with etcd's message."""
    return parser.stdflag_value(parser_flag(flag), text)
