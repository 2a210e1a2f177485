"""Simplify a partition before the search, without changing its verdict.

The search is exponential in the number of indeterminate writes and of distinct states. Most of both make no
difference, because no operation observes them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, cast

from msgspec.structs import replace

from ..history.format import Operation, Term
from .models import (
    IMPOSSIBLE,
    Counter,
    Impossible,
    KeyValue,
    Model,
    Register,
    State,
    cas_pair,
    register_state,
)

__all__ = ["prune"]

#: Replaces every value that no operation observes. No EDN text or boolean has this form.
_UNOBSERVED: Final = Term("<an unobserved value>")


def prune(operations: Sequence[Operation], model: Model) -> tuple[Sequence[Operation], Model]:
    """Return a partition and a model that are linearizable exactly if the given ones are."""
    if isinstance(model, Register):
        return _prune_register(operations), model
    if isinstance(model, KeyValue):
        return _prune_strings(operations)
    if isinstance(model, Counter) and all(cast("int", one.value or 0) >= 0 for one in operations):
        return operations, _GrowingCounter(operations, model)
    return operations, model


def _prune_register(operations: Sequence[Operation]) -> list[Operation]:
    observed = {register_state(one.result) for one in operations if one.f == "read" and one.outcome == "ok"}
    swaps = [one for one in operations if one.f == "cas"]
    if any(one.outcome == "ok" and one.result is False for one in swaps):
        # Any write can be the reason why a cas failed. Unobserved ones are interchangeable, though, and the
        # search tries only the earliest of equal indeterminate operations.
        observed.update(cas_pair(one)[0] for one in swaps)
        return [one if _written(one) in observed else _anonymous(one) for one in operations]
    observed.update(cas_pair(one)[0] for one in swaps if one.outcome == "ok")
    expected_by: dict[State, list[State]] = {}
    for expected, new in (cas_pair(one) for one in swaps if one.outcome == "info"):
        expected_by.setdefault(new, []).append(expected)
    pending = list(observed)
    while pending:  # an indeterminate cas whose value was observed may have observed its expected value
        more = expected_by.pop(pending.pop(), [])
        observed.update(more)
        pending += more
    return [
        one if _written(one) in observed else _anonymous(one)
        for one in operations
        if one.outcome == "ok" or _written(one) in observed
    ]


def _written(operation: Operation) -> State:
    return cas_pair(operation)[1] if operation.f == "cas" else register_state(operation.value)


def _anonymous(operation: Operation) -> Operation:
    if operation.f == "cas":
        return replace(operation, value=(cas_pair(operation)[0], _UNOBSERVED))
    return replace(operation, value=_UNOBSERVED) if operation.f == "write" else operation


def _prune_strings(operations: Sequence[Operation]) -> tuple[list[Operation], Model]:
    model = _ObservedStrings(operations)
    text = "\n".join(model.results)

    def matters(write: Operation) -> bool:
        return model.is_prefix(str(write.value)) if write.f == "put" else str(write.value) in text

    return [one for one in operations if one.outcome == "ok" or (one.f != "get" and matters(one))], model


class _ObservedStrings(KeyValue):
    """Merges the strings that no get result starts with. Only a put leads from them to an observed one."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.results = sorted({str(o.result or "") for o in operations if o.f == "get" and o.outcome == "ok"})

    def is_prefix(self, text: str) -> bool:
        position = bisect_left(self.results, text)
        return position < len(self.results) and self.results[position].startswith(text)

    def step(self, state: State, operation: Operation) -> State | Impossible:
        if state is _UNOBSERVED and operation.f == "append":
            return state
        after = super().step(state, operation)
        return _UNOBSERVED if isinstance(after, str) and not self.is_prefix(after) else after


class _GrowingCounter(Counter):
    """A counter that never decreases, so no add may pass the lowest result of the remaining reads.

    A state is the value and the number of linearized reads.
    """

    def __init__(self, operations: Sequence[Operation], model: Counter) -> None:
        super().__init__(cast("int", model.initial()))
        reads = (one for one in operations if one.f == "read" and one.outcome == "ok")
        self._results = sorted(cast("int", one.result or 0) for one in reads)

    def initial(self) -> State:
        return self._initial, 0

    def step(self, state: State, operation: Operation) -> State | Impossible:
        value, reads = cast("tuple[int, int]", state)
        if operation.f == "read":
            return (value, reads + 1) if (operation.result or 0) == value else IMPOSSIBLE
        value += cast("int", operation.value)
        return IMPOSSIBLE if reads < len(self._results) and value > self._results[reads] else (value, reads)
