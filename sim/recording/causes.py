"""The *cause* of a send or of a change of state is the message that has led to it.

An *actor* is a task, a thread or a callback. It has the cause that it has last read, or that it has taken
over from the actor that has started it, woken it, or queued an item for it. A timer ends a cause, so a
heartbeat has none. ``sim.testbed.cause_tracker`` reports these events.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple, Protocol, TypeAlias

from .timeline import CallEvent


@dataclass(eq=False, slots=True)
class Receipt:
    """One read from a socket.

    Attributes:
        at_ns: The virtual time.
        previous: The reader's earlier cause. It applies if the bytes are no message, as those of SQL are.
        has_led_to_send: A message has been sent because of it.
        message: The number of the message that was read. It is 0 until the run ends, and if there is none.
    """

    at_ns: int
    previous: Receipt | None
    has_led_to_send: bool = False
    message: int = 0


class Timer(Enum):
    """The cause of all that a sleep or a timeout leads to."""

    EXPIRED = auto()


#: None means that nothing is known, as after a wait for the disk or for a connection.
Cause: TypeAlias = Receipt | Timer | None


class Origin(NamedTuple):
    """Why a program sends something: because of a read, and for a call that the timeline shows."""

    receipt: Receipt | None = None
    call: CallEvent | None = None


class CauseSource(Protocol):
    """Knows the cause of the running actor."""

    def on_send(self) -> Origin: ...

    def on_read(self) -> Receipt: ...


class Actor:
    """The cause of one task, thread or callback."""

    __slots__ = ("cause", "has_passed_on")

    def __init__(self) -> None:
        self.cause: Cause = None
        self.has_passed_on = False  # it has queued an item, or an earlier cause has led to a send

    @property
    def receipt(self) -> Receipt | None:
        """The cause, if it is a read."""
        return self.cause if isinstance(self.cause, Receipt) else None

    def take(self, cause: Cause) -> None:
        """Replace the cause, because the actor has read something, or has taken an item from a queue."""
        self.has_passed_on |= isinstance(self.cause, Receipt) and self.cause.has_led_to_send
        self.cause = cause

    def wake(self, cause: Cause, now_ns: int) -> None:
        """Continue after a wait that something with this cause has ended."""
        own = self.receipt
        is_pending = own is not None and not own.has_led_to_send
        if cause is Timer.EXPIRED:
            # A handler that exists for one request may sleep before it forwards that request.
            keeps_own = is_pending and not self.has_passed_on
        else:
            # A thread that has waited for a lock goes on with its own request, not with the holder's.
            keeps_own = cause is None or (is_pending and cause.at_ns < now_ns)
        if not keeps_own:
            self.take(cause)


def message_of(receipt: Receipt | None) -> int:
    """Return the number of the message that a receipt stands for, or 0."""
    skipped = []
    while receipt is not None and not receipt.message:
        skipped.append(receipt)
        receipt = receipt.previous
    for other in skipped:  # a task that makes many SQL calls would otherwise take quadratic time
        other.previous = receipt
    return 0 if receipt is None else receipt.message
