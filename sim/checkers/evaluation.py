"""Evaluation checker: what the leader's pending writes showed equals what applying them produced.

- The leader's rows at the end of an entry equal those of a replay of the log, if the entry takes effect.
- What the leader has derived from its rows equals what a new leader would derive from them.
- No result leaves before the writes that it read are applied, and a query reads only applied rows.

The checker wraps methods of each member's objects, and does not change what they do.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from tercet.core.group import Group
from tercet.core.machine_rows import Position, Writes
from tercet.net.node.node import Node
from tercet.net.server.services import Services
from tercet.net.statemachine.call_log import UserCodeJob
from tercet.net.statemachine.evaluator.batch import Batch, Progress
from tercet.net.statemachine.evaluator.evaluator import Evaluator
from tercet.net.statemachine.operations import stored_operations
from tercet.net.statemachine.requests import Response
from tercet.net.statemachine.schema import stored_schemas
from tercet.net.statemachine.sessions import Sessions

from ..objects import Component, ObjectId
from ..violation import Checker, Discrepancy, Violation
from ..world.world import SimWorld
from .replay import REFERENCE, Replay
from .state_diff import find_difference
from .state_dump import dump

__all__ = ["EvaluationChecker"]

_EQUAL: Final = "evaluation equals application"
_APPLIED_FIRST: Final = "result after apply"
_ROWS_PER_ENTRY: Final = 100  # with more rows, entries are skipped so that this is the average cost
_DERIVED_EVERY: Final = 16  # entries
_ROWS: Final = (".custom", ".groups")  # where a ``Machine`` has the rows


class EvaluationChecker:
    """``violation`` is the first violation. It is final after ``Replay.run`` and ``finish``."""

    def __init__(self, sim: SimWorld, replay: Replay) -> None:
        self.violation: Violation | None = None
        #: The state machine, method and arguments of the successful calls in each entry.
        self.calls: dict[Position, list[tuple[str, str, str]]] = {}
        self.shown: dict[Position, tuple[str, float, object]] = {}  # the leader, the time and its rows
        self.answered: dict[Position, tuple[str, float]] = {}  # entries on which a sent result depends
        self.sim = sim
        self._replay = replay
        replay.on_applied.append(self._on_replayed)

    def attach(self, name: str, node: Node, services: Services, is_alive: Callable[[], bool]) -> None:
        """Observe a member that has just started."""
        observer = _Observer(self, name, node, is_alive)
        machines = services._machines
        _wrap(machines._leader, "_evaluate", observer.before_entry)
        _wrap(machines._leader, "_finish", observer.finish)
        _wrap(machines._queries, "_evaluate", observer.run_queries)

    def report(self, name: str, seconds: float, rule: str, discrepancy: Discrepancy) -> None:
        """Record a violation, unless there is one already."""
        discrepancy = discrepancy.with_context("", ObjectId.component(Component.MACHINES))
        self.violation = self.violation or discrepancy.violation(Checker.DRIVER, rule, name, seconds)

    def machines_in(self, position: Position) -> tuple[ObjectId, ...]:
        """Return the state machines with a successful call in an entry."""
        return tuple(ObjectId.machine(machine) for machine, _, _ in self.calls.get(position, ()))

    def finish(self) -> None:
        """Report a result that depends on an entry which the replay has passed without an effect."""
        for position, (name, seconds) in self.answered.items():
            if position < self._replay.machine.custom.last:
                detail = f"it sent a result that depends on the writes {position}, which never took effect"
                self.report(name, seconds, _APPLIED_FIRST, Discrepancy(detail, self.machines_in(position)))

    def _on_replayed(self, *_: object) -> None:
        rows = self._replay.machine.custom
        self.answered.pop(rows.last, None)
        if shown := self.shown.pop(rows.last, None):
            name, seconds, pending = shown
            if difference := find_difference({name: pending, REFERENCE: _dump_rows(rows.groups)}, *_ROWS):
                index = self._replay.machine.applied_index
                difference = difference.with_context(f"at entry {index}, ", ObjectId.entry(index))
                self.report(name, seconds, _EQUAL, difference)


class _Observer:
    """Observes one process. Each public method receives the method that it stands in for."""

    def __init__(
        self, checker: EvaluationChecker, name: str, node: Node, is_alive: Callable[[], bool]
    ) -> None:
        self._checker = checker
        self._name = name
        self._node = node
        self._is_alive = is_alive
        self._evaluator: Evaluator | None = None
        self._batch: Batch | None = None  # whose writes are not in an entry yet
        self._read: dict[Progress, Position] = {}  # the last entry whose writes each request has seen
        self._skipped = 0  # entries since the rows were last copied

    def _report(self, rule: str, discrepancy: Discrepancy) -> None:
        if self._is_alive():
            self._checker.report(self._name, self._checker.sim.now, rule, discrepancy)

    def before_entry(self, original: Callable[[Evaluator], object], evaluator: Evaluator) -> object:
        if evaluator is not self._evaluator:
            self._evaluator = evaluator
            _wrap(evaluator, "evaluate", self.evaluate)
            _wrap(evaluator, "take_entry", self.take_entry)
        return original(evaluator)

    def evaluate(self, original: Callable[[Batch], UserCodeJob], batch: Batch) -> UserCodeJob:
        assert self._evaluator is not None
        self._batch = batch
        self._read |= dict.fromkeys(batch.requests, self._evaluator.last)
        return original(batch)

    def take_entry(self, original: Callable[..., Writes], *arguments: int) -> Writes:
        writes = original(*arguments)
        evaluator = self._evaluator
        checker = self._checker
        batch = self._batch
        self._batch = None
        if not (evaluator and batch and self._is_alive()):
            return writes
        started = batch.requests[: batch.started]
        self._read |= dict.fromkeys(started, writes.position)
        checker.calls[writes.position] = [
            (calls.machine, calls.method, text)
            for one in started
            for calls, outcomes in zip(one.request.groups, one.outcomes, strict=False)
            for text, outcome in zip(calls.arguments, outcomes, strict=False)
            if isinstance(outcome, bytes)
        ]
        self._skipped += 1
        if sum(map(len, evaluator._rows.values())) <= self._skipped * _ROWS_PER_ENTRY:
            self._skipped = 0
            checker.shown[writes.position] = self._name, checker.sim.now, _dump_rows(evaluator._rows)
        if writes.position[1] % _DERIVED_EVERY == 0 and not evaluator.lifecycle.has_changed_schemas:
            self._compare_derived(evaluator)
        return writes

    def _compare_derived(self, evaluator: Evaluator) -> None:
        rows = evaluator._rows
        for what, own, fresh in (
            (".sessions", evaluator._sessions, Sessions(rows)),
            (".schemas", evaluator.schemas, stored_schemas(rows)),
            (".operations", evaluator.lifecycle.operations, stored_operations(rows)),
        ):
            if difference := find_difference({self._name: dump(own), "a new leader": dump(fresh)}, what):
                self._report(_EQUAL, difference)

    def finish(self, original: Callable[..., None], request: Progress, outcome: object) -> None:
        read = self._read.pop(request, None)
        if read is not None and isinstance(outcome, Response) and self._is_alive():
            applied = self._node.machine.custom.last
            if (
                self._batch
                and request in self._batch.requests
                and self._evaluator
                and self._evaluator.has_writes
            ):
                detail = "it sent a result before it had proposed the writes"
                self._report(_APPLIED_FIRST, Discrepancy(detail, _machines_of(request)))
            elif applied < read:
                detail = f"it sent a result of the writes {read} (term, number), but had applied {applied}"
                self._report(_APPLIED_FIRST, Discrepancy(detail, _machines_of(request)))
            self._checker.answered.setdefault(read, (self._name, self._checker.sim.now))
        original(request, outcome)

    def run_queries(self, original: Callable[..., UserCodeJob], *arguments: object) -> UserCodeJob:
        return self._checked_queries(original(*arguments), self._node.machine.custom.groups)

    def _checked_queries(self, job: UserCodeJob, applied: Mapping[str, Group]) -> UserCodeJob:
        outcome: Any = None
        while True:
            try:
                call = job.send(outcome)
            except StopIteration:
                return
            if any(rows and rows is not applied.get(name) for name, rows in call.scope.rows.items()):
                both = {"its input": _dump_rows(call.scope.rows), self._name: _dump_rows(applied)}
                if difference := find_difference(both, *_ROWS):
                    context = f"{call.name} reads rows that are not applied: "
                    self._report("committed read", difference.with_context(context))
            outcome = yield call


def _machines_of(progress: Progress) -> tuple[ObjectId, ...]:
    return tuple(ObjectId.machine(calls.machine) for calls in progress.request.groups)


def _wrap(target: object, method: str, wrapper: Callable[..., object]) -> None:
    setattr(target, method, partial(wrapper, getattr(target, method)))


def _dump_rows(groups: Mapping[str, Group]) -> object:
    """Omit empty groups, and the position of the last entry, which only applying writes."""
    return {name: dump(rows) for name, rows in groups.items() if rows and name != "*last"}
