"""Connections leave room for the member's own work.

Each takes a file descriptor, and the system gives a process only so many. A member that cannot open the next
segment of its log has to stop, and one that cannot take a connection from its leader stands still; so what
strangers may hold is shared out beforehand (``share_out``), and whoever finds no ``ConnectionLimiter`` is
turned away.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import trio

from .world import Connection, Listener, World

__all__ = ["CLIENTS_MAX", "OWN_DESCRIPTORS", "ConnectionLimiter", "FdBudget", "share_out"]

#: Kept for the log, the database, members that we dial, snapshots and names that are looked up, as in etcd.
OWN_DESCRIPTORS: Final = 150
#: How many connections of each kind there may be where descriptors are plenty.
CLIENTS_MAX: Final = 20_000
PEERS_MAX: Final = 256
SCRAPERS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class FdBudget:
    """How many connections each kind of others may hold at once."""

    clients: int
    peers: int
    scrapers: int

    @property
    def relayed(self) -> int:
        """Clients of a proxy, each of whom takes a connection to a member, too."""
        return max(1, self.clients // 2)


def share_out(descriptors: int) -> FdBudget:
    """Share out what a process may have open.

    Raises:
        ValueError: too little to run a member with.
    """
    peers = max(16, min(PEERS_MAX, descriptors // 16))
    scrapers = max(8, min(SCRAPERS_MAX, descriptors // 32))
    clients = descriptors - OWN_DESCRIPTORS - peers - scrapers
    if clients < 1:
        least = descriptors - clients + 1
        raise ValueError(
            f"this process may have {descriptors} files and connections open, and needs at least {least}:"
            f" raise the limit (ulimit -n 1024, or LimitNOFILE= of a systemd unit)"
        )
    return FdBudget(min(clients, CLIENTS_MAX), peers, scrapers)


def _no_room() -> bool:
    return False


class ConnectionLimiter:
    """So many connections at once; the next are turned away, and that is said once until there is room.

    Args:
        kind: whose they are, for the log: "client".
        most: how many.
    """

    def __init__(self, world: World, kind: str, most: int) -> None:
        self._world = world
        self._kind = kind
        self._most = most
        self._told = False
        self.taken = 0

    async def fill(
        self,
        listener: Listener,
        serve: Callable[[Connection], Awaitable[None]],
        make_room: Callable[[], bool] = _no_room,
    ) -> None:
        """Accept and serve until cancelled, or until the listener is closed and its connections have ended.

        Args:
            serve: serves one connection, which is closed afterwards.
            make_room: called when there is no place; True when it has closed a connection.
        """
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    connection = await listener.accept()
                except trio.ClosedResourceError:
                    return
                if self.taken < self._most or make_room():
                    self.taken += 1
                    nursery.start_soon(self._seat, connection, serve)
                else:
                    connection.close()
                    self._tell(connection)

    async def _seat(self, connection: Connection, serve: Callable[[Connection], Awaitable[None]]) -> None:
        try:
            await serve(connection)
        finally:
            connection.close()
            self.taken -= 1
            if self.taken < self._most // 2:
                self._told = False

    def _tell(self, connection: Connection) -> None:
        if not self._told:
            self._told = True
            self._world.probe.log(
                "warn", f"too many {self._kind} connections: refusing more until some have ended",
                open=self._most, remote=connection.remote,
                advice="close idle ones, or raise the limit of open files (ulimit -n)",
            )  # fmt: skip
