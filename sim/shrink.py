"""Minimize the fault schedule of a failing plan by delta debugging (Zeller and Hildebrandt, 2002).

Simulation is deterministic, so one run decides whether a smaller plan fails in the same way. Each pass tries
one kind of reduction, and the passes repeat until none succeeds or the budget is spent. This module works on
any plan with a schedule. Campaigns use its simpler faults in their own search.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from math import ceil
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from .common.ddmin import ddmin
from .faults.catalog import KINDS, Fault, Schedule, Trait, has_trait
from .recording.timeline import FaultEvent, TimelineEvent


class HasSchedule(Protocol):
    """A frozen struct with a ``schedule`` field."""

    @property
    def schedule(self) -> Schedule: ...


P = TypeVar("P", bound=HasSchedule)
V = TypeVar("V")
#: The measures of a failure, the most important first. The lesser tuple is the smaller failure.
Size: TypeAlias = tuple[int, ...]


def replaced(value: V, **changes: Any) -> V:
    """Return a copy of a frozen struct with changed fields."""
    changed: V = msgspec.structs.replace(value, **changes)  # type: ignore[type-var]
    return changed


class _Predicted(Exception):
    """Stops the shrinker of ``predict_candidates``."""


def predict_candidates(
    shrink: Callable[[Callable[[P], V | None]], object], failures: Sequence[V | None], count: int
) -> list[P]:
    """Return up to ``count`` plans that a shrinker tries after its current one, if none of them fails.

    Args:
        shrink: Runs a new, deterministic shrinker with a function that returns a plan's failure or None.
        failures: The values that this function has returned to the real shrinker so far.
    """
    plans: list[P] = []

    def replay(plan: P) -> V | None:
        position = len(plans)
        if position > len(failures) + count:
            raise _Predicted
        plans.append(plan)
        return failures[position] if position < len(failures) else None

    with suppress(_Predicted):
        shrink(replay)
    return plans[len(failures) + 1 :]


def shrink_schedule(plan: P, fails: Callable[[P], bool], *, runs: int = 200) -> None:
    """Call ``fails`` with ever smaller schedules of a failing plan, at most ``runs`` times."""
    tried = {plan.schedule}

    def attempt(faults: Sequence[Fault], _removed: Sequence[Fault] = ()) -> Schedule | None:
        """Adopt and return a new schedule that fails, as ``ddmin`` expects."""
        nonlocal plan
        schedule = tuple(faults)
        if schedule in tried or len(tried) > runs:
            return None
        tried.add(schedule)
        candidate = replaced(plan, schedule=schedule)
        if not fails(candidate):
            return None
        plan = candidate
        return schedule

    attempt(())  # ``ddmin`` would reach the empty schedule only after several runs
    before = None
    while before != plan:
        before = plan
        ddmin(plan.schedule, attempt)
        while any(attempt(simpler.schedule) for simpler in simpler_faults(plan)):
            pass


def with_fault_replaced(plan: P, old: Fault, new: Fault) -> P:
    """Return the plan with ``new`` instead of the first fault that equals ``old``, sorted by time."""
    faults = list(plan.schedule)
    faults[faults.index(old)] = new
    return replaced(plan, schedule=tuple(sorted(faults, key=msgspec.structs.astuple)))


def fault_complexity(plan: HasSchedule) -> int:
    """Return a measure that falls whenever a fault gets a simpler kind or loses its trigger."""
    faults = plan.schedule
    triggered = [fault for fault in faults if fault.event]
    return sum(_kind_complexity(fault.kind) for fault in faults) + len(triggered)


def _kind_complexity(kind: str) -> int:
    return max((1 + _kind_complexity(simpler) for simpler in _kinds_simpler_than(kind)), default=0)


def _kinds_simpler_than(kind: str) -> tuple[str, ...]:
    return KINDS[kind].simpler if kind in KINDS else ()  # a preemption has no record


class ObservedFaults(msgspec.Struct, frozen=True):
    """When the faults of a run took effect.

    Attributes:
        timeline: The events of the run. Those that are not faults are ignored.
        began_seconds: The time in the timeline from which the times of the schedule count.
        played: The schedule to which the positions in the timeline refer.
    """

    timeline: Sequence[TimelineEvent] = ()
    began_seconds: float = 0.0
    played: Schedule = ()

    def active(self, schedule: Schedule, begin: float, end: float) -> Schedule:
        """Return the faults that were in effect at some time in an interval of the timeline, in seconds."""
        events = (event for event in self.timeline if isinstance(event, FaultEvent))
        fired = [
            self.played[event.position]
            for event in events
            if event.position is not None and event.at <= end and (event.end is None or event.end >= begin)
        ]
        # Of two equal faults, only one may have fired.
        return tuple(
            fault
            for index, fault in enumerate(schedule)
            if schedule[:index].count(fault) < fired.count(fault)
        )

    def as_timed(self, fault: Fault) -> Fault | None:
        """Return the fault without a trigger, for the time in which it acted. None if it did not fire."""
        for event in self.timeline:
            if not isinstance(event, FaultEvent) or event.fault != fault.kind:
                continue
            # Round up to whole ms, so that the fault does not start before its trigger did. The inner
            # rounding removes the error of the floats.
            at = ceil(round((event.at - self.began_seconds) * 1000, 3))
            if at < fault.at:  # it belongs to an earlier fault of the same kind
                continue
            duration = fault.duration
            if duration and event.end is not None:
                duration = max(1, round((event.end - event.at) * 1000))
            targets = event.targets if fault.targets else ()
            return Fault(at, fault.kind, duration, targets, fault.amount)
        return None


def timed_faults(plan: P, observed: ObservedFaults) -> Iterator[P]:
    """Replace one trigger that counts several events with the time at which it has fired."""
    for fault in plan.schedule:
        if fault.count > 1:
            timed = observed.as_timed(fault)
            if timed is not None:
                yield with_fault_replaced(plan, fault, timed)


def simpler_kinds(
    plan: P, observed: ObservedFaults, hosts: Sequence[str], kinds: Container[str]
) -> Iterator[P]:
    """Give one fault a simpler kind.

    Args:
        observed: Of the run of ``plan``.
        hosts: Those that a new fault may affect.
        kinds: Those that a new fault may have.
    """
    for fault in plan.schedule:
        template = fault
        if has_trait(fault, Trait.ARMED):  # it has acted later than it started
            template = observed.as_timed(fault) or fault
        for kind in _kinds_simpler_than(fault.kind):
            if kind in kinds:
                for targets in _targets_for(kind, template, hosts):
                    simpler = replaced(template, kind=kind, targets=targets, amount=0)
                    yield with_fault_replaced(plan, fault, simpler)


def _targets_for(kind: str, fault: Fault, hosts: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the targets with which a fault of ``kind`` does a part of what ``fault`` does.

    For example, "kill" can hit each host of "power-cut-all", and "cut-link" each link of an isolated host.
    """
    affected: Sequence[str] = fault.targets
    if not affected or has_trait(fault, Trait.SPARES_TARGET):
        affected = [name for name in hosts if name not in fault.targets]
        affected = sorted(affected, key=lambda name: name != fault.host)  # the host of the trigger first
    if KINDS[kind].targets == "one":
        return [(name,) for name in affected]
    peers = [name for name in hosts if name not in fault.targets]
    links: list[tuple[str, ...]] = [(name, peer) for name in affected for peer in peers if peer != name]
    if has_trait(fault, Trait.INBOUND):
        return [(peer, name) for name, peer in links]
    return links


def simpler_faults(plan: P) -> Iterator[P]:
    """Make one fault weaker or shorter, or round its start time."""
    for fault in plan.schedule:
        is_preemption = fault.kind not in KINDS
        variants = _weaker_preemptions(fault) if is_preemption else _weaker_faults(fault)
        for weaker in variants:
            yield with_fault_replaced(plan, fault, weaker)


def _weaker_preemptions(fault: Fault) -> Iterator[Fault]:
    """Yield a preemption without any delay and, for a stall, one that lasts half as long."""
    if fault.amount or fault.duration:
        yield replaced(fault, kind="preempt", amount=0, duration=0)

    is_stall = fault.kind != "preempt"
    half_ms = fault.amount // 1000 // 2  # the amount is in µs, but a stall lasts whole ms
    if is_stall and half_ms > 0:
        yield replaced(fault, amount=half_ms * 1000)


def _weaker_faults(fault: Fault) -> Iterator[Fault]:
    """Yield variants of a fault with a shorter duration, an amount closer to 0, or a rounder start time."""
    kind = KINDS[fault.kind]
    shortest = kind.durations[0]
    for duration in (shortest, fault.duration // 2):
        if shortest <= duration < fault.duration:
            yield replaced(fault, duration=duration)

    low, high = kind.amounts
    weakest = max(low, min(high, 0))  # the valid amount that is closest to 0
    halfway = (fault.amount + weakest) // 2
    for amount in (weakest, halfway):
        if abs(amount) < abs(fault.amount):
            yield replaced(fault, amount=amount)

    # Round down to a whole second. The start times are in ms.
    if fault.at % 1000:
        yield replaced(fault, at=fault.at // 1000 * 1000)
