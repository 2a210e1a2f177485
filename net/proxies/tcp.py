"""A TCP proxy that forwards each client connection to a reachable member.

Members are chosen round-robin. A member that refuses a connection is deactivated and retried periodically, or
when no active member remains, so a proxy started before its cluster works as soon as the cluster does. The
proxy does not inspect the traffic: TLS is end-to-end between client and member.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import trio

from ..common.address import Address
from ..connections.connection_limits import CLIENTS_MAX, ConnectionLimiter
from ..world import Connection, Listener, World

CHUNK_BYTES: Final = 64 * 1024
# Fixed: a proxy has no timers, and a dial takes one round trip.
DIAL_SECONDS: Final = 5.0  # a dial timeout counts as a refused connection


@dataclass(slots=True, eq=False)
class _Endpoint:
    address: Address
    active: bool = True


class TcpProxy:
    """A TCP proxy.

    Args:
        world: provides the network and the clock.
        endpoints: the members' client addresses, at least one, with or without TLS.
        retry_seconds: the interval for retrying failed endpoints.
        max_clients: The maximum number of concurrent clients; more are rejected.
    """

    def __init__(
        self,
        world: World,
        endpoints: Sequence[Address],
        *,
        retry_seconds: float = 60.0,
        max_clients: int = CLIENTS_MAX,
    ) -> None:
        if not endpoints:
            raise ValueError("need at least one endpoint")
        self._world = world
        self._endpoints = [_Endpoint(address) for address in endpoints]
        self._retry_seconds = retry_seconds
        self._limiter = ConnectionLimiter(world, "client", max_clients)
        self._round_robin_position = 0

    async def run(self, listener: Listener) -> None:
        """Serve until canceled, then close the listener."""
        addresses = [endpoint.address.authority for endpoint in self._endpoints]
        try:
            async with self._world.probe.limiter.limiting(self._world.clock), trio.open_nursery() as nursery:
                nursery.start_soon(self._retry_inactive)
                self._world.probe.log("info", "ready to proxy client requests", endpoints=addresses)
                await self._limiter.accept_loop(listener, self._serve)
        finally:
            listener.close()

    async def _serve(self, client: Connection) -> None:
        """Copy bytes between a client and a member until both have finished. Close both connections."""
        member: Connection | None = None
        try:
            member = await self._connect()
            if member is not None:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_copy, client, member, nursery.cancel_scope)
                    nursery.start_soon(_copy, member, client, nursery.cancel_scope)
        finally:
            client.close()
            if member is not None:
                member.close()

    async def _connect(self) -> Connection | None:
        """Connect to the next reachable member; return None if there is none."""
        tried: list[_Endpoint] = []
        while (endpoint := self._next_endpoint(tried)) is not None:
            tried.append(endpoint)
            try:
                connection = await self._dial(endpoint)
            except OSError as problem:
                self._deactivate(endpoint, problem)
            else:
                self._activate(endpoint)
                return connection
        return None

    def _next_endpoint(self, tried: Sequence[_Endpoint]) -> _Endpoint | None:
        """Return the next untried endpoint in round-robin order; an inactive one only as a last resort."""
        last_resort = None
        for _ in self._endpoints:
            endpoint = self._endpoints[self._round_robin_position % len(self._endpoints)]
            self._round_robin_position += 1
            if endpoint in tried:
                continue
            if endpoint.active:
                return endpoint
            last_resort = last_resort or endpoint
        return last_resort

    def _activate(self, endpoint: _Endpoint) -> None:
        if not endpoint.active:
            endpoint.active = True
            self._world.probe.log("info", "activated", address=endpoint.address.authority)

    def _deactivate(self, endpoint: _Endpoint, problem: OSError) -> None:
        if endpoint.active:
            endpoint.active = False
            self._world.probe.log(
                "warn", "deactivated endpoint", address=endpoint.address.authority,
                interval=self._retry_seconds, error=str(problem),
            )  # fmt: skip

    async def _dial(self, endpoint: _Endpoint) -> Connection:
        address = endpoint.address
        with self._world.clock.timeout(DIAL_SECONDS):
            if address.path:
                return await self._world.net.connect_unix(address.path)
            return await self._world.net.connect(address.host, address.port)
        raise TimeoutError(f"no connection within {DIAL_SECONDS:g} s")

    async def _retry_inactive(self) -> None:
        """Dial the inactive endpoints periodically, and activate those that accept a connection."""
        while True:
            await self._world.clock.sleep(self._retry_seconds)
            for endpoint in self._endpoints:
                if endpoint.active:
                    continue
                try:
                    (await self._dial(endpoint)).close()
                except OSError as problem:
                    self._world.probe.log(
                        "warn", "failed to activate endpoint (stay inactive for another interval)",
                        address=endpoint.address.authority, interval=self._retry_seconds, error=str(problem),
                    )  # fmt: skip
                else:
                    self._activate(endpoint)


async def _copy(source: Connection, target: Connection, both_directions: trio.CancelScope) -> None:
    """Copy one direction and propagate its EOF. On an error, cancel both directions."""
    try:
        while data := await source.receive(CHUNK_BYTES):
            await target.send_all(data)
        target.close_sending()
    except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
        both_directions.cancel()
