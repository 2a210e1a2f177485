"""Minimize the fault schedule of a failing plan by delta debugging (Zeller and Hildebrandt, 2002).

Simulation is deterministic, so one run decides whether a smaller plan fails in the same way. Each pass tries
one kind of reduction, and the passes repeat until none succeeds or the budget is spent. This module works on
any plan with a schedule. Campaigns add the passes for workloads and knobs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

import msgspec

from .ddmin import ddmin
from .faults.catalog import KINDS, Fault, Schedule

__all__ = ["HasSchedule", "Shrinker", "Shrunk", "faults_of", "replaced", "shrink_schedule", "simpler_faults"]


class HasSchedule(Protocol):
    """A frozen struct with a ``schedule`` field."""

    @property
    def schedule(self) -> Schedule | None: ...


P = TypeVar("P", bound=HasSchedule)
V = TypeVar("V")
R = TypeVar("R")  # what a failing run reveals
Moves: TypeAlias = Callable[[P], Iterator[P]]


def replaced(value: V, **changes: Any) -> V:
    """Return a copy of a frozen struct with changed fields."""
    changed: V = msgspec.structs.replace(value, **changes)  # type: ignore[type-var]
    return changed


class Shrunk(msgspec.Struct, Generic[P, R], frozen=True):
    """The smallest failing plan that was found. Unless ``is_complete``, a limit ended the search."""

    plan: P
    runs: int
    is_complete: bool
    reproduction: R


class _BudgetSpent(Exception):
    """The limit on runs or time has been reached."""


class Shrinker(Generic[P, R]):
    """The smallest failing plan so far, and the passes that apply to any plan with a schedule.

    ``fails`` runs a plan. It returns False if the plan passes, and otherwise what the run revealed, or True,
    which stands for ``unknown``.
    """

    def __init__(
        self, plan: P, fails: Callable[[P], R | bool], unknown: R, runs: int, seconds: float = inf
    ) -> None:
        if plan.schedule is None:
            raise ValueError("need a plan with a resolved schedule")
        self.plan, self.reproduction, self._unknown = plan, unknown, unknown
        self.progress: Callable[[int, R], None] = lambda runs, smallest: None
        #: Repairs each candidate, for example by removing the faults of a host that it no longer has.
        self.normalize: Callable[[P], P] = lambda candidate: candidate
        self._fails, self._runs, self._limit = fails, 0, runs
        self._deadline = time.monotonic() + seconds
        self._rejected: set[bytes] = set()

    def run(self, one_round: Callable[[], None]) -> Shrunk[P, R]:
        """Repeat ``one_round`` until it changes nothing or the budget is spent."""
        with suppress(_BudgetSpent):
            before = None
            while before != self.plan:
                before = self.plan
                one_round()
            return Shrunk(self.plan, self._runs, True, self.reproduction)
        return Shrunk(self.plan, self._runs, False, self.reproduction)

    def attempt(self, candidate: P, accept: Callable[[R], bool] = lambda reproduction: True) -> bool:
        """Adopt the candidate if it fails and ``accept`` agrees, and return whether it was adopted."""
        candidate = self.normalize(candidate)
        key = msgspec.json.encode(candidate)
        if key in self._rejected or candidate == self.plan:
            return False
        if self._runs >= self._limit or time.monotonic() >= self._deadline:
            raise _BudgetSpent
        self.progress(self._runs, self.reproduction)
        self._runs += 1
        found = self._fails(candidate)
        reproduction = self._unknown if isinstance(found, bool) else found
        if not found or not accept(reproduction):
            self._rejected.add(key)
            return False
        self.plan, self.reproduction = candidate, reproduction
        return True

    def apply(self, *passes: Moves[P]) -> None:
        """Repeat each pass until none of its candidates fails."""
        for candidates in passes:
            while any(map(self.attempt, candidates(self.plan))):
                pass

    def remove_faults(self) -> None:
        """Remove all faults, or else groups of them, starting with halves."""

        def attempt(rest: list[Fault], _: list[Fault]) -> list[Fault] | None:
            return rest if self.attempt(replaced(self.plan, schedule=tuple(rest))) else None

        attempt([], [])
        ddmin(faults_of(self.plan), attempt)


def shrink_schedule(plan: P, fails: Callable[[P], bool], *, runs: int = 200) -> Shrunk[P, None]:
    """Shrink only the schedule of a failing plan, with at most ``runs`` calls of ``fails``."""
    shrinker = Shrinker[P, None](plan, fails, None, runs)

    def one_round() -> None:
        shrinker.remove_faults()
        shrinker.apply(simpler_faults)

    return shrinker.run(one_round)


def faults_of(plan: HasSchedule) -> Schedule:
    """Return the plan's faults."""
    return plan.schedule or ()


def simpler_faults(plan: P) -> Iterator[P]:
    """Make one fault weaker or shorter, or round its start time."""
    faults = faults_of(plan)
    for position, fault in enumerate(faults):
        for weaker in _weaker(fault):
            changed = (*faults[:position], weaker, *faults[position + 1 :])
            yield replaced(plan, schedule=tuple(sorted(changed, key=msgspec.structs.astuple)))


def _weaker(fault: Fault) -> Iterator[Fault]:
    if fault.kind not in KINDS:  # a preemption
        if fault.amount or fault.duration:
            yield replaced(fault, kind="preempt", amount=0, duration=0)
        if fault.kind != "preempt" and fault.amount >= 2000:  # a stall, which lasts whole ms
            yield replaced(fault, amount=fault.amount // 2000 * 1000)
        return
    kind = KINDS[fault.kind]
    if kind.durations[0] < fault.duration:
        for duration in (kind.durations[0], fault.duration // 2):
            if kind.durations[0] <= duration < fault.duration:
                yield replaced(fault, duration=duration)
    low, high = kind.amounts
    middle = max(low, min(high, 0))
    for amount in (middle, (fault.amount + middle) // 2):
        if abs(amount) < abs(fault.amount):
            yield replaced(fault, amount=amount)
    for unit in (1000, 100):
        if fault.at % unit:
            yield replaced(fault, at=fault.at // unit * unit)
            break
