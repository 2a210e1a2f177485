"""Validate peer URLs with the rules and messages of etcd's client library.

The library parses a URL with Go's net/url and then requires a scheme, a host with a port, and no path.
"""

from __future__ import annotations

import re
from typing import Final

from ...flags.goflags.go_format import quoted
from .errors import ERROR, Failure

__all__ = ["check_peer_urls"]

_SCHEME: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*:")
_BARE_WORD: Final = re.compile(r"[^/?#]*:")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_HOST: Final = re.compile(r"[\w.~!$&'()*+,;=:\[\]<>\"%\x80-\U0010ffff-]*")
_ESCAPE: Final = re.compile(r"%(?!25|[89a-fA-F][0-9a-fA-F]).{0,2}")
_ADDRESS: Final = re.compile(r"(?:[^:\[\]]*|\[[^\[\]]*\]):[0-9]*")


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
    host, path = _authority(url)
    if not _ADDRESS.fullmatch(host):
        return f'URL address does not have the form "host:port": {url}'
    return f"URL must not contain a path: {url}" if path else ""


def _parse_error(url: str) -> str:
    """Return Go's parse error for a URL, or ""."""
    if _CONTROL.search(url):
        return "net/url: invalid control character in URL"
    if url.startswith(":"):
        return "missing protocol scheme"
    if not _SCHEME.match(url) and _BARE_WORD.match(url):
        return "first path segment in URL cannot contain colon"
    host, _ = _authority(url)
    _, colon, port = host.rpartition(":")
    if colon and "]" not in port and not re.fullmatch("[0-9]*", port):
        return f"invalid port {quoted(':' + port)} after host"
    escape = _ESCAPE.search(host)
    if escape:
        return f"invalid URL escape {quoted(escape[0])}"
    valid = _HOST.match(host)
    if valid and valid.end() < len(host):
        return f"invalid character {quoted(host[valid.end()])} in host name"
    return ""


def _authority(url: str) -> tuple[str, str]:
    """Return ``host:port`` and the path, without user info."""
    rest = re.split(r"[?#]", url, maxsplit=1)[0]
    scheme = _SCHEME.match(rest)
    rest = rest[scheme.end() :] if scheme else rest
    if not rest.startswith("//"):
        return "", rest
    authority, slash, path = rest[2:].partition("/")
    return authority.rpartition("@")[2], slash + path
