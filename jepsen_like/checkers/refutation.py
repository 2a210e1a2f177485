"""Prove that a history is not linearizable, in time polynomial in the number of states that it can reach.

A search keeps two orders apart if they have linearized different operations, even if they lead to the same
state. With indeterminate writes there are exponentially many such orders. This module merges them: for each
state, it keeps the operations that *some* order has linearized, and the fewest indeterminate operations that
any order has used. An operation may also take effect more than once. When an operation returns, the states
that no order has reached through it are dropped.

This allows every linearization, and more. So the history is invalid if no state is left, and nothing follows
otherwise. Merging hides that two operations exclude each other, such as two writes with the same revision.
Orders are therefore kept apart if they differ in a few operations that the caller suspects.

Source: the over-approximation and its refinement are those of Mauborgne and Rival, "Trace partitioning in
abstract interpretation based static analyzers", 2005.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from ..history.format import Operation
from .verdict import Budget
from .wgl import ILLEGAL

#: Following this many edges counts as one step of the budget.
_EDGES_PER_STEP: Final = 4

#: A state, and a bit for each suspected operation that has been linearized.
_Key: TypeAlias = tuple[int, int]


@dataclass(slots=True)
class _MergedOrders:
    """All orders that have the same key. The numbers of operations count their invocations."""

    linearized: int  # a bit for each successful operation that one of the orders has linearized
    guesses: int  # the fewest indeterminate operations in one of the orders
    tried: int = 0  # the operations below this number have been tried in the state
    edges: list[tuple[int, _Key]] = field(default_factory=list)  # those that lead to another node


def refute(
    operations: Sequence[Operation],
    step: Callable[[int, int], int],
    suspects: Collection[Operation],
    until: int,
    budget: Budget,
) -> Iterator[bool]:
    """Yield False after each small piece of work, and True if the history is proved invalid.

    Args:
        operations: One partition, without failed operations.
        step: Receives the index of an operation and the number of a state, which is 0 at first. Returns the
            next state, or ``ILLEGAL`` if the operation does not fit.
        suspects: Successful operations. Each can double the work.
        until: The time of the last return to consider.
        budget: Is charged for the work. The caller enforces its limits.
    """
    return _Refuter(operations, step, suspects, budget).run(until)


class _Refuter:
    """The states that are possible at one point in real time."""

    def __init__(
        self,
        operations: Sequence[Operation],
        step: Callable[[int, int], int],
        suspects: Collection[Operation],
        budget: Budget,
    ) -> None:
        """Start before the first invocation, in the initial state. See ``refute`` for the arguments."""
        self.step = step
        self.budget = budget
        # The operations and their indexes, in the order of invocation.
        self.indexes = sorted(range(len(operations)), key=lambda index: operations[index].invoke)
        self.operations = [operations[index] for index in self.indexes]
        # The bit in a key, by the number of a suspected operation.
        self.suspect_bits = {self.operations.index(suspect): 1 << bit for bit, suspect in enumerate(suspects)}
        self.nodes: dict[_Key, _MergedOrders] = {(0, 0): _MergedOrders(linearized=0, guesses=0)}
        self.invoked = 0  # how many operations have been invoked
        self.indeterminate_invoked = 0  # how many of them are indeterminate
        self.open: dict[int, None] = {}  # those that have not returned, ascending

    def run(self, until: int) -> Iterator[bool]:
        """Advance from return to return up to the time ``until``, and yield as ``refute`` does."""
        returns = sorted(
            (operation.returned, number)
            for number, operation in enumerate(self.operations)
            if operation.returned is not None and operation.returned <= until
        )
        for time, number in returns:
            has_new_operations = self._invoke_through(time)
            if has_new_operations:
                yield from self._apply_open_operations()
            del self.open[number]
            self._keep_orders_with(number)
            if not self.nodes:
                yield True
                return

    def _keep_orders_with(self, number: int) -> None:
        """Drop the nodes in which no order has linearized an operation, which has now returned."""
        suspect_bit = self.suspect_bits.get(number, 0)  # 0 if it is no suspect, so that every key passes
        self.nodes = {
            (state, suspects): node
            for (state, suspects), node in self.nodes.items()
            if node.linearized >> number & 1 and suspects & suspect_bit == suspect_bit
        }

    def _invoke_through(self, time: int) -> bool:
        """Open the operations that were invoked up to ``time``. Return whether there are new ones."""
        before = self.invoked
        while self.invoked < len(self.operations) and self.operations[self.invoked].invoke <= time:
            self.open[self.invoked] = None
            if self.operations[self.invoked].returned is None:
                self.indeterminate_invoked += 1
            self.invoked += 1
        return self.invoked > before

    def _try_new_operations(self, key: _Key, node: _MergedOrders) -> bool:
        """Add the edges of the operations that the node has not tried.

        Returns:
            Whether the node's orders may now lead somewhere new, so that its edges must be followed again.
        """
        state, suspects = key
        must_follow_edges = False
        for number in reversed(self.open):
            if number < node.tried:
                break
            is_completed = self.operations[number].returned is not None
            if not is_completed:
                must_follow_edges = True  # each order may now use one more indeterminate operation
            after = self.step(self.indexes[number], state)
            if after == ILLEGAL:
                continue
            must_follow_edges = True
            target = (after, suspects | self.suspect_bits.get(number, 0))
            if target != key:
                node.edges.append((number, target))
            elif is_completed:
                # The operation leads back to this node, so it needs no edge.
                node.linearized |= 1 << number
        node.tried = self.invoked
        return must_follow_edges

    def _apply_open_operations(self) -> Iterator[bool]:
        """Apply the open operations until no node changes. Yield False after each node, to allow a pause."""
        waiting: deque[_Key] = deque()
        for key, node in self.nodes.items():
            if self._try_new_operations(key, node):
                waiting.append(key)
            yield False
        queued = set(waiting)
        while waiting:
            key = waiting.popleft()
            queued.remove(key)
            node = self.nodes[key]
            self._try_new_operations(key, node)
            self.budget.steps += 1 + len(node.edges) // _EDGES_PER_STEP
            for number, target in node.edges:
                if number not in self.open:  # it has returned, so it can no longer take effect
                    continue
                has_changed = self._merge(node, number, target)
                if has_changed and target not in queued:
                    queued.add(target)
                    waiting.append(target)
            yield False

    def _merge(self, source: _MergedOrders, number: int, key: _Key) -> bool:
        """Add the orders of ``source``, followed by an operation, to a node. Return whether it changes."""
        linearized = source.linearized
        guesses = source.guesses
        if self.operations[number].returned is not None:
            linearized |= 1 << number
        elif guesses < self.indeterminate_invoked:
            guesses += 1
        else:
            return False  # every order has used all indeterminate operations that were invoked so far
        node = self.nodes.get(key)
        if node is None:
            self.nodes[key] = _MergedOrders(linearized, guesses)
            self.budget.states += 1
            return True
        linearized |= node.linearized
        if linearized == node.linearized and guesses >= node.guesses:
            return False
        node.linearized = linearized
        node.guesses = min(node.guesses, guesses)
        return True
