"""Convert the operations and violations of a run to events of its timeline, and tell its story.

The terminal, pytest, the trace player and the HTML report all take them from here. Clients are named after
their hosts, as in fault schedules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.trace import Note, read_trace, write_trace
from tercet.sim.common.objects import ObjectId
from tercet.sim.common.violation import Violation
from tercet.sim.faults.client_faults import client_names
from tercet.sim.recording.timeline import (
    CallEvent,
    ErrorEvent,
    NoteEvent,
    TimelineEvent,
    ViolationEvent,
    shorten,
)
from tercet.sim.run import Result
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, format_story

from ..checkers.evidence import SHOWN_WRITES_MAX, excluded_writes
from ..checkers.verdict import Verdict
from ..history.format import CHECK_OPERATIONS, History, Operation, Txn, Watch, WatchBatch
from ..history.load import SAMPLE
from ..history.timeline import describe, describe_batch, describe_watch
from .run_events import join_events

_WATCH_RESPONSES: Final = 4
_PROCESS_NUMBER: Final = re.compile(r"\b(?:process|client) (\d+)\b")
#: A shorter operation only marks an event.
INSTANT_NS: Final = 1000
#: The notes that record a check. The violation has their content.
_CHECKS: Final = (".checked", ".wrong", CHECK_OPERATIONS, SAMPLE)


class FailureTimeline(msgspec.Struct, frozen=True):
    """Selects and describes the events that lead to a run's violations.

    Attributes:
        clients: The number of client hosts, >= 1.
        end: The duration of the run in seconds, which is the time of a violation that has none.
        origin: The time that events count as 0, in ns on the history's clock.
    """

    history: History
    verdict: Verdict
    clients: int
    run_violations: Sequence[Violation] = ()
    end: float = 0.0
    origin: int = 0

    def client(self, process: int) -> str:
        """Return the host of a process in the history."""
        return client_names(self.clients)[process % self.clients]

    def with_client_names(self, text: str) -> str:
        """Replace "process 0" and "client 0" with "client c1"."""
        return _PROCESS_NUMBER.sub(lambda match: f"client {self.client(int(match[1]))}", text)

    def with_history_violation(self, others: Sequence[Violation]) -> list[Violation]:
        """Return the history's violation, if it has one, followed by the others. Clients get their names."""
        violations = list(others)
        if self.verdict.verdict == "invalid":
            violations.insert(0, self._history_violation())
        return [
            replace(violation, detail=self.with_client_names(violation.detail)) for violation in violations
        ]

    def _history_violation(self) -> Violation:
        """Convert an invalid verdict. If it has no time, use the end of the last operation that it names."""
        verdict = self.verdict
        involved = verdict.core or self.history.operations
        last_end = max((operation.returned or operation.invoke for operation in involved), default=0)
        if verdict.watch is not None:
            host = self.client(verdict.watch.process)
        elif verdict.process is not None:
            host = self.client(verdict.process)
        elif verdict.core and verdict.core[-1].f != CHECK_OPERATIONS:  # no client runs that check
            host = self.client(verdict.core[-1].process)
        else:
            host = ""
        return Violation(
            verdict.checker,
            verdict.property,
            verdict.reason,
            host,
            seconds=(verdict.time or last_end) / 1e9,
            objects=self._objects_of_verdict(),
            expected=self.with_client_names(verdict.expected),
            seen=self.with_client_names(verdict.seen),
        )

    def _objects_of_verdict(self) -> tuple[ObjectId, ...]:
        """Return the objects and the watch of the verdict, and the clients whose own checks have failed."""
        core = self.verdict.core
        if core and core[-1].f == CHECK_OPERATIONS:
            # The calls that the check names supply the subjects. Without any, the story shows all clients.
            return () if len(core) > 1 else tuple(map(ObjectId.client, client_names(self.clients)))
        watch = self.verdict.watch
        objects = list(self.verdict.objects)
        if watch is not None:
            objects.append(self._watch_id(watch))
        failed_checks = (check for check in self.verdict.core if check.outcome == "ok" and check.error)
        objects += map(self._client_id, failed_checks)
        if not objects and self.verdict.core:  # fall back on the last operation's keys and lease
            objects += _objects_of(self.verdict.core[-1])
        return tuple(dict.fromkeys(objects))

    def _client_id(self, operation: Operation) -> ObjectId:
        return ObjectId.client(self.client(operation.process), _workload(operation))

    def _watch_id(self, watch: Watch) -> ObjectId:
        return ObjectId.watch(self.client(watch.process), watch.key, watch.range_end)

    def violations(self) -> list[ViolationEvent]:
        """Return the violations, starting with the one that determines the run's verdict."""
        return [
            ViolationEvent(
                at=self._seconds(self._time_ns_of(violation)),
                violation=str(violation),
                host=violation.host,
                objects=violation.objects,
                expected=violation.expected,
                seen=violation.seen,
            )
            for violation in self.run_violations
        ]

    def _reportable_operations(self) -> list[Operation]:
        """Return the calls and the observations. A possible expiry counts only if the checker names it."""
        operations = []
        for operation in self.history.operations:
            is_check = operation.is_note and operation.f.endswith(_CHECKS)
            is_irrelevant_expiry = operation.f == "expire" and operation not in self.verdict.core
            if not is_check and not is_irrelevant_expiry:
                operations.append(operation)
        return operations

    def _watch_responses(self) -> list[WatchBatch]:
        """Return the last responses of the verdict's watch, if any, up to the one with the violation."""
        if self.verdict.watch is None:
            return []
        end = self.verdict.time  # 0 if it is unknown
        batches = [batch for batch in self.verdict.watch.batches if not end or batch.time <= end]
        return batches[-_WATCH_RESPONSES:]

    def event_of(self, operation: Operation) -> CallEvent | NoteEvent:
        """Return the event of a note, or of a call with its member if known, its arguments and its result."""
        call = describe(operation)
        at = self._seconds(operation.invoke)
        host = self.client(operation.process)
        is_suspect = any(operation.invoke == named.invoke for named in self.verdict.core)
        objects = (self._client_id(operation), *_objects_of(operation))
        if operation.is_note:
            return NoteEvent(at=at, host=host, text=call, is_suspect=is_suspect, objects=objects)
        if operation.error and operation.outcome != "ok":
            call += f" ({operation.error})"
        end = operation.returned
        # An operation shorter than ``INSTANT_NS`` only marks an event, so show it without a duration.
        if end is not None and end - operation.invoke < INSTANT_NS:
            end = operation.invoke
        return CallEvent(
            at=at,
            end=None if end is None else self._seconds(end),
            host=host,
            call=call,
            is_suspect=is_suspect,
            server=operation.member,
            objects=objects,
        )

    def client_events(self) -> list[TimelineEvent]:
        """Return the events of the history's calls and notes, and then those of the verdict's watch."""
        writes = excluded_writes(self.history.operations, self.verdict.core)[:SHOWN_WRITES_MAX]
        marking = replace(self, verdict=replace(self.verdict, core=(*self.verdict.core, *writes)))
        return [*map(marking.event_of, self._reportable_operations()), *self._watch_events()]

    def events(self, result: Result, recorded: Sequence[TimelineEvent] = ()) -> list[TimelineEvent]:
        """Return the violations, and then all other events of the run in time order.

        Args:
            recorded: Those of ``ClusterRecorder``, if the run had one.
        """
        # The events of the members and the faults count their time from the start of the run. The calls must
        # do the same while they are joined with those, so all events are shifted to ``origin`` afterward.
        unshifted = replace(self, origin=0)
        calls = unshifted.client_events()
        timeline = list(result.timeline)
        has_recorded_logs = bool(recorded)  # ``recorded`` includes the members' log lines
        if not has_recorded_logs:
            timeline += _logged_errors(result)
        joined = join_events(timeline, calls, recorded)
        return [*self.violations(), *map(self._shifted_to_origin, joined)]

    def lines(self, result: Result, recorded: Sequence[TimelineEvent] = ()) -> list[str]:
        """Return the story of the first violation as text, or that of the clients if there is none."""
        events = self.events(result, recorded)
        clients = [ObjectId.client(name) for name in client_names(self.clients)]
        story = tell_story(events, None if self.run_violations else clients)
        return format_story(story, Labels(events))

    def annotate(self, trace: bytes, verdict: str) -> bytes:
        """Return a trace with a note for each operation when it ends, and one for the first violation."""
        decoded = read_trace(trace)
        notes = []
        for operation in self._reportable_operations():
            event = self.event_of(operation)
            label = event.label if isinstance(event, CallEvent) else event.text
            text = shorten(f"{event.host}: {label}")
            notes.append(Note(0, operation.returned or operation.invoke, "client", text))
        last_record_ns = max((record.time_ns for record in decoded.records), default=0)
        verdict_ns = self._time_ns_of(self.run_violations[0]) if self.run_violations else last_record_ns
        notes.append(Note(0, verdict_ns, "verdict", verdict))
        records = sorted((*decoded.records, *notes), key=lambda record: record.time_ns)
        return write_trace(replace(decoded, records=tuple(records)))

    def _watch_events(self) -> Iterator[NoteEvent]:
        """Yield the start and the last responses of the verdict's watch, if it has one."""
        watch = self.verdict.watch
        if watch is None:
            return
        client = self.client(watch.process)
        objects = (self._watch_id(watch),)
        yield NoteEvent(
            at=self._seconds(watch.invoke), host=client, text=describe_watch(watch), objects=objects
        )
        for batch in self._watch_responses():
            text = f"the watch delivers {describe_batch(batch)}"
            is_suspect = batch.time == self.verdict.time
            at = self._seconds(batch.time)
            yield NoteEvent(at=at, host=client, text=text, is_suspect=is_suspect, objects=objects)

    def _time_ns_of(self, violation: Violation) -> int:
        """Return the time of a violation in ns."""
        return round((self.end if violation.seconds is None else violation.seconds) * 1e9)

    def _shifted_to_origin(self, event: TimelineEvent) -> TimelineEvent:
        """Return an event whose times count from ``origin``."""
        if not self.origin:
            return event
        times = {name: getattr(event, name, None) for name in ("at", "began", "end")}
        shifted = {name: self._seconds(round(time * 1e9)) for name, time in times.items() if time is not None}
        return replace(event, **shifted)

    def _seconds(self, time: int) -> float:
        """Convert a time of the history, in ns, to seconds since ``origin``."""
        return max(0, time - self.origin) / 1e9


def _workload(operation: Operation) -> str:
    """Return the name of an operation's feature workload, or "" for the main workload."""
    return operation.f.partition(".")[0] if "." in operation.f else ""


def _objects_of(operation: Operation) -> Iterator[ObjectId]:
    """Yield the keys and the lease in an operation's request."""
    if operation.key and not operation.is_note:
        yield ObjectId.key(operation.key, operation.range_end)
    if operation.lease:
        yield ObjectId.lease(operation.lease)
    if isinstance(operation.value, Txn):
        yield from (ObjectId.key(part.key, part.range_end) for part in operation.value.compare)
        for request in (*operation.value.then, *operation.value.otherwise):
            yield ObjectId.key(request.key, request.range_end)


def _logged_errors(result: Result) -> Iterator[ErrorEvent]:
    for name, lines in result.logs.items():
        for time, level, message, _ in lines:
            if level in ("error", "fatal"):
                yield ErrorEvent(at=time / 1e9, host=name, text=message)
