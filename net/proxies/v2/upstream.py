"""A pool of HTTP/1.1 keep-alive connections to the members.

A request sent on a connection that the member has closed would have an unknown outcome. A task therefore
monitors each idle connection and closes it as soon as it becomes readable.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import h11
import trio

from ...config import ProxyMode
from ...dial import Dialer
from ...world import Connection, World

__all__ = ["Upstream", "Upstreams"]

HEAD_BYTES_MAX: Final = 64 * 1024
#: Timeout for response headers. Members send a watch's headers immediately and time out other requests
#: sooner.
HEAD_SECONDS: Final = 30.0
#: Idle connections per member, and their lifetime, which is below any member's idle timeout.
IDLE_MAX: Final = 128
IDLE_SECONDS: Final = 60.0
_READ_BYTES: Final = 64 * 1024


class Upstream:
    """One connection, for sequential requests. All methods raise ``OSError`` if it fails."""

    def __init__(self, world: World, mode: ProxyMode, url: str, connection: Connection) -> None:
        self.url = url
        self._clock = world.clock
        self._mode = mode
        self._connection = connection
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._idle = trio.CancelScope()
        self._monitor_done = trio.Event()

    async def request(
        self, method: str, target: str, headers: list[tuple[str, str]], body: bytes
    ) -> h11.Response:
        """Send a request and return the response head. ``headers`` must include the body length."""
        events: list[Any] = [h11.Request(method=method, target=target, headers=headers), h11.EndOfMessage()]
        if body:
            events.insert(1, h11.Data(data=body))
        data = b"".join(self._http.send(event) or b"" for event in events)
        with self._clock.timeout(self._mode.write_timeout) as timeout_scope:
            await self._connection.send_all(data)
        if timeout_scope.cancelled_caught:
            raise TimeoutError("timed out sending the request to the member")
        with self._clock.timeout(self._mode.read_timeout or HEAD_SECONDS) as timeout_scope:
            while not isinstance(event := await self._next_event(), h11.Response):
                if not isinstance(event, h11.InformationalResponse):
                    raise ConnectionResetError("the member closed the connection")
            return event
        raise TimeoutError("timed out waiting for the member's response")

    async def receive(self) -> bytes:
        """Return the next chunk of the body; b"" at the end."""
        with self._clock.timeout(self._mode.read_timeout or float("inf")):
            event = await self._next_event()
            if isinstance(event, h11.Data):
                return bytes(event.data)
            if isinstance(event, h11.EndOfMessage):
                return b""
            raise ConnectionResetError("the response was truncated")
        raise TimeoutError("timed out reading the response body")

    async def _next_event(self) -> Any:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(await self._connection.receive(_READ_BYTES))
        except (h11.RemoteProtocolError, trio.ClosedResourceError) as problem:
            raise ConnectionResetError(str(problem)) from None
        return event

    def start_next_cycle(self) -> bool:
        """Prepare for the next request; return False if the connection cannot be reused."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        self._idle, self._monitor_done = trio.CancelScope(), trio.Event()
        return True

    async def monitor_idle(self) -> None:
        """Monitor the idle connection until ``stop_monitor``. Close it if it becomes readable or times out
        first."""
        with self._idle:
            with self._clock.timeout(IDLE_SECONDS), suppress(OSError, trio.ClosedResourceError):
                await self._connection.receive(1)
            self.close()
        self._monitor_done.set()

    async def stop_monitor(self) -> bool:
        """Stop the idle monitor and return whether the connection is still usable."""
        self._idle.cancel()
        await self._monitor_done.wait()
        return self._idle.cancelled_caught

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


class Upstreams:
    """The proxy's connection pool. ``nursery`` runs the idle monitors."""

    def __init__(self, world: World, mode: ProxyMode, dialer: Dialer, nursery: trio.Nursery) -> None:
        self._world = world
        self._mode = mode
        self._dialer = dialer
        self._nursery = nursery
        self._idle: dict[str, list[Upstream]] = {}

    async def acquire(self, url: str) -> Upstream:
        """Return a connection to a member for one request. If this raises ``OSError``, nothing was sent."""
        idle = self._idle.get(url)
        while idle:
            found = idle.pop()
            if await found.stop_monitor():
                return found
        with self._world.clock.timeout(self._mode.dial_timeout):
            return Upstream(self._world, self._mode, url, await self._dialer.dial(url))
        raise TimeoutError(f"dial {url}: i/o timeout")

    def release(self, upstream: Upstream) -> None:
        """Return a connection to the pool, or close it if it cannot be reused."""
        idle = self._idle.setdefault(upstream.url, [])
        if len(idle) < IDLE_MAX and upstream.start_next_cycle():
            idle.append(upstream)
            self._nursery.start_soon(self._monitor, upstream, idle)
        else:
            upstream.close()

    @staticmethod
    async def _monitor(upstream: Upstream, idle: list[Upstream]) -> None:
        await upstream.monitor_idle()
        if upstream in idle:
            idle.remove(upstream)
