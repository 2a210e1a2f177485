"""Connected streams for the contract tests."""

from __future__ import annotations

import trio
import trio.testing

from tercet.net.world import Connection, World


async def pair(world: World) -> tuple[Connection, Connection]:
    """Return both ends of a new connection: (client, server)."""
    listener = await world.net.listen("127.0.0.1", 0)
    accepted: list[Connection] = []

    async def accept() -> None:
        accepted.append(await listener.accept())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        connected = await world.net.connect("127.0.0.1", port_of(listener.address))
    listener.close()
    return connected, accepted[0]


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


async def receive_exactly(connection: Connection, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = await connection.receive(65536)
        assert part, f"ended after {len(data)} of {count} bytes"
        data += part
    return data


class Stream(trio.abc.HalfCloseableStream):
    """Adapts a Connection to a Trio stream, for Trio's conformance checks."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._sending = trio._util.ConflictDetector("another task is sending")
        self._receiving = trio._util.ConflictDetector("another task is receiving")
        self._closed = False
        self._half_closed = False

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with self._sending:
            self._check()
            if self._half_closed:
                raise trio.ClosedResourceError("sending was closed")
            try:
                await self._connection.send_all(bytes(data))
            except OSError as problem:
                raise trio.BrokenResourceError(str(problem)) from problem

    async def wait_send_all_might_not_block(self) -> None:
        with self._sending:
            self._check()
            await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with self._receiving:
            self._check()
            if not isinstance(max_bytes, int | None):
                raise TypeError("max_bytes must be a whole number")
            if max_bytes is not None and max_bytes < 1:
                raise ValueError("max_bytes must be >= 1")
            try:
                return await self._connection.receive(max_bytes or 65536)
            except OSError as problem:
                raise trio.BrokenResourceError(str(problem)) from problem

    async def send_eof(self) -> None:
        with self._sending:
            self._check()
            if not self._half_closed:
                self._half_closed = True
                self._connection.close_sending()
            await trio.lowlevel.checkpoint()

    async def aclose(self) -> None:
        self._closed = True
        self._connection.close()
        await trio.lowlevel.checkpoint()

    def _check(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this stream was closed")
