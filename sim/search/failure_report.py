"""The failure report of a simulated test.

The report shows the *timeline* of the failing run: its faults, the requests of its programs and, if they were
recorded, their file, lock and SQL calls. A *preemption* is a fault that delays one thread at a line of code.
A *plan* is the seed and the fault schedule that determine a run.
"""

from __future__ import annotations

import linecache
from collections.abc import Callable, Iterator, Sequence
from os.path import basename
from textwrap import wrap

from tercet.net.common.exception_groups import only_leaf

from ..timeline import (
    FaultEvent,
    PreemptionEvent,
    ProgramCallEvent,
    RequestEvent,
    SourceLine,
    TimelineEvent,
    format_timeline,
    relevant_events,
    shorten,
)
from .distinct_failures import DistinctFailure, raising_line
from .plan import TestPlan
from .runs import SimulationResult
from .stages import describe_disk_assumption

__all__ = [
    "error_headline",
    "format_failure",
    "format_failure_list",
    "format_fault_count",
    "format_source",
    "format_test_timeline",
    "pending_waits",
]

_TIMELINE_LINES_MAX = 60
_SOURCE_LINES_MAX = 60
_FAULTS_PER_LISTED_FAILURE = 3
_WAITS_MAX = 3
_LONG_FAULT_MS_MIN = 20_000
_ADVICE_COLUMNS = 110
_CONTEXT_LINES = 2  # before and after a quoted line


def format_failure(result: SimulationResult, commands: list[str], original: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the timeline and the replay commands.

    Args:
        result: The run to report. It usually repeats ``original``, with the programs' calls recorded.
        commands: The commands that reproduce the run.
        original: An earlier run of the same plan. If ``result`` differs, the test is nondeterministic.
    """
    faults = [event for event in result.timeline if isinstance(event, FaultEvent)]
    punctuation = ":" if faults else "."
    lines = ["", f"Fails {format_fault_count(result.timeline)}{punctuation}"]
    lines += _format_faults(faults)
    lines += describe_disk_assumption(result)
    lines += _describe_long_fault(result.plan)
    # The more detailed timeline exists only if the run has recorded calls.
    events = result.timeline_with_calls or result.timeline
    lines += _format_waits(events)
    lines += format_test_timeline(events)
    source = format_source(events)
    if source:
        lines.append("Your code around these lines:")
        lines += [f"  {line}" for line in source]
    if not result.repeats(original):
        lines += [
            "The test is nondeterministic: the same plan produced a different run.",
            "Check for state shared between runs, set iteration order, or use of id().",
        ]
    lines.append("To reproduce:")
    lines += [f"  {command}" for command in commands]
    return "\n".join(lines)


def _format_faults(faults: Sequence[FaultEvent]) -> list[str]:
    """Return a line for each fault. If there are too many, the last line says how many are left out."""
    shown = _faults_to_show(faults)
    lines = [f"  {_format_time_span(fault)}  {fault.description}" for fault in shown]
    if len(shown) < len(faults):
        lines.append(f"  and {len(faults) - len(shown):,} more")
    return lines


def _describe_long_fault(plan: TestPlan) -> list[str]:
    """Return a line on how to avoid a fault that outlasts the timeouts of many tests, or no line."""
    longest_ms = max((fault.duration for fault in plan.schedule), default=0)
    if longest_ms < _LONG_FAULT_MS_MIN:
        return []
    return [
        f"A fault lasts {longest_ms / 1000:g} s. If the test need not survive one so long, limit them with"
        " simulate(longest_fault=SECONDS)."
    ]


def _faults_to_show(faults: Sequence[FaultEvent]) -> list[FaultEvent]:
    """Return as many faults as the report has room for, in their order. Leave out preemptions first."""
    preemption_indexes = []
    other_indexes = []
    for index, fault in enumerate(faults):
        if isinstance(fault, PreemptionEvent):
            preemption_indexes.append(index)
        else:
            other_indexes.append(index)
    indexes_by_priority = other_indexes + preemption_indexes
    shown_indexes = sorted(indexes_by_priority[:_TIMELINE_LINES_MAX])
    return [faults[index] for index in shown_indexes]


def format_failure_list(failures: Sequence[DistinctFailure], command: Callable[[TestPlan], str]) -> str:
    """Return the note that lists the failures of a search that has continued after the first one.

    Args:
        failures: One failing run for each place at which an error was raised.
        command: Returns the shell command that replays a plan.
    """
    noun = "failure" if len(failures) == 1 else "failures"
    lines = ["", f"The search went on, and found {len(failures)} distinct {noun}:"]
    for number, failure in enumerate(failures, 1):
        result = failure.result
        assert result.error is not None
        error = only_leaf(result.error)
        lines.append(f"  {number}. {error_headline(error)}")

        source_line = raising_line(error)
        location = "" if source_line is None else f"in {source_line}, "
        runs = "1 run" if failure.runs == 1 else f"{failure.runs:,} runs"
        faults = [event for event in result.timeline if isinstance(event, FaultEvent)]
        lines.append(f"     {location}in {runs}, {format_fault_count(faults)}")
        lines += [f"       {fault.description}" for fault in faults[:_FAULTS_PER_LISTED_FAILURE]]
        lines.append(f"     {command(result.plan)}")
    return "\n".join(lines)


def error_headline(error: BaseException) -> str:
    """Return an error's type and the first line of its message, shortened to fit in a line."""
    first_line, _, _ = str(error).partition("\n")
    headline = f"{type(error).__name__}: {first_line}"
    return shorten(headline.removesuffix(": "))


def pending_waits(events: Sequence[TimelineEvent]) -> list[RequestEvent]:
    """Return up to 3 requests that were still blocked when the test ended, each with different advice.

    Only such a request has ``advice``: a hint at why it may have been waiting.
    """
    by_advice: dict[str, RequestEvent] = {}
    for event in events:
        if isinstance(event, RequestEvent) and event.advice:
            by_advice.setdefault(event.advice, event)
    return list(by_advice.values())[:_WAITS_MAX]


def _format_waits(events: Sequence[TimelineEvent]) -> list[str]:
    """Return the report's section on requests that were still blocked, or no lines if there were none."""
    lines = []
    for event in pending_waits(events):
        location = f"  [{event.location}]" if event.location else ""
        lines.append(f"  since {event.began:.3f} s  {event.thread} on {event.host}: {event.call}{location}")
        lines += [f"    {line}" for line in wrap(event.advice, _ADVICE_COLUMNS)]
    return ["Still waiting when the test ended:", *lines] if lines else []


def format_source(events: Sequence[TimelineEvent]) -> list[str]:
    """Return an excerpt of the user's source code: the name of each file, followed by its numbered lines.

    The excerpt has the lines at which the report's timeline shows a preemption or a call.
    """
    lines = []
    previous_file = ""
    for file, number in sorted(_lines_to_quote(events)):
        text = linecache.getline(file, number).rstrip()
        # Skip blank lines, and context lines beyond the start or the end of the file.
        if not text:
            continue
        if file != previous_file:
            lines.append(basename(file))
            previous_file = file
        lines.append(f"{number:5}  {text}")
    return lines


def _lines_to_quote(events: Sequence[TimelineEvent]) -> list[tuple[str, int]]:
    """Return the file and number of up to 60 source lines to quote, the most important first."""
    # These are the events that the report's timeline includes.
    shown = [events[index] for index in sorted(relevant_events(events, _TIMELINE_LINES_MAX))]
    preemptions = [event.line for event in shown if isinstance(event, PreemptionEvent)]
    latest_calls = [event.line for event in reversed(shown) if isinstance(event, ProgramCallEvent)]
    # The list is cut off below, so its order is the priority: the preempted lines with their surroundings,
    # then the lines of the calls, and only then the surroundings of those.
    candidates = [
        *_with_context(preemptions, context=_CONTEXT_LINES),
        *_with_context(latest_calls, context=0),
        *_with_context(latest_calls, context=_CONTEXT_LINES),
    ]
    without_duplicates = list(dict.fromkeys(candidates))
    return without_duplicates[:_SOURCE_LINES_MAX]


def _with_context(lines: Sequence[SourceLine | None], context: int) -> Iterator[tuple[str, int]]:
    """Yield the file and number of each known line, and of ``context`` lines before and after it."""
    for line in lines:
        if line is not None:
            for number in range(line.number - context, line.number + context + 1):
                yield line.file, number


def format_fault_count(timeline: Sequence[TimelineEvent]) -> str:
    """Return text such as "with 2 injected faults".

    Every fault that has fired counts, whether the search has scheduled it or the test function has caused it.
    """
    faults = [event for event in timeline if event.kind == "fault"]
    if not faults:
        return "without any injected fault"
    if len(faults) == 1:
        return "with 1 injected fault"
    return f"with {len(faults)} injected faults"


def _format_time_span(fault: FaultEvent) -> str:
    if fault.end is None:
        return f"from {fault.at:.3f} s"
    if fault.end == fault.at:
        return f"at {fault.at:.3f} s"
    return f"{fault.at:.3f} to {fault.end:.3f} s"


def format_test_timeline(timeline: Sequence[TimelineEvent]) -> list[str]:
    """Return a heading and the most relevant events, or no lines if there are no events."""
    return format_timeline(
        timeline, "Timeline, in virtual seconds since the test started", _TIMELINE_LINES_MAX
    )
