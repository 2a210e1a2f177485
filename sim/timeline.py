"""The timeline of a run: faults, crashes, elections, calls and notes on one clock, as typed events.

Code that needs a fact reads a field of an event. ``text`` is for people, and no code parses it.
``format_timeline`` writes the text for campaigns and simulated tests, and ``reports.run.timeline`` draws it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from os.path import basename
from typing import ClassVar, Final, Literal, NamedTuple, TypeAlias, TypeVar

import msgspec

from .engine.engine import Engine
from .world.host import CURRENT_PROCESS, Lifecycle

__all__ = [
    "CallEvent",
    "CrashEvent",
    "ElectionEvent",
    "ErrorEvent",
    "FaultEvent",
    "HealEvent",
    "LostWriteEvent",
    "NoteEvent",
    "PreemptionEvent",
    "RestartEvent",
    "SnapshotEvent",
    "SourceLine",
    "Timeline",
    "TimelineEvent",
    "ViolationEvent",
    "current_timeline",
    "format_timeline",
    "relevant_events",
    "shorten",
]

EventKind: TypeAlias = Literal["note", "call", "member", "fault", "heal", "crash", "lost", "error"]
E = TypeVar("E", bound="TimelineEvent")

#: The kinds of event that a long timeline shows only near other ones.
_ORDINARY_KINDS: Final = ("note", "call", "member")
_TEXT_MAX: Final = 400  # characters of one line
_RUNNING: dict[Engine, Timeline] = {}


class SourceLine(NamedTuple):
    """A line of a program. ``file`` is a real path, and ``number`` starts at 1."""

    file: str
    number: int
    function: str

    def __str__(self) -> str:
        return f"{self.function} at {basename(self.file)}:{self.number}"


class _Event(msgspec.Struct, kw_only=True, tag=True, omit_defaults=True):
    """The fields of every event. Times are in seconds on the timeline's clock.

    Attributes:
        host: The host on which it happened, or "" if there is no single one.
        is_suspect: A checker has named this event as part of a violation.
    """

    kind: ClassVar[EventKind]
    at: float
    host: str = ""
    is_suspect: bool = False


class _Interval(_Event, kw_only=True):
    """An event that lasts until ``end``, which is None as long as it has not ended."""

    end: float | None = None


class NoteEvent(_Event, kw_only=True):
    """A line for people: a note of the test, a log line, or the response of a watch."""

    kind: ClassVar[EventKind] = "note"
    text: str


class LostWriteEvent(NoteEvent, kw_only=True):
    """A power cut has undone a change to a file or a directory."""

    kind = "lost"


class ErrorEvent(NoteEvent, kw_only=True):
    """A program has failed, or a member has logged an error."""

    kind = "error"


class ViolationEvent(_Event, kw_only=True):
    """A checker has found a violation."""

    kind = "error"
    violation: str

    @property
    def text(self) -> str:
        return f"VIOLATION: {self.violation}"


class CallEvent(_Interval, kw_only=True):
    """A call of a client. ``outcome`` is "" if it has none yet, or if ``call`` includes it."""

    kind = "call"
    call: str
    outcome: str = ""

    @property
    def label(self) -> str:
        """The call and its outcome, without a time."""
        return f"{self.call} {self.outcome}".rstrip()

    @property
    def text(self) -> str:
        if self.end is None:
            return f"{self.label} ..."
        if self.outcome:
            return f"{self.label} at {self.end:.3f}"
        return self.label if self.end == self.at else f"{self.label}, until {self.end:.3f}"


class FaultEvent(_Interval, kw_only=True):
    """A fault that has fired. It ends when it is healed.

    Attributes:
        fault: The kind of fault.
        targets: The hosts that it hits; empty if it hits all.
        is_directed: It affects only the messages from the first target to the second.
        details: Its amount, its trigger and the links that it cuts, for people.
    """

    kind = "fault"
    fault: str
    targets: tuple[str, ...] = ()
    amount: int = 0
    is_directed: bool = False
    details: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The kind and the targets."""
        separator = "->" if self.is_directed else " "
        return f"{self.fault} {separator.join(self.targets)}".rstrip()

    @property
    def description(self) -> str:
        """The label and the details."""
        return ", ".join((self.label, *self.details))

    @property
    def text(self) -> str:
        return f"fault: {self.description}"


class PreemptionEvent(FaultEvent, kw_only=True):
    """A thread is preempted at ``location``, and stalls for ``amount`` µs."""

    thread: str
    location: str

    @property
    def label(self) -> str:
        stall = f" for {self.amount} µs" if self.amount else ""
        return f"preempt {self.thread} on {self.targets[0]}{stall} in {self.location}"


class HealEvent(_Event, kw_only=True):
    """A fault has ended."""

    kind = "heal"
    fault: str
    targets: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        """The kind and the targets."""
        return " ".join((self.fault, *self.targets))

    @property
    def text(self) -> str:
        return f"heal: {self.label}"


class CrashEvent(_Interval, kw_only=True):
    """A host is killed or loses power. The event ends when the host starts or crashes again."""

    kind = "crash"
    is_power_cut: bool

    @property
    def text(self) -> str:
        return "loses power" if self.is_power_cut else "is killed"


class ElectionEvent(_Event, kw_only=True):
    """A member has won an election."""

    kind = "member"
    term: int

    @property
    def text(self) -> str:
        return f"is leader in term {self.term}"


class RestartEvent(_Event, kw_only=True):
    """A member has recovered from its disk, with ``entries`` entries after its snapshot."""

    kind = "member"
    entries: int

    @property
    def text(self) -> str:
        return f"restarts with {self.entries} entries in its log"


class SnapshotEvent(_Event, kw_only=True):
    """A member has installed a snapshot that ends at the entry ``index``."""

    kind = "member"
    index: int

    @property
    def text(self) -> str:
        return f"installs a snapshot of entry {self.index}"


#: Every event has ``at``, ``host``, ``kind``, ``text`` and ``is_suspect``.
TimelineEvent: TypeAlias = (
    NoteEvent
    | LostWriteEvent
    | ErrorEvent
    | ViolationEvent
    | CallEvent
    | FaultEvent
    | PreemptionEvent
    | HealEvent
    | CrashEvent
    | ElectionEvent
    | RestartEvent
    | SnapshotEvent
)


class Timeline:
    """Collects the events of one run in the order in which they begin.

    Args:
        clock: Returns the seconds since the start of the run.
        to_trace: Receives the kind and the text of each note, call and fault, for the members' trace.
    """

    def __init__(
        self, clock: Callable[[], float], to_trace: Callable[[str, str], None] = lambda kind, text: None
    ) -> None:
        #: The events so far.
        self.events: list[TimelineEvent] = []
        self._clock = clock
        self._to_trace = to_trace
        #: The time of ``clock`` that events count as 0.
        self._origin = 0.0
        #: The crash of each host that has not started again.
        self._down: dict[str, CrashEvent] = {}
        #: The crashes before this position already follow their faults.
        self._explained = 0

    def now(self) -> float:
        """Return the current time of the timeline, in seconds."""
        return self._clock() - self._origin

    def restart_clock(self) -> None:
        """Discard the events so far, and count the time from now."""
        self.events.clear()
        self._explained = 0
        self._origin = self._clock()

    def add(self, event: E) -> E:
        """Append an event, and return it."""
        self.events.append(event)
        return event

    def note(self, host: str, text: str, event_type: type[NoteEvent] = NoteEvent) -> None:
        """Append a note, and add it to the trace."""
        self.add(event_type(at=self.now(), host=host, text=text))
        self._to_trace("note", f"{host} {text}".strip())

    def begin_call(self, host: str, call: str) -> tuple[CallEvent, Callable[[str], None]]:
        """Add a call. Return it, and the function that completes it with its outcome."""
        event = self.add(CallEvent(at=self.now(), host=host, call=call))
        self._to_trace("note", f"{host} {event.text}")

        def finish(outcome: str) -> None:
            event.end = self.now()
            event.outcome = outcome
            self._to_trace("client", f"{host} {event.label}")

        return event, finish

    def add_fault(self, event: FaultEvent) -> None:
        """Add a fault that has just been injected, ahead of the crashes that it caused."""
        position = len(self.events)
        while position > self._explained:
            previous = self.events[position - 1]
            if previous.at < event.at or not isinstance(previous, CrashEvent | LostWriteEvent):
                break
            position -= 1
        self.events.insert(position, event)
        self._explained = len(self.events)
        self._to_trace("fault", " ".join((event.fault, *event.targets)))

    def end_fault(self, event: FaultEvent) -> None:
        """Record that a fault has been healed. An instantaneous fault gets no event for that."""
        event.end = self.now()
        if event.end > event.at:
            heal = self.add(HealEvent(at=event.end, fault=event.fault, targets=event.targets))
            self._to_trace("heal", heal.label)

    def on_lifecycle(self, host: str, change: Lifecycle) -> None:
        """Record a change that ``SimWorld.on_lifecycle`` reports."""
        earlier = self._down.pop(host, None)
        if earlier is not None:
            earlier.end = self.now()
        if change is not Lifecycle.START:
            crash = CrashEvent(at=self.now(), host=host, is_power_cut=change is Lifecycle.POWER_CUT)
            self._down[host] = self.add(crash)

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


def relevant_events(events: Sequence[TimelineEvent], limit: int) -> set[int]:
    """Return the positions of at most ``limit`` events.

    Suspect events and errors come first, then faults and their effects, and then the events closest to these
    or to the end. Later events win ties.
    """
    distances = [
        len(events) if event.kind in _ORDINARY_KINDS and not event.is_suspect else 0 for event in events
    ]
    for position in range(1, len(events)):
        distances[position] = min(distances[position], distances[position - 1] + 1)
    following = 0
    for position in reversed(range(len(events))):
        following = min(distances[position], following + 1)
        distances[position] = following

    def rank(position: int) -> tuple[bool, int, int]:
        event = events[position]
        return not (event.is_suspect or event.kind == "error"), distances[position], -position

    return set(sorted(range(len(events)), key=rank)[:limit])


def format_timeline(events: Sequence[TimelineEvent], heading: str, limit: int) -> list[str]:
    """Return a heading and a line for each of about ``limit`` relevant events; no lines without events."""
    if not events:
        return []
    shown = relevant_events(events, limit)
    width = max(len(events[position].host) for position in shown)
    if any(event.is_suspect for event in events):
        heading += " (> marks the calls that contradict each other)"
    lines = [f"{heading}:"]
    for is_shown, positions in groupby(range(len(events)), shown.__contains__):
        group = [events[position] for position in positions]
        if is_shown or len(group) == 1:
            lines += [_format_event(event, width) for event in group]
        else:
            lines.append(f"        ...  {len(group)} events omitted")
    return lines


def _format_event(event: TimelineEvent, host_width: int) -> str:
    mark = ">" if event.is_suspect else " "
    return f"{mark} {event.at:9.3f}  {event.host:<{host_width}}  {shorten(event.text)}"


def shorten(text: str) -> str:
    """Return as much of a text as one line of a timeline shows."""
    return text if len(text) <= _TEXT_MAX else f"{text[: _TEXT_MAX - 4]} ..."
