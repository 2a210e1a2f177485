"""What a server answers to one gRPC call: messages out of bytes, a status out of header fields. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from urllib.parse import unquote

from tercet.core.errors import TercetError
from tercet.core.wire.http2.hpack_decode import Field

from .errors import ConnectionLost, rpc_error

__all__ = ["Reply", "framed"]


def framed(message: bytes) -> bytes:
    """A message as it goes over the wire: not compressed, and how long it is."""
    return b"\0" + len(message).to_bytes(4, "big") + message


class Reply:
    """The receiving half of a call; ``code`` is negative until the server has told one."""

    __slots__ = ("_whole", "buffer", "code", "messages", "text")

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.messages: deque[bytes] = deque()
        self._whole = 0  # bytes of all messages as they came over the wire
        self.code = -1
        self.text = ""

    def feed(self, data: bytes) -> None:
        """Take bytes of the answer."""
        buffer = self.buffer
        buffer += data
        while len(buffer) >= 5:
            end = 5 + int.from_bytes(buffer[1:5], "big")
            if len(buffer) < end:
                break
            self.put(bytes(buffer[5:end]))
            del buffer[:end]

    def put(self, message: bytes) -> None:
        """Take a whole message."""
        self.messages.append(message)
        self._whole += 5 + len(message)

    @property
    def unread(self) -> int:
        """Bytes that wait for a reader; none before a message is whole, because its rest must come."""
        return self._whole + len(self.buffer) if self.messages else 0

    def take(self) -> bytes:
        """The first message that nobody has taken yet; there must be one."""
        message = self.messages.popleft()
        self._whole -= 5 + len(message)
        return message

    def read_fields(self, fields: Iterable[Field]) -> None:
        """Take what header fields or trailers say about the status."""
        for name, value in fields:
            if name == b"grpc-status":
                self.code = int(value) if value.isdigit() else 2
            elif name == b"grpc-message":
                self.text = unquote(value.decode("ascii", "replace"))
            elif name == b":status" and value != b"200":
                self.code, self.text = 2, f"unexpected HTTP status {value.decode('ascii', 'replace')}"

    def outcome(self) -> TercetError | None:
        """How the call ended, once the server has ended it; None: well."""
        if self.code == 0:
            return None
        if self.code < 0:
            return ConnectionLost("the answer ended without a status")
        return rpc_error(self.code, self.text)
