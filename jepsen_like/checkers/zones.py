"""Decide linearizability in O(n log n) time if each observed value identifies the write that produced it.

A read comes after the write of its value and before the next write. A compare-and-set or an append comes
directly after the write of the value that it replaced. So the operations form *clusters*, which no other
write can interrupt: a blind write (or the initial state), its reads, the write that continues it, its reads,
and so on. An indeterminate write belongs to a cluster only if something observed it; otherwise it is dropped.

The order within a cluster is fixed, and must agree with real time. Cluster A must precede cluster B if an
operation of A returned before one of B was invoked. A cycle in that relation always contains a cycle of two
clusters, whose *zones* (from the first return to the last invocation) overlap.

An observation that several writes can explain is ignored, as is a failed compare-and-set. That only weakens
the history: a contradiction still proves it invalid, but without one the search has to decide.

Source: Gibbons and Korach, "Testing shared memories", 1997, section 4.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice
from math import inf
from typing import Final, NamedTuple, TypeAlias

from ..history.format import Operation
from .models import KeyValue, Model, Register, State, cas_pair, register_state
from .verdict import Status

__all__ = ["Decision", "decide"]

_INITIAL: Final = -1  # stands for the position of a write that produced the initial state
_BLIND: Final = object()  # stands for the previous state of a write that does not depend on it

#: A way to reach a state: the position of a write, and the state that it must have replaced.
_Source: TypeAlias = tuple[int, State]


class Decision(NamedTuple):
    """A verdict, and for an invalid one the few operations that contradict each other.

    ``core`` omits the links of a long chain of compare-and-sets or appends.
    """

    verdict: Status
    core: tuple[Operation, ...] = ()


def decide(operations: Sequence[Operation], model: Model) -> Decision:
    """Check one partition without failed operations. The verdict is unknown if it needs a search."""
    if not isinstance(model, Register | KeyValue):
        return Decision("unknown")
    clusters = _Clusters(operations, model)
    try:
        clusters.check()
    except _Contradiction as found:
        return Decision("invalid", clusters.core(*found.args))
    return Decision("valid" if clusters.is_exact else "unknown")


class _Contradiction(Exception):
    """The arguments are the positions of operations that no linearization can contain together."""


def _register_sources(operations: Sequence[Operation], initial: State) -> Callable[[State], list[_Source]]:
    sources: dict[State, list[_Source]] = {initial: [(_INITIAL, _BLIND)]}
    for position, operation in enumerate(operations):
        if operation.f == "write":
            sources.setdefault(register_state(operation.value), []).append((position, _BLIND))
        elif operation.f == "cas" and not (operation.outcome == "ok" and operation.result is False):
            expected, new = cas_pair(operation)
            sources.setdefault(new, []).append((position, expected))
    return lambda state: sources.get(state, [])


class _StringSources:
    """Finds the puts and appends that can have produced a string, by splitting it from the end."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._puts: dict[State, list[_Source]] = {"": [(_INITIAL, _BLIND)]}
        self._appends: dict[str, list[int]] = {}
        self._known: dict[str, list[_Source]] = {}
        for position, operation in enumerate(operations):
            if operation.f == "put":
                self._puts.setdefault(operation.value, []).append((position, _BLIND))
            elif operation.f == "append" and operation.value:
                self._appends.setdefault(str(operation.value), []).append(position)
        self._lengths = sorted(set(map(len, self._appends)))

    def __call__(self, state: State) -> list[_Source]:
        pending = [str(state)]  # a stack, because a string may consist of thousands of appends
        while pending:
            text = pending.pop()
            if text in self._known:
                continue
            splits = [
                (text[:-length], self._appends[text[-length:]])
                for length in self._lengths
                if length <= len(text) and text[-length:] in self._appends
            ]
            if missing := [prefix for prefix, _ in splits if prefix not in self._known]:
                pending += (text, *missing)
                continue
            appended = [
                (one, prefix) for prefix, appends in splits if self._known[prefix] for one in appends[:2]
            ]
            self._known[text] = [*self._puts.get(text, ())[:2], *appended]  # two already make it ambiguous
        return self._known[str(state)]


class _Zone(NamedTuple):
    """A cluster. ``members`` starts with its blind write."""

    first_return: float
    last_invoke: float
    members: list[int]


def _invoked_later(one: _Zone, other: _Zone) -> _Zone:
    return other if other.last_invoke > one.last_invoke else one


class _Clusters:
    """The clusters of one partition. Operations are identified by their positions."""

    def __init__(self, operations: Sequence[Operation], model: Register | KeyValue) -> None:
        self.is_exact = True
        self._operations = operations
        self._sources = (
            _StringSources(operations)
            if isinstance(model, KeyValue)
            else _register_sources(operations, model.initial())
        )
        # The extra item at the end belongs to _INITIAL.
        self._invoke: list[float] = [*(one.invoke for one in operations), -inf]
        self._return: list[float] = [*(inf if o.returned is None else o.returned for o in operations), -inf]
        self._reads: dict[int, list[int]] = {_INITIAL: []}  # for each write that took effect
        self._next: dict[int, int] = {}  # the write that continues a write
        self._source: dict[int, int] = {}  # the write that a read or a continuing write observed
        self._replaced: dict[int, State] = {}  # by write, once it has been observed or is known
        self._witness: dict[int, int] = {}  # the completed operation that revealed that state

    def check(self) -> None:
        """Raise ``_Contradiction`` if the unambiguous observations have no linearization."""
        for position, operation in enumerate(self._operations):
            if operation.outcome == "ok":
                self._add(position, operation)
        zones = [self._zone(head) for head in self._reads if head not in self._source]
        placed = {member for zone in zones for member in zone.members}
        if cycle := [write for write in self._reads if write not in placed]:
            raise _Contradiction(*cycle)  # each of these writes continues another one of them
        self._check_zones(zones)

    def _add(self, position: int, operation: Operation) -> None:
        if operation.f == "read":
            self._observe(position, register_state(operation.result))
        elif operation.f == "get":
            self._observe(position, operation.result or "")
        elif operation.f == "cas" and operation.result is False:
            self.is_exact = False
        elif operation.f != "append" or operation.value:  # an empty append has no effect
            # An append that no get shows acts like a blind write: the next observed state follows a put.
            self._reads.setdefault(position, [])
            if operation.f == "cas" and position not in self._replaced:
                self._replaced[position], self._witness[position] = cas_pair(operation)[0], position
                self._observe(position, self._replaced[position])

    def _observe(self, witness: int, state: State) -> None:
        """Link a completed operation to the write of the state that it saw, and that write to its own."""
        observer = witness
        while state is not _BLIND:
            sources = self._sources(state)
            if not sources:
                raise _Contradiction(observer)
            if len(sources) > 1:
                self.is_exact = False
                return
            write, state = sources[0]
            self._source[observer] = write
            reads = self._reads.setdefault(write, [])
            if observer not in self._reads:
                reads.append(observer)
            elif self._next.setdefault(write, observer) != observer:
                raise _Contradiction(self._next[write], observer)  # both replaced the same value
            if write in self._replaced:
                if self._replaced[write] != state:
                    raise _Contradiction(self._witness[write], witness)  # one append, after two prefixes
                return
            self._replaced[write], self._witness[write] = state, witness
            observer = write

    def _zone(self, head: int) -> _Zone:
        """Check the order within the cluster that starts with a blind write, and return its zone."""
        invoke = self._invoke
        returned = self._return
        members, latest = list[int](), head  # the member that was invoked last
        write: int | None = head
        while write is not None:
            for concurrent in ([write], self._reads[write]):  # the reads of one value may be in any order
                for member in concurrent:
                    if returned[member] < invoke[latest]:
                        raise _Contradiction(member, latest)
                latest = max(latest, *concurrent, key=invoke.__getitem__) if concurrent else latest
                members += concurrent
            write = self._next.get(write)
        return _Zone(min(map(returned.__getitem__, members)), invoke[latest], members)

    def _check_zones(self, zones: list[_Zone]) -> None:
        """Look for two clusters each of which must precede the other."""
        zones.sort(key=lambda zone: zone.first_return)
        returns = [zone.first_return for zone in zones]
        latest = list(accumulate(zones, _invoked_later))
        for position, zone in enumerate(zones):
            before = min(position, bisect_left(returns, zone.last_invoke))
            if before and (other := latest[before - 1]).last_invoke > zone.first_return:
                # A stale read overlaps many clusters. Show the pair that takes the fewest operations.
                pairs = (pair for one in (zone, other) for pair in islice(self._overlaps(one, zones), 50))
                raise _Contradiction(*min(pairs, key=lambda pair: len(self.core(*pair))))

    def _overlaps(self, zone: _Zone, zones: list[_Zone]) -> Iterator[tuple[int, ...]]:
        """For each cluster that overlaps the zone, yield the operations that order the two both ways."""
        for other in zones:
            precedes = other.first_return < zone.last_invoke
            follows = zone.first_return < other.last_invoke
            if precedes and follows and other is not zone:
                yield *self._precedence(zone, other), *self._precedence(other, zone)

    def _precedence(self, first: _Zone, second: _Zone) -> tuple[int, int]:
        """Return a member of ``first`` that returned before one of ``second`` began. Prefer blind writes."""
        earlier = next(one for one in first.members if self._return[one] < second.last_invoke)
        later = [one for one in second.members if self._invoke[one] > self._return[earlier]]
        return earlier, min(later, key=lambda one: (one != second.members[0], one in self._reads))

    def core(self, *positions: int) -> tuple[Operation, ...]:
        """Return these operations with the writes that they saw, and the reads that revealed such writes."""
        shown = set(positions)
        for position in set(positions) - {_INITIAL}:
            operation = self._operations[position]
            if operation.f in ("read", "cas"):  # the result of a get names its writes
                shown.add(self._source.get(position, position))
            if operation.outcome == "info" or (operation.f == "append" and position in self._source):
                shown.add(self._witness.get(position, position))
        return tuple(
            sorted((self._operations[one] for one in shown - {_INITIAL}), key=lambda one: one.invoke)
        )
