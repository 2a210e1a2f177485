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
RESTING_MAX: Final = 128
REST_SECONDS: Final = 60.0
_READ_BYTES: Final = 64 * 1024


class Upstream:
    """One connection, for sequential requests. All methods raise ``OSError`` if it fails."""

    def __init__(self, world: World, mode: ProxyMode, url: str, connection: Connection) -> None:
        self.url = url
        self._clock = world.clock
        self._mode = mode
        self._connection = connection
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._resting = trio.CancelScope()
        self._rested = trio.Event()

    async def ask(
        self, method: str, target: str, headers: list[tuple[str, str]], body: bytes
    ) -> h11.Response:
        """Send a request and return the response head. ``headers`` must include the body length."""
        events: list[Any] = [h11.Request(method=method, target=target, headers=headers), h11.EndOfMessage()]
        if body:
            events.insert(1, h11.Data(data=body))
        data = b"".join(self._http.send(event) or b"" for event in events)
        with self._clock.timeout(self._mode.write_timeout) as patience:
            await self._connection.send_all(data)
        if patience.cancelled_caught:
            raise TimeoutError("timed out sending the request to the member")
        with self._clock.timeout(self._mode.read_timeout or HEAD_SECONDS) as patience:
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

    def begin_anew(self) -> bool:
        """Prepare for the next request; return False if the connection cannot be reused."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        self._resting, self._rested = trio.CancelScope(), trio.Event()
        return True

    async def rest(self) -> None:
        """Monitor the idle connection until ``wake``. Close it if it becomes readable or times out first."""
        with self._resting:
            with self._clock.timeout(REST_SECONDS), suppress(OSError, trio.ClosedResourceError):
                await self._connection.receive(1)
            self.close()
        self._rested.set()

    async def wake(self) -> bool:
        """Stop the idle monitor and return whether the connection is still usable."""
        self._resting.cancel()
        await self._rested.wait()
        return self._resting.cancelled_caught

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
        self._resting: dict[str, list[Upstream]] = {}

    async def take(self, url: str) -> Upstream:
        """Return a connection to a member for one request. If this raises ``OSError``, nothing was sent."""
        resting = self._resting.get(url)
        while resting:
            found = resting.pop()
            if await found.wake():
                return found
        with self._world.clock.timeout(self._mode.dial_timeout):
            return Upstream(self._world, self._mode, url, await self._dialer.dial(url))
        raise TimeoutError(f"dial {url}: i/o timeout")

    def give_back(self, upstream: Upstream) -> None:
        """Return a connection to the pool, or close it if it cannot be reused."""
        resting = self._resting.setdefault(upstream.url, [])
        if len(resting) < RESTING_MAX and upstream.begin_anew():
            resting.append(upstream)
            self._nursery.start_soon(self._rest, upstream, resting)
        else:
            upstream.close()

    @staticmethod
    async def _rest(upstream: Upstream, resting: list[Upstream]) -> None:
        await upstream.rest()
        if upstream in resting:
            resting.remove(upstream)
