"""Minimize a failing schedule by delta debugging, first on the list of faults and then on each fault.

Simulation is deterministic, so one run decides whether a smaller schedule fails in the same way. The shrinker
removes groups of faults, then single faults. It also reduces durations and amounts, rounds start times, and
ends the run soon after the last fault.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

import msgspec

from tercet.sim.ddmin import ddmin
from tercet.sim.faults.catalog import KINDS, Fault, Schedule

from .plan import Plan

__all__ = ["HasSchedule", "Shrunk", "shrink_plan", "shrink_schedule"]


class HasSchedule(Protocol):
    """A frozen struct with a ``schedule`` field."""

    @property
    def schedule(self) -> Schedule | None: ...


P = TypeVar("P", bound=HasSchedule)
V = TypeVar("V")
Fails: TypeAlias = Callable[[P], bool]
Moves: TypeAlias = Callable[[P], Iterator[P]]


def _with(value: V, **changes: Any) -> V:
    changed: V = msgspec.structs.replace(value, **changes)  # type: ignore[type-var]
    return changed


class Shrunk(msgspec.Struct, Generic[P], frozen=True):
    """The smallest failing plan that was found, and the number of runs used."""

    plan: P
    runs: int


class _Oracle(Generic[P]):
    """A memoized failure predicate with a run budget."""

    def __init__(self, fails: Fails[P], limit: int) -> None:
        self.fails, self.limit, self.runs = fails, limit, 0
        self._known: dict[bytes, bool] = {}

    def __call__(self, plan: P) -> bool:
        key = msgspec.json.encode(plan)
        if key not in self._known:
            if self.runs >= self.limit:
                return False
            self.runs += 1
            self._known[key] = self.fails(plan)
        return self._known[key]


def shrink_plan(
    plan: Plan, fails: Fails[Plan], *, runs: int = 200, progress: Callable[[Plan], None] | None = None
) -> Shrunk[Plan]:
    """Shrink a failing plan's schedule, knobs, duration and number of clients.

    The schedule must be resolved (not None).

    Args:
        fails: Runs a plan and returns whether it fails in the same way.
        runs: Maximum number of runs, >= 1.
        progress: Called with each smaller plan.
    """
    return _shrink(plan, fails, (_default_knobs, _shorter, _fewer_clients, _simpler), runs, progress)


def shrink_schedule(plan: P, fails: Fails[P], *, runs: int = 200) -> Shrunk[P]:
    """Shrink only the schedule of a failing plan. See ``shrink_plan``."""
    return _shrink(plan, fails, (_simpler,), runs, None)


def _shrink(
    plan: P, fails: Fails[P], moves: tuple[Moves[P], ...], runs: int, progress: Callable[[P], None] | None
) -> Shrunk[P]:
    if plan.schedule is None:
        raise ValueError("need a plan with a resolved schedule")
    oracle = _Oracle(fails, runs)
    while True:
        smaller = _round(plan, oracle, moves, progress)
        if smaller == plan or oracle.runs >= runs:
            return Shrunk(smaller, oracle.runs)
        plan = smaller


def _round(
    plan: P, oracle: _Oracle[P], moves: tuple[Moves[P], ...], progress: Callable[[P], None] | None
) -> P:
    plan = _fewer_faults(plan, oracle, progress)
    for candidates in moves:
        changed = True
        while changed:
            changed = False
            for candidate in candidates(plan):
                if oracle(candidate):
                    plan, changed = candidate, True
                    if progress is not None:
                        progress(plan)
                    break
    return plan


def _faults(plan: HasSchedule) -> Schedule:
    return plan.schedule or ()


def _fewer_faults(plan: P, oracle: _Oracle[P], progress: Callable[[P], None] | None) -> P:
    """Remove groups of faults, starting with halves."""
    if oracle(_with(plan, schedule=())):
        return _with(plan, schedule=())

    def attempt(rest: list[Fault], _: list[Fault]) -> list[Fault] | None:
        candidate = _with(plan, schedule=tuple(rest))
        if not oracle(candidate):
            return None
        if progress is not None:
            progress(candidate)
        return rest

    return _with(plan, schedule=tuple(ddmin(_faults(plan), attempt)))


def _shorter(plan: Plan) -> Iterator[Plan]:
    """End the run soon after the last fault."""
    end = max((fault.at + fault.duration for fault in _faults(plan)), default=0) / 1000
    for seconds in (end + 1, end + 3, (plan.seconds + end) / 2):
        seconds = float(round(max(seconds, 1.0)))
        if seconds < plan.seconds:
            yield _with(plan, seconds=seconds)


def _default_knobs(plan: Plan) -> Iterator[Plan]:
    """Reset knobs to their production values: all of them, then halves, down to one at a time."""
    names = list(plan.knobs or ())
    step = len(names)
    while step:
        for start in range(0, len(names), step):
            left = names[:start] + names[start + step :]
            yield _with(plan, knobs={name: (plan.knobs or {})[name] for name in left})
        step //= 2


def _fewer_clients(plan: Plan) -> Iterator[Plan]:
    for clients in range(1, plan.clients):
        yield _with(plan, clients=clients)


def _simpler(plan: P) -> Iterator[P]:
    """Make one fault weaker or shorter, or round its start time."""
    faults = _faults(plan)
    for position, fault in enumerate(faults):
        for weaker in _weaker(fault):
            changed = (*faults[:position], weaker, *faults[position + 1 :])
            yield _with(plan, schedule=tuple(sorted(changed)))


def _weaker(fault: Fault) -> Iterator[Fault]:
    kind = KINDS[fault.kind]
    if kind.durations[0] < fault.duration:
        for duration in (kind.durations[0], fault.duration // 2):
            if kind.durations[0] <= duration < fault.duration:
                yield _with(fault, duration=duration)
    low, high = kind.amounts
    middle = max(low, min(high, 0))
    for amount in (middle, (fault.amount + middle) // 2):
        if abs(amount) < abs(fault.amount):
            yield _with(fault, amount=amount)
    for unit in (1000, 100):
        if fault.at % unit:
            yield _with(fault, at=fault.at // unit * unit)
            break
