"""Draw the events of a timeline as bars and rows, for the pages of campaigns and of simulated tests.

A campaign's page also has rows for the members' roles and for the lines of its story, and links each bar
to a trace step.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from math import ceil
from typing import NamedTuple

from msgspec.structs import replace

from tercet.core.raft import Role
from tercet.core.trace import Trace
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.faults.catalog import KINDS
from tercet.sim.recording.timeline import (
    CallEvent,
    CrashEvent,
    FaultEvent,
    RequestEvent,
    TimelineEvent,
    ViolationEvent,
)
from tercet.sim.recording.trace_recorder import original_name
from tercet.sim.story.selection import StoryLine
from tercet.sim.story.text import Labels, line_text

from ..trace.view import NO_NODE, STATE_CHANGE, View
from .chart import NO_STEP, Bar, Row, shortened

_NS_PER_SECOND = 1e9
_SKEW_NS = 1000  # between the times of an event and of its step, at most
_REPETITIONS_MAX = 60  # bars in the row of one line
_REQUEST_CHARS = 80  # in the label of a row
#: The CSS classes that differ from the kinds of their events.
_CSS_CLASSES = {"crash": "down", "error": "delivery wrong", "member": "note"}


class Steps:
    """Maps a time or an event to a trace step."""

    def __init__(self, trace: Trace, view: View) -> None:
        self._view = view
        self._times_ns = [record.time_ns for record in trace.records]
        visible = [position for position, step in enumerate(view.steps) if step.weight >= STATE_CHANGE]
        self._visible_positions = visible or [0]

    def at(self, time_ns: int) -> int:
        """Return the last step before ``time_ns`` that changed visible state.

        If there is none, return the first such step.
        """
        position = bisect_left(self._times_ns, time_ns)
        return self._visible_positions[max(0, bisect_left(self._visible_positions, position) - 1)]

    def at_seconds(self, seconds: float) -> int:
        """Like ``at``, but take seconds and include steps at that time, to the microsecond."""
        return self.at(round(seconds * _NS_PER_SECOND) + _SKEW_NS)

    def for_event(self, event: TimelineEvent) -> int:
        """Return the step in which a member had an event, or the first one while it served a call.

        Without such a step, return the last one up to the end of the event that changed visible state.
        """
        member = event.host
        end = event.at
        if isinstance(event, CallEvent | RequestEvent):
            member = event.server
            end = event.end or event.at
        if event.kind in ("member", "call"):
            first = bisect_left(self._times_ns, round(event.at * _NS_PER_SECOND) - _SKEW_NS)
            last = bisect_left(self._times_ns, round(end * _NS_PER_SECOND) + _SKEW_NS)
            for position in range(first, last):
                step = self._view.steps[position]
                # A member's own event matches any of its steps. A call matches only one that the player
                # shows.
                is_shown = step.weight >= STATE_CHANGE or event.kind == "member"
                if is_shown and step.node != NO_NODE and original_name(self._view.name_at(step)) == member:
                    return position
        return self.at_seconds(end)


def event_bar(event: TimelineEvent, step: int = NO_STEP) -> Bar:
    """Return the bar of an event. A click opens the trace at ``step``, unless that is ``NO_STEP``."""
    if isinstance(event, RequestEvent) and not event.member_api:
        return _request_bar(event)
    end = event.end if isinstance(event, CallEvent | RequestEvent | CrashEvent | FaultEvent) else event.at
    css_class = _CSS_CLASSES.get(event.kind, event.kind)
    if event.is_suspect:
        css_class += " wrong"
    return Bar(
        begin=event.at, end=end, css_class=css_class, title=f"{event.at:.6f} s: {event.text}", step=step
    )


def _request_bar(event: RequestEvent) -> Bar:
    """Return a bar from the request to its execution. That of a request that still waits has no end."""
    title = f"{event.began:.6f} s: {event.text}\n{event.warning}".rstrip()
    css_class = "call wrong" if event.warning else "call"
    return Bar(begin=event.began, end=None if event.advice else event.at, css_class=css_class, title=title)


def event_row(event: TimelineEvent, step: int = NO_STEP) -> Row:
    """Return a row that shows only this event. ``step`` is as for ``event_bar``."""
    small = f"at {event.at:.3f} s"
    match event:
        case FaultEvent():
            label = event.label
            css_class = "fault"
            summary = []
            if event.fault in KINDS:  # otherwise, no schedule can have this fault
                summary.append(KINDS[event.fault].summary)
            small = "; ".join([*summary, *event.details])
        case CallEvent():
            label = event.label.replace("->", "→")
            css_class = "suspect" if event.is_suspect else ""
            if event.end is None:
                small += ", no response"
            elif event.end > event.at:
                small += f", completed in {format_duration(event.end - event.at)}"
        case RequestEvent():
            label = shortened(event.call, _REQUEST_CHARS)
            css_class = "suspect" if event.warning else ""
            small = event.warning or f"still waiting since {event.began:.3f} s"
        case ViolationEvent():
            label = f"Violation: {event.violation}"
            css_class = "wrong"
        case _ if event.kind == "note":
            label = event.text
            css_class = "suspect" if event.is_suspect else ""
        case _:
            label = event.text
            css_class = "wrong"
    if event.host:
        label = f"{event.host}: {label}"
    return Row(label=label, small=small, bars=(event_bar(event, step),), css_class=css_class, step=step)


def event_rows(events: Iterable[TimelineEvent], steps: Steps | None) -> list[Row]:
    """Return one row for each event, with a link to the trace at its time."""
    return [event_row(event, NO_STEP if steps is None else steps.at_seconds(event.at)) for event in events]


class _RolePeriod(NamedTuple):
    """The start of a time in which a member has one role and one term."""

    begin: float  # seconds
    node: int  # the index in the view
    role: str  # or "down"
    term: int
    step: int  # the position of the step that starts the period


def member_rows(view: View, violations: Sequence[Violation]) -> list[Row]:
    """Return one row per member with its roles since its first start. One that has crashed is shown as down.

    A member that replaces another one under the same name continues its row, because faults name only hosts.
    """
    crash_times_ns = {
        violation.host: violation.seconds * _NS_PER_SECOND
        for violation in violations
        if violation.checker == Checker.CRASH and violation.seconds
    }
    end = view.steps[-1].time_ns / _NS_PER_SECOND if view.steps else 0.0
    nodes_by_name: dict[str, list[int]] = {}
    for node, (name, _) in enumerate(view.nodes):
        nodes_by_name.setdefault(original_name(name), []).append(node)
    rows = []
    for name, nodes in nodes_by_name.items():
        periods = _role_periods(view, nodes, crash_times_ns.get(name))
        replacements = [later.begin for earlier, later in pairwise(periods) if later.node != earlier.node]
        small = "; ".join(f"a new member from {begin:.3f} s" for begin in replacements)
        rows.append(Row(label=name, small=small, bars=tuple(_role_bars(periods, end)), css_class="member"))
    return rows


def _role_periods(view: View, nodes: Sequence[int], crash_time_ns: float | None) -> list[_RolePeriod]:
    """Return the periods of the members at the indexes ``nodes`` of the view, which run one after another.

    Args:
        crash_time_ns: When a member has crashed with a violation, or None. It is down from the first step
            at or after that time.
    """
    periods: list[_RolePeriod] = []
    node = None  # the last one that has started
    is_up = False
    role_number = 0
    term = 0
    for position, step in enumerate(view.steps):
        if step.node in nodes and step.change.get("up"):
            node = step.node
        if crash_time_ns is not None and crash_time_ns <= step.time_ns:
            crash_time_ns = None  # a later step may start the member again
            is_up = False
        elif node in step.downs:
            is_up = False
        if node is None:
            continue
        if step.node == node:
            is_up = bool(step.change.get("up", is_up))
            role_number = int(step.change.get("role", role_number))
            term = int(step.change.get("term", term))
        role = Role(role_number).name.lower().replace("_", "-") if is_up else "down"
        if not periods or (node, role, term) != (periods[-1].node, periods[-1].role, periods[-1].term):
            periods.append(_RolePeriod(step.time_ns / _NS_PER_SECOND, node, role, term, position))
    return periods


def _role_bars(periods: list[_RolePeriod], last_end: float) -> Iterator[Bar]:
    """Yield a bar for each period, up to the next one. Those of followers have no visible label."""
    ends = [*(period.begin for period in periods[1:]), last_end]
    for period, end in zip(periods, ends, strict=False):  # a member that has never started has no period
        text = period.role if period.role == "down" else f"{period.role}, term {period.term}"
        yield Bar(
            begin=period.begin,
            end=end,
            css_class=period.role,
            label="" if period.role == "follower" else text,
            title=f"{text}, from {period.begin:.3f} s",
            step=period.step,
        )


def line_row(line: StoryLine, labels: Labels, steps: Steps | None) -> Row:
    """Return the row of a story's line, with a bar for each event, or for an even sample of too many."""
    columns = line_text(line, labels)
    step = NO_STEP if steps is None else steps.for_event(line.events[0])
    stride = ceil(len(line.events) / _REPETITIONS_MAX)
    events = line.events[::stride]
    bars = [replace(event_bar(event, step), title=columns.text) for event in events]
    css_class = "fault" if line.events[0].kind == "fault" else ""
    if columns.is_marked:
        css_class = "wrong" if isinstance(line.events[0], ViolationEvent) else "suspect"
    label = f"{columns.actor}: {columns.text}" if columns.actor else columns.text
    return Row(label=label, bars=bars, css_class=css_class, step=step)


def format_duration(seconds: float) -> str:
    """Return a text such as "1.20 s" or "35 ms"."""
    return f"{seconds:.2f} s" if seconds >= 0.9995 else f"{round(seconds * 1000, 3):.3g} ms"
