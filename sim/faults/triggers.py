"""Faults that start at an event instead of at a time.

Many bugs need a fault in a window of less than a millisecond, such as between an acknowledgment and the fsync
that follows it. A start time rarely hits that window, and misses it again when the seed or another fault
changes. A trigger such as "the third send from a to b" does not depend on the timing.
"""

from __future__ import annotations

from typing import Final

from .kind import Fault

__all__ = ["EVENTS", "OTHER", "SELF", "TriggeredFault", "Triggers"]

#: The operations of any host that can trigger a fault. A "write" is any change to a file or a directory.
EVENTS: Final = ("send", "receive", "write", "sync")
#: In a campaign, these targets stand for the member on which the event has occurred, and for the next member.
SELF: Final = "self"
OTHER: Final = "other"
_MS: Final = 1_000_000


class TriggeredFault(Fault, frozen=True, order=True):
    """A fault that starts at the ``count``-th (from 1) ``event`` of ``host`` after the time ``at``.

    If ``peer`` is not "", only messages to or from that host count. The fault starts ``lag`` ms later. With a
    lag of 0, a fault that acts on messages applies to the triggering send. Any other fault starts when a
    file call returns, at the host's next call, or when the program next waits after the triggering call.
    With ``is_before``, it starts before a program's write or sync takes effect.

    In a campaign, the event can also be a coverage mark (``sim.checkers.coverage_marks``), such as "log
    truncated". The host "" counts the events of all members.
    """

    event: str = "send"
    host: str = ""
    peer: str = ""
    count: int = 1
    lag: int = 0
    is_before: bool = False

    def describe_trigger(self) -> str:
        """Return text such as '5 ms after "send" no. 3 of n1 with c2'."""
        when = f"{self.lag} ms after" if self.lag else "at"
        peer = f" with {self.peer}" if self.peer else ""
        return f'{when} "{self.event}" no. {self.count} of {self.host or "any member"}{peer}'


class _Trigger:
    def __init__(self, fault: TriggeredFault, armed_at: int) -> None:
        self.fault, self.armed_at, self.left = fault, armed_at, fault.count


class Triggers:
    """The faults that wait for their events. Times are in virtual ns."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[_Trigger]] = {}  # by event

    def add(self, fault: TriggeredFault, start: int) -> None:
        """Count the events of a fault from ``fault.at`` ms after ``start``."""
        self._waiting.setdefault(fault.event, []).append(_Trigger(fault, start + fault.at * _MS))

    def clear(self) -> None:
        """Discard all faults."""
        self._waiting.clear()

    def take_due(self, host: str, event: str, peer: str, now: int) -> list[TriggeredFault]:
        """Count an event. Remove and return the faults that it triggers."""
        due = []
        for trigger in tuple(self._waiting.get(event, ())):
            fault = trigger.fault
            if trigger.armed_at <= now and fault.host in ("", host) and fault.peer in ("", peer):
                trigger.left -= 1
                if trigger.left <= 0:
                    self._waiting[event].remove(trigger)
                    due.append(fault)
        return due
