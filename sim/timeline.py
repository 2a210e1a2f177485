"""The timeline of a simulated test: calls, faults, crashes, lost writes and notes on one clock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, TypeAlias

import msgspec

from .engine.engine import Engine
from .world.host import CURRENT_PROCESS

__all__ = ["Timeline", "TimelineEvent", "current_timeline"]

EventKind: TypeAlias = Literal["note", "call", "fault", "heal", "crash", "lost", "error"]

_RUNNING: dict[Engine, Timeline] = {}


class TimelineEvent(msgspec.Struct):
    """An event in the timeline. Times are virtual seconds since the test started.

    Attributes:
        host: The host on which it happened, or "".
        end: When the call returned, the fault was healed or the crashed host restarted; None until then.
        affected: The hosts that a fault affects.
        is_suspect: A checker has named this call as part of a violation.
    """

    at: float
    host: str
    text: str
    kind: EventKind = "note"
    end: float | None = None
    affected: tuple[str, ...] = ()
    is_suspect: bool = False


class Timeline:
    """Collects the events of one world in the order in which they begin.

    Args:
        now: Returns the virtual seconds since the test started.
        to_trace: Receives the kind and the text of each note for the members' trace.
    """

    def __init__(self, now: Callable[[], float], to_trace: Callable[[str, str], None]) -> None:
        self.now = now
        self.events: list[TimelineEvent] = []
        self._to_trace = to_trace
        self._down: dict[str, TimelineEvent] = {}
        self._explained = 0  # the crashes before this position follow their faults

    def add(self, host: str, text: str, kind: EventKind = "note") -> TimelineEvent:
        """Append an event that happens now."""
        self.events.append(TimelineEvent(self.now(), host, text, kind))
        return self.events[-1]

    def note(self, host: str, text: str, kind: EventKind = "note") -> None:
        """Append an event, and add it to the trace."""
        self.add(host, text, kind)
        self._to_trace("note", f"{host} {text}".strip())

    def begin_call(self, host: str, call: str) -> tuple[TimelineEvent, Callable[[str], None]]:
        """Add a call. Return it, and the function that completes its line with the outcome."""
        event = self.add(host, f"{call} ...", "call")
        self._to_trace("note", f"{host} {event.text}")

        def finish(outcome: str) -> None:
            event.end = self.now()
            event.text = f"{call} {outcome} at {event.end:.3f}"
            self._to_trace("client", f"{host} {call} {outcome}")

        return event, finish

    def add_fault(self, text: str, affected: tuple[str, ...]) -> TimelineEvent:
        """Add a fault that has just been injected, ahead of the crashes that it caused."""
        position = len(self.events)
        while position > self._explained and self.events[position - 1].kind in ("crash", "lost"):
            if self.events[position - 1].at < self.now():
                break
            position -= 1
        self.events.insert(position, TimelineEvent(self.now(), "", text, "fault", affected=affected))
        self._explained = len(self.events)
        return self.events[position]

    def on_lifecycle(self, host: str, change: str) -> None:
        """Record a change that ``SimWorld.on_lifecycle`` reports."""
        if change != "starts":
            event = self.add(host, change, "crash")
            if (earlier := self._down.get(host)) is not None:
                earlier.end = event.at
            self._down[host] = event
        elif host in self._down:
            self._down.pop(host).end = self.now()

    @contextmanager
    def attached_to(self, engine: Engine) -> Iterator[None]:
        """Make this the ``current_timeline`` of the engine's hosts."""
        _RUNNING[engine] = self
        try:
            yield
        finally:
            del _RUNNING[engine]


def current_timeline() -> Timeline | None:
    """Return the timeline of the simulated test in which the caller runs, or None."""
    process = CURRENT_PROCESS.get(None)
    return None if process is None else _RUNNING.get(process.host.engine)
