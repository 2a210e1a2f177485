"""Limit inbound connections so that they cannot exhaust the member's file descriptors.

A member that cannot open its next WAL segment must stop, and one that cannot accept its leader's connection
stalls. ``divide_descriptors`` therefore divides the descriptors among the connection types up front, and a
``ConnectionLimiter`` closes connections beyond each share. At that limit, a host with few connections takes
one from the host with the most.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import trio

from ..common.work import WorkReport
from ..world import Connection, Listener, World

#: Reserved, as in etcd, for the WAL, the backend, outbound peer connections, snapshots and DNS lookups.
RESERVED_DESCRIPTORS: Final = 150
#: Upper bounds per connection type, regardless of the descriptor limit.
CLIENTS_MAX: Final = 20_000
PEERS_MAX: Final = 256
SCRAPERS_MAX: Final = 64


class FdBudget(msgspec.Struct, frozen=True):
    """The maximum number of concurrent connections of each type."""

    clients: int
    peers: int
    scrapers: int

    @property
    def relayed(self) -> int:
        """The client limit for a proxy, where each client also needs an upstream connection."""
        return max(1, self.clients // 2)


def divide_descriptors(descriptors: int) -> FdBudget:
    """Divide the process's file descriptor limit among the connection types.

    Raises:
        ValueError: The limit is too low to run a member.
    """
    peers = max(16, min(PEERS_MAX, descriptors // 16))
    scrapers = max(8, min(SCRAPERS_MAX, descriptors // 32))
    clients = descriptors - RESERVED_DESCRIPTORS - peers - scrapers
    if clients < 1:
        descriptors_min = RESERVED_DESCRIPTORS + peers + scrapers + 1
        raise ValueError(
            f"the open file limit is {descriptors}, but a member needs at least {descriptors_min}: raise the "
            "limit (ulimit -n 1024, or LimitNOFILE= in a systemd unit)"
        )
    return FdBudget(min(clients, CLIENTS_MAX), peers, scrapers)


def _host_of(connection: Connection) -> str:
    return connection.remote.rpartition(":")[0]


class ConnectionLimiter:
    """Cap concurrent connections. Excess connections are closed, with one warning per overload.

    Args:
        kind: Connection type for the log message, e.g. "client".
        limit: Maximum number of concurrent connections.
    """

    BACKGROUND_TASKS = ("accept_loop",)
    OPTIONAL_TASKS = ("_serve_connection",)

    def __init__(self, world: World, kind: str, limit: int) -> None:
        self._world = world
        self._kind = kind
        self._limit = limit
        self.active = 0
        # The connections that can be evicted, by remote host and oldest first. No entry is empty.
        self._by_host: dict[str, dict[Connection, None]] = {}

    async def accept_loop(
        self,
        listener: Listener,
        serve: Callable[[Connection], Awaitable[None]],
        evict: Callable[[], bool] | None = None,
    ) -> None:
        """Accept and serve connections until cancelled, or until the listener and all of them are closed.

        Args:
            serve: Handles one connection, which is closed afterwards.
            evict: Called at the limit; returns True if it evicted a connection. None evicts the newest
                connection of the host that has the most.
        """
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    connection = await listener.accept()
                except trio.ClosedResourceError:
                    return
                host = _host_of(connection)
                has_room = self.active < self._limit or self._make_room(host, evict)
                if has_room:
                    self.active += 1
                    self._by_host.setdefault(host, {})[connection] = None
                    nursery.start_soon(self._serve_connection, connection, host, serve)
                else:
                    connection.close()
                    self._warn(connection)

    def _make_room(self, host: str, evict: Callable[[], bool] | None) -> bool:
        """Try to evict a connection in favor of a new one from ``host``, and return whether that worked."""
        return self._evict_for(host) if evict is None else evict()

    def _evict_for(self, host: str) -> bool:
        """Close a connection of the host with the most, unless ``host`` would then have more.

        Return whether one was closed.
        """
        largest_share = max(self._by_host.values(), key=len, default={})
        count_with_new = len(self._by_host.get(host, ())) + 1
        count_after_eviction = len(largest_share) - 1
        if count_with_new > count_after_eviction:
            return False
        connection, _ = largest_share.popitem()  # the newest
        connection.close()
        self._warn(connection)
        return True

    async def _serve_connection(
        self, connection: Connection, host: str, serve: Callable[[Connection], Awaitable[None]]
    ) -> None:
        """Serve an admitted connection, and then close it and free its place."""
        try:
            await serve(connection)
        finally:
            connection.close()
            self.active -= 1
            connections = self._by_host.get(host, {})
            connections.pop(connection, None)
            if not connections:
                self._by_host.pop(host, None)

    def _warn(self, connection: Connection) -> None:
        self._world.probe.log(
            "warn", f"too many {self._kind} connections: rejecting new ones until some close",
            open=self._limit, remote=connection.remote,
            advice="close idle connections or raise the open file limit (ulimit -n)",
        )  # fmt: skip

    def report_work(self, report: WorkReport) -> None:
        """Report the open connections. An idle member has only those of peers."""
        if report.is_audit:
            report.counter(self, f"active ({self._kind})", self.active, report.tasks_of(self))
        if report.expects_idle and self._kind != "peer":
            report.leftover(self, f"ConnectionLimiter.active ({self._kind})", self.active)
