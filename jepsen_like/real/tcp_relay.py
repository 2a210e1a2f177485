"""A TCP relay in front of a loopback port. It can delay any chunk or cut any connection."""

from __future__ import annotations

import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeAlias

import trio

from .port_reservation import HOST

__all__ = ["ChunkFilter", "Relay", "RelayConnection"]

#: Called with each chunk of a connection, and whether it goes to the server. False cuts the connection.
ChunkFilter: TypeAlias = Callable[[bytes, bool], Awaitable[bool]]

_CLOSED_ERRORS: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: closing sends a reset
_BACKLOG: Final = 128


class Relay:
    """Forwards connections to one server port while ``run`` is running.

    Args:
        port: The server's port.
        chunk_filter: Creates the ``ChunkFilter`` for each new connection.
    """

    def __init__(self, port: int, chunk_filter: Callable[[], ChunkFilter]) -> None:
        self._server_port = port
        self._chunk_filter = chunk_filter
        self._listening = socket.create_server((HOST, 0), backlog=_BACKLOG)
        self._listening.setblocking(False)
        #: The port that clients must dial.
        self.port: int = self._listening.getsockname()[1]
        self.lines: dict[RelayConnection, None] = {}  # the open connections

    async def run(self) -> None:
        """Serve until cancelled. May be called only once."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listening))
        await trio.serve_listeners(self._serve, [listener])

    async def _serve(self, client: trio.SocketStream) -> None:
        connection = RelayConnection(client, self._chunk_filter())
        self.lines[connection] = None
        try:
            await connection.run(self._server_port)
        finally:
            del self.lines[connection]


class RelayConnection:
    """One relayed connection. The server is dialed after the client's first chunk is allowed through."""

    def __init__(self, client: trio.SocketStream, chunk_filter: ChunkFilter) -> None:
        self.chunk_filter = chunk_filter
        self._client = client
        self._server: trio.SocketStream | None = None
        self._half_open = False

    async def run(self, port: int) -> None:
        """Forward data in both directions until one end closes."""
        with suppress(*_CLOSED_ERRORS):
            async with self._client:
                first = bytes(await self._client.receive_some())
                if not first or not await self.chunk_filter(first, True):
                    return
                self._server = server = await trio.open_tcp_stream(HOST, port)
                async with server:
                    await server.send_all(first)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._forward, self._client, server, True, nursery.cancel_scope)
                        await self._forward(server, self._client, False, nursery.cancel_scope)

    async def _forward(
        self, source: trio.SocketStream, target: trio.SocketStream, forward: bool, scope: trio.CancelScope
    ) -> None:
        with suppress(*_CLOSED_ERRORS):
            async for data in source:
                if not await self.chunk_filter(bytes(data), forward):
                    break
                await target.send_all(data)
        if self._half_open and source.socket.fileno() < 0:
            return  # the other end gets a reset when it next sends
        if self._half_open:
            _reset(source)
        scope.cancel()

    def reset(self) -> None:
        """Reset both ends."""
        for stream in (self._client, self._server):
            if stream is not None:
                _reset(stream)

    def make_half_open(self, *, client: bool) -> None:
        """Make the connection half-open: reset one end. The other end finds out when it next sends."""
        stream = self._client if client else self._server
        if stream is not None and self._server is not None:
            self._half_open = True
            _reset(stream)


def _reset(stream: trio.SocketStream) -> None:
    if stream.socket.fileno() >= 0:
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        stream.socket.close()
