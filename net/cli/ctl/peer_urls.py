"""Validate peer URLs with the rules and messages of etcd's client library.

The library parses a URL with Go's net/url and then requires a scheme, a host with a port, and no path.
"""

from __future__ import annotations

import re
from typing import Final

from ...config.goflags.go_format import quoted
from .errors import ERROR, Failure

_SCHEME: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*:")
_COLON_IN_FIRST_SEGMENT: Final = re.compile(r"[^/?#]*:")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f]")
_HOST_CHARACTERS: Final = re.compile(r"[\w.~!$&'()*+,;=:\[\]<>\"%\x80-\U0010ffff-]*")
_INVALID_ESCAPE: Final = re.compile(r"%(?!25|[89a-fA-F][0-9a-fA-F]).{0,2}")
_HOST_AND_PORT: Final = re.compile(r"(?:[^:\[\]]*|\[[^\[\]]*\]):[0-9]*")


def check_peer_urls(urls: list[str]) -> None:
    """Raise ``Failure`` unless every URL is a valid peer URL."""
    for url in urls:
        problem = _problem(url.strip())
        if problem:
            raise Failure(ERROR, problem)


def _problem(url: str) -> str:
    """Return the error for an invalid peer URL, or ""."""
    parse_error = _parse_error(url)
    if parse_error:
        return f"parse {quoted(url)}: {parse_error}"
    scheme = _SCHEME.match(url)
    if scheme is None or scheme[0].lower() not in ("http:", "https:", "unix:", "unixs:"):
        return f"URL scheme must be http, https, unix, or unixs: {url}"
    host, path = _host_and_path(url)
    if not _HOST_AND_PORT.fullmatch(host):
        return f'URL address does not have the form "host:port": {url}'
    return f"URL must not contain a path: {url}" if path else ""


def _parse_error(url: str) -> str:
    """Return Go's parse error for a URL, or ""."""
    if _CONTROL_CHARACTER.search(url):
        return "net/url: invalid control character in URL"
    if url.startswith(":"):
        return "missing protocol scheme"
    if not _SCHEME.match(url) and _COLON_IN_FIRST_SEGMENT.match(url):
        return "first path segment in URL cannot contain colon"
    host, _ = _host_and_path(url)
    _, colon, port = host.rpartition(":")
    has_port = bool(colon) and "]" not in port  # otherwise the colon is part of an IPv6 address
    if has_port and not re.fullmatch("[0-9]*", port):
        return f"invalid port {quoted(':' + port)} after host"
    escape = _INVALID_ESCAPE.search(host)
    if escape:
        return f"invalid URL escape {quoted(escape[0])}"
    valid_start = _HOST_CHARACTERS.match(host)
    if valid_start and valid_start.end() < len(host):
        return f"invalid character {quoted(host[valid_start.end()])} in host name"
    return ""


def _host_and_path(url: str) -> tuple[str, str]:
    """Return ``host:port`` and the path, without user info."""
    rest = re.split(r"[?#]", url, maxsplit=1)[0]
    scheme = _SCHEME.match(rest)
    rest = rest[scheme.end() :] if scheme else rest
    if not rest.startswith("//"):
        return "", rest
    authority, slash, path = rest[2:].partition("/")
    return authority.rpartition("@")[2], slash + path
