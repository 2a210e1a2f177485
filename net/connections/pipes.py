"""The connections under the links of ``core.remote``: their greeting, and writes that never wait."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio

from tercet.core.remote.packets import (
    CALLS_VERSION,
    CONTROL_BYTES_MAX,
    HEADER,
    HEADER_BYTES,
    HELLO,
    WELCOME,
    Hello,
    ProtocolError,
    Welcome,
    body_of,
    packet,
)

from ..world import Connection
from .channel import Channel, until_error


class CannotRelay(ConnectionError):
    """The server is reachable, but it does not speak this version of the protocol of calls."""


class NoWelcome(CannotRelay):
    """The server has closed the connection. So does a TCP balancer whose member is down."""


class Pipe(Protocol):
    """Carries the bytes of one link."""

    @property
    def pending_bytes(self) -> int:
        """Those that were written, but have not left this process."""

    def write(self, data: bytes) -> None:
        """Send, or else buffer. The owner limits the buffer. After the end, this does nothing."""

    async def run(self, on_data: Callable[[bytes], None]) -> None:
        """Pass the received bytes to ``on_data`` until either end closes the pipe. It is then closed."""

    def close(self) -> None:
        """End ``run``, and discard the buffer."""


class ConnectionPipe:
    """A ``Pipe`` that owns a connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._channel = Channel(connection, pending_max=sys.maxsize)
        self._scope = trio.CancelScope()

    @property
    def pending_bytes(self) -> int:
        return self._channel.pending_bytes

    def write(self, data: bytes) -> None:
        # After a failure, the reader still gets what has arrived, and then the end of the connection.
        self._channel.send(data)

    async def run(self, on_data: Callable[[bytes], None]) -> None:
        """As in ``Pipe``."""

        def receive(data: bytes) -> bool:
            if data and not self._scope.cancel_called:
                on_data(data)
            return not self._scope.cancel_called

        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(until_error, self._channel.write_pending, self._scope)
                    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                        await self.connection.receive_each(receive)
                    self._scope.cancel()
        finally:
            self.connection.close()

    def close(self) -> None:
        self._scope.cancel()


class LocalPipe:
    """A ``Pipe`` between an embedded member and its own client. A write calls the reader of ``other``."""

    pending_bytes = 0

    def __init__(self, other: LocalPipe | None = None) -> None:
        self._closed: trio.Event = trio.Event() if other is None else other._closed
        self._early: list[bytes] = []  # what has arrived before ``run``
        self._on_data: Callable[[bytes], None] = self._early.append
        self.other: LocalPipe = other or LocalPipe(self)

    def write(self, data: bytes) -> None:
        if not self._closed.is_set():
            self.other._on_data(data)

    async def run(self, on_data: Callable[[bytes], None]) -> None:
        """As in ``Pipe``."""
        try:
            self._on_data = on_data
            if self._early:
                on_data(b"".join(self._early))
                self._early.clear()
            await self._closed.wait()
        finally:
            self.close()

    def close(self) -> None:
        self._closed.set()


async def greet(
    connection: Connection, *, prefix: bytes = b"", secret: bytes = b"", is_hedge: bool = False
) -> Welcome:
    """Begin a link on a connection that this process has dialed. Raises ``OSError``."""
    await connection.send_all(prefix + packet(HELLO, body=Hello(CALLS_VERSION, secret, is_hedge)))
    try:
        welcome = body_of(await _read_packet(connection, b"", WELCOME), Welcome)
    except ProtocolError:
        raise CannotRelay("it is etcd or a gRPC proxy, which cannot relay calls") from None
    except (ConnectionAbortedError, ConnectionResetError):
        # A member that is killed or has no room for a connection does that too, so this is only a guess.
        raise NoWelcome("it has closed the connection, like a server that cannot relay calls") from None
    if welcome.version != CALLS_VERSION:
        raise CannotRelay(f"it has version {welcome.version} of calls, but this build has {CALLS_VERSION}")
    if welcome.refusal:
        raise ConnectionRefusedError(welcome.refusal)
    return welcome


async def read_hello(connection: Connection, received: bytes) -> Hello:
    """Return the first packet of an accepted link. Raises ``OSError`` or ``ProtocolError``."""
    return body_of(await _read_packet(connection, received, HELLO), Hello)


async def _read_packet(connection: Connection, data: bytes, kind: int) -> bytes:
    """Return the packet that begins with ``data``, and read nothing beyond it."""
    data = await _read_up_to(connection, data, HEADER_BYTES)
    size, actual_kind, _ = HEADER.unpack_from(data)
    if actual_kind != kind or not len(data) <= size <= CONTROL_BYTES_MAX:
        raise ProtocolError("the link does not begin with a greeting")
    return await _read_up_to(connection, data, size)


async def _read_up_to(connection: Connection, data: bytes, size: int) -> bytes:
    while len(data) < size:
        more = await connection.receive(size - len(data))
        if not more:
            raise ConnectionAbortedError("it has closed the connection")
        data += more
    return data
