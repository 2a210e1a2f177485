"""Record what the members of a simulated cluster and their clients do, for the story of a failure.

Only the replay of a failed run has a recorder. It wraps methods for the duration of that run, so members have
no code for it, and a passing run pays nothing. It adds no checkpoint and draws no random number, so the
digest stays the same. It keeps raw values during the run, and describes them afterward.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from itertools import count
from typing import Any, Final, NamedTuple

from tercet.core.command import ApplyResult
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Entry, Role
from tercet.core.trace import Raised
from tercet.net.replica.apply import Applier
from tercet.net.server.diagnostics import recorder as diagnostics

from ..checkers.raft_steps import RecordedStep, describe_step
from ..cluster import Cluster, port_of
from ..common.objects import Component, ObjectId, component_of_module
from ..recording.timeline import EntryEvent, EntryStage, FaultEvent, Importance, LogEvent, TimelineEvent
from ..recording.traffic import Author, Moment, Traffic
from ..world.connection import Endpoint
from ..world.probe import SimProbe
from .commands import Commands
from .decisions.recorder import DecisionRecorder
from .entries import EntryContent, describe_result, machine_position, read_entry
from .messages import MessageReader
from .requests import request_events
from .waits import explains_wait
from .wrapping import running_host, wrapped

_IMPORTANCE_OF_LEVELS: Final = {
    "warn": Importance.NOTABLE,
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
        is_of_test: Omit the decisions within members and clients, which ignore ``clock``. Make milestones of
            the warnings that explain why a member does not serve.
    """

    def __init__(
        self,
        client_name: Callable[[], str] = lambda: "",
        sender: Callable[[], Author | None] | None = None,
        clock: Callable[[], float] | None = None,
        *,
        is_of_test: bool = False,
    ) -> None:
        """Create the recorders of decisions, commands and traffic. They are idle until ``observing``."""
        self._clock = clock
        self._is_of_test = is_of_test
        self._now: Callable[[], float] = lambda: 0.0
        self._member_names: dict[int, str] = {}
        self._latest_state_by_host: dict[str, RaftState] = {}
        self._steps: list[RecordedStep] = []
        self._applied: list[_AppliedEntry] = []
        self._log_lines: list[_LogLine] = []
        #: By host: how many lines had been logged at its member's latest step after it became ready.
        self._lines_when_ready: dict[str, int] = {}
        self._decisions = DecisionRecorder(MessageReader(self._member_names), client_name)
        # ``observing`` replaces ``_now``, so these callbacks look it up at each call.
        self._commands = Commands(lambda: self._now())
        order = count()
        current_sender = sender or (lambda: Author(client_name()))
        self._traffic = Traffic(lambda: Moment(position=0, order=next(order), at=self._now()), current_sender)
        #: The state machine to which a member is applying entries. Checkers apply them to their own copies.
        self._applying_machine: Machine | None = None

    @contextmanager
    def observing(self, cluster: Cluster) -> Iterator[None]:
        """Record the cluster and its clients while the body runs."""
        self._now = self._clock or (lambda: cluster.sim.now)
        self._hook_connections(cluster)
        cluster.recorders.append(self._record_step)
        if self._is_of_test:
            cluster.recorders.append(partial(self._record_readiness, cluster))
        with ExitStack() as stack:
            stack.enter_context(wrapped(Applier, "apply_chunk", self._apply_chunk))
            stack.enter_context(wrapped(Machine, "begin", self._begin_entry))
            stack.enter_context(wrapped(SimProbe, "log", self._log))
            if not self._is_of_test:
                stack.enter_context(self._decisions.observing(cluster))
                stack.callback(self._name_absent_members, cluster)
            stack.enter_context(self._commands.observing())
            yield

    def _name_absent_members(self, cluster: Cluster) -> None:
        """Learn the names of the members that have taken no step, which others mention all the same."""
        for member_id, name in cluster.known_names().items():
            self._member_names.setdefault(member_id, name)

    def _hook_connections(self, cluster: Cluster) -> None:
        """Record each new connection from a client to a member. Pass all others to the previous hook."""
        network = cluster.sim.network
        previous_hook = network.on_connect

        def on_connect(client: Endpoint, server: Endpoint) -> None:
            if port_of(server) in cluster.client_ports and client.process.core_task is None:
                self._traffic.watch(client, server)
            elif previous_hook is not None:
                previous_hook(client, server)

        network.on_connect = on_connect

    def stop_traffic(self) -> None:
        """Record no more of any connection. The simulator closes them all when a test has ended."""
        self._traffic.stop()

    def client_hosts(self) -> set[str]:
        """Return the hosts that have connected to a member, or that run one, which a program can embed."""
        connected = {connection.client.host for connection in self._traffic.connections}
        return connected | set(self._member_names.values())

    def events(self, faults: Sequence[FaultEvent] = ()) -> list[TimelineEvent]:
        """Return the recorded events in time order. Add to each of ``faults`` the request that it has hit."""
        reader = MessageReader(self._member_names)
        events: list[TimelineEvent] = [*request_events(self._traffic, reader, faults)]
        for step in self._steps:
            step_event = describe_step(step, reader.member)
            if step_event is not None:
                events.append(step_event)
        # An entry without writes of state machines has the position None.
        positions = {machine_position(item.entry) for item in self._applied if item.result.error is None}
        events += self._commands.events(applied=positions - {None})
        events += self._entry_events(reader)
        events += self._decisions.events
        events += self._log_events()
        return sorted(events, key=lambda event: event.at)

    # -- during the run ---------------------------------------------------------------------------

    def _record_step(self, host: str, event: Any, effects: object, state: RaftState) -> None:
        assert isinstance(effects, Effects)
        self._member_names[state.config.node_id] = host
        before = self._latest_state_by_host.get(host, state)
        self._steps.append(RecordedStep(self._now(), host, event, effects, before, state))
        self._latest_state_by_host[host] = state

    def _record_readiness(self, cluster: Cluster, name: str, *_step: object) -> None:
        member = cluster.registered[name]
        if member.is_ready:
            self._lines_when_ready[member.host.name] = len(self._log_lines)

    def _apply_chunk(self, original: Callable[[Applier], int], applier: Applier) -> int:
        self._applying_machine = applier.machine
        try:
            return original(applier)
        finally:
            self._applying_machine = None

    def _begin_entry(self, original: Callable[..., Any], machine: Machine, entry: Entry) -> Any:
        """Stand in for ``Machine.begin``, and record the entry once a member has finished applying it.

        That method returns the result, or a generator that applies a large entry in several steps.
        """
        outcome = original(machine, entry)
        if machine is not self._applying_machine:  # a checker's copy
            return outcome
        if isinstance(outcome, ApplyResult):
            return self._add_applied(entry, outcome)
        return self._finish_entry(entry, outcome)

    def _finish_entry(self, entry: Entry, steps: Steps[ApplyResult]) -> Steps[ApplyResult]:
        result = yield from steps
        return self._add_applied(entry, result)

    def _add_applied(self, entry: Entry, result: ApplyResult) -> ApplyResult:
        host = running_host()
        if host is not None:
            self._applied.append(_AppliedEntry(self._now(), host, entry, result))
        return result

    def _log(
        self, original: Callable[..., None], probe: SimProbe, level: str, message: str, /, **fields: object
    ) -> None:
        """Stand in for ``SimProbe.log``, and record the line with the module that has logged it."""
        previous_line = probe.lines[-1] if probe.lines else None
        original(probe, level, message, **fields)
        if level in ("warn", "error") and probe.lines and probe.lines[-1] is previous_line:
            return  # the rate limit has suppressed it
        host = running_host()
        if host is not None:
            caller = sys._getframe(2)  # above this function and its wrapper
            while caller.f_code.co_name == "log" and caller.f_back is not None:  # a probe around another one
                caller = caller.f_back
            module = caller.f_globals.get("__name__", "")
            self._log_lines.append(_LogLine(self._now(), host, module, level, message, fields))

    # -- after the run ----------------------------------------------------------------------------

    def _entry_events(self, reader: MessageReader) -> Iterator[EntryEvent]:
        """Yield where each entry was first appended, and where it was deleted, lost or applied."""
        # Every member applies the same entries, so decode each only once.
        content_of = cache(partial(read_entry, reader=reader))
        yield from self._log_change_events(content_of)
        yield from self._apply_events(content_of)

    def _log_change_events(self, content_of: Callable[[Entry], EntryContent]) -> Iterator[EntryEvent]:
        """Yield an event for each entry that a leader has appended, or that a member's log has lost."""
        for step in self._steps:
            if isinstance(step.effects, Raised):
                continue
            if step.after.role == Role.LEADER:
                for entry in step.effects.entries:
                    yield _entry_event(step.at, step.host, EntryStage.APPENDED, entry, content_of(entry))
            is_start = step.event is None
            stage = EntryStage.LOST if is_start else EntryStage.DELETED
            for entry in _removed_entries(step.before, step.after):
                yield _entry_event(step.at, step.host, stage, entry, content_of(entry))

    def _apply_events(self, content_of: Callable[[Entry], EntryContent]) -> Iterator[EntryEvent]:
        """Yield an event with the result of each entry that a member has applied, also after a restart."""
        applied_before: set[tuple[str, int]] = set()  # by host and index
        for at, host, entry, result in self._applied:
            stage = EntryStage.REPLAYED if (host, entry.index) in applied_before else EntryStage.APPLIED
            applied_before.add((host, entry.index))
            event = _entry_event(at, host, stage, entry, content_of(entry))
            event.result, changed_objects = describe_result(result)
            event.revision = result.revision if result.events else 0
            event.objects = tuple(dict.fromkeys((*event.objects, *changed_objects)))
            yield event

    def _log_events(self) -> list[LogEvent]:
        """Return the log lines. A member repeats why it waits, so only its last such line is a milestone."""
        events = [self._log_event(line) for line in self._log_lines]
        last_waits: dict[tuple[str, str], LogEvent] = {}
        for position, line in enumerate(self._log_lines if self._is_of_test else ()):
            has_served = position < self._lines_when_ready.get(line.host, 0)
            if line.level == "warn" and explains_wait(line.module, has_served_since=has_served):
                last_waits[line.host, line.message] = events[position]
        for event in last_waits.values():
            event.importance = Importance.MILESTONE
        return events

    def _log_event(self, line: _LogLine) -> LogEvent:
        """Turn a log line into an event of the component that has logged it."""
        objects = [ObjectId.component(component_of_module(line.module), line.host)]
        if "compact_revision" in line.fields:
            objects.append(ObjectId.component(Component.COMPACTION, line.host))
        if "machine" in line.fields:
            objects.append(ObjectId.machine(str(line.fields["machine"])))
        importance = _IMPORTANCE_OF_LEVELS.get(line.level, Importance.ROUTINE)
        if line.module == diagnostics.__name__:  # it warns of slow requests, whose own lines have their times
            importance = Importance.ROUTINE
        return LogEvent(
            at=line.at,
            host=line.host,
            level=line.level,
            message=line.message,
            details=self._describe_log_fields(line.fields),
            importance=importance,
            objects=tuple(objects),
        )

    def _describe_log_fields(self, fields: Mapping[str, object]) -> str:
        """Return the fields of a log line as ``name=value``. A member's ID becomes its name."""
        names_by_hex_id = {f"{member_id:x}": name for member_id, name in self._member_names.items()}
        phrases = []
        for field, value in fields.items():
            _, _, last_line = str(value).strip().rpartition("\n")  # that of a traceback has its error
            phrases.append(f"{field}={names_by_hex_id.get(last_line, last_line)}")
        return " ".join(phrases)


def _entry_event(at: float, host: str, stage: EntryStage, entry: Entry, content: EntryContent) -> EntryEvent:
    """Return the event for one stage of an entry on one member, without a result."""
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


def _removed_entries(before: RaftState, after: RaftState) -> list[Entry]:
    """Return the entries of ``before`` that are neither in the log nor in the snapshot of ``after``."""
    removed = []
    first_index = max(before.log.base_index, after.log.base_index) + 1
    for index in reversed(range(first_index, before.log.last_index + 1)):
        # Two logs with the same term at an index are equal up to it (Raft paper, section 5.3).
        if index <= after.log.last_index and after.log.term_at(index) == before.log.term_at(index):
            break
        removed.append(before.log.entry(index))
    return removed[::-1]
