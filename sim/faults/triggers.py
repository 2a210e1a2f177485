"""Faults that start at an event instead of at a time.

Many bugs need a fault in a window of less than a millisecond, such as between an acknowledgment and the fsync
that follows it. A start time rarely hits that window, and misses it again when the seed or another fault
changes. A trigger such as "the third send from a to b" does not depend on the timing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from ..recording.coverage_marks import COVERAGE_MARKS
from .kind import Fault

#: On a callee: a remote method starts, or it has ended and its result is about to be sent.
REMOTE_EVENTS: Final = ("remote-start", "remote-end")
#: The operations of any host that can trigger a fault. A "write" is any change to a file or a directory.
#: A "call" is a request to an embedded member, and a "return" is its result.
#: At an "await", a task of ``spread`` or ``work``, or a remote task, begins to wait at another line.
IO_EVENTS: Final = ("send", "receive", "write", "sync", "call", "return", "await", *REMOTE_EVENTS)
#: The cues of a test's programs (``sim.faults.cues``). ``Fault.peer`` names the field or the kind of message.
CUE_EVENTS: Final = ("change", "message")
#: The coverage marks that only the Raft core on its own can reach, with the reason.
IMPOSSIBLE_EVENTS: Final[Mapping[str, str]] = {
    **dict.fromkeys(
        ("configuration joint", "conf/joint", "conf/not-joint"), "members change one voter at a time"
    ),
    **dict.fromkeys(
        (
            "append/ack-beyond-log",
            "read/no-such-round",
            "snapshot/malformed",
            "conf/malformed",
            "conf/bad-id",
        ),
        "no correct member sends the input that causes it",
    ),
}
#: The events that can trigger a fault.
EVENTS: Final = tuple(
    event for event in (*IO_EVENTS, *CUE_EVENTS, *COVERAGE_MARKS) if event not in IMPOSSIBLE_EVENTS
)
#: Those that need the programs of a simulated test. No campaign starts a member on the data of etcd.
TEST_EVENTS: Final = (
    "call", "return", "await", *REMOTE_EVENTS, *CUE_EVENTS, "adopt.staged", "adopt.moved", "adopt.logged",
)  # fmt: skip
CAMPAIGN_EVENTS: Final = tuple(event for event in EVENTS if event not in TEST_EVENTS)
#: This event occurs only on the clients of a campaign.
_CLIENT_EVENT: Final = "tried again"
#: These targets stand for the host on which the event has occurred, and for the next member.
SELF: Final = "self"
OTHER: Final = "other"
#: A trigger with the host "a|b|c" counts the events of all three.
ANY_OF: Final = "|"
_MS: Final = 1_000_000


def peer_placeholders(group_size: int) -> list[str]:
    """Return the targets that stand for the other hosts of a trigger's group, from the one after "self"."""
    return [f"peer{number}" for number in range(1, group_size)]


def peers_by_placeholder(fault: Fault, host: str) -> dict[str, str]:
    """Return the hosts for the ``peer_placeholders`` of a fault whose event has occurred on ``host``."""
    group = fault.host.split(ANY_OF)
    if host not in group:
        return {}
    position = group.index(host)
    peers = group[position + 1 :] + group[:position]
    return dict(zip(peer_placeholders(len(group)), peers, strict=True))


class _Trigger:
    """A fault that counts its events from the time ``armed_at``."""

    def __init__(self, fault: Fault, armed_at: int) -> None:
        self.fault = fault
        self.armed_at = armed_at
        self.events_left = fault.count
        self._hosts = fault.host.split(ANY_OF)

    def matches(self, host: str, peer: str, members: Collection[str]) -> bool:
        """Return whether an event counts. By default, those of all members and with all peers do."""
        fault = self.fault
        is_its_host = host in self._hosts if fault.host else host in members or fault.event == _CLIENT_EVENT
        return is_its_host and fault.peer in ("", peer)


class Triggers:
    """The faults that wait for their events. Times are in virtual ns."""

    def __init__(self) -> None:
        self._waiting: dict[str, list[_Trigger]] = {}  # by event
        #: The events for which a fault waits.
        self.events = self._waiting.keys()

    def add(self, fault: Fault, start: int) -> None:
        """Count the events of a fault from ``fault.at`` ms after ``start``."""
        self._waiting.setdefault(fault.event, []).append(_Trigger(fault, start + fault.at * _MS))

    def add_due(self, fault: Fault) -> None:
        """Let the next matching event trigger a fault, whatever its time and count."""
        trigger = _Trigger(fault, armed_at=0)
        trigger.events_left = 1
        self._waiting.setdefault(fault.event, []).append(trigger)

    def clear(self) -> None:
        """Discard all faults."""
        self._waiting.clear()

    def take_due(self, host: str, event: str, peer: str, now: int, members: Collection[str]) -> list[Fault]:
        """Count an event of ``host``, and remove and return the faults that it triggers.

        ``peer`` is the other end of a message, the detail of a cue, or "" for any other event.
        """
        due = []
        for trigger in tuple(self._waiting.get(event, ())):
            if now < trigger.armed_at or not trigger.matches(host, peer, members):
                continue
            trigger.events_left -= 1
            if trigger.events_left <= 0:
                self._waiting[event].remove(trigger)
                due.append(trigger.fault)
        if due and not self._waiting[event]:
            del self._waiting[event]
        return due
