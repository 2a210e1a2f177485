"""Check a whole history for linearizability: partition it, decide each partition, and explain a failure.

Partitions are independent. ``zones`` decides most of them in polynomial time. The others are pruned and
searched (``wgl``), in rounds with a growing number of steps, so that a hard partition cannot hide an invalid
one.

A failure that the search found is reduced to a minimal core. Every reduction only weakens the history, so an
invalid core proves that the whole history is invalid. The reductions are: cut at the first return that cannot
be linearized; drop reads; make a write indeterminate if its return is not needed; drop writes that no
remaining operation can observe.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final, TypeAlias

import msgspec

from tercet.sim.ddmin import ddmin
from tercet.sim.objects import ObjectId

from ..history.format import Operation
from .models import Counter, Model
from .pruning import prune
from .verdict import Budget, Limits, Verdict
from .wgl import Search, partitions, search
from .zones import decide

__all__ = ["check_linearizable", "shrink"]

_Test: TypeAlias = Callable[[list[Operation]], bool]
_FIRST_ROUND_STEPS: Final = 20_000  # for each partition
_ROUND_FACTOR: Final = 4  # a search starts over in each round, so this wastes at most a third of the steps


def check_linearizable(
    operations: Iterable[Operation], model: Model, limits: Limits | None = None, *, core: bool = True
) -> Verdict:
    """Check a history against a model.

    Args:
        operations: The whole history, in any order.
        limits: The steps and the time are shared by all partitions. Minimizing the core gets an additional
            10% of the steps.
        core: Whether to minimize the failing core of an invalid history, and to find its first violation.

    Raises:
        ValueError: The model does not support an operation.
    """
    limits = limits or Limits()
    everything = list(operations)
    for operation in everything:
        model.validate(operation)
    budget = Budget(limits)
    total = len(everything)
    undecided: dict[str, list[Operation]] = {}
    for key, part in sorted(partitions(everything).items()):
        decision = decide(part, model)
        if decision.verdict == "invalid":
            failing, valid_until = _first_contradiction(part, model) if core else (decision.core, None)
            return _invalid(everything, model, failing, _last_return(failing), valid_until)
        if decision.verdict == "unknown":
            undecided[key] = part
    key, found = _search_in_rounds(undecided, model, budget)
    if found.verdict == "invalid":
        assert found.frontier is not None
        frontier = found.frontier
        if isinstance(model, Counter):  # its pruning looks ahead, so the search stops before the wrong read
            frontier = _first_invalid_return(undecided[key], model, limits)
        cut = _cut(undecided[key], frontier, model)
        culprit = next(one for one in reversed(cut) if one.returned == frontier)
        verdict = _invalid(everything, model, shrink(cut, model, limits) if core else cut, culprit, frontier)
    elif found.verdict == "unknown":
        checked = _returned_before(everything, found.frontier)
        verdict = Verdict(
            verdict="unknown", checker=model.name, reason=found.reason, key=key, checked=checked, total=total
        )
    else:
        verdict = Verdict(verdict="valid", checker=model.name, checked=total, total=total)
    return msgspec.structs.replace(verdict, steps=budget.steps, states=budget.states)


def _search_in_rounds(parts: dict[str, list[Operation]], model: Model, budget: Budget) -> tuple[str, Search]:
    """Return the key and the result of an invalid partition, or else of an unknown one, if there is any."""
    pending = {key: prune(part, model) for key, part in parts.items()}
    result = ("", Search("valid"))
    share = _FIRST_ROUND_STEPS
    while pending:
        for key in list(pending):
            budget.pause_at = budget.steps + share if len(pending) > 1 else inf
            budget.states = 0  # the previous search has released its memory
            found = search(*pending[key], budget)
            if found.verdict == "invalid":
                return key, found
            if found.verdict == "valid":
                del pending[key]
                continue
            budget.pause_at = inf
            if budget.states > budget.limits.states:
                result = key, found
                del pending[key]
            elif (limit := budget.exceeded()) is not None:
                return key, msgspec.structs.replace(found, reason=limit)
        share *= _ROUND_FACTOR
    return result


def _first_invalid_return(part: list[Operation], model: Model, limits: Limits) -> int:
    """Return the end of the shortest prefix of an invalid partition that is shown invalid within limits."""
    returns = sorted({one.returned for one in part if one.returned is not None})
    budget = Budget(limits)

    def is_invalid(time: int) -> bool:
        budget.states = 0
        return search(*prune(_cut(part, time, model), model), budget).verdict == "invalid"

    return returns[bisect_left(returns, True, hi=len(returns) - 1, key=is_invalid)]


def _first_contradiction(part: list[Operation], model: Model) -> tuple[Sequence[Operation], int | None]:
    """Return the core of the shortest prefix that ``decide`` rejects, and its end if shorter ones pass."""
    returns = sorted({one.returned for one in part if one.returned is not None})
    first = bisect_left(
        returns, True, key=lambda time: decide(_cut(part, time, model), model).verdict == "invalid"
    )
    end = returns[first]
    is_first = decide(_cut(part, end - 1, model), model).verdict == "valid"
    # The cut has made the writes that were in flight indeterminate. Show them as they were recorded.
    recorded = {(one.process, one.invoke, one.f, one.value): one for one in part if one.invoke <= end}
    core = [
        recorded[one.process, one.invoke, one.f, one.value] if one.returned is None else one
        for one in decide(_cut(part, end, model), model).core
    ]
    return core, end if is_first else None


def _last_return(core: Sequence[Operation]) -> Operation:
    """Return the operation that completes the contradiction: the last read, or else the last to return."""
    return max(core, key=lambda one: (one.returned is not None, one.f in ("read", "get"), one.returned or 0))


def _invalid(
    everything: list[Operation],
    model: Model,
    core: Sequence[Operation],
    culprit: Operation,
    valid_until: int | None,
) -> Verdict:
    output = f" -> {culprit.result!r}" if model.observes(culprit) else ""
    argument = "" if culprit.value is None else f" {culprit.value!r}"
    where = f" on key {culprit.key!r}" if culprit.key else ""
    what = f"{culprit.f}{argument}{output}{where} of process {culprit.process}"
    return Verdict(
        verdict="invalid",
        checker=model.name,
        property="linearizability",
        reason=f"cannot linearize the {what} that returned at {culprit.returned}",
        key=culprit.key,
        objects=(ObjectId.key(culprit.key),) if culprit.key else (),
        core=tuple(core),
        checked=_returned_before(everything, valid_until),
        total=len(everything),
    )


def _returned_before(operations: Iterable[Operation], time: int | None) -> int:
    if time is None:
        return 0
    return sum(1 for o in operations if o.returned is not None and o.returned < time)


def _cut(part: Sequence[Operation], frontier: int, model: Model) -> list[Operation]:
    """Return the history through the return at ``frontier``. Writes that return later become
    indeterminate.
    """
    cut: list[Operation] = []
    for operation in part:
        if operation.invoke > frontier:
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
        budget.states = 0
        return budget.exceeded() is None and search(*prune(candidate, model), budget).verdict == "invalid"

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
