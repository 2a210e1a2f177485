"""Evaluation checker: what the leader's pending writes showed equals what applying them produced.

- The leader's rows at the end of an entry equal those of a replay of the log, if the entry takes effect.
- What the leader has derived from its rows equals what a new leader would derive from them.
- A retry of a command would get the outcome that its own session has stored, whichever retry preceded it.
- No result leaves before the writes that it read are applied, and a query reads only applied rows.

The checker wraps methods of each member's objects, and does not change what they do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import copy
from functools import partial
from itertools import islice
from typing import Any, Final

from tercet.core.group import Group
from tercet.core.machine_rows import Position, Writes
from tercet.net.replica.replica import Replica
from tercet.net.server.services import Services
from tercet.net.statemachine.admin.operations import stored_operations
from tercet.net.statemachine.calls.call_log import UserCodeJob
from tercet.net.statemachine.calls.requests import Response
from tercet.net.statemachine.calls.sessions import DROPPED, Sessions
from tercet.net.statemachine.evaluator.batch import Batch, Progress
from tercet.net.statemachine.evaluator.evaluator import Evaluator
from tercet.net.statemachine.evolution.schema import stored_schemas

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.world import SimWorld
from .replay import REFERENCE, Replay
from .state_diff import find_difference
from .state_dump import dump

_EQUAL: Final = "evaluation equals application"
_APPLIED_FIRST: Final = "result after apply"
_STORED_OUTCOME: Final = "retry gets its stored outcome"
_ROWS_PER_ENTRY: Final = 100  # with more rows, entries are skipped so that this is the average cost
_DERIVED_EVERY: Final = 16  # entries
_RETRIED_SESSIONS: Final = 4  # of each user, after each entry
_ROWS: Final = (".custom", ".groups")  # where a ``Machine`` has the rows


class EvaluationChecker:
    """``violation`` is the first violation. It is final after ``Replay.run`` and ``finish``.

    Args:
        hypothetical: Whether to check retries that the run does not have.
    """

    def __init__(self, sim: SimWorld, replay: Replay, *, hypothetical: bool = True) -> None:
        """Subscribe to ``replay``, which compares the recorded rows after the run."""
        self.violation: Violation | None = None
        #: The state machine, method and arguments of the successful calls in each entry.
        self.calls: dict[Position, list[tuple[str, str, str]]] = {}
        #: For a sample of the entries: the leader, the time, and its rows after the entry's writes.
        self.pending_rows: dict[Position, tuple[str, float, object]] = {}
        #: For each entry on which a sent result depends, until its replay: the first sender and the time.
        self.results_sent: dict[Position, tuple[str, float]] = {}
        self.sim = sim
        self.hypothetical = hypothetical
        self._replay = replay
        replay.on_applied.append(self._on_replayed)

    def attach(self, name: str, replica: Replica, services: Services, is_alive: Callable[[], bool]) -> None:
        """Observe a member that has just started."""
        observer = _Observer(self, name, replica, is_alive)
        machines = services._machines
        _wrap(machines._leader, "_evaluate", observer.before_entry)
        _wrap(machines._leader, "_finish", observer.finish)
        _wrap(machines.queries, "_evaluate", observer.run_queries)

    def report(
        self, name: str, seconds: float, rule: str, discrepancy: Discrepancy, *, is_hypothetical: bool = False
    ) -> None:
        """Record a violation, unless there is one already."""
        discrepancy = discrepancy.with_objects(ObjectId.component(Component.MACHINES))
        self.violation = self.violation or discrepancy.violation(
            Checker.DRIVER, rule, name, seconds, is_hypothetical=is_hypothetical
        )

    def machines_in(self, position: Position) -> tuple[ObjectId, ...]:
        """Return the state machines with a successful call in an entry."""
        return tuple(ObjectId.machine(machine) for machine, _, _ in self.calls.get(position, ()))

    def finish(self) -> None:
        """Report a result that a member has sent although the writes behind it never took effect.

        The replay has removed all writes that took effect from ``results_sent``. Those after its last
        writes are not reported, because the run may have ended before they were applied.
        """
        for position, (name, seconds) in self.results_sent.items():
            if position < self._replay.machine.custom.last:
                detail = f"it sent a result that depends on the writes {position}, which never took effect"
                self.report(name, seconds, _APPLIED_FIRST, Discrepancy(detail, self.machines_in(position)))

    def _on_replayed(self, *_: object) -> None:
        """Compare the replayed rows with those that the leader had when it proposed the last writes."""
        rows = self._replay.machine.custom
        self.results_sent.pop(rows.last, None)
        if rows.last not in self.pending_rows:
            return
        name, seconds, pending = self.pending_rows.pop(rows.last)
        if difference := find_difference({name: pending, REFERENCE: _dump_rows(rows.groups)}, *_ROWS):
            index = self._replay.machine.applied_index
            difference = difference.with_context(f"at entry {index}, ", ObjectId.entry(index))
            self.report(name, seconds, _EQUAL, difference)


class _Observer:
    """Observes one process. Each public method receives the method that it stands in for."""

    def __init__(
        self, checker: EvaluationChecker, name: str, replica: Replica, is_alive: Callable[[], bool]
    ) -> None:
        self._checker = checker
        self._name = name
        self._replica = replica
        self._is_alive = is_alive
        self._evaluator: Evaluator | None = None
        self._batch: Batch | None = None  # whose writes are not in an entry yet
        self._last_writes_seen: dict[Progress, Position] = {}  # by request
        self._entries_since_copy = 0  # of the rows

    def _report(self, rule: str, discrepancy: Discrepancy) -> None:
        if self._is_alive():
            self._checker.report(self._name, self._checker.sim.now, rule, discrepancy)

    def before_entry(self, original: Callable[[Evaluator], object], evaluator: Evaluator) -> object:
        """Observe the leader's evaluator, if it is a new one."""
        if evaluator is not self._evaluator:
            self._evaluator = evaluator
            _wrap(evaluator, "evaluate", self.evaluate)
            _wrap(evaluator, "take_entry", self.take_entry)
        return original(evaluator)

    def evaluate(self, original: Callable[[Batch], UserCodeJob], batch: Batch) -> UserCodeJob:
        """Note that the requests of a batch see the writes of all earlier entries."""
        assert self._evaluator is not None
        self._batch = batch
        self._last_writes_seen |= dict.fromkeys(batch.requests, self._evaluator.last)
        return original(batch)

    def take_entry(self, original: Callable[..., Writes], *arguments: int) -> Writes:
        """Record the calls of a new entry and, for a sample of the entries, the leader's rows after it.

        For some entries, also check what the leader has derived from its rows. If hypothetical checks are on,
        check the stored outcomes of its sessions after each entry.
        """
        writes = original(*arguments)
        evaluator = self._evaluator
        checker = self._checker
        batch = self._batch
        self._batch = None
        if not (evaluator and batch and self._is_alive()):
            return writes
        started = batch.requests[: batch.started]
        self._last_writes_seen |= dict.fromkeys(started, writes.position)
        checker.calls[writes.position] = [
            call for progress in started for call in _successful_calls(progress)
        ]
        self._sample_rows(evaluator, writes.position)
        _term, number = writes.position
        # After a change of schemas, the derived state is outdated by design, until the evaluator is replaced.
        if number % _DERIVED_EVERY == 0 and not evaluator.lifecycle.has_changed_schemas:
            self._compare_derived(evaluator)
        if checker.hypothetical and evaluator._sessions is not None:
            self._check_retries(evaluator._sessions)
        return writes

    def _sample_rows(self, evaluator: Evaluator, position: Position) -> None:
        """Copy the leader's rows after some entries, for the replay to compare.

        A copy costs time in proportion to the rows, so more rows mean that more entries are skipped.
        """
        self._entries_since_copy += 1
        row_count = sum(map(len, evaluator._rows.values()))
        if row_count <= self._entries_since_copy * _ROWS_PER_ENTRY:
            self._entries_since_copy = 0
            checker = self._checker
            checker.pending_rows[position] = self._name, checker.sim.now, _dump_rows(evaluator._rows)

    def _check_retries(self, sessions: Sessions) -> None:
        """Check the outcomes that the most recently used sessions would get for their last commands.

        Real retries of several sessions rarely follow each other, so they rarely show a wrong cache.
        """
        trial = copy(sessions)  # the leader's own cache decides the size of its entries, and must not change
        for session_key, sequence, row_key in _last_commands(sessions):
            row = sessions._load_results(row_key)
            stored = DROPPED if row.outcomes is None else row.outcomes[row.sequences.index(sequence)]
            outcome, _decoded_bytes = trial.stored_outcome(row_key, sequence)
            if outcome != stored:
                detail = (
                    f"a retry of command {sequence} of session {session_key.decode()} "
                    f"would get {outcome!r:.100} instead of {stored!r:.100}"
                )
                checker = self._checker
                discrepancy = Discrepancy(detail, ())
                checker.report(
                    self._name, checker.sim.now, _STORED_OUTCOME, discrepancy, is_hypothetical=True
                )

    def _compare_derived(self, evaluator: Evaluator) -> None:
        """Check that what the leader has derived from its rows equals what a new leader would derive."""
        rows = evaluator._rows
        for path, cached, fresh in (
            (".sessions", evaluator._sessions, Sessions(rows)),
            (".schemas", evaluator.schemas, stored_schemas(rows)),
            (".operations", evaluator.lifecycle.operations, stored_operations(rows)),
        ):
            if difference := find_difference({self._name: dump(cached), "a new leader": dump(fresh)}, path):
                self._report(_EQUAL, difference)

    def finish(self, original: Callable[..., None], request: Progress, outcome: object) -> None:
        """Check that a response leaves only after the writes that its request has seen are applied."""
        seen = self._last_writes_seen.pop(request, None)
        if seen is not None and isinstance(outcome, Response) and self._is_alive():
            applied = self._replica.machine.custom.last
            if self._has_unproposed_writes(request):
                detail = "it sent a result before it had proposed the writes"
                self._report(_APPLIED_FIRST, Discrepancy(detail, _machines_of(request)))
            elif applied < seen:
                detail = f"it sent a result of the writes {seen} (term, number), but had applied {applied}"
                self._report(_APPLIED_FIRST, Discrepancy(detail, _machines_of(request)))
            # The replay checks later that those writes have taken effect.
            self._checker.results_sent.setdefault(seen, (self._name, self._checker.sim.now))
        original(request, outcome)

    def _has_unproposed_writes(self, request: Progress) -> bool:
        """Return whether a request is part of a batch that has writes, but no entry yet."""
        if not self._batch or not self._evaluator:
            return False
        return request in self._batch.requests and self._evaluator.has_writes

    def run_queries(self, original: Callable[..., UserCodeJob], *arguments: object) -> UserCodeJob:
        return self._checked_queries(original(*arguments), self._replica.machine.custom.groups)

    def _checked_queries(self, job: UserCodeJob, applied: Mapping[str, Group]) -> UserCodeJob:
        """Pass the calls of ``job`` on, and check that the rows that each one reads equal ``applied``."""
        outcome: Any = None
        while True:
            try:
                call = job.send(outcome)
            except StopIteration:
                return
            # The dumps are expensive, and are unnecessary if the call reads the applied groups themselves.
            reads_copy = any(rows and rows is not applied.get(name) for name, rows in call.scope.rows.items())
            if reads_copy:
                dumps = {"its input": _dump_rows(call.scope.rows), self._name: _dump_rows(applied)}
                if difference := find_difference(dumps, *_ROWS):
                    context = f"{call.name} reads rows that are not applied: "
                    self._report("committed read", difference.with_context(context))
            outcome = yield call


def _successful_calls(progress: Progress) -> Iterator[tuple[str, str, str]]:
    """Yield the state machine, the method and the arguments of each call that has a result so far."""
    for calls, outcomes in zip(progress.request.groups, progress.outcomes, strict=False):
        for arguments, outcome in zip(calls.arguments, outcomes, strict=False):
            if isinstance(outcome, bytes):
                yield calls.machine, calls.method, arguments


def _last_commands(sessions: Sessions) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the key of each recently used session, the number of its last command, and that one's row key."""
    for user in sessions._users.values():
        for session in islice(reversed(user.sessions.values()), _RETRIED_SESSIONS):
            if session.row_by_sequence:
                sequence = next(reversed(session.row_by_sequence))
                yield session.key, sequence, session.row_by_sequence[sequence]


def _machines_of(progress: Progress) -> tuple[ObjectId, ...]:
    return tuple(ObjectId.machine(calls.machine) for calls in progress.request.groups)


def _wrap(target: object, method: str, wrapper: Callable[..., object]) -> None:
    """Replace a method of one object with ``wrapper``, which receives the original as its first argument."""
    setattr(target, method, partial(wrapper, getattr(target, method)))


def _dump_rows(groups: Mapping[str, Group]) -> object:
    """Copy the rows, except empty groups and the position of the last entry, which only applying writes."""
    return {name: dump(rows) for name, rows in groups.items() if rows and name != "*last"}
