"""The failure report of a simulated test."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from tercet.sim.timeline import TimelineEvent

from .runs import SimulationResult
from .stages import describe_assumption

__all__ = ["count_faults", "format_failure", "format_timeline", "relevant_events"]

_TIMELINE_LINES_MAX = 60


def format_failure(result: SimulationResult, commands: list[str], found: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the timeline and the replay commands.

    Args:
        commands: The commands that reproduce the run.
        found: The first run of the same plan. If ``result`` differs from it, the test is nondeterministic.
    """
    faults = [event for event in result.timeline if event.kind == "fault"]
    lines = ["", f"Fails {count_faults(result.timeline)}{':' if faults else '.'}"]
    lines += [
        f"  {_span(event)}  {event.text.removeprefix('fault: ')}" for event in faults[:_TIMELINE_LINES_MAX]
    ]
    lines += describe_assumption(result)
    lines += format_timeline(result.timeline)
    if (found.digest, found.seconds, found.timeline) != (result.digest, result.seconds, result.timeline):
        lines += [
            "The test is nondeterministic: the same plan produced a different run.",
            "Check for state shared between runs, set iteration order, or use of id().",
        ]
    return "\n".join([*lines, "To reproduce:", *(f"  {command}" for command in commands)])


def count_faults(timeline: Sequence[TimelineEvent]) -> str:
    """Return text such as "with 2 injected faults". It counts those that fired, including the test's own."""
    count = sum(event.kind == "fault" for event in timeline)
    return f"with {count} injected fault{'s' * (count > 1)}" if count else "without any injected fault"


def _span(fault: TimelineEvent) -> str:
    if fault.end is None:
        return f"from {fault.at:.3f} s"
    return f"at {fault.at:.3f} s" if fault.end == fault.at else f"{fault.at:.3f} to {fault.end:.3f} s"


def relevant_events(timeline: Sequence[TimelineEvent], limit: int) -> set[int]:
    """Return the positions of at most ``limit`` events.

    Suspect calls and errors come first, then faults and their effects, and then the events closest to these
    or to the end. Later events win ties.
    """
    distances = [
        0 if event.is_suspect or event.kind not in ("note", "call") else len(timeline) for event in timeline
    ]
    for position in range(1, len(timeline)):
        distances[position] = min(distances[position], distances[position - 1] + 1)
    following = 0
    for position in reversed(range(len(timeline))):
        following = distances[position] = min(distances[position], following + 1)

    def rank(position: int) -> tuple[bool, int, int]:
        event = timeline[position]
        return not (event.is_suspect or event.kind == "error"), distances[position], -position

    return set(sorted(range(len(timeline)), key=rank)[:limit])


def format_timeline(timeline: list[TimelineEvent]) -> list[str]:
    """Return a heading and the most relevant events, or no lines if there are no events."""
    if not timeline:
        return []
    shown = relevant_events(timeline, _TIMELINE_LINES_MAX)
    width = max(len(timeline[position].host) for position in shown)
    legend = " (> marks the calls that contradict each other)" * any(event.is_suspect for event in timeline)
    lines = [f"Timeline, in virtual seconds since the test started{legend}:"]
    for is_shown, positions in groupby(range(len(timeline)), shown.__contains__):
        events = [timeline[position] for position in positions]
        if is_shown or len(events) == 1:
            lines += [
                f"{' >'[one.is_suspect]} {one.at:9.3f}  {one.host:<{width}}  {one.text}" for one in events
            ]
        else:
            lines.append(f"        ...  {len(events)} events omitted")
    return lines
