"""The timeline of a failed run: faults, elections, client operations and violations, in time order.

The terminal, pytest, the trace player and the HTML report all take their operations and violations from here.
Times are nanoseconds on the history's clock. Clients are named after their hosts, as in fault schedules.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from tercet.core.trace import Note, read_trace, write_trace
from tercet.sim.faults.client_faults import client_names
from tercet.sim.run import Result
from tercet.sim.violation import Violation

from ..checkers.verdict import Verdict
from ..history.format import History, Operation, Watch, WatchBatch
from ..history.timeline import describe, describe_batch, describe_watch

__all__ = ["INSTANT_NS", "Event", "FailureTimeline"]

_OPERATIONS_MAX: Final = 24  # a longer history is abridged
_RECENT_OPERATIONS: Final = 12  # shown of such a history, apart from those that the checker names
_WATCH_RESPONSES: Final = 4
_MEMBER_EVENTS_MAX: Final = 12
#: A shorter operation only marks an event.
INSTANT_NS: Final = 1000
_TEXT_MAX: Final = 400
_BOOKKEEPING: Final = (".checked", ".wrong")  # records of a feature workload that are not calls


class Event(NamedTuple):
    """A line of the timeline. ``marked`` events are part of the contradiction."""

    time: int
    text: str
    marked: bool = False


class FailureTimeline(msgspec.Struct, frozen=True):
    """Selects and describes the events that lead to a run's violations.

    Attributes:
        clients: The number of client hosts, >= 1.
        found: The run's violations.
        end: The duration of the run in seconds, which is the time of a violation that has none.
        origin: The time that is shown as 0.
    """

    history: History
    verdict: Verdict
    clients: int
    found: Sequence[Violation] = ()
    end: float = 0.0
    origin: int = 0

    def client(self, process: int) -> str:
        """Return the host of a process in the history."""
        return client_names(self.clients)[process % self.clients]

    def with_client_names(self, text: str) -> str:
        """Replace "process 0" and "client 0" with "client c1"."""
        return re.sub(r"\b(?:process|client) (\d+)\b", lambda one: f"client {self.client(int(one[1]))}", text)

    def with_history_violation(self, others: Sequence[Violation]) -> list[Violation]:
        """Return the history's violation, if it has one, followed by the others. Clients get their names."""
        verdict, found = self.verdict, list(others)
        if verdict.verdict == "invalid":
            involved = verdict.core or self.history.operations
            time = verdict.time or max((one.returned or one.invoke for one in involved), default=0)
            witness = verdict.watch or (verdict.core[-1] if verdict.core else None)
            host = "" if witness is None else self.client(witness.process)
            found.insert(0, Violation(verdict.checker, verdict.property, verdict.reason, host, time / 1e9))
        return [msgspec.structs.replace(one, detail=self.with_client_names(one.detail)) for one in found]

    def violations(self) -> list[Event]:
        """Return the violations, starting with the one that determines the run's verdict."""
        return [
            Event(round((self.end if one.seconds is None else one.seconds) * 1e9), str(one))
            for one in self.found
        ]

    def operations(self) -> list[Operation]:
        """Return the operations that the checker names and the last ones before the violation, in order.

        In a long history, these come only from the workload that failed and, for a feature workload, from
        the clients involved.
        """
        core, violations = self.verdict.core, self.violations()
        calls = [one for one in self.history.operations if not one.f.endswith(_BOOKKEEPING)]
        named = {one.invoke for one in core}
        before = [one for one in calls if not violations or one.invoke <= violations[0].time]
        is_long = len(before) > _OPERATIONS_MAX
        if core and is_long:
            workload, processes = _workload(core[0]), {one.process for one in core}
            before = [one for one in before if _workload(one) == workload]
            before = [one for one in before if not workload or one.process in processes]
        shown = named.union(sorted(one.invoke for one in before)[-_RECENT_OPERATIONS if is_long else 0 :])
        chosen = [one for one in calls if one.invoke in shown or not violations]
        return sorted(chosen, key=lambda one: one.invoke)

    def watch_responses(self) -> list[WatchBatch]:
        """Return the last responses of the invalid watch, if any, up to the one that makes it invalid."""
        watch, end = self.verdict.watch, self.verdict.time
        batches = () if watch is None else watch.batches
        return [one for one in batches if not end or one.time <= end][-_WATCH_RESPONSES:]

    def describe(self, operation: Operation) -> str:
        """Return an operation with its client, its member if known, its arguments and its result."""
        via = f" via {operation.member}" if operation.member else ""
        via += f" [{_workload(operation)}]" if operation.description else ""
        error = f" ({operation.error})" if operation.error and operation.outcome != "ok" else ""
        return f"{self.client(operation.process)}{via}: {describe(operation)}{error}"

    def lines(self, result: Result) -> list[str]:
        """Return the timeline up to the last violation as text, with a heading."""
        violations, operations = self.violations(), self.operations()
        end = max((one.time for one in violations), default=round(result.virtual_seconds * 1e9))
        named = {one.invoke for one in self.verdict.core}
        events = [
            *(event for event in _faults(result) if event.time <= end),
            *sorted(event for event in _member_events(result) if event.time <= end)[-_MEMBER_EVENTS_MAX:],
            *(Event(one.invoke, self._with_return(one), one.invoke in named) for one in operations),
            *(self._watch_events(self.verdict.watch) if self.verdict.watch else ()),
            *(Event(one.time, f"VIOLATION: {one.text}") for one in violations),
        ]
        total = sum(not one.f.endswith(_BOOKKEEPING) for one in self.history.operations)
        notes = [
            *(["* marks the contradiction"] if any(event.marked for event in events) else []),
            *([f"{len(operations)} of {total} operations"] if len(operations) < total else []),
        ]
        return [
            f"Timeline, in seconds ({'; '.join(notes)}):" if notes else "Timeline, in seconds:",
            *(
                f"{self._seconds(time):8.3f}  {'*' if marked else ' '} {_short(text)}"
                for time, text, marked in sorted(events, key=lambda event: event.time)
            ),
        ]

    def annotate(self, trace: bytes, verdict: str) -> bytes:
        """Return a trace with a note for each operation when it ends, and one for the first violation."""
        decoded = read_trace(trace)
        notes = [
            Note(0, one.returned or one.invoke, "client", _short(self.describe(one)))
            for one in self.history.operations
            if not one.f.endswith(_BOOKKEEPING)
        ]
        end = max((record.time_ns for record in decoded.records), default=0)
        notes.append(Note(0, next((one.time for one in self.violations()), end), "verdict", verdict))
        records = sorted((*decoded.records, *notes), key=lambda record: record.time_ns)
        return write_trace(msgspec.structs.replace(decoded, records=tuple(records)))

    def _with_return(self, operation: Operation) -> str:
        text = _short(self.describe(operation), _TEXT_MAX - 20)
        if operation.returned is None or operation.returned - operation.invoke < INSTANT_NS:
            return text
        return f"{text} {'at' if '->' in text else 'until'} {self._seconds(operation.returned):.3f}"

    def _watch_events(self, watch: Watch) -> Iterator[Event]:
        client, end = self.client(watch.process), self.verdict.time
        yield Event(watch.invoke, f"{client}: {describe_watch(watch)}")
        for batch in self.watch_responses():
            yield Event(
                batch.time, f"{client}: the watch delivers {describe_batch(batch)}", batch.time == end
            )

    def _seconds(self, time: int) -> float:
        return max(0, time - self.origin) / 1e9


def _workload(operation: Operation) -> str:
    """Return the name of an operation's feature workload, or "" for the main workload."""
    return operation.f.partition(".")[0] if "." in operation.f else ""


def _faults(result: Result) -> Iterator[Event]:
    for interval in result.intervals:
        fault = f"{interval.kind} {' '.join(interval.targets)}".strip()
        yield Event(round(interval.begin * 1e9), f"fault: {fault}")
        if interval.end is not None and interval.end > interval.begin:
            yield Event(round(interval.end * 1e9), f"heal: {fault}")


def _member_events(result: Result) -> Iterator[Event]:
    """Yield the elections, restarts, snapshots and errors in the members' logs."""
    for name, lines in result.logs.items():
        for time, level, message, fields in lines:
            if fields.get("role") == "leader":
                yield Event(time, f"{name}: is leader in term {fields.get('term')}")
            elif fields.get("fresh") is False:
                yield Event(time, f"{name}: restarts with {fields.get('entries')} entries in its log")
            elif level in ("error", "fatal") or message == "applied snapshot":
                yield Event(time, f"{name}: {message}")


def _short(text: str, characters: int = _TEXT_MAX) -> str:
    return text if len(text) <= characters else f"{text[: characters - 4]} ..."
