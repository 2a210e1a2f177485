"""Find the indeterminate operations that may have created a gap, most likely first.

Values are unique, so an observed revision usually has one candidate. Without evidence, candidates that a
later observation rules out are dropped, those that an observation requires come first, and indistinguishable
requests count as one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator
from enum import IntEnum
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from ..history.etcd_model import LEASE_ENDINGS, Effects, execute, request_of
from ..history.etcd_ranges import KeyState, Store, in_range
from ..history.format import Header, Operation, Request
from .etcd_evidence import Evidence, Fact

__all__ = ["Candidate", "WriteCandidates"]

#: Stands for the value of a put that keeps the key's old value.
_KEPT_VALUE: Final = ""


class Candidate(NamedTuple):
    """A write that may have created a gap."""

    number: int | None  # its index in ``Evidence.indeterminate``; None for a writer outside the history
    effects: Effects


class _Fit(IntEnum):
    """How well a change agrees with the next observation of its key. Lower is better."""

    REQUIRED = 0
    POSSIBLE = 1
    NEEDS_ANOTHER_CHANGE = 2
    RULED_OUT = 3


class WriteCandidates:
    """Finds candidate writes during a replay. An operation's *number* is its index in ``indeterminate``.

    Args:
        seen_before: See ``etcd_replay.replay``.
        store: The state just before the revision in question. The replay mutates it.
        used: The numbers of the operations that already have a revision. The replay mutates it.
    """

    def __init__(
        self,
        evidence: Evidence,
        seen_before: dict[int, int],
        header: Header,
        store: Store,
        used: Container[int],
    ) -> None:
        """Index the indeterminate operations. Each list of numbers is sorted by ``seen_before``."""
        self.evidence = evidence
        self.operations = evidence.indeterminate
        self.seen_before = seen_before
        self.store = store
        self.used = used
        self.is_closed = header.closed
        self.has_features = bool(header.features)
        self.equivalent_puts: dict[tuple[str, str, int], list[int]] = {}  # by ``_equivalence_key``
        self.lease_endings: dict[int, list[int]] = {}  # by lease
        self.other_writes: list[int] = []  # deletes, transactions, and puts that keep a field
        self.writers: dict[tuple[str, str], list[int]] = {}  # by each (key, value) that they may put
        self.keys_put: set[str] = set()
        self.value_sensitive = _value_sensitive_ranges(evidence)
        for number in sorted(range(len(self.operations)), key=lambda number: (seen_before[number], number)):
            self._classify(number, self.operations[number])
        #: For each (key, value), the number of gaps that were observed to put it.
        self.observed_puts: Counter[tuple[str, str]] = Counter()
        for changes in evidence.observed_changes.values():
            for key, value in changes.items():
                if value is not None:
                    self.observed_puts[key, value] += 1

    def _classify(self, number: int, operation: Operation) -> None:
        """Add an operation to the indexes of its kind."""
        if operation.f in LEASE_ENDINGS:
            self.lease_endings.setdefault(operation.lease, []).append(number)
            return
        for key, value in _puts(request_of(operation)):
            self.keys_put.add(key)
            self.writers.setdefault((key, value), []).append(number)
        if operation.f == "put" and not operation.keep:
            self.equivalent_puts.setdefault(self._equivalence_key(operation), []).append(number)
        else:
            self.other_writes.append(number)

    def _equivalence_key(self, put: Operation) -> tuple[str, str, int]:
        """Return a key shared by puts that are indistinguishable if overwritten before any read."""
        is_sensitive = any(in_range(put.key, start, end) for start, end in self.value_sensitive)
        return put.key, str(put.value) if is_sensitive else "", put.lease

    def for_revision(self, revision: int) -> Iterator[Candidate]:
        """Yield the operations that may have created a gap, with their effects, the most likely first.

        The replay backtracks through all of them, so the order does not decide whether a history is valid.
        """
        watched = self.evidence.watched_changes.get(revision)
        if watched is not None:
            yield from self._matching_watch(revision, watched)
            return
        observed = self.evidence.observed_changes.get(revision)
        # Each item has the fit, ``seen_before``, the operation's number and its effects.
        ranked: list[tuple[_Fit, int, int, Effects]] = []
        for number in self._possible(revision, observed):
            effects, _ = execute(self.operations[number], self.store, revision - 1)
            if not effects or (observed is not None and not _include(effects, observed)):
                continue
            fit = max(self._fit(key, state, revision) for key, state in effects)  # the worst one
            if fit is not _Fit.RULED_OUT:
                ranked.append((fit, self.seen_before[number], number, effects))
        ranked.sort(key=itemgetter(0, 1, 2))
        yield from (Candidate(number, effects) for fit, _, number, effects in ranked if fit is _Fit.REQUIRED)
        if self.has_features and observed is None:  # a feature's write is likelier than an unobserved one
            yield Candidate(None, [])
        yield from (Candidate(number, effects) for fit, _, number, effects in ranked if fit > _Fit.REQUIRED)
        if not self.is_closed:
            for effects in self._external_writes(revision, observed):
                yield Candidate(None, effects)

    def _matching_watch(self, revision: int, watched: dict[str, KeyState | None]) -> Iterator[Candidate]:
        """Yield the operations whose effects are exactly the changes that a full watch reported.

        A writer outside the history comes last, if one can exist. A feature workload can be that writer only
        if ``watched`` is empty, because it changes none of the history's keys.
        """
        if watched:
            matching = []
            for number in self._possible(revision, _values_of(watched.items())):
                operation = self.operations[number]
                effects, _ = execute(operation, self.store, revision - 1)
                if dict(effects) == watched:
                    is_range = bool(operation.range_end)  # those come last
                    matching.append((is_range, self.seen_before[number], number))
            for _, _, number in sorted(matching):
                yield Candidate(number, list(watched.items()))
        if not self.is_closed or (self.has_features and not watched):
            yield Candidate(None, list(watched.items()))

    def _possible(self, revision: int, observed: dict[str, str | None] | None) -> Iterator[int]:
        """Yield the operations that can be placed at a gap, one per group of equivalent ones.

        ``observed`` has the gap's known changes, or is None if there are none.
        """
        if observed is None:
            yield from self._unobserved_puts(revision)
            deletable_states = list(self.store.values())
        else:
            puts = [(key, value) for key, value in observed.items() if value is not None]
            if puts:  # the writer must have all of these puts, so any one narrows the search
                key, value = min(puts)
                yield from self._available(self.writers.get((key, value), ()), revision)
                yield from self._available(self.writers.get((key, _KEPT_VALUE), ()), revision)
                return
            # Only deletions were observed, so no plain put fits, and only the leases of these keys do.
            deletable_states = [self.store[key] for key in observed if key in self.store]
        yield from self._available(self.other_writes, revision)
        for lease in sorted({state.lease for state in deletable_states if state.lease}):
            # A lease's keys are deleted once, however many revokes there are.
            yield from islice(self._available(self.lease_endings.get(lease, ()), revision), 1)

    def _available(self, numbers: Iterable[int], revision: int) -> Iterator[int]:
        """Yield the unused operations that can have created the revision. Equal deletes count as one."""
        deleted_ranges: set[tuple[str, str]] = set()
        for number in numbers:
            if self.seen_before[number] >= revision:
                return  # this one and all later ones were invoked too late
            if number in self.used:
                continue
            operation = self.operations[number]
            if operation.f == "delete":
                if (operation.key, operation.range_end) in deleted_ranges:
                    continue
                deleted_ranges.add((operation.key, operation.range_end))
            yield number

    def _unobserved_puts(self, revision: int) -> Iterator[int]:
        """Yield the first put of each equivalent group that is available and not needed for another gap."""
        for group in sorted(self.equivalent_puts):
            for number in self.equivalent_puts[group]:
                if self.seen_before[number] >= revision:
                    break
                operation = self.operations[number]
                if number not in self.used and not self._is_reserved(operation.key, str(operation.value)):
                    yield number
                    break

    def _is_reserved(self, key: str, value: str) -> bool:
        """Return whether all puts of this value are needed for revisions at which it was observed."""
        needed = self.observed_puts.get((key, value), 0)
        return needed > 0 and len(self.writers[key, value]) <= needed

    def _fit(self, key: str, state: KeyState | None, revision: int) -> _Fit:
        """Compare a change at ``revision`` with the next fact about its key. None is a deletion."""
        fact = self.evidence.next_fact(key, revision)
        if fact is None:
            return _Fit.POSSIBLE
        if state is None:
            return self._fit_of_deletion(key, revision, fact)
        return self._fit_of_put(key, state, fact)

    def _fit_of_deletion(self, key: str, revision: int, fact: Fact) -> _Fit:
        """Compare a deletion at ``revision`` with the next fact about the key."""
        if fact.is_only_existence:
            may_be_recreated = key in self.keys_put or self.evidence.known_writes(
                key, revision, fact.revision
            )
            return _Fit.POSSIBLE if may_be_recreated else _Fit.RULED_OUT
        if fact.is_absent:
            # Without an acknowledged write in between, only a gap can explain that the key is absent.
            has_known_write = self.evidence.known_writes(key, revision, fact.revision) > 0
            return _Fit.POSSIBLE if has_known_write else _Fit.REQUIRED
        was_created_later = fact.create_revision > revision
        return _Fit.POSSIBLE if was_created_later else _Fit.RULED_OUT

    def _fit_of_put(self, key: str, state: KeyState, fact: Fact) -> _Fit:
        """Compare a put that leaves the key in ``state`` with the next fact about the key."""
        revision = state.mod_revision
        if fact.is_only_existence:
            return _Fit.POSSIBLE
        if fact.is_absent:  # a deletion must follow, if there is a revision for one
            return _Fit.NEEDS_ANOTHER_CHANGE if fact.revision > revision else _Fit.RULED_OUT
        if fact.mod_revision < revision:  # the key has not changed since before the gap
            return _Fit.RULED_OUT
        if fact.mod_revision == revision:
            is_same = state.create_revision == fact.create_revision and state.version == fact.version
            return _Fit.REQUIRED if is_same else _Fit.RULED_OUT
        if fact.create_revision > revision:  # the key must be deleted before it is created again
            return _Fit.NEEDS_ANOTHER_CHANGE
        if state.create_revision != fact.create_revision:
            return _Fit.RULED_OUT
        # The version counts the puts up to the fact. Those that are not acknowledged each need a gap.
        puts = fact.version - state.version + 1
        unexplained_puts = puts - self.evidence.known_writes(key, revision, fact.mod_revision)
        if 0 < unexplained_puts <= self.evidence.gaps_between(revision, fact.mod_revision):
            return _Fit.REQUIRED
        return _Fit.RULED_OUT

    def _external_writes(self, revision: int, observed: dict[str, str | None] | None) -> Iterator[Effects]:
        """Yield the changes with which a writer outside the history may have created a gap.

        ``observed`` has the known changes of the gap, in which a value of None is a deletion. They are then
        the only candidate. If ``observed`` itself is None, nothing is known. The candidates are then a write
        to an unrelated key, and each deletion or put of a single key that a later fact requires.
        """
        if observed is not None:
            effects: Effects = []
            for key, value in sorted(observed.items()):
                if value is not None:
                    effects.append((key, self._state_after_put(key, value, revision)))
                elif key in self.store:
                    effects.append((key, None))
            yield effects
            return
        for key in sorted(self.store):
            if self._fit(key, None, revision) is _Fit.REQUIRED:
                yield [(key, None)]
        yield []  # a write to a key that the history does not use
        for key in sorted(self.evidence.facts_by_key):
            # No response has shown the value, so "" is a placeholder. ``_fit`` does not compare values.
            state = self._state_after_put(key, "", revision)
            if self._fit(key, state, revision) is _Fit.REQUIRED:
                yield [(key, state)]

    def _state_after_put(self, key: str, value: str, revision: int) -> KeyState:
        old = self.store.get(key)
        if old is None:
            return KeyState(value, revision, revision, version=1, lease=0)
        return KeyState(value, old.create_revision, revision, version=old.version + 1, lease=0)


def _values_of(effects: Iterable[tuple[str, KeyState | None]]) -> dict[str, str | None]:
    """Return the new value of each changed key, or None for a deletion."""
    return {key: None if state is None else state.value for key, state in effects}


def _include(effects: Effects, observed: dict[str, str | None]) -> bool:
    """Return whether the effects include every observed change."""
    return observed.items() <= _values_of(effects).items()


def _puts(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the (key, value) pairs that a request may put, in either branch of a transaction."""
    if request.f == "put":
        yield request.key, _KEPT_VALUE if request.keep in ("value", "both") else request.value
    elif request.txn is not None:
        for step in (*request.txn.then, *request.txn.otherwise):
            yield from _puts(step)


def _value_sensitive_ranges(evidence: Evidence) -> frozenset[tuple[str, str]]:
    """Return the ranges whose values are compared or kept, so that a later revision reveals them."""
    reads = (operation for at_revision in evidence.reads.values() for operation in at_revision)
    operations = (*evidence.indeterminate, *evidence.writes.values(), *reads)
    requests = [request_of(operation) for operation in operations if operation.f not in LEASE_ENDINGS]
    spans: set[tuple[str, str]] = set()
    while requests:
        request = requests.pop()
        if request.keep in ("value", "both"):
            spans.add((request.key, ""))
        if request.txn is not None:
            spans.update(
                (guard.key, guard.range_end) for guard in request.txn.compare if guard.target == "value"
            )
            requests += (*request.txn.then, *request.txn.otherwise)
    return frozenset(spans)
