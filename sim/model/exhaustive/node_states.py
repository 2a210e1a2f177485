"""Cells: a node state together with its in-flight incoming messages, interned as one number.

Every transition happens at one node and depends only on that node, its inbox and the remaining budget. A
global state is therefore a few cells, each cell's transitions are computed once (``steps``), and a global
transition takes a few lookups.

These cases are pruned because another explored run subsumes them:

- Message loss: a message may stay in flight forever.
- A delivery that changes and sends nothing: it is equivalent to no delivery.
- Replies that their receiver can never use: they are removed from the inbox.
- With persistent messages, duplicates: one copy can be delivered any number of times.
- With persistent messages, the timing of a response that changes no state: it is sent immediately
  (``Interner.echoes``), because more messages in flight can only add behaviors.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tercet.core.raft import ReadIndexRequest

from .interning import Effect, Interner, ViolationInfo, is_echo
from .scope import IoMode, Kind, budget_unit, full_budget

__all__ = ["NodeStates", "Step"]

#: (label, remaining budget, next cell, messages sent, observation or -1, violation or None, read context or
#: 0)
Step = tuple[int, int, int, tuple[int, ...], int, "ViolationInfo | None", int]

_IO_MODE_COSTS = {
    IoMode.DONE: 0,
    IoMode.LOST: budget_unit("crashes"),
    IoMode.TORN: budget_unit("crashes"),
    IoMode.SLOW: budget_unit("slow_writes"),
    IoMode.STALL: budget_unit("stalls"),
}
_CRASHES = budget_unit("crashes")
_DUPLICATES = budget_unit("duplicates")
_KIND_COSTS = {
    Kind.CAMPAIGN: 0,
    Kind.PROPOSE: budget_unit("entries"),
    Kind.BEAT: budget_unit("beats"),
    Kind.CRASH: 0,
    Kind.READ: budget_unit("reads"),
    Kind.SYNC: 0,
    Kind.CHANGE: budget_unit("changes"),
    Kind.APPLY: 0,
    Kind.TRANSFER: budget_unit("transfers"),
}
_MANY_MESSAGES = 1 << 24


class NodeStates:
    """All cells found so far. The lists are indexed by cell number."""

    def __init__(self, interner: Interner) -> None:
        self.interner = interner
        self.nodes: list[int] = []  # the node state's number
        self.families: list[int] = []  # symmetry class
        self.renamed: list[list[int]] = [[] for _ in range(interner.count)]  # by renaming
        self._inboxes: list[tuple[int, ...]] = []
        self._numbers: dict[tuple[int, tuple[int, ...]], int] = {}
        self._count = 0  # number of symmetry classes
        self._steps: dict[int, dict[int, tuple[Step, ...]]] = {}  # by budget
        self._put: tuple[dict[int, tuple[int, ...]], dict[int, tuple[int, ...]]] = ({}, {})
        self._without_crashes: dict[int, int] = {}

    def number(self, node: int, inbox: tuple[int, ...]) -> int:
        """Intern a node state and its sorted ``inbox``, with all renamings, and return the cell number."""
        found = self._numbers.get((node, inbox))
        if found is not None:
            return found
        interner = self.interner
        copies = []
        for position in range(interner.count):
            column = interner.renamed_messages[position]
            copies.append(
                (interner.renamed_node(position, node), tuple(sorted([column[message] for message in inbox])))
            )
        for copy in copies:
            if copy not in self._numbers:
                self._numbers[copy] = len(self.nodes)
                self.nodes.append(copy[0])
                self._inboxes.append(copy[1])
                self.families.append(self._count)
                for column in self.renamed:
                    column.append(-1)
        self._count += 1
        for position, copy in enumerate(copies):
            number = self._numbers[copy]
            for other in range(interner.count):
                self.renamed[other][number] = self._numbers[copies[interner.after[other][position]]]
        return self._numbers[node, inbox]

    def put(self, message: int, cells: list[int], crashes: bool) -> None:
        """Add a message to its receiver's inbox. Drop it if it is dead, or send its responses if they are
        fixed.
        """
        position = self.interner.receivers[message]
        if position < 0:
            return
        known = self._put[crashes]
        key = cells[position] * _MANY_MESSAGES + message
        found = known.get(key)
        if found is None:
            found = known[key] = self._compute_put(message, cells[position], crashes)
        cells[position] = found[0]
        for response in found[1:]:
            self.put(response, cells, crashes)

    def _compute_put(self, message: int, cell: int, crashes: bool) -> tuple[int, ...]:
        if self.interner.scope.lasting and message in self._inboxes[cell]:
            return (cell,)
        inbox, responses = self._settled((message,), self.nodes[cell], self._inboxes[cell], crashes)
        return self.number(self.nodes[cell], inbox), *responses

    def _settled(
        self, messages: Sequence[int], node: int, inbox: Sequence[int], crashes: bool
    ) -> tuple[tuple[int, ...], list[int]]:
        """Return ``inbox`` extended with ``messages``, and the responses that can be sent immediately."""
        interner = self.interner
        lasting = interner.scope.lasting
        after = list(inbox)
        responses: list[int] = []
        for message in messages:
            message = interner.normal(message, node)
            if lasting and message in after:
                continue
            if interner.is_dead(message, node, crashes):
                continue
            found = interner.fixed_responses(message, node, crashes)
            if found is not None:
                responses += found
            else:
                after.append(message)
                if lasting:
                    responses += interner.echoes(message, node)
        return tuple(sorted(after)), responses

    def without_crashes(self, cell: int) -> int:
        """Return the equivalent cell once the crash budget is exhausted."""
        found = self._without_crashes.get(cell)
        if found is None:
            node = self.interner.without_hint(self.nodes[cell])
            inbox = self._inboxes[cell]
            if self.interner.scope.lasting:  # all responses have already been sent
                inbox, _ = self._settled(inbox, node, (), False)
            found = self._without_crashes[cell] = self.number(node, inbox)
        return found

    def steps(self, cell: int, budget: int) -> tuple[Step, ...]:
        """Return all transitions of the node in ``cell``."""
        known = self._steps.setdefault(budget, {})
        found = known.get(cell)
        if found is None:
            found = known[cell] = (*self._deliveries(cell, budget), *self._events(cell, budget))
        return found

    def _deliveries(self, cell: int, budget: int) -> Iterator[Step]:
        interner = self.interner
        node = self.nodes[cell]
        inbox = self._inboxes[cell]
        lasting = interner.scope.lasting
        for position, message in enumerate(inbox):
            if position and message == inbox[position - 1]:
                continue
            label = interner.receivers[message] << 8 | message << 16
            # Each delivery of a forwarded read may start a round, so a lasting one has no bound.
            stays = lasting and type(interner.messages[message]) is not ReadIndexRequest
            rest = inbox if stays else inbox[:position] + inbox[position + 1 :]
            for effect in interner.effects(node, Kind.DELIVER, message):
                if _is_noop(effect, node) or (lasting and is_echo(effect, node)):
                    continue
                yield from self._step(label, budget, node, rest, effect, 0, 0)
                if budget & 15 * _DUPLICATES and not stays:
                    twice = label | 1 << 7
                    yield from self._step(twice, budget, node, inbox, effect, _DUPLICATES, 0)

    def _events(self, cell: int, budget: int) -> Iterator[Step]:
        """Yield the transitions other than deliveries."""
        interner = self.interner
        node = self.nodes[cell]
        inbox = self._inboxes[cell]
        position = interner.position(node)
        for kind in interner.possible(node):
            cost = _KIND_COSTS[kind]
            needs = _CRASHES if kind == Kind.CRASH else cost
            if budget & 15 * needs < needs:
                continue
            for argument in self._arguments(kind, position, budget):
                label = kind | position << 8 | argument << 16
                read = argument if kind == Kind.READ else 0
                for effect in interner.effects(node, kind, argument):
                    if read or not _is_noop(effect, node):
                        yield from self._step(label, budget, node, inbox, effect, cost, read)

    def _arguments(self, kind: Kind, position: int, budget: int) -> Sequence[int]:
        if kind == Kind.TRANSFER:
            return [node for node in range(1, self.interner.size + 1) if node != position + 1]
        unit = _KIND_COSTS[kind]
        if unit == 0:
            return (0,)
        left = (budget // unit) & 15
        return ((full_budget(self.interner.scope) // unit & 15) - left + 1,)

    def _step(
        self, label: int, budget: int, node: int, inbox: tuple[int, ...], effect: Effect, cost: int, read: int
    ) -> Iterator[Step]:
        """Yield the transition for ``effect`` if the budget allows it."""
        how, after, sent, observation, broken = effect
        unit = _IO_MODE_COSTS[how]
        if budget & 15 * unit < unit:
            return
        budget -= cost + unit
        crashes = budget & 15 * _CRASHES > 0
        if not crashes:
            after = self.interner.without_hint(after)
        responses: list[int] = []
        if after != node:
            inbox, responses = self._settled(inbox, after, (), crashes)
        yield (
            label | how << 4,
            budget,
            self.number(after, inbox),
            (*responses, *sent),
            observation,
            broken,
            read,
        )


def _is_noop(effect: Effect, node: int) -> bool:
    _, after, sent, observation, broken = effect
    return after == node and not sent and observation < 0 and broken is None
