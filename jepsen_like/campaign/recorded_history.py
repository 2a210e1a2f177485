"""Tell the story of a history that ``tercet check`` has read. It has no run: only calls and the nemesis."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.sim.common.violation import Violation
from tercet.sim.recording.timeline import CallEvent, FaultEvent, NoteEvent, TimelineEvent
from tercet.sim.story.selection import Story, tell_story
from tercet.sim.story.text import Clock, Labels, format_story

from ..checkers.evidence import SHOWN_WRITES_MAX, excluded_writes
from ..checkers.models import MODELS, Register
from ..checkers.register_conflict import Namer, find_conflict
from ..checkers.verdict import Verdict
from ..history.format import History, Operation
from .failure_timeline import INSTANT_NS, FailureTimeline

#: A story considers this many operations before the violation, apart from those that the checker names.
_OPERATIONS_MAX: Final = 10_000
_NEMESIS_CHARS_MAX: Final = 120  # of the value of an operation
#: A history that begins later than this has the times of a wall clock, and is shown from its first call.
_WALL_CLOCK_NS: Final = 86_400 * 10**9
#: Whether two calls overlap decides the verdict, and may depend on less than a millisecond.
_MICROSECONDS: Final = Clock(digits=6)
_POSITIONS: Final = Clock(heading="by position in the history", digits=0, unit="")


class ExplainedHistory(NamedTuple):
    """The story of a history's violation. All times are on ``clock``.

    Attributes:
        violations: One, or none if the verdict is unknown although the checker has found a contradiction.
        events: Those that ``story`` has chosen from.
        conflict: One sentence on why the marked calls conflict, or "".
        caveats: Sentences on the operations that the story lacks.
    """

    history: History
    violations: list[Violation]
    events: list[TimelineEvent]
    story: Story
    clock: Clock
    conflict: str
    caveats: list[str]

    def lines(self) -> list[str]:
        """Return the story as text, with a heading."""
        story = format_story(self.story, Labels(self.events, self.clock))
        return [*story, *filter(None, [self.conflict]), *self.caveats]


def explain_history(history: History, verdict: Verdict, process_prefix: str) -> ExplainedHistory:
    """Return the story of a verdict. A process's name is ``process_prefix`` followed by its number."""
    times = [operation.invoke for operation in history.operations]
    # No format states its unit of time. Times that merely number the events are close together, whereas
    # nanoseconds are far apart.
    is_sparse = max(times) - min(times) > INSTANT_NS * len(times)
    is_wall_clock = min(times) > _WALL_CLOCK_NS
    has_clock = is_sparse or is_wall_clock
    timeline = _RecordedTimeline(
        history,
        verdict,
        clients=1,
        origin=min(times) if is_wall_clock else 0,
        process_prefix=process_prefix,
        has_clock=has_clock,
    )
    clock = _MICROSECONDS if has_clock else _POSITIONS
    verdict, conflict = _with_decisive_calls(
        history, verdict, name=lambda call: f"the {call.f} at {clock.format(timeline.event_of(call).at)}"
    )
    timeline = replace(timeline, verdict=verdict)
    violations = timeline.with_history_violation([])

    earlier = _operations_until_violation(history, verdict)
    writes = excluded_writes(history.operations, verdict.core)
    considered_invokes = {
        operation.invoke for operation in (*earlier[-_OPERATIONS_MAX:], *verdict.core, *writes)
    }
    operations = tuple(
        operation for operation in history.operations if operation.invoke in considered_invokes
    )

    timeline = replace(timeline, history=replace(history, operations=operations), run_violations=violations)
    timed_events = sorted((*timeline.nemesis_events(), *timeline.client_events()), key=lambda event: event.at)
    events = [*timeline.violations(), *timed_events]
    story = tell_story(events)

    caveats = []
    if len(earlier) > _OPERATIONS_MAX:
        caveats.append(f"Of the unmarked operations, the story considers only the last {_OPERATIONS_MAX:,}.")
    if len(writes) > SHOWN_WRITES_MAX:
        caveats.append(
            f"{len(writes):,} failed or later writes have the values that were read. "
            f"The story marks the nearest {SHOWN_WRITES_MAX}."
        )
    marked_events = sum(event.is_suspect for event in events)
    marked_lines = sum(line.events[0].is_suspect for line in story.lines)
    if marked_lines < marked_events:
        caveats.append(f"The check has named {len(verdict.core):,} operations. --json lists them all.")
    return ExplainedHistory(history, violations, events, story, clock, conflict, caveats)


def _with_decisive_calls(history: History, verdict: Verdict, name: Namer) -> tuple[Verdict, str]:
    """Replace the core of a register with the calls of a conflict. Also return its sentence, or ""."""
    if not isinstance(MODELS.get(verdict.checker), Register) or verdict.process is None:
        return verdict, ""
    blamed = [call for call in verdict.core if call.process == verdict.process]
    culprit = max(blamed, key=lambda call: call.invoke)
    conflict = find_conflict(history.operations, culprit, history.header.initial, name)
    if conflict is None:
        return verdict, ""
    # A write in the conflict may end after the culprit, which would otherwise move the violation.
    return replace(verdict, core=conflict.calls, time=culprit.returned or 0), conflict.sentence


def _operations_until_violation(history: History, verdict: Verdict) -> list[Operation]:
    """Return the operations that have begun by the time of the violation, in the order of their starts.

    If the verdict has no time, the end of its core counts. Without a core either, all operations do.
    """
    operations = sorted(history.operations, key=lambda operation: operation.invoke)
    if not verdict.time and not verdict.core:
        return operations
    violation_time = verdict.time or max(named.returned or named.invoke for named in verdict.core)
    return [operation for operation in operations if operation.invoke <= violation_time]


class _NemesisOperation(FaultEvent, kw_only=True):
    """An operation of Jepsen's nemesis. The history does not record whether it starts a fault or ends one."""

    operation: str

    @property
    def label(self) -> str:
        return self.operation

    @property
    def text(self) -> str:
        return self.operation


class _RecordedTimeline(FailureTimeline, frozen=True, kw_only=True):
    """Names the processes and counts the time as the history does.

    Attributes:
        has_clock: The times are nanoseconds. Otherwise they are positions among the events of the clients.
    """

    process_prefix: str
    has_clock: bool

    def client(self, process: int) -> str:
        return f"{self.process_prefix}{process}"

    def with_client_names(self, text: str) -> str:
        return text

    def event_of(self, operation: Operation) -> CallEvent | NoteEvent:
        event = super().event_of(operation)
        if isinstance(event, CallEvent) and operation.returned is not None:
            return replace(event, end=self._seconds(operation.returned))  # however short the call is
        return event

    def nemesis_events(self) -> list[FaultEvent]:
        """Return the operations of the nemesis. Each has the position of the client's event that follows."""
        events: list[FaultEvent] = []
        for event in self.history.nemesis:
            at = self._seconds(event.time)
            value = event.value
            if len(value) > _NEMESIS_CHARS_MAX:
                value = f"{value[:_NEMESIS_CHARS_MAX]} ..."
            operation = f"{event.f} {value}".rstrip()
            events.append(_NemesisOperation(at=at, end=at, host="nemesis", fault="", operation=operation))
        return events

    def _seconds(self, time: int) -> float:
        return super()._seconds(time) if self.has_clock else float(time)
