"""A pool of HTTP/1.1 keep-alive connections to the members.

A request sent on a connection that the member has closed would have an unknown outcome. A task therefore
monitors each idle connection and closes it as soon as it becomes readable.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from ...config.member_config import ProxyMode
from ...connections.dial import Dialer
from ...connections.http_client import Headers, HttpExchange
from ...world import Connection, World

HEAD_BYTES_MAX: Final = 64 * 1024
#: Timeout for response headers. Members send a watch's headers immediately and time out other requests
#: sooner.
HEAD_SECONDS: Final = 30.0  # Fixed: --proxy-read-timeout replaces it.
#: Idle connections per member, and their lifetime, which is below any member's idle timeout.
IDLE_MAX: Final = 128
IDLE_SECONDS: Final = 60.0  # Fixed: it closes only unused connections.


class Upstream:
    """One connection, for sequential requests. All methods raise ``OSError`` if it fails."""

    def __init__(self, world: World, mode: ProxyMode, url: str, connection: Connection) -> None:
        self.url = url
        self._clock = world.clock
        self._mode = mode
        self._connection = connection
        self._exchange: HttpExchange | None = None  # None between requests
        self._monitor_scope = trio.CancelScope()
        self._monitor_done = trio.Event()

    async def request(self, method: str, target: str, headers: Headers, body: bytes) -> HttpExchange:
        """Send a request and wait for the response head. See ``HttpExchange`` for arguments and errors."""
        self._exchange = exchange = HttpExchange(
            self._connection, method, target, headers, [body], head_bytes_max=HEAD_BYTES_MAX
        )
        with self._clock.timeout(self._mode.write_timeout) as timeout_scope:
            await exchange.send()
        if timeout_scope.cancelled_caught:
            raise TimeoutError("timed out sending the request to the member")
        with self._clock.timeout(self._mode.read_timeout or HEAD_SECONDS):
            await exchange.receive_head()
            return exchange
        raise TimeoutError("timed out waiting for the member's response")

    async def receive(self) -> bytes:
        """Return the next chunk of the body; b"" at the end."""
        assert self._exchange is not None
        with self._clock.timeout(self._mode.read_timeout or float("inf")):
            return await self._exchange.receive_chunk()
        raise TimeoutError("timed out reading the response body")

    def prepare_for_reuse(self) -> bool:
        """Prepare for the next request; return False if the connection cannot be reused."""
        if self._exchange is None or not self._exchange.reusable:
            return False
        self._exchange = None
        self._monitor_scope = trio.CancelScope()
        self._monitor_done = trio.Event()
        return True

    async def monitor_idle(self) -> None:
        """Monitor the idle connection until ``stop_monitor``. Close it if it becomes readable or expires."""
        with self._monitor_scope:
            with self._clock.timeout(IDLE_SECONDS), suppress(OSError, trio.ClosedResourceError):
                await self._connection.receive(1)
            self.close()
        self._monitor_done.set()

    async def stop_monitor(self) -> bool:
        """Stop the idle monitor and return whether the connection is still usable."""
        self._monitor_scope.cancel()
        await self._monitor_done.wait()
        # A monitor that ended before this cancellation has closed the connection.
        return self._monitor_scope.cancelled_caught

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
        self._idle_by_url: dict[str, list[Upstream]] = {}

    async def acquire(self, url: str) -> Upstream:
        """Return a connection to a member for one request. If this raises ``OSError``, nothing was sent."""
        idle = self._idle_by_url.get(url)
        while idle:
            upstream = idle.pop()
            if await upstream.stop_monitor():
                return upstream
        with self._world.clock.timeout(self._mode.dial_timeout):
            return Upstream(self._world, self._mode, url, await self._dialer.dial(url))
        raise TimeoutError(f"dial {url}: i/o timeout")

    def release(self, upstream: Upstream) -> None:
        """Return a connection to the pool, or close it if it cannot be reused."""
        idle = self._idle_by_url.setdefault(upstream.url, [])
        if len(idle) < IDLE_MAX and upstream.prepare_for_reuse():
            idle.append(upstream)
            self._nursery.start_soon(self._monitor, upstream, idle)
        else:
            upstream.close()

    @staticmethod
    async def _monitor(upstream: Upstream, idle: list[Upstream]) -> None:
        await upstream.monitor_idle()
        if upstream in idle:
            idle.remove(upstream)
