"""Translate the fields of requests that are not gRPC to HTTP/1.1, and those of their responses back.

Source: RFC 9113, sections 8.2.2 and 8.3.1.
"""

from __future__ import annotations

import re

from .hpack import Field

#: They describe one HTTP/1.1 connection, and are illegal in HTTP/2.
CONNECTION_SPECIFIC = (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
#: A space or a line break in the method, path or authority would let a client add lines to the head.
_is_one_word = re.compile(rb"[!-~\x80-\xff]*").fullmatch


def request_head(fields: list[Field]) -> bytes | None:
    """Return the head for well-formed fields, or None if a pseudo-header field has an illegal character.

    It announces a chunked body, and that no further request follows.
    """
    pseudo = {name: value for name, value in fields if name.startswith(b":")}
    if not all(map(_is_one_word, pseudo.values())):
        return None
    lines = [b"%b %b HTTP/1.1" % (pseudo[b":method"], pseudo[b":path"])]
    omitted = {*pseudo, b"content-length"}
    if b":authority" in pseudo:
        lines.append(b"host: " + pseudo[b":authority"])
        omitted.add(b"host")
    lines += [b"%b: %b" % (name, value) for name, value in fields if name not in omitted]
    lines += [b"transfer-encoding: chunked", b"connection: close", b"", b""]
    return b"\r\n".join(lines)


def response_fields(headers: list[Field]) -> list[Field]:
    """Return the fields for the headers or trailers of a response."""
    fields = [(name.lower(), value) for name, value in headers]
    return [(name, value) for name, value in fields if name not in CONNECTION_SPECIFIC]


class BodyReader:
    """Stands in for ``MessageReader`` on a stream whose DATA is a body. Each frame counts as a message."""

    __slots__ = ()

    pending = 0
    expected = 0

    def feed(self, data: bytes) -> list[bytes]:
        return [data]

    def clear(self) -> None:
        """Do nothing, because no bytes are buffered."""
