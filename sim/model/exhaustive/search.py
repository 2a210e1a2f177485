"""Breadth-first state space search, so the first violation found is a shortest one.

A global state is a tuple of the remaining budget, the history and each node's cell (``node_states``). States
that differ only by a renaming of nodes are explored once (``canonical``). The visited set stores 64-bit
hashes, so the probability of a collision among n states is about n^2 / 2^65.

Source: Clarke et al. 1996, "Exploiting symmetry in temporal logic model checking"; Holzmann 1998 for hash
compaction.
"""

from __future__ import annotations

import gc
import time
from array import array
from collections.abc import Callable, Sequence

import msgspec

from tercet.net.common import portable

from .canonical import Canonicalizer, State
from .interning import Interner
from .node_states import NodeStates, Step
from .observations import History
from .scope import Scope, budget_unit, full_budget

__all__ = ["Digests", "Finding", "Progress", "Search"]

_PERIOD = 2048  # states between checks of the time and memory limits
_CRASHES = 15 * budget_unit("crashes")


class Progress(msgspec.Struct, frozen=True):
    """The progress of a search."""

    states: int
    transitions: int
    depth: int
    waiting: int  # states found and not yet expanded
    cpu_seconds: float
    memory_mb: int


class Finding(msgspec.Struct, frozen=True):
    """The result of a search. The verdict is valid (fully explored), invalid or unknown (a limit was hit)."""

    scope: Scope
    verdict: str
    states: int
    transitions: int
    depth: int  # moves from the initial state to the farthest state
    node_states: int
    messages: int
    cpu_seconds: float
    memory_mb: int
    reason: str = ""  # the limit that was hit
    rule: str = ""
    text: str = ""
    labels: tuple[int, ...] = ()  # the shortest run to the violation, see ``counterexample``


class _Limit(Exception):
    pass


class _ViolationFound(Exception):
    """A successor state violates a rule."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(rule)
        self.rule = rule
        self.text = text


class Search:
    """An exhaustive search. Call ``run`` once.

    Args:
        memory_mb: Limit on the process's peak resident memory. None means no limit.
        cpu_seconds: CPU time limit. None means no limit.
        max_states: Limit on the number of states. None means no limit.
        progress: Called periodically.
    """

    def __init__(
        self,
        scope: Scope,
        *,
        memory_mb: int | None = None,
        cpu_seconds: float | None = None,
        max_states: int | None = None,
        progress: Callable[[Progress], None] | None = None,
    ) -> None:
        self.scope = scope
        self.interner = Interner(scope)
        self.limits = (memory_mb, cpu_seconds, max_states)
        self.progress = progress
        self.transitions = 0
        self.depth = 0
        self._begun = time.process_time()
        self._seen = Digests()
        self._parents = array("I")  # by state, in the order found
        self._labels = array("I")  # interned label of the move to each state, in its parent's node names
        self._label_numbers: dict[int, int] = {}
        self._next = array("Q")  # the states of the next level, flattened
        self._width = 2 + self.interner.size  # integers per state
        self.cells = NodeStates(self.interner)
        self._canonicalizer = Canonicalizer(self.cells)

    def run(self) -> Finding:
        """Search until the state space is exhausted, a violation is found or a limit is hit."""
        collecting = gc.isenabled()
        gc.disable()  # there are no reference cycles, and the collector would rescan all states
        try:
            self._visit(self.initial_state(), 0, 0)
            return self._levels()
        except _Limit as limit:
            return self._finding("unknown", reason=str(limit))
        finally:
            if collecting:
                gc.enable()

    def initial_state(self) -> State:
        """Return the canonical initial state."""
        nodes = self.interner.start()
        if not self.scope.crashes:
            nodes = tuple([self.interner.without_hint(node) for node in nodes])
        cells = [self.cells.number(node, ()) for node in nodes]
        return self.canonical(full_budget(self.scope), self.interner.history_number(History()), cells)[1]

    def _levels(self) -> Finding:
        index = 0
        width = self._width
        while self._next:
            level = self._next
            self._next = array("Q")
            for start in range(0, len(level), width):
                if index % _PERIOD == 0:
                    self._check_limits((len(level) - start) // width)
                try:
                    self._expand(tuple(level[start : start + width]), index)
                except _ViolationFound as broken:
                    path = self._path(index)
                    return self._finding(
                        "invalid", rule=broken.rule, text=broken.text, labels=(*path, self._label)
                    )
                index += 1
            if self._next:
                self.depth += 1
        return self._finding("valid")

    def _expand(self, state: State, index: int) -> None:
        """Visit all successors of a state."""
        budget = state[0]
        known = self.cells.steps
        for position in range(2, len(state)):
            for step in known(state[position], budget):
                self._label = step[0]
                self._visit(self.successor(state, position - 2, step)[1], index, step[0])

    def successor(self, state: State, position: int, step: Step) -> tuple[int, State]:
        """Return the renaming and canonical state that result from ``step`` at the node at ``position``.

        Raises:
            _Broken: The step violates a rule.
        """
        _, budget, cell, sent, observation, broken, read = step
        self.transitions += 1
        if broken is not None:
            raise _ViolationFound(*broken)
        history = state[1]
        cells = list(state[2:])
        crashes = budget & _CRASHES > 0
        if not crashes and state[0] & _CRASHES:
            cells = [self.cells.without_crashes(each) for each in cells]
        cells[position] = cell
        if read:
            history = self.interner.with_read(history, read)
        if observation >= 0:
            history = self._check_observation(history, observation, position, cells)
        for message in sent:
            self.cells.put(message, cells, crashes)
        return self._canonicalizer.canonical(budget, history, cells)

    def _check_observation(self, history: int, observation: int, position: int, cells: list[int]) -> int:
        """Check an observation and return the updated history."""
        remembered = self.interner.after_observation(history, observation)
        if not isinstance(remembered, int):
            raise _ViolationFound(*remembered)
        nodes = self.cells.nodes
        violation = self.interner.compare(observation, position, tuple([nodes[cell] for cell in cells]))
        if violation is not None:
            raise _ViolationFound(*violation)
        return remembered

    def _visit(self, state: State, parent: int, label: int) -> None:
        if self._seen.add(hash(state)):
            self._parents.append(parent)
            self._labels.append(self._label_numbers.setdefault(label, len(self._label_numbers)))
            self._next.extend(state)

    def canonical(self, budget: int, history: int, cells: list[int]) -> tuple[int, State]:
        """See ``Canonicalizer.canonical``."""
        return self._canonicalizer.canonical(budget, history, cells)

    def follow(self, state: State, label: int) -> tuple[int, State]:
        """Return the renaming and canonical state that a label leads to."""
        position = label >> 8 & 255
        for step in self.cells.steps(state[2 + position], state[0]):
            if step[0] == label:
                return self.successor(state, position, step)
        raise ValueError(f"need a label of this search, got {label}")

    def _path(self, index: int) -> tuple[int, ...]:
        """Return the labels on the path from the initial state to a state."""
        known = list(self._label_numbers)
        labels = []
        while index:
            labels.append(known[self._labels[index]])
            index = self._parents[index]
        return tuple(reversed(labels))

    # --- limits and results ----------------------------------------------------------------------------

    def _check_limits(self, left: int) -> None:
        used = time.process_time() - self._begun
        memory = _memory_mb()
        memory_mb, cpu_seconds, max_states = self.limits
        if self.progress is not None:
            waiting = left + len(self._next) // self._width
            self.progress(Progress(len(self._seen), self.transitions, self.depth, waiting, used, memory))
        if memory_mb is not None and memory > memory_mb:
            raise _Limit(f"memory: {memory} MB of {memory_mb}")
        if cpu_seconds is not None and used > cpu_seconds:
            raise _Limit(f"time: {used:.0f} s of {cpu_seconds:g}")
        if max_states is not None and len(self._seen) > max_states:
            raise _Limit(f"states: {len(self._seen)} of {max_states}")

    def _finding(
        self, verdict: str, *, reason: str = "", rule: str = "", text: str = "", labels: Sequence[int] = ()
    ) -> Finding:
        return Finding(
            self.scope,
            verdict,
            len(self._seen),
            self.transitions,
            self.depth,
            self.interner.classes,
            len(self.interner.messages),
            time.process_time() - self._begun,
            _memory_mb(),
            reason,
            rule,
            text,
            tuple(labels),
        )


def _memory_mb() -> int:
    return portable.peak_memory_bytes() >> 20


_MASK = (1 << 64) - 1
_SHARDS = 256
_FIRST_SIZE = 16  # initial slots per shard; a power of two


class Digests:
    """The digests seen so far.

    Python's ``set`` uses about 90, because integers are objects and most slots are empty. This one uses open
    addressing in 256 arrays, sharded by the top byte, so that each resize copies little data.

    Source: Knuth, The Art of Computer Programming 3, section 6.4, algorithm L.
    """

    def __init__(self) -> None:
        self._shards = [array("Q", bytes(8 * _FIRST_SIZE)) for _ in range(_SHARDS)]
        self._free = [_FIRST_SIZE * 3 // 4] * _SHARDS  # insertions left before each shard grows
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, digest: int) -> bool:
        """Add the low 64 bits of an integer. Return False if they were already present."""
        digest = digest & _MASK or 1  # 0 marks an empty slot
        number = digest >> 56
        shard = self._shards[number]
        mask = len(shard) - 1
        slot = digest & mask
        while found := shard[slot]:
            if found == digest:
                return False
            slot = (slot + 1) & mask
        shard[slot] = digest
        self._count += 1
        self._free[number] -= 1
        if not self._free[number]:
            self._grow(number)
        return True

    def _grow(self, number: int) -> None:
        old = self._shards[number]
        size = 2 * len(old)
        mask = size - 1
        shard = array("Q", bytes(8 * size))
        for digest in old:
            if digest:
                slot = digest & mask
                while shard[slot]:
                    slot = (slot + 1) & mask
                shard[slot] = digest
        self._shards[number] = shard
        self._free[number] = size * 3 // 4 - len(old) * 3 // 4
