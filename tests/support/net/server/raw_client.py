"""An HTTP/2 client that gives a test control of each frame."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable

import h2.config
import h2.connection
import h2.events
import trio
import trio.testing

from tercet.core.wire.grpc import MessageReader, frame_message
from tercet.net.real.world import real_world
from tercet.net.world import Connection


class Client:
    """A single-connection gRPC client built on ``h2``."""

    def __init__(self, transport: Connection) -> None:
        self.transport = transport
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.h2.initiate_connection()
        self.data: dict[int, bytes] = {}
        self.status: dict[int, dict[str, str]] = {}
        self.ended: list[int] = []
        self.resets: dict[int, int] = {}
        self.goaways: list[tuple[int, int]] = []
        self.acknowledge = True

    async def begin(
        self, path: str, *more: tuple[str, str], message: bytes | None = b"hello", end: bool = True
    ) -> int:
        stream_id = self.h2.get_next_available_stream_id()
        fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "test")]
        fields += [("content-type", "application/grpc"), ("te", "trailers"), *more]
        self.h2.send_headers(stream_id, fields)
        if message is not None:
            data = frame_message(message)
            while len(data) > 16000:
                self.h2.send_data(stream_id, data[:16000])
                data = data[16000:]
            self.h2.send_data(stream_id, data, end_stream=end)
        await self.push()
        return stream_id

    async def upload(self, stream_id: int, data: bytes, *, end: bool = True) -> None:
        """Send DATA as flow control allows."""
        while data:
            await self.until(lambda: self.h2.local_flow_control_window(stream_id) > 0)
            size = min(16000, self.h2.local_flow_control_window(stream_id))
            self.h2.send_data(stream_id, data[:size])
            data = data[size:]
            await self.push()
        if end:
            self.h2.end_stream(stream_id)
            await self.push()

    async def push(self) -> None:
        await self.transport.send_all(self.h2.data_to_send())

    async def pump(self) -> bool:
        """Process one read. Return False at EOF."""
        data = await self.transport.receive(65536)
        for event in self.h2.receive_data(data):
            if isinstance(event, h2.events.DataReceived):
                self.data[event.stream_id] = self.data.get(event.stream_id, b"") + event.data
                if self.acknowledge:
                    self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                named = {bytes(k).decode(): bytes(v).decode() for k, v in event.headers}
                self.status.setdefault(event.stream_id, {}).update(named)
            elif isinstance(event, h2.events.StreamEnded):
                self.ended.append(event.stream_id)
            elif isinstance(event, h2.events.StreamReset):
                self.resets[event.stream_id] = int(event.error_code)
            elif isinstance(event, h2.events.ConnectionTerminated):
                self.goaways.append((int(event.error_code or 0), int(event.last_stream_id or 0)))
        with contextlib.suppress(OSError):
            await self.push()
        return bool(data)

    async def until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(90):
            while not condition():
                assert await self.pump(), "the connection ended"

    async def finish(self, stream_id: int) -> tuple[str, list[bytes]]:
        """Wait for a call to end and return its status and messages."""
        await self.until(lambda: stream_id in self.ended)
        messages = MessageReader(1 << 30, "").feed(self.data.get(stream_id, b""))
        return self.status[stream_id]["grpc-status"], messages


@contextlib.asynccontextmanager
async def raw_client(address: str) -> AsyncIterator[Client]:
    host, _, port = address.rpartition(":")
    world = real_world("front-client", write_log=lambda line: None)
    transport = await world.net.connect(host, int(port))
    try:
        yield Client(transport)
    finally:
        transport.close()
