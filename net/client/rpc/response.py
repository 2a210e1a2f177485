"""Sans-I/O parsing of a gRPC response: length-prefixed messages, and the status in the header fields."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcUnknown, Status
from tercet.core.wire.http2.hpack import Field

from .errors import ConnectionLost, rpc_error

_PREFIX_BYTES: Final = 5  # of each message; see ``framed``
#: For a response without a gRPC status. Any other HTTP status means UNKNOWN.
#: Source: https://github.com/grpc/grpc/blob/master/doc/http-grpc-status-mapping.md
_STATUS_BY_HTTP_STATUS: Final = {
    "400": Status.INTERNAL,
    "401": Status.UNAUTHENTICATED,
    "403": Status.PERMISSION_DENIED,
    "404": Status.UNIMPLEMENTED,
    "429": Status.UNAVAILABLE,
    "502": Status.UNAVAILABLE,
    "503": Status.UNAVAILABLE,
    "504": Status.UNAVAILABLE,
}


def framed(message: bytes) -> bytes:
    """Return ``message`` with gRPC's prefix: the uncompressed flag and the length."""
    return b"\0" + len(message).to_bytes(4, "big") + message


class Reply:
    """The receiving half of a call. ``code`` is negative until the server sends a status."""

    __slots__ = ("_http_status", "_message_bytes", "buffer", "code", "messages", "text")

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.messages: deque[bytes] = deque()
        self._message_bytes = 0  # wire size of the buffered messages
        self._http_status = ""  # set if the response is not one of gRPC, such as the error page of a proxy
        self.code = -1
        self.text = ""

    def feed(self, data: bytes) -> None:
        """Parse response bytes into messages."""
        if self._http_status:
            return
        buffer = self.buffer
        buffer += data
        while len(buffer) >= _PREFIX_BYTES:
            end = _PREFIX_BYTES + int.from_bytes(buffer[1:_PREFIX_BYTES], "big")
            if len(buffer) < end:
                break
            self.put(bytes(buffer[_PREFIX_BYTES:end]))
            del buffer[:end]

    def put(self, message: bytes) -> None:
        """Append a complete message."""
        self.messages.append(message)
        self._message_bytes += _PREFIX_BYTES + len(message)

    @property
    def unread(self) -> int:
        """The number of buffered bytes, but 0 until a message is complete, so that its rest can arrive."""
        return self._message_bytes + len(self.buffer) if self.messages else 0

    @property
    def has_status(self) -> bool:
        """Whether the server has sent its status."""
        return self.code >= 0

    def take(self) -> bytes:
        """Remove and return the oldest unread message, which must exist."""
        message = self.messages.popleft()
        self._message_bytes -= _PREFIX_BYTES + len(message)
        return message

    def read_fields(self, fields: Iterable[Field]) -> None:
        """Read the status from headers or trailers."""
        for name, value in fields:
            if name == b"grpc-status":
                self.code = int(value) if value.isdigit() else Status.UNKNOWN.value
            elif name == b"grpc-message":
                self.text = unquote(value.decode("ascii", "replace"))
            elif name == b":status" and value != b"200":
                if not value.startswith(b"1"):  # an informational response precedes the actual one
                    self._http_status = value.decode("ascii", "replace")
            elif name == b"content-type" and not value.startswith(b"application/grpc"):
                self._http_status = self._http_status or "200"

    def outcome(self) -> TercetError | None:
        """Return the error of a call that the server has ended, or None if it succeeded."""
        if self.code == 0:
            return None
        if self.has_status:
            return rpc_error(self.code, self.text)
        if not self._http_status:
            return ConnectionLost("the response ended without a status")
        # No HTTP status proves that a write had no effect. If a member fails after it has applied one, nginx
        # responds with 502, or with 404 if its page for that error is missing.
        code = _STATUS_BY_HTTP_STATUS.get(self._http_status, Status.UNKNOWN)
        return RpcUnknown(code, f"unexpected HTTP status {self._http_status} without a gRPC response")
