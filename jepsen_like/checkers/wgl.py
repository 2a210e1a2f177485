"""The Wing-Gong-Lowe linearizability search: find one order of the operations that explains every result.

The calls and returns of a partition form a linked list in time order. An operation may be linearized next if
its call precedes the first remaining return. Linearizing it lifts both entries out of the list, and
backtracking restores them. Configurations (the set of linearized operations and the resulting state) are
cached, so none is searched twice.

There are 4 optimizations:

- The linearized set is a bit mask over a window that starts at the first remaining operation, so its size
  depends on the concurrency, not on the length of the history.
- Operations with the same input and output share a row of a transition table over numbered states, so the
  model runs once per (kind, state).
- A read that matches the state is linearized immediately and never reconsidered: any order that explains the
  rest also works with the read first.
- Indeterminate operations are kept outside the list. They are tried last, only if they change the state, and
  only the earliest of equal ones. A configuration that has used a superset of those of a cached one is
  dominated and dropped.

Sources: Wing and Gong, "Testing and verifying concurrent objects", 1993; Lowe, "Testing for linearizability",
2017; Horn and Kroening, "Faster linearizability checking via P-compositionality", 2015.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from ..history.format import Operation
from .models import Impossible, Model, State
from .verdict import Budget, Limits, Status

__all__ = ["Search", "Transitions", "partitions", "search"]

_BASE_BITS = 32  # a window's start and its mask share one integer


class Search(msgspec.Struct, frozen=True):
    """The result for one partition.

    ``frontier`` is the time of the first return that cannot be linearized: the history is linearizable before
    it, but not including it (None if valid). For a valid history, ``order`` is a witness: the indexes of the
    operations in linearization order.
    """

    verdict: Status
    reason: str = ""
    frontier: int | None = None
    order: tuple[int, ...] = ()


def partitions(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Group the operations by key, in order of first appearance. Failed operations are dropped."""
    found: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.outcome != "fail":
            found.setdefault(operation.key, []).append(operation)
    return found


class Transitions:
    """Transitions between numbered states, by kind of operation."""

    __slots__ = ("_kinds", "_model", "_numbers", "_states", "kinds", "looks", "rows")

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        self._model = model
        self._states: list[State] = [model.initial()]
        self._numbers: dict[State, int] = {self._states[0]: 0}
        numbers: dict[object, int] = {}
        self._kinds: list[Operation] = []
        self.kinds: list[int] = []  # by operation
        for operation in operations:
            unknown = operation.outcome == "info"
            # bool and int are kept apart: True == 1 would join two kinds
            sort = (
                operation.f,
                operation.value,
                unknown,
                None if unknown else operation.result,
                type(operation.value),
                type(operation.result),
            )
            number = numbers.setdefault(sort, len(numbers))
            if number == len(self._kinds):
                self._kinds.append(operation)
            self.kinds.append(number)
        self.rows: list[dict[int, int]] = [{} for _ in self._kinds]
        self.looks = [model.observes(operation) for operation in operations]

    def compute(self, kind: int, state: int) -> int:
        """Compute the number of the next state, or -1 if the step is illegal, and cache it in ``rows``."""
        after = self._model.step(self._states[state], self._kinds[kind])
        number: int = -1
        if not isinstance(after, Impossible):
            number = self._numbers.setdefault(after, len(self._states))
            if number == len(self._states):
                self._states.append(after)
        self.rows[kind][state] = number
        return number


def search(operations: Sequence[Operation], model: Model, budget: Budget | None = None) -> Search:
    """Search one partition for a linearization.

    Args:
        operations: One partition, accepted by ``model.validate``, without failed operations.
        budget: The budget, which the caller may share between partitions. None uses the default limits.
    """
    spent = budget or Budget(Limits())
    table = Transitions(model, operations)
    known = sorted(
        (i for i, o in enumerate(operations) if o.returned is not None), key=lambda i: operations[i].invoke
    )
    unknown = sorted(
        (i for i, o in enumerate(operations) if o.returned is None and not model.observes(o)),
        key=lambda i: operations[i].invoke,
    )
    return _Searcher(operations, known, unknown, table, spent).run()


def _placed(mask: int, base: int, number: int) -> tuple[int, int]:
    """Return the window after linearizing an operation, advanced past all leading linearized operations."""
    wider = mask | (1 << (number - base))
    if not wider & 1:
        return wider, base
    ones = (~wider & (wider + 1)).bit_length() - 1
    return wider >> ones, base + ones


class _Searcher:
    """The state of one search: the linked list, the stack and the configuration cache."""

    def __init__(
        self,
        operations: Sequence[Operation],
        known: list[int],
        unknown: list[int],
        table: Transitions,
        budget: Budget,
    ) -> None:
        self.known = known
        self.unknown = unknown
        self.table = table
        self.budget = budget
        self.kinds = [table.kinds[i] for i in known]
        self.looks = [table.looks[i] for i in known]
        self.unknown_kinds = [table.kinds[i] for i in unknown]
        self.unknown_times = [operations[i].invoke for i in unknown]
        events: list[tuple[int, int, int]] = []
        for number, i in enumerate(known):
            returned = operations[i].returned
            assert returned is not None
            events.append((operations[i].invoke, 0, number))
            events.append((returned, 1, number))
        events.sort()
        size = len(events)
        self.end = size + 1  # entries 1..size; 0 is the head, size + 1 the end
        self.time = [0, *(event[0] for event in events), 0]
        self.op = [-1] * (size + 2)
        self.other = [0] * (size + 2)  # a call's return; 0 for a return
        calls = [0] * len(known)
        for position, (_, is_return, number) in enumerate(events, 1):
            self.op[position] = number
            if is_return:
                self.other[calls[number]] = position
            else:
                calls[number] = position
        self.next: list[int] = [*range(1, size + 2), 0]
        self.previous: list[int] = [0, *range(size + 1)]

    def run(self) -> Search:
        budget = self.budget
        rows = self.table.rows
        compute = self.table.compute
        following = self.next
        op = self.op
        other = self.other
        kinds = self.kinds
        looks = self.looks
        seen: dict[tuple[int, int], list[int]] = {(0, 0): [0]}
        stack: list[
            tuple[int, int, int, int, int]
        ] = []  # entry (~unknown), then state, mask, base, used before
        state = mask = base = used = 0
        entry = following[0]
        resume = 0
        furthest = 0
        steps = budget.steps
        check_at = steps + 512
        while following[0] != self.end:
            steps += 1
            if steps >= check_at:
                budget.steps = steps
                check_at = steps + 512
                if (limit := budget.exceeded()) is not None:
                    return Search("unknown", limit, self.time[furthest] if furthest else None)
            if other[entry]:  # a call: try to linearize its operation next
                number = op[entry]
                after = rows[kinds[number]].get(state)
                if after is None:
                    after = compute(kinds[number], state)
                if after < 0:
                    entry = following[entry]
                    continue
                wider, start = _placed(mask, base, number)
                if self._is_new(seen, (wider << _BASE_BITS | start, after), used):
                    stack.append((entry, state, mask, base, used))
                    self._lift(entry)
                    state = after
                    mask = wider
                    base = start
                    entry = following[0]
                    continue
                if not looks[number]:
                    entry = following[entry]
                    continue
            else:  # the first remaining return blocks progress; try an indeterminate operation
                furthest = max(furthest, entry)
                found = self._unknown(seen, resume, entry, state, mask, base, used)
                resume = 0
                if found is not None:
                    candidate, after = found
                    stack.append((~candidate, state, mask, base, used))
                    state = after
                    used = used | (1 << candidate)
                    entry = following[0]
                    continue
            while True:  # backtrack to the last choice; a matching read is not a choice
                if not stack:
                    budget.steps = steps
                    return Search("invalid", frontier=self.time[furthest])
                entry, state, mask, base, used = stack.pop()
                if entry < 0:
                    resume = ~entry + 1
                    entry = self._first_return()
                    break
                self._unlift(entry)
                if not looks[op[entry]]:
                    entry = following[entry]
                    break
        budget.steps = steps
        placed = tuple(self.unknown[~item[0]] if item[0] < 0 else self.known[op[item[0]]] for item in stack)
        return Search("valid", order=placed)

    def _lift(self, entry: int) -> None:
        """Remove a call and its return from the list."""
        following = self.next
        previous = self.previous
        back = self.other[entry]
        following[previous[entry]] = following[entry]
        previous[following[entry]] = previous[entry]
        following[previous[back]] = following[back]
        previous[following[back]] = previous[back]

    def _unlift(self, entry: int) -> None:
        """Restore a lifted call and its return. Pairs must be restored in reverse order."""
        following = self.next
        previous = self.previous
        back = self.other[entry]
        previous[following[back]] = back
        following[previous[back]] = back
        previous[following[entry]] = entry
        following[previous[entry]] = entry

    def _first_return(self) -> int:
        entry = self.next[0]
        while self.other[entry]:
            entry = self.next[entry]
        return entry

    def _is_new(
        self, seen: dict[tuple[int, int], list[int]], configuration: tuple[int, int], used: int
    ) -> bool:
        """Cache a configuration and return True, unless a cached one dominates it."""
        before = seen.get(configuration)
        if before is None:
            seen[configuration] = [used]
            self.budget.states += 1
            return True
        for spent in before:
            if spent & ~used == 0:
                return False
        before.append(used)
        self.budget.states += 1
        return True

    def _unknown(
        self,
        seen: dict[tuple[int, int], list[int]],
        start: int,
        entry: int,
        state: int,
        mask: int,
        base: int,
        used: int,
    ) -> tuple[int, int] | None:
        """Return the next useful indeterminate operation from ``start`` on to place before return
        ``entry``.
        """
        limit = self.time[entry]
        tried = 0
        for candidate, kind in enumerate(self.unknown_kinds):
            if self.unknown_times[candidate] > limit:
                return None
            if used >> candidate & 1 or tried >> kind & 1:
                continue
            tried |= 1 << kind  # the earliest unused operation represents its kind
            if candidate < start:
                continue
            after = self.table.rows[kind].get(state)
            if after is None:
                after = self.table.compute(kind, state)
            if after < 0 or after == state:
                continue
            if self._is_new(seen, (mask << _BASE_BITS | base, after), used | (1 << candidate)):
                return candidate, after
        return None
