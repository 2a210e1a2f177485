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

from tercet.sim.common.ddmin import ddmin
from tercet.sim.common.objects import ObjectId

from ..history.format import Operation
from .models import Counter, Model
from .pruning import prune
from .verdict import Budget, Limits, Verdict
from .wgl import Search, partitions, search
from .zones import Decision, decide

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
    all_operations = list(operations)
    for operation in all_operations:
        model.validate(operation)
    budget = Budget(limits)
    total = len(all_operations)
    undecided: dict[str, list[Operation]] = {}
    for key, partition in sorted(partitions(all_operations).items()):
        decision = decide(partition, model)
        if decision.verdict == "invalid":
            failing = decision.core
            valid_until = None
            if core:
                failing, valid_until = _first_contradiction(partition, model)
            return _invalid(all_operations, model, failing, _culprit_of(failing), valid_until)
        if decision.verdict == "unknown":
            undecided[key] = partition
    key, result = _search_in_rounds(undecided, model, budget)
    if result.verdict == "invalid":
        assert result.frontier is not None
        verdict = _explain_failed_search(
            all_operations, undecided[key], result.frontier, model, limits, minimize=core
        )
    elif result.verdict == "unknown":
        checked = _returned_before(all_operations, result.frontier)
        verdict = Verdict(
            verdict="unknown", checker=model.name, reason=result.reason, key=key, checked=checked, total=total
        )
    else:
        verdict = Verdict(verdict="valid", checker=model.name, checked=total, total=total)
    return msgspec.structs.replace(verdict, steps=budget.steps, states=budget.states)


def _explain_failed_search(
    all_operations: list[Operation],
    partition: list[Operation],
    frontier: int,
    model: Model,
    limits: Limits,
    *,
    minimize: bool,
) -> Verdict:
    """Return the verdict for a partition whose search could not get past the return at ``frontier``."""
    if isinstance(model, Counter):  # its pruning looks ahead, so the search stops before the wrong read
        frontier = _first_invalid_return(partition, model, limits)
    prefix = _prefix_through(partition, frontier, model)
    culprit = next(call for call in reversed(prefix) if call.returned == frontier)
    core = tuple(shrink(prefix, model, limits) if minimize else prefix)
    return _invalid(all_operations, model, core, culprit, valid_until=frontier)


def _search_in_rounds(parts: dict[str, list[Operation]], model: Model, budget: Budget) -> tuple[str, Search]:
    """Search all partitions in rounds, with more steps for each partition in every round.

    Returns:
        The key and the result of the first invalid partition, or else of one that reached a limit. If all
        partitions are valid, the key is "".
    """
    pending = {key: prune(part, model) for key, part in parts.items()}
    final_result = ("", Search("valid"))
    round_steps = _FIRST_ROUND_STEPS
    while pending:
        for key, (operations, pruned_model) in list(pending.items()):
            # The last partition has no other one to yield to, so its search is never paused.
            budget.pause_at = budget.steps + round_steps if len(pending) > 1 else inf
            budget.states = 0  # the previous search has released its memory
            result = search(operations, pruned_model, budget)
            if result.verdict == "invalid":
                return key, result
            if result.verdict == "valid":
                del pending[key]
                continue
            # The result is unknown. Unless a real limit is the cause, the next round searches again.
            budget.pause_at = inf
            if budget.states > budget.limits.states:  # give up on this partition; another may be invalid
                final_result = key, result
                del pending[key]
            elif (limit := budget.exceeded()) is not None:
                return key, msgspec.structs.replace(result, reason=limit)
        round_steps *= _ROUND_FACTOR
    return final_result


def _return_times(operations: Iterable[Operation]) -> list[int]:
    return sorted({operation.returned for operation in operations if operation.returned is not None})


def _first_invalid_return(part: list[Operation], model: Model, limits: Limits) -> int:
    """Bisect the returns of an invalid partition, and return the time of the first that makes it invalid.

    A prefix whose search reaches a limit counts as valid.
    """
    returns = _return_times(part)
    budget = Budget(limits)

    def is_invalid(time: int) -> bool:
        budget.states = 0
        return search(*prune(_prefix_through(part, time, model), model), budget).verdict == "invalid"

    # The whole partition is known to be invalid, so the last return needs no search.
    first = bisect_left(returns, True, hi=len(returns) - 1, key=is_invalid)
    return returns[first]


def _first_contradiction(part: list[Operation], model: Model) -> tuple[tuple[Operation, ...], int | None]:
    """Find the shortest prefix of an invalid partition that ``decide`` rejects.

    Returns:
        Its core, and the time at which it ends. The time is None unless the shorter prefix is proved valid.
    """

    def decide_until(time: int) -> Decision:
        return decide(_prefix_through(part, time, model), model)

    def identity(operation: Operation) -> tuple[object, ...]:
        return operation.process, operation.invoke, operation.f, operation.value

    returns = _return_times(part)
    first = bisect_left(returns, True, key=lambda time: decide_until(time).verdict == "invalid")
    end = returns[first]
    is_valid_before = decide_until(end - 1).verdict == "valid"
    # The prefix has made the writes that were in flight indeterminate. Show them as they were recorded.
    recorded = {identity(call): call for call in part if call.invoke <= end}
    core = tuple(
        recorded[identity(call)] if call.returned is None else call for call in decide_until(end).core
    )
    return core, end if is_valid_before else None


def _culprit_of(core: Sequence[Operation]) -> Operation:
    """Return the operation that completes the contradiction: the last read, or else the last to return."""
    return max(
        core, key=lambda call: (call.returned is not None, call.f in ("read", "get"), call.returned or 0)
    )


def _invalid(
    all_operations: list[Operation],
    model: Model,
    core: Sequence[Operation],
    culprit: Operation,
    valid_until: int | None,
) -> Verdict:
    """Return a verdict that blames ``culprit``. The history is valid before ``valid_until``, if not None."""
    output = f" -> {culprit.result!r}" if model.is_read_only(culprit) else ""
    argument = "" if culprit.value is None else f" {culprit.value!r}"
    where = f" on key {culprit.key!r}" if culprit.key else ""
    description = f"{culprit.f}{argument}{output}{where} of process {culprit.process}"
    return Verdict(
        verdict="invalid",
        checker=model.name,
        property="linearizability",
        reason=f"cannot linearize the {description} that returned at {culprit.returned}",
        key=culprit.key,
        process=culprit.process,
        objects=(ObjectId.key(culprit.key),) if culprit.key else (),
        core=tuple(core),
        checked=_returned_before(all_operations, valid_until),
        total=len(all_operations),
    )


def _returned_before(operations: Iterable[Operation], time: int | None) -> int:
    """Return how many operations returned before ``time``, or 0 if that is None."""
    if time is None:
        return 0
    return sum(1 for call in operations if call.returned is not None and call.returned < time)


def _prefix_through(part: Sequence[Operation], frontier: int, model: Model) -> list[Operation]:
    """Return the history through the return at ``frontier``.

    Of the operations in flight at that time, reads are dropped and writes become indeterminate.
    """
    cut: list[Operation] = []
    for operation in part:
        if operation.invoke > frontier:
            continue
        if operation.returned is None or operation.returned > frontier:
            if not model.is_read_only(operation):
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

    current = _drop_operations(list(failing), model, still_invalid)
    while budget.exceeded() is None:
        smaller = _drop_returns(current, model, still_invalid)
        smaller = _drop_operations(smaller, model, still_invalid)
        if smaller == current:
            break
        current = smaller
    return sorted(current, key=lambda operation: operation.invoke)


def _drop_operations(current: list[Operation], model: Model, still_invalid: _Test) -> list[Operation]:
    """Drop as many reads and unobserved writes as possible."""

    def attempt(rest: list[Operation], removed: list[Operation]) -> list[Operation] | None:
        removable = all(model.is_read_only(call) or model.is_unobserved(call, rest) for call in removed)
        return rest if removable and still_invalid(rest) else None

    return ddmin(current, attempt)


def _drop_returns(current: list[Operation], model: Model, still_invalid: _Test) -> list[Operation]:
    """Make every write indeterminate whose return is not needed for the contradiction."""
    for position, operation in enumerate(current):
        if operation.returned is None or model.is_read_only(operation):
            continue
        trial = list(current)
        trial[position] = _as_indeterminate(operation)
        if still_invalid(trial):
            current = trial
    return current
