"""The failure report of a simulated test."""

from __future__ import annotations

from collections.abc import Sequence

from tercet.sim.timeline import FaultEvent, TimelineEvent, format_timeline

from .runs import SimulationResult
from .stages import describe_assumption

__all__ = ["count_faults", "format_failure", "format_test_timeline"]

_TIMELINE_LINES_MAX = 60


def format_failure(result: SimulationResult, commands: list[str], found: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the timeline and the replay commands.

    Args:
        commands: The commands that reproduce the run.
        found: The first run of the same plan. If ``result`` differs from it, the test is nondeterministic.
    """
    faults = [event for event in result.timeline if isinstance(event, FaultEvent)]
    lines = ["", f"Fails {count_faults(result.timeline)}{':' if faults else '.'}"]
    lines += [f"  {_span(event)}  {event.description}" for event in faults[:_TIMELINE_LINES_MAX]]
    lines += describe_assumption(result)
    lines += format_test_timeline(result.timeline)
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


def _span(fault: FaultEvent) -> str:
    if fault.end is None:
        return f"from {fault.at:.3f} s"
    return f"at {fault.at:.3f} s" if fault.end == fault.at else f"{fault.at:.3f} to {fault.end:.3f} s"


def format_test_timeline(timeline: Sequence[TimelineEvent]) -> list[str]:
    """Return a heading and the most relevant events, or no lines if there are no events."""
    return format_timeline(
        timeline, "Timeline, in virtual seconds since the test started", _TIMELINE_LINES_MAX
    )
