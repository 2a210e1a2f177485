"""The interface through which a report learns what happens to datagrams and connection attempts."""

from __future__ import annotations

from enum import StrEnum
from typing import Protocol


class Fate(StrEnum):
    """Where a message has ended. The value is the text of a report."""

    READ = ""
    IN_FLIGHT = "in flight"
    NOT_ARRIVED = "never arrived"
    UNREAD = "never read"
    DROPPED = "lost"
    CUT = "lost: the link is cut"
    DOWN = "lost: a host is down"
    FULL = "lost: the buffer is full"
    CLOSED = "never read: the port is closed"
    REFUSED = "refused"


class PacketRecord(Protocol):
    """The record of one copy of a datagram, or of one connection attempt."""

    def set_fate(self, fate: Fate) -> None:
        """Record its latest fate. The reader of a datagram is the caller of this method."""


class PacketObserver(Protocol):
    """Creates the records. The sender is the caller. An end is the name of a host and a port."""

    def on_datagram(
        self, source: tuple[str, int], target: tuple[str, int], data: bytes, *, is_duplicate: bool
    ) -> PacketRecord: ...

    def on_connection_attempt(self, source: str, target: tuple[str, int]) -> PacketRecord: ...
