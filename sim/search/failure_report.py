"""The failure report of a simulated test.

The report lists the faults of the failing run and the errors of its programs, and then tells its story
(``sim.story``).
"""

from __future__ import annotations

import linecache
from collections.abc import Callable, Iterator, Sequence
from os.path import basename
from textwrap import wrap

import trio

from tercet.net.common.exception_groups import only_leaf

from ..common.objects import ObjectId
from ..engine.engine import SimulationStuck
from ..host_os.process.thread_locks import Deadlock
from ..protocols.exchange import abbreviate
from ..recording.timeline import (
    CallEvent,
    CommandEvent,
    ExitEvent,
    FaultEvent,
    PreemptionEvent,
    ProgramCallEvent,
    ProgramLogEvent,
    SourceLine,
    TestEndEvent,
    TimelineEvent,
    shorten,
)
from ..story.findings import findings_of
from ..story.selection import Story, tell_story
from ..story.text import Labels, format_story
from ..testbed.program_objects import values_in
from ..testbed.world import SimTimeout
from .distinct_failures import DistinctFailure, raising_line
from .plan import TestPlan
from .runs import SimulationResult
from .stages import describe_disk_assumption

_FAULTS_MAX = 60
_MESSAGE_CHARS = 2000  # of an error, in which the story looks for values
_SOURCE_LINES_MAX = 60
_FAULTS_PER_LISTED_FAILURE = 3
_HEADLINE_CHARS = 120  # in the story; pytest prints the whole error above it
_LONG_FAULT_MS_MIN = 20_000
_ADVICE_COLUMNS = 110
_CONTEXT_LINES = 2  # before and after a quoted line
_EARLY_CHECK_ADVICE = (
    "The check failed before world.wait_until_healed(). If it need not hold during or right after a fault,",
    "await that call first, and then give the programs time to recover.",
)
_TIMEOUTS = (TimeoutError, trio.TooSlowError, SimTimeout, SimulationStuck, Deadlock)


def format_failure(result: SimulationResult, commands: list[str], original: SimulationResult) -> str:
    """Return the note that is added to the error: the faults, the story and the replay commands.

    Args:
        result: The run to report. It usually repeats ``original``, with the programs' calls recorded.
        commands: The commands that reproduce the run.
        original: An earlier run of the same plan. If ``result`` differs, the test is nondeterministic.
    """
    events = events_of(result)
    faults = [event for event in events if isinstance(event, FaultEvent)]
    punctuation = ":" if faults else "."
    lines = ["", f"Fails {format_fault_count(result.timeline)}{punctuation}"]
    lines += _format_faults(faults)
    lines += describe_disk_assumption(result, original.passes_if)
    lines += _describe_long_fault(result.plan)
    if result.has_checked_early:
        lines += _EARLY_CHECK_ADVICE
    story = tell_story(events)
    lines += format_explanation(events, story)
    source = format_source(story)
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
    shown_indexes = sorted(indexes_by_priority[:_FAULTS_MAX])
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


def format_source(story: Story) -> list[str]:
    """Return an excerpt of the user's source code: the name of each file, followed by its numbered lines.

    The excerpt has the lines at which the story has a preemption, an error or a call.
    """
    lines = []
    previous_file = ""
    for file, number in sorted(_lines_to_quote(story)):
        text = linecache.getline(file, number).rstrip()
        # Skip blank lines, and context lines beyond the start or the end of the file.
        if not text:
            continue
        if file != previous_file:
            lines.append(basename(file))
            previous_file = file
        lines.append(f"{number:5}  {text}")
    return lines


def _lines_to_quote(story: Story) -> list[tuple[str, int]]:
    """Return the file and number of up to 60 source lines to quote, the most important first."""
    shown = [line.events[0] for line in story.lines]  # the event that supplies the text of each line
    preemptions = [event.line for event in shown if isinstance(event, PreemptionEvent)]
    errors = [event.error for event in shown if isinstance(event, ProgramLogEvent | ExitEvent)]
    raising_lines = [error.line for error in errors if error is not None]
    calls = [event for event in shown if isinstance(event, ProgramCallEvent | CallEvent | CommandEvent)]
    latest_calls = [call.line for call in reversed(calls)]
    # The list is cut off below, so its order is the priority: the preempted lines with their surroundings,
    # then the lines of the errors and calls, and only then the surroundings of those.
    candidates = [
        *_with_context(preemptions, context=_CONTEXT_LINES),
        *_with_context(raising_lines + latest_calls, context=0),
        *_with_context(raising_lines + latest_calls, context=_CONTEXT_LINES),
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


def events_of(result: SimulationResult) -> list[TimelineEvent]:
    """Return all recorded events of a run, followed by its end."""
    # The more detailed timeline exists only if the run has recorded calls.
    return with_test_end(result.timeline_with_calls or result.timeline, result.seconds, result.error)


def with_test_end(
    events: Sequence[TimelineEvent], seconds: float, error: BaseException | None
) -> list[TimelineEvent]:
    """Return the events of a test, followed by its end after ``seconds``, with the values in its error."""
    headline = ""
    message = ""
    if error is not None:
        headline = error_headline(only_leaf(error))
        message = str(only_leaf(error))[:_MESSAGE_CHARS]
    # A message such as f"{job} ran twice" has no quotes, so only the calls show which word is a value.
    used = {item for event in events if isinstance(event, CallEvent | CommandEvent) for item in event.objects}
    words = (ObjectId.value(word.strip(".,:;()")) for word in headline.split())
    values = (*values_in(message), *(word for word in words if word in used))
    end = TestEndEvent(at=seconds, violation=abbreviate(headline, _HEADLINE_CHARS), objects=values)
    end.is_timeout = error is not None and isinstance(only_leaf(error), _TIMEOUTS)
    return [*events, end]


def format_explanation(events: Sequence[TimelineEvent], story: Story) -> list[str]:
    """Return the sections of ``findings``, and then the story. ``events`` ends with the test."""
    lines = []
    for heading, findings in findings_of(events).items():
        lines.append(f"{heading}:")
        for finding in findings:
            lines.append(f"  {finding.text}")
            lines += [f"    {line}" for line in wrap(finding.detail, _ADVICE_COLUMNS, break_on_hyphens=False)]
    return [*lines, *format_story(story, Labels(events))]
