"""A client that injects faults into its own connections: lost responses, delays and outages.

The nemesis rarely hits the one response or the few milliseconds that matter to a recipe. These faults hit the
client's retry and reconnect logic in every run, also against real servers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any, Final

import trio

from tercet.net.client.rpc import RpcClient
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.connection import GrpcConnection, KeepaliveParams
from tercet.net.client.rpc.framing import Event
from tercet.net.world import Connection

__all__ = ["LossyClient"]

#: A dead connection is closed within 8 s. Go servers allow one ping per 5 s.
_KEEPALIVE: Final = KeepaliveParams(ping_after=6.0, ping_timeout=1.0)
#: The fraction of responses that are lost. The recipes make their decisions in transactions.
_LOSS_RATE: Final = 0.08
_LOSS_RATES: Final = {"Txn": 0.25, "Call": 0.15, "CallMany": 0.3, "Subscription": 0.25, "Events": 0.15}


class LossyClient(RpcClient):
    """An ``RpcClient`` that loses a bounded number of responses, and can go offline.

    Args:
        like: The client whose world, endpoints and timeout are copied.
        login: See ``open_client``.
        rng: Selects the responses to lose.
        on_request: Called for each RPC that the client starts.
    """

    def __init__(
        self, like: RpcClient, login: tuple[str, str], rng: Random, on_request: Callable[[], None]
    ) -> None:
        super().__init__(
            like.world,
            like.endpoints,
            request_timeout=like.request_timeout,
            login=login,
            keepalive=_KEEPALIVE,
        )
        self.rng = rng
        self.on_request = on_request
        #: The number of responses that may still be lost, each together with its connection.
        self.losses_left = 2
        #: The next response of this method, such as "Call", is ignored, and its connection stays open.
        self.ignored_method = ""
        #: A connection that opens a watch sends nothing more while this is true.
        self.delays_watches = False
        #: The number of unary calls that have raised an exception or were cancelled.
        self.failed_calls = 0
        #: The number of watches that the client has tried to open.
        self.watches = 0
        #: The messages that have been passed to a connection.
        self.sent: list[bytes] = []
        self._connections: list[_LossyConnection] = []  # all that were opened since the last outage
        self._online = trio.Event()  # a dial waits for it
        self._online.set()

    @property
    def is_idle(self) -> bool:
        """Whether the client is connected and has no call in flight."""
        return self.current_connection is not None and all(channel.idle for channel in self._connections)

    def disconnect(self) -> None:
        """Close all connections."""
        for connection in self._connections:
            connection.close("the workload has closed the connection")
        self._connections.clear()

    @contextmanager
    def delaying_watches(self) -> Iterator[None]:
        """Delay new watches until the body ends, so that its changes fall between a read and its watch."""
        self.delays_watches = True
        try:
            yield
        finally:
            self.delays_watches = False
            for connection in self._connections:
                connection.resume()

    @contextmanager
    def offline(self) -> Iterator[None]:
        """Close all connections, and let no dial begin while the body runs."""
        self._online = trio.Event()
        self.disconnect()
        try:
            yield
        finally:
            self._online.set()

    async def call(self, *arguments: Any, **options: Any) -> Any:
        """See ``RpcClient.call``."""
        try:
            return await super().call(*arguments, **options)
        except BaseException:
            self.failed_calls += 1
            raise

    async def _dial(self, url: str, authority: str, lap: int) -> GrpcConnection:
        await self._online.wait()
        return await super()._dial(url, authority, lap)

    def _open_channel(self, connection: Connection, authority: str) -> GrpcConnection:
        channel = _LossyConnection(self, connection, authority)
        self._connections.append(channel)
        return channel


class _LossyConnection(GrpcConnection):
    def __init__(self, client: LossyClient, connection: Connection, authority: str) -> None:
        self._is_delayed = False  # the output stays in its buffer; the base class already flushes
        super().__init__(client.world, connection, authority, _KEEPALIVE)
        self._client = client
        self._methods: dict[int, str] = {}  # by stream ID
        self._ignored: set[int] = set()  # the IDs of the streams whose responses are ignored

    def start(self, path: str, metadata: tuple[tuple[str, str], ...] = ()) -> Call:
        self._client.on_request()
        call = super().start(path, metadata)
        method = path.rpartition("/")[2]
        self._methods[call.stream_id] = method
        if method == "Watch":
            self._client.watches += 1
            self._is_delayed |= self._client.delays_watches
        return call

    def resume(self) -> None:
        """Send the delayed output."""
        if self._is_delayed:
            self._is_delayed = False
            self._flush()

    def _flush(self) -> None:
        if not self._is_delayed:
            super()._flush()

    def pump(self, call: Call) -> None:
        self._client.sent += [data for data, _ in call.outgoing]
        super().pump(call)

    def _handle_event(self, event: Event) -> None:
        kind, stream_id, _ = event
        client = self._client
        if kind == "data" and stream_id in self._calls and stream_id not in self._ignored:
            method = self._methods[stream_id]
            if method == client.ignored_method:
                client.ignored_method = ""
                self._ignored.add(stream_id)
            elif client.losses_left and client.rng.random() < _LOSS_RATES.get(method, _LOSS_RATE):
                client.losses_left -= 1
                self.close("the workload has dropped a response")
        if stream_id not in self._ignored:
            super()._handle_event(event)
