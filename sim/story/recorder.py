"""Record what the members of a simulated cluster and their clients do, for the story of a failure.

Only the replay of a failed run has a recorder. It wraps methods for the duration of that run, so members have
no code for it, and a passing run pays nothing. It adds no checkpoint and draws no random number, so the
digest stays the same. It keeps raw values during the run, and describes them afterward.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any, Final, NamedTuple

from tercet.core.command import ApplyResult
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Entry, Role
from tercet.core.trace import Raised
from tercet.net.node.apply import Applier
from tercet.net.server.diagnostics import recorder as diagnostics

from ..cluster import Cluster
from ..objects import Component, ObjectId, component_of_module
from ..timeline import EntryEvent, EntryStage, Importance, LogEvent, TimelineEvent
from ..traffic import Author, Moment, Traffic
from ..world.connection import Endpoint
from ..world.probe import SimProbe
from ..world.world import StepRecorder
from .commands import Commands
from .decisions.recorder import DecisionRecorder
from .entries import EntryContent, describe_result, machine_position, read_entry
from .messages import MessageReader
from .raft_steps import RecordedStep, describe_step
from .requests import request_events
from .wrapping import running_host, wrapped

__all__ = ["ClusterRecorder"]

_IMPORTANCE_OF_LEVELS: Final = {
    "warn": Importance.NOTABLE,
    "warning": Importance.NOTABLE,
    "error": Importance.MILESTONE,
    "fatal": Importance.MILESTONE,
}


class _AppliedEntry(NamedTuple):
    at: float
    host: str
    entry: Entry
    result: ApplyResult


class _LogLine(NamedTuple):
    at: float
    host: str
    module: str
    level: str
    message: str
    fields: Mapping[str, object]


class ClusterRecorder:
    """Records one run. Enter ``observing`` before the members start, and call ``events`` after the run.

    Args:
        client_name: Returns the workload or the program whose task is running, for ``ObjectId.client``.
        sender: Returns the code that is sending a request. None means ``client_name``, without a line.
        clock: Returns the time of events, in seconds. None counts from the start of the simulation.
        has_decisions: Also record the decisions within members and clients. They ignore ``clock``.
    """

    def __init__(
        self,
        client_name: Callable[[], str] = lambda: "",
        sender: Callable[[], Author | None] | None = None,
        clock: Callable[[], float] | None = None,
        *,
        has_decisions: bool = True,
    ) -> None:
        """Create the recorders of decisions, commands and traffic. None records before ``observing``."""
        self._clock = clock
        self._has_decisions = has_decisions
        self._now: Callable[[], float] = lambda: 0.0
        self._member_names: dict[int, str] = {}
        self._states: dict[str, RaftState] = {}  # the latest of each host
        self._steps: list[RecordedStep] = []
        self._applied: list[_AppliedEntry] = []
        self._log_lines: list[_LogLine] = []
        self._decisions = DecisionRecorder(MessageReader(self._member_names), client_name)
        self._commands = Commands(lambda: self._now())
        order = count()
        self._traffic = Traffic(
            lambda: Moment(0, next(order), self._now()), sender or (lambda: Author(client_name()))
        )
        #: The state machine to which a member is applying entries. Checkers apply them to their own copies.
        self._applying: Machine | None = None

    @contextmanager
    def observing(self, cluster: Cluster) -> Iterator[None]:
        """Record the cluster and its clients while the body runs."""
        sim = cluster.sim
        self._now = self._clock or (lambda: sim.now)
        other_on_connect = sim.network.on_connect
        other_step_recorder = sim.step_recorder

        def on_connect(client: Endpoint, server: Endpoint) -> None:
            # Record only the connections from clients to members. A removed member still has a node.
            is_to_member = server.process.host.name in (*cluster.names, *cluster.nodes)
            if is_to_member and client.process.host.name not in (*cluster.names, *cluster.nodes):
                self._traffic.watch(client, server)
            elif other_on_connect is not None:
                other_on_connect(client, server)

        def step_recorder(host: str) -> StepRecorder | None:
            other = None if other_step_recorder is None else other_step_recorder(host)
            return None if other is None else self._step_recorder(host, other)

        sim.network.on_connect = on_connect
        sim.step_recorder = step_recorder
        with ExitStack() as stack:
            stack.enter_context(wrapped(Applier, "apply_chunk", self._apply_chunk))
            stack.enter_context(wrapped(Machine, "begin", self._begin_entry))
            stack.enter_context(wrapped(SimProbe, "log", self._log))
            if self._has_decisions:
                stack.enter_context(self._decisions.observing(cluster))
            stack.enter_context(self._commands.observing())
            yield

    def stop_traffic(self) -> None:
        """Record no more of any connection. The simulator closes them all when a test has ended."""
        self._traffic.is_stopped = True

    def events(self) -> list[TimelineEvent]:
        """Return the recorded events in time order."""
        reader = MessageReader(self._member_names)
        events: list[TimelineEvent] = []
        for connection in self._traffic.connections:
            events += request_events(connection, reader)
        for step in self._steps:
            step_event = describe_step(step, reader.member)
            if step_event is not None:
                events.append(step_event)
        applied = {machine_position(item.entry) for item in self._applied if item.result.error is None}
        events += self._commands.events(applied - {None})
        events += self._entry_events(reader)
        events += self._decisions.events
        events += (self._log_event(line) for line in self._log_lines)
        return sorted(events, key=lambda event: event.at)

    # -- during the run ---------------------------------------------------------------------------

    def _step_recorder(self, host: str, other: StepRecorder) -> StepRecorder:
        """Return the function that records the steps of one process, and passes them on to ``other``."""

        def record(event: Any, effects: object, state: object) -> None:
            assert isinstance(effects, Effects) and isinstance(state, RaftState)
            self._member_names[state.config.node_id] = host
            before = self._states.get(host, state)
            self._steps.append(RecordedStep(self._now(), host, event, effects, before, state))
            self._states[host] = state
            other(event, effects, state)

        return record

    def _apply_chunk(self, original: Callable[[Applier], int], applier: Applier) -> int:
        self._applying = applier.machine
        try:
            return original(applier)
        finally:
            self._applying = None

    def _begin_entry(self, original: Callable[..., Any], machine: Machine, entry: Entry) -> Any:
        outcome = original(machine, entry)
        if machine is not self._applying:
            return outcome
        if isinstance(outcome, ApplyResult):
            return self._add_applied(entry, outcome)
        return self._finish_entry(entry, outcome)

    def _finish_entry(self, entry: Entry, steps: Steps[ApplyResult]) -> Steps[ApplyResult]:
        return self._add_applied(entry, (yield from steps))

    def _add_applied(self, entry: Entry, result: ApplyResult) -> ApplyResult:
        host = running_host()
        if host is not None:
            self._applied.append(_AppliedEntry(self._now(), host, entry, result))
        return result

    def _log(
        self, original: Callable[..., None], probe: SimProbe, level: str, message: str, /, **fields: object
    ) -> None:
        host = running_host()
        if host is not None:
            module = sys._getframe(2).f_globals.get("__name__", "")  # above this function and its wrapper
            self._log_lines.append(_LogLine(self._now(), host, module, level, message, fields))
        original(probe, level, message, **fields)

    # -- after the run ----------------------------------------------------------------------------

    def _entry_events(self, reader: MessageReader) -> Iterator[EntryEvent]:
        """Yield where each entry was first appended, and where it was deleted, lost or applied."""
        contents: dict[Entry, EntryContent] = {}

        def event_of(at: float, host: str, stage: EntryStage, entry: Entry) -> EntryEvent:
            """Return the event for one stage of an entry. Each entry is decoded only once."""
            if entry not in contents:
                contents[entry] = read_entry(entry, reader)
            content = contents[entry]
            return EntryEvent(
                at=at,
                host=host,
                stage=stage,
                index=entry.index,
                term=entry.term,
                command=content.command,
                arguments=content.arguments,
                proposer=content.proposer,
                objects=(ObjectId.entry(entry.index), *content.objects),
            )

        for step in self._steps:
            if isinstance(step.effects, Raised):
                continue
            if step.after.role == Role.LEADER:
                for entry in step.effects.entries:
                    yield event_of(step.at, step.host, EntryStage.APPENDED, entry)
            stage = EntryStage.LOST if step.event is None else EntryStage.DELETED
            for entry in _removed_entries(step.before, step.after):
                yield event_of(step.at, step.host, stage, entry)
        applied_before: set[tuple[str, int]] = set()
        for at, host, entry, result in self._applied:
            is_repeated = (host, entry.index) in applied_before
            applied_before.add((host, entry.index))
            event = event_of(at, host, EntryStage.REPLAYED if is_repeated else EntryStage.APPLIED, entry)
            event.result, changed = describe_result(result)
            event.objects = tuple(dict.fromkeys((*event.objects, *changed)))
            yield event

    def _log_event(self, line: _LogLine) -> LogEvent:
        """Turn a log line into an event of the component that has logged it. Member IDs become names."""
        objects = [ObjectId.component(component_of_module(line.module), line.host)]
        if "compact_revision" in line.fields:
            objects.append(ObjectId.component(Component.COMPACTION, line.host))
        if "machine" in line.fields:
            objects.append(ObjectId.machine(str(line.fields["machine"])))
        names_by_id = {f"{member_id:x}": name for member_id, name in self._member_names.items()}
        # The last line of a traceback has its error.
        texts = {field: str(value).strip().rpartition("\n")[2] for field, value in line.fields.items()}
        values = {field: names_by_id.get(text, text) for field, text in texts.items()}
        importance = _IMPORTANCE_OF_LEVELS.get(line.level, Importance.ROUTINE)
        if line.module == diagnostics.__name__:  # it warns of slow requests, whose own lines have their times
            importance = Importance.ROUTINE
        return LogEvent(
            at=line.at,
            host=line.host,
            level=line.level,
            message=line.message,
            details=" ".join(f"{field}={value}" for field, value in values.items()),
            importance=importance,
            objects=tuple(objects),
        )


def _removed_entries(before: RaftState, after: RaftState) -> list[Entry]:
    """Return the entries that a log has had, and that are neither in it nor in its snapshot any more."""
    removed = []
    first = max(before.log.base_index, after.log.base_index) + 1
    for index in range(before.log.last_index, first - 1, -1):
        # Two logs with the same term at an index are equal up to it (Raft paper, section 5.3).
        if index <= after.log.last_index and after.log.term_at(index) == before.log.term_at(index):
            break
        removed.append(before.log.entry(index))
    return removed[::-1]
