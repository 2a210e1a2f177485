"""Gateway streams over a WebSocket, with one JSON request or response per message.

As in etcd (grpc-websocket-proxy), the stream is bidirectional, so a client can add and cancel watches on it.
A browser cannot set headers and passes its token as a subprotocol: ``new WebSocket(url, ["Bearer", token])``.

Source: RFC 6455. Framing is done by ``wsproto``, except for the responses: it cannot send a frame in pieces.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Mapping
from typing import Final

import trio
from wsproto.connection import Connection as Frames
from wsproto.connection import ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, TextMessage
from wsproto.utilities import LocalProtocolError, RemoteProtocolError, generate_accept_token

from tercet.net.common.response_memory import Account
from tercet.net.world import Connection

from ..sending import send_some
from .uploads import Uploads

#: A larger message closes the connection.
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
_READ_BYTES: Final = 64 * 1024
_WRITE_BYTES: Final = 256 * 1024
_BEARER: Final = "Bearer"
# Status codes of a close frame (RFC 6455, section 7.4.1).
_NORMAL_CLOSURE: Final = 1000
_PROTOCOL_ERROR: Final = 1002
_TOO_BIG: Final = 1009
_FINAL_TEXT_FRAME: Final = 0x81  # the first byte of a frame: the FIN bit and the opcode


def is_websocket_upgrade(method: str, headers: Mapping[str, str]) -> bool:
    """Return whether the request is a valid WebSocket upgrade."""
    return (
        method == "GET"
        and headers.get("upgrade", "").lower() == "websocket"
        and headers.get("sec-websocket-version") == "13"
        and bool(headers.get("sec-websocket-key"))
    )


def _subprotocols(headers: Mapping[str, str]) -> list[str]:
    return [part.strip() for part in headers.get("sec-websocket-protocol", "").split(",")]


def accepting_headers(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the headers of the 101 response."""
    token = generate_accept_token(headers["sec-websocket-key"].encode()).decode()
    accepting = [("Upgrade", "websocket"), ("Connection", "Upgrade"), ("Sec-WebSocket-Accept", token)]
    if _subprotocols(headers)[0] == _BEARER:
        accepting.append(("Sec-WebSocket-Protocol", _BEARER))
    return accepting


def with_token(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers, adding Authorization if the subprotocols carry a token."""
    protocols = _subprotocols(headers)
    if protocols[0] == _BEARER and len(protocols) == 2:
        return {**headers, "authorization": f"{_BEARER} {protocols[1]}"}
    return dict(headers)


def _text_frame_header(size: int) -> bytes:
    """Return the header of a server's frame that holds a whole text message (RFC 6455, section 5.2)."""
    if size < 126:
        return struct.pack("!BB", _FINAL_TEXT_FRAME, size)
    if size < 1 << 16:
        return struct.pack("!BBH", _FINAL_TEXT_FRAME, 126, size)
    return struct.pack("!BBQ", _FINAL_TEXT_FRAME, 127, size)


class WebSocket:
    """A WebSocket after its handshake.

    Args:
        early: The data that arrived with the handshake.
        uploads: Is charged for a large message until the next one is requested.
        headers: Of the handshake, with the token of the caller.
    """

    def __init__(
        self, connection: Connection, early: bytes, account: Account, uploads: Uploads,
        headers: Mapping[str, str],
    ) -> None:  # fmt: skip
        self._uploads = uploads
        self._headers = headers
        self._account = account
        self._connection = connection
        self._frames = Frames(ConnectionType.SERVER, trailing_data=early)
        self._closed = False
        self._sending = trio.Lock()  # keeps a pong from interleaving with another frame

    async def receive(self) -> bytes | None:
        """Return the next message, or None once the connection has closed. Responds to pings.

        A message can arrive in several fragments. One that is too large or malformed closes the connection.
        """
        fragments: list[bytes] = []
        message_bytes = 0
        self._uploads.release()  # the previous message
        while not self._closed:
            try:
                for event in self._frames.events():
                    match event:
                        case TextMessage(data=str(data)) | BytesMessage(data=data):
                            fragment = data.encode() if isinstance(data, str) else bytes(data)
                            fragments.append(fragment)
                            message_bytes += len(fragment)
                            if message_bytes > MESSAGE_BYTES_MAX:
                                await self.close(_TOO_BIG, "message too big")
                                return None
                            await self._uploads.charge(message_bytes, self._headers)
                            if event.message_finished:
                                self._uploads.arrive()
                                return b"".join(fragments)
                        case Ping():
                            await self._send(self._frames.send(event.response()))
                        case CloseConnection():
                            await self.close(event.code, "")
                            return None
                data = await self._connection.receive(_READ_BYTES)
                self._frames.receive_data(data or None)  # None signals EOF
            except RemoteProtocolError as error:
                await self.close(_PROTOCOL_ERROR, str(error))
                return None
        return None

    async def send(self, text: bytes) -> None:
        """Send UTF-8 text as one frame. Raises ``OSError`` if the client has disconnected."""
        if not self._closed:
            await self._send(_text_frame_header(len(text)) + text)

    async def send_in_pieces(self, size: int, pieces: AsyncIterator[bytes]) -> None:
        """Like ``send``, for a text of ``size`` bytes that is produced as the client reads it."""
        if not self._closed:
            async with self._sending:
                await self._write(_text_frame_header(size))
                async for piece in pieces:
                    await self._write(piece)

    async def close(self, code: int = _NORMAL_CLOSURE, reason: str = "") -> None:
        """Send a close frame. Idempotent. The caller closes the underlying connection."""
        if self._closed:
            return
        self._closed = True
        try:
            # A close frame has room for 123 bytes of the reason.
            frame = self._frames.send(CloseConnection(code=code, reason=reason[:120]))
        except LocalProtocolError:  # the client already closed and disconnected
            return
        await self._send(frame)

    async def _send(self, frame: bytes) -> None:
        async with self._sending:
            await self._write(frame)

    async def _write(self, data: bytes) -> None:
        """Send all of ``data``, which counts as unread until then. The caller holds ``_sending``."""
        rest = memoryview(data)
        sent = 0
        try:
            while rest:
                # All of ``data`` stays in memory until the end. ``sent`` is the progress of the last write.
                self._account.set_unread(len(data), sent)
                sent = await send_some(self._connection, rest[:_WRITE_BYTES])
                rest = rest[sent:]
        finally:
            self._account.set_unread(0, sent)
