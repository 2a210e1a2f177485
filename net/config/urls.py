"""Validate listen, advertised and peer URLs with etcd's rules and messages.

etcd parses a URL with Go's net/url. For TCP, it then requires a scheme, a host with a port, and no path.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import urlsplit

from ..common.address import PORT_MAX
from ..common.user_input import displayable, has_password, split_addresses
from .goflags.go_format import quoted

_SCHEME: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*:")
_COLON_IN_FIRST_SEGMENT: Final = re.compile(r"[^/?#]*:")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f]")
_INVALID_HOST_CHARACTER: Final = re.compile(r"[\x00-\x20#/?@\\^`{|}\x7f]")
_INVALID_ESCAPE: Final = re.compile(r"%(?!25|[89a-fA-F][0-9a-fA-F]).{0,2}")
_HOST_AND_PORT: Final = re.compile(r"(?:[^:\[\]]*|\[[^\[\]]*\]):(?P<port>[0-9]+)")
_SECOND_URL: Final = re.compile(r"[\s;]\w+://")
#: A client can send a URL, and the checks must not occupy the event loop.
_URL_LENGTH_MAX: Final = 4096  # Fixed: the longest path.


def parse_urls(text: str) -> tuple[str, ...]:
    """Parse a list of URLs, sorted and without duplicates as in etcd. Raises ``ValueError``."""
    return tuple(sorted({check_url(url) for url in split_addresses(text)}))


def parse_cluster(items: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    """Return the sorted peer URLs by name, from ``name=url`` items. Raises ``ValueError``."""
    members: dict[str, list[str]] = {}
    for item in items:
        _reject_password(item)  # without a name, the first "=" may be part of a password
        name, _, url = item.partition("=")
        members.setdefault(name, []).append(check_url(url.strip()))
    return {name: tuple(sorted(urls)) for name, urls in members.items()}


def check_url(url: str) -> str:
    """Return a URL with its scheme in lower case. Raises ``ValueError`` like etcd."""
    if len(url) > _URL_LENGTH_MAX:
        raise ValueError(f"URL must have at most {_URL_LENGTH_MAX} characters, but has {len(url)}")
    _reject_password(url)
    try:
        _check_syntax(url)
        _check_parts(url)
    except ValueError as problem:
        hint = "; separate URLs with commas" if _SECOND_URL.search(url) else ""
        raise ValueError(displayable(f"{problem}{hint}")) from None
    scheme, _, rest = url.partition(":")
    return f"{scheme.lower()}:{rest}"


def _reject_password(url: str) -> None:
    """Raise ``ValueError`` for a password, which the member list, the log or a parse error would show."""
    if has_password(url):
        raise ValueError(displayable(f"parse {quoted(url)}: URL must not contain a password"))


def _check_syntax(url: str) -> None:
    """Raise ``ValueError`` with Go's parse error."""
    try:
        if _CONTROL_CHARACTER.search(url):
            raise ValueError("net/url: invalid control character in URL")
        if url.startswith(":"):
            raise ValueError("missing protocol scheme")
        if not _SCHEME.match(url) and _COLON_IN_FIRST_SEGMENT.match(url):
            raise ValueError("first path segment in URL cannot contain colon")
        parts = urlsplit(url)  # raises for brackets without an IPv6 address
        if parts.password is not None:  # in the URL of a socket
            raise ValueError("URL must not contain a password")
        if parts.scheme in ("http", "https"):
            _check_authority(parts.netloc.rpartition("@")[2])
    except ValueError as problem:
        raise ValueError(f"parse {quoted(url)}: {problem}") from None


def _check_authority(authority: str) -> None:
    _, colon, port = authority.rpartition(":")
    has_port = bool(colon) and "]" not in port  # otherwise the colon is part of an IPv6 address
    if has_port and not re.fullmatch("[0-9]*", port):
        raise ValueError(f"invalid port {quoted(':' + port)} after host")
    escape = _INVALID_ESCAPE.search(authority)
    if escape and not authority.startswith("["):  # unlike in Go, an IPv6 zone may follow a plain "%"
        raise ValueError(f"invalid URL escape {quoted(escape[0])}")
    if character := _INVALID_HOST_CHARACTER.search(authority):
        raise ValueError(f"invalid character {quoted(character[0])} in host name")


def _check_parts(url: str) -> None:
    """Raise ``ValueError`` unless the URL names a Unix socket, or only a host and a port."""
    parts = urlsplit(url)
    if not _SCHEME.match(url) or parts.scheme not in ("http", "https", "unix", "unixs"):
        raise ValueError(f"URL scheme must be http, https, unix, or unixs: {url}")
    if parts.scheme in ("unix", "unixs"):
        if not parts.netloc and not parts.path.startswith("/"):
            raise ValueError(f'URL does not have the form "unix://path": {url}')
        return
    address = _HOST_AND_PORT.fullmatch(parts.netloc.rpartition("@")[2])
    if address is None:
        raise ValueError(f'URL address does not have the form "host:port": {url}')
    if int(address["port"]) > PORT_MAX:
        raise ValueError(f"URL port must be at most {PORT_MAX}: {url}")
    if parts.path:
        raise ValueError(f"URL must not contain a path: {url}")
