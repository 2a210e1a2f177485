"""The interface through which a report learns what the network does with each message."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple, Protocol

from .host import Process
from .link import Link, MessageFault


class Fate(StrEnum):
    """Where a message has ended. The value is the text of a report."""

    READ = ""
    IN_FLIGHT = "in flight"
    NOT_READ_YET = "not read yet"
    NOT_SENT = "never sent"
    NOT_ARRIVED = "never arrived"
    UNREAD = "never read"
    DROPPED = "lost"
    CUT = "lost: the link is cut"
    CLOGGED = "lost: the link is clogged"
    DOWN = "lost: a host is down"
    MOVED = "lost: the host has another address"
    FULL = "lost: the buffer is full"
    CLOSED = "never read: the port is closed"
    REFUSED = "refused"
    CONNECTED = "connected"


def loss_on(link: Link) -> Fate | None:
    """Return why a link loses a packet that is due now, or None if it delivers the packet."""
    if link.cut:
        return Fate.CUT
    if link.clogged:
        return Fate.CLOGGED
    return None if link.target.up else Fate.DOWN


class Departure(NamedTuple):
    """When a message leaves its host, and what the faults do with it. Times are in virtual ns.

    Attributes:
        wait_ns: The time from the program's call to ``at_ns``. A pause that starts right before the call
            holds the message. And a program that has blocked its event loop runs ahead of virtual time.
        is_hit: A fault for a single message has applied to this one.
        is_delayed: A fault has lengthened its way.
    """

    sender: Process
    at_ns: int
    wait_ns: int
    is_hit: bool
    is_delayed: bool

    @classmethod
    def of(cls, sender: Process, link: Link, fault: MessageFault | None) -> Departure:
        """Return the departure of the message that a program sends now."""
        now = sender.host.engine.now
        at_ns = max(now, sender.host.stalled_until)
        if fault is not None and fault.action == "hold":
            at_ns += fault.delay
        is_delayed = link.extra_latency > 0 or (fault is not None and fault.action == "delay")
        return cls(sender, at_ns, at_ns - now, is_hit=fault is not None, is_delayed=is_delayed)

    @property
    def is_cancelled(self) -> bool:
        """Whether the sender was killed before the message could leave."""
        return self.sender.ended is not None and self.sender.ended < self.at_ns


class PacketRecord(Protocol):
    """The record of one copy of a datagram, or of one connection attempt."""

    def set_fate(self, fate: Fate) -> None:
        """Record its latest fate. The reader of a datagram is the caller of this method."""


class PacketObserver(Protocol):
    """Creates the records. The sender is the caller. An end is the name of a host and a port."""

    def on_datagram(
        self,
        source: tuple[str, int],
        target: tuple[str, int],
        data: bytes,
        departure: Departure,
        *,
        is_duplicate: bool,
    ) -> PacketRecord: ...

    def on_connection_attempt(self, source: str, target: tuple[str, int]) -> PacketRecord: ...
