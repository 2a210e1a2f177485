"""Check a whole history for linearizability: partition it, search each partition, and explain a failure.

Partitions are independent and are searched separately. An invalid one is reduced to a minimal failing core.
Every reduction only weakens the history, so an invalid core proves that the whole history is invalid. The
reductions are: cut at the first return that cannot be linearized; drop reads; make a write indeterminate if
its return is not needed; drop writes that no remaining operation can observe.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

import msgspec

from tercet.sim.ddmin import ddmin

from ..history.format import Operation
from .models import Model
from .verdict import Budget, Limits, Verdict
from .wgl import partitions, search

__all__ = ["check_linearizable", "shrink"]

_Test: TypeAlias = Callable[[list[Operation]], bool]


def check_linearizable(
    operations: Iterable[Operation], model: Model, limits: Limits | None = None, *, core: bool = True
) -> Verdict:
    """Check a history against a model.

    Args:
        operations: The whole history, in any order.
        limits: Shared by all partitions. Minimizing the core gets an additional 10% of the steps.
        core: Whether to minimize the failing core of an invalid history.

    Raises:
        ValueError: The model does not support an operation.
    """
    limits = limits or Limits()
    everything = list(operations)
    for operation in everything:
        model.validate(operation)
    budget = Budget(limits)
    unknown: Verdict | None = None
    for key, part in sorted(partitions(everything).items()):
        found = search(part, model, budget)
        if found.verdict == "valid":
            continue
        checked = _returned_before(everything, found.frontier)
        if found.verdict == "unknown":
            unknown = unknown or Verdict(
                verdict="unknown",
                checker=model.name,
                reason=found.reason,
                key=key,
                checked=checked,
                total=len(everything),
                steps=budget.steps,
                states=budget.states,
            )
            break
        assert found.frontier is not None
        failing: Sequence[Operation] = _cut(part, found.frontier, model)
        if core:
            failing = shrink(failing, model, limits)
        return Verdict(
            verdict="invalid",
            checker=model.name,
            property="linearizability",
            reason=_reason(part, found.frontier, model, key),
            key=key,
            core=tuple(failing),
            checked=checked,
            total=len(everything),
            steps=budget.steps,
            states=budget.states,
        )
    return unknown or Verdict(
        verdict="valid",
        checker=model.name,
        checked=len(everything),
        total=len(everything),
        steps=budget.steps,
        states=budget.states,
    )


def _returned_before(operations: Iterable[Operation], time: int | None) -> int:
    if time is None:
        return 0
    return sum(1 for o in operations if o.returned is not None and o.returned < time)


def _reason(part: Sequence[Operation], frontier: int, model: Model, key: str) -> str:
    last = next(o for o in part if o.returned == frontier)
    output = f" -> {last.result!r}" if model.observes(last) else ""
    argument = "" if last.value is None else f" {last.value!r}"
    where = f" on key {key!r}" if key else ""
    what = f"{last.f}{argument}{output}{where} of process {last.process}"
    return f"cannot linearize the {what} that returned at {frontier}"


def _cut(part: Sequence[Operation], frontier: int, model: Model) -> list[Operation]:
    """Return the history through the return at ``frontier``. Writes that return later become
    indeterminate.
    """
    cut: list[Operation] = []
    for operation in part:
        if operation.invoke >= frontier:
            continue
        if operation.returned is None or operation.returned > frontier:
            if not model.observes(operation):
                cut.append(_as_indeterminate(operation))
        else:
            cut.append(operation)
    return cut


def _as_indeterminate(operation: Operation) -> Operation:
    return msgspec.structs.replace(operation, returned=None, outcome="info", result=None)


def shrink(failing: Sequence[Operation], model: Model, limits: Limits | None = None) -> list[Operation]:
    """Return a minimal invalid sub-history of one invalid partition.

    Uses at most 10% of the step limit, and returns the smallest history found so far when that runs out.
    """
    limits = limits or Limits()
    budget = Budget(msgspec.structs.replace(limits, steps=max(limits.steps // 10, 1), seconds=limits.seconds))

    def still_invalid(candidate: list[Operation]) -> bool:
        return budget.exceeded() is None and search(candidate, model, budget).verdict == "invalid"

    current = _without(list(failing), model, still_invalid)
    while budget.exceeded() is None:
        smaller = _loosened(current, model, still_invalid)
        smaller = _without(smaller, model, still_invalid)
        if smaller == current:
            break
        current = smaller
    return sorted(current, key=lambda o: o.invoke)


def _without(current: list[Operation], model: Model, still_invalid: _Test) -> list[Operation]:
    """Drop as many reads and unobserved writes as possible."""

    def attempt(rest: list[Operation], removed: list[Operation]) -> list[Operation] | None:
        removable = all(model.observes(o) or model.unseen(o, rest) for o in removed)
        return rest if removable and still_invalid(rest) else None

    return ddmin(current, attempt)


def _loosened(current: list[Operation], model: Model, still_invalid: _Test) -> list[Operation]:
    """Make every write indeterminate whose return is not needed for the contradiction."""
    for position, operation in enumerate(current):
        if operation.returned is None or model.observes(operation):
            continue
        trial = list(current)
        trial[position] = _as_indeterminate(operation)
        if still_invalid(trial):
            current = trial
    return current
