"""The failure report of a simulated test."""

from __future__ import annotations

import linecache
from collections.abc import Callable, Sequence
from os.path import basename
from textwrap import wrap

from tercet.net.common.exception_groups import only_leaf
from tercet.sim.timeline import (
    FaultEvent,
    PreemptionEvent,
    ProgramCallEvent,
    RequestEvent,
    TimelineEvent,
    format_timeline,
    relevant_events,
    shorten,
)

from .distinct_failures import DistinctFailure, raising_line
from .plan import TestPlan
from .runs import SimulationResult
from .stages import describe_assumption

__all__ = [
    "count_faults",
    "format_failure",
    "format_failure_list",
    "format_source",
    "format_test_timeline",
    "pending_waits",
]

_TIMELINE_LINES_MAX = 60
_SOURCE_LINES_MAX = 60
_FAULTS_IN_LIST = 3  # for each failure
_WAITS_MAX = 3
_ADVICE_COLUMNS = 110
_CONTEXT_LINES = 2  # before and after a quoted line


def format_failure(result: SimulationResult, commands: list[str], found: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the timeline and the replay commands.

    Args:
        commands: The commands that reproduce the run.
        found: The first run of the same plan. If ``result`` differs from it, the test is nondeterministic.
    """
    faults = [event for event in result.timeline if isinstance(event, FaultEvent)]
    lines = ["", f"Fails {count_faults(result.timeline)}{':' if faults else '.'}"]
    lines += _format_faults(faults)
    lines += describe_assumption(result)
    events = result.timeline_with_calls or result.timeline
    lines += _format_waits(events)
    lines += format_test_timeline(events)
    if source := format_source(events):
        lines += ["Your code around these lines:", *(f"  {line}" for line in source)]
    if not result.repeats(found):
        lines += [
            "The test is nondeterministic: the same plan produced a different run.",
            "Check for state shared between runs, set iteration order, or use of id().",
        ]
    return "\n".join([*lines, "To reproduce:", *(f"  {command}" for command in commands)])


def _format_faults(faults: Sequence[FaultEvent]) -> list[str]:
    """Return a line for each fault, in order. If there are too many, leave out preemptions first."""
    ranked = sorted(range(len(faults)), key=lambda position: isinstance(faults[position], PreemptionEvent))
    shown = [faults[position] for position in sorted(ranked[:_TIMELINE_LINES_MAX])]
    lines = [f"  {_span(fault)}  {fault.description}" for fault in shown]
    if len(shown) < len(faults):
        lines.append(f"  and {len(faults) - len(shown):,} more")
    return lines


def format_failure_list(failures: Sequence[DistinctFailure], command: Callable[[TestPlan], str]) -> str:
    """Return the note that lists the failures of a long search. ``command`` returns the replay of a plan."""
    lines = [
        "",
        f"The search went on, and found {len(failures)} distinct failure{'s' * (len(failures) > 1)}:",
    ]
    for number, failure in enumerate(failures, 1):
        result = failure.result
        assert result.error is not None
        error = only_leaf(result.error)
        message = str(error).partition("\n")[0]
        headline = shorten(f"{type(error).__name__}: {message}".removesuffix(": "))
        line = raising_line(error)
        place = "" if line is None else f"in {line}, "
        faults = [event for event in result.timeline if isinstance(event, FaultEvent)]
        lines.append(f"  {number}. {headline}")
        lines.append(f"     {place}in {failure.runs:,} run{'s' * (failure.runs > 1)}, {count_faults(faults)}")
        lines += [f"       {fault.description}" for fault in faults[:_FAULTS_IN_LIST]]
        lines.append(f"     {command(result.plan)}")
    return "\n".join(lines)


def pending_waits(events: Sequence[TimelineEvent]) -> list[RequestEvent]:
    """Return the first few requests that still waited for a known reason, one for each reason."""
    by_advice: dict[str, RequestEvent] = {}
    for event in events:
        if isinstance(event, RequestEvent) and event.advice:
            by_advice.setdefault(event.advice, event)
    return list(by_advice.values())[:_WAITS_MAX]


def _format_waits(events: Sequence[TimelineEvent]) -> list[str]:
    lines = []
    for event in pending_waits(events):
        location = f"  [{event.location}]" if event.location else ""
        lines.append(f"  since {event.began:.3f} s  {event.thread} on {event.host}: {event.call}{location}")
        lines += [f"    {line}" for line in wrap(event.advice, _ADVICE_COLUMNS)]
    return ["Still waiting when the test ended:", *lines] if lines else []


def format_source(events: Sequence[TimelineEvent]) -> list[str]:
    """Quote the user's lines at which the report's timeline shows a preemption or a call, file by file."""
    shown = [events[position] for position in sorted(relevant_events(events, _TIMELINE_LINES_MAX))]
    preempted = [event.line for event in shown if isinstance(event, PreemptionEvent)]
    calling = [event.line for event in reversed(shown) if isinstance(event, ProgramCallEvent)]
    cited: dict[tuple[str, int], None] = {}  # the most important first
    for context, source_lines in ((_CONTEXT_LINES, preempted), (0, calling), (_CONTEXT_LINES, calling)):
        for line in filter(None, source_lines):
            for number in range(line.number - context, line.number + context + 1):
                cited[line.file, number] = None
    lines = []
    previous_file = ""
    for file, number in sorted(list(cited)[:_SOURCE_LINES_MAX]):
        if text := linecache.getline(file, number).rstrip():
            if file != previous_file:
                lines.append(basename(file))
                previous_file = file
            lines.append(f"{number:5}  {text}")
    return lines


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
