"""Find the indeterminate operations that may have created an unclaimed revision, most likely first.

Values are unique, so an observed revision usually has one candidate. Without evidence, candidates that a
later observation rules out are dropped, those that an observation requires come first, and indistinguishable
requests count as one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from ..history.etcd_model import LEASE_ENDINGS, Effects, execute, request_of
from ..history.etcd_ranges import Store, Version, in_range
from ..history.format import Header, Operation, Request
from .etcd_evidence import Evidence

__all__ = ["Candidate", "WriteCandidates"]

#: The operation's index in ``Evidence.unknown`` (None: a writer outside the history) and its effects.
Candidate: TypeAlias = tuple[int | None, Effects]


class WriteCandidates:
    """Finds candidate writes during a replay.

    Args:
        after: See ``etcd_replay.replay``.
        store: The state just before the revision in question. The replay mutates it.
        used: The operations that already have a revision.
    """

    def __init__(
        self, facts: Evidence, after: dict[int, int], header: Header, store: Store, used: dict[int, int]
    ) -> None:
        self.facts = facts
        self.after = after
        self.store = store
        self.used = used
        self.closed, self.features = header.closed, bool(header.features)
        self.puts: dict[
            tuple[str, str, int], list[int]
        ] = {}  # groups of equivalent puts; see ``_equivalence_key``
        self.revokes: dict[int, list[int]] = {}  # by lease
        self.rest: list[int] = []
        self.writers: dict[tuple[str, str], list[int]] = {}  # operations that put each (key, value)
        self.may_put: set[str] = set()
        self.reserved: dict[tuple[str, str], int] = {}
        self.value_sensitive = _value_sensitive_ranges(facts)
        for number in sorted(range(len(facts.unknown)), key=lambda n: (after[n], n)):
            self._classify(number, facts.unknown[number])
        for changes in facts.evidence.values():
            for key, value in changes.items():
                if value is not None:
                    self.reserved[key, value] = self.reserved.get((key, value), 0) + 1

    def _classify(self, number: int, operation: Operation) -> None:
        if operation.f in LEASE_ENDINGS:
            self.revokes.setdefault(operation.lease, []).append(number)
            return
        for key, value in _puts(request_of(operation)):
            self.may_put.add(key)
            self.writers.setdefault((key, value), []).append(number)
        if operation.f == "put" and not operation.keep:
            self.puts.setdefault(self._equivalence_key(operation), []).append(number)
        else:
            self.rest.append(number)

    def _equivalence_key(self, put: Operation) -> tuple[str, str, int]:
        """Return a key shared by puts that are indistinguishable if overwritten before any read."""
        is_sensitive = any(in_range(put.key, *span) for span in self.value_sensitive)
        return put.key, str(put.value) if is_sensitive else "", put.lease

    def for_revision(self, revision: int) -> Iterator[Candidate]:
        """Yield the operations that may have created this revision, with their effects."""
        reported = self.facts.watched.get(revision)
        if reported is not None:
            yield from self._matching_watch(revision, reported)
            return
        evidence = self.facts.evidence.get(revision)
        found: list[tuple[int, int, int, Effects]] = []  # rank, earliest revision, number, effects
        for number in self._possible(revision, evidence):
            effects, _ = execute(self.facts.unknown[number], self.store, revision - 1)
            if not effects or (evidence is not None and not _shows(effects, evidence)):
                continue
            rank = max(self._rank(key, version, revision) for key, version in effects)
            if rank < 3:
                found.append((rank, self.after[number], number, effects))
        found.sort(key=lambda item: item[:3])
        required = sum(rank == 0 for rank, *_ in found)
        yield from ((number, effects) for _, _, number, effects in found[:required])
        if self.features and evidence is None:  # a feature's write is likelier than an unobserved one
            yield None, []
        yield from ((number, effects) for _, _, number, effects in found[required:])
        if not self.closed:
            yield from self._external_writes(revision, evidence)

    def _matching_watch(self, revision: int, reported: dict[str, Version | None]) -> Iterator[Candidate]:
        """Yield the operations whose effects are exactly the changes that a watch reported."""
        if reported:
            sought = {key: None if version is None else version[0] for key, version in reported.items()}
            fitting = []
            for number in self._possible(revision, sought):
                effects, _ = execute(self.facts.unknown[number], self.store, revision - 1)
                if dict(effects) == reported:
                    fitting.append((bool(self.facts.unknown[number].range_end), self.after[number], number))
            yield from ((number, list(reported.items())) for _, _, number in sorted(fitting))
        if not self.closed or (self.features and not reported):
            yield None, list(reported.items())

    def _possible(self, revision: int, evidence: dict[str, str | None] | None) -> Iterator[int]:
        """Yield the indeterminate operations that can be placed here, one per group of equivalent ones."""
        if evidence is None:
            yield from self._unseen_puts(revision)
            yield from self._free(self.rest, revision)
            leases = sorted({version[4] for version in self.store.values()} - {0})
        else:
            written = [(key, value) for key, value in sorted(evidence.items()) if value is not None]
            if written:
                yield from self._free(self.writers.get(written[0], ()), revision)
                yield from self._free(self.writers.get((written[0][0], ""), ()), revision)
                return
            yield from self._free(self.rest, revision)
            leases = sorted({self.store[key][4] for key in evidence if key in self.store} - {0})
        for lease in leases:  # a lease's keys are deleted once, however many revokes there are
            yield from list(self._free(self.revokes.get(lease, ()), revision))[:1]

    def _free(self, numbers: list[int] | tuple[()], revision: int) -> Iterator[int]:
        tried: set[tuple[str, str]] = set()
        for number in numbers:
            if self.after[number] >= revision:
                return
            if number in self.used:
                continue
            operation = self.facts.unknown[number]
            if operation.f == "delete":
                if (operation.key, operation.range_end) in tried:
                    continue
                tried.add((operation.key, operation.range_end))
            yield number

    def _unseen_puts(self, revision: int) -> Iterator[int]:
        for alike in sorted(self.puts):
            for number in self.puts[alike]:
                if self.after[number] >= revision:
                    break
                operation = self.facts.unknown[number]
                if number not in self.used and not self._is_reserved(operation.key, str(operation.value)):
                    yield number
                    break

    def _is_reserved(self, key: str, value: str) -> bool:
        """Return whether all puts of this value are needed for revisions at which it was observed."""
        needed = self.reserved.get((key, value), 0)
        return bool(needed) and len(self.writers[key, value]) <= needed

    def _rank(self, key: str, version: Version | None, revision: int) -> int:
        """Rank a change against later observations.

        0: an observation requires it; 1: nothing contradicts it; 2: it needs a further change; 3: it is ruled
        out.
        """
        fact = self.facts.next_fact(key, revision)
        if fact is None:
            return 1
        seen_at, create, mod, number = fact
        if number < 0:  # the key is only known to exist
            again = key in self.may_put or self.facts.known_writes(key, revision, seen_at)
            return 3 if version is None and not again else 1
        if version is None:
            if number == 0:
                return 0 if self.facts.known_writes(key, revision, seen_at) == 0 else 1
            return 3 if create <= revision else 1
        if number == 0:
            return 2 if seen_at > revision else 3
        if mod < revision:
            return 3
        if mod == revision:
            return 0 if (version[1], version[3]) == (create, number) else 3
        if create > revision:
            return 2
        if version[1] != create:
            return 3
        missing = number - version[3] + 1 - self.facts.known_writes(key, revision, mod)
        if missing <= 0 or missing > self.facts.gaps_between(revision, mod):
            return 3
        return 0

    def _external_writes(self, revision: int, evidence: dict[str, str | None] | None) -> Iterator[Candidate]:
        """Yield the possible changes of an external writer: the observed ones, or else unobserved ones."""
        if evidence is not None:
            effects = [
                (key, None if value is None else self._next(key, value, revision))
                for key, value in sorted(evidence.items())
            ]
            yield None, [(key, new) for key, new in effects if new is not None or key in self.store]
            return
        for key in sorted(self.store):
            if self._rank(key, None, revision) == 0:
                yield None, [(key, None)]
        yield None, []
        for key in sorted(self.facts.by_key):
            version = self._next(key, "", revision)
            if self._rank(key, version, revision) == 0:
                yield None, [(key, version)]

    def _next(self, key: str, value: str, revision: int) -> Version:
        before = self.store.get(key)
        return value, before[1] if before else revision, revision, before[3] + 1 if before else 1, 0


def _shows(effects: Effects, evidence: dict[str, str | None]) -> bool:
    did = {key: None if version is None else version[0] for key, version in effects}
    return all(key in did and did[key] == value for key, value in evidence.items())


def _puts(request: Request) -> Iterator[tuple[str, str]]:
    """Yield the (key, value) pairs that a request may put. The value is "" if the put keeps the old one."""
    if request.f == "put":
        yield request.key, "" if request.keep in ("value", "both") else request.value
    elif request.txn is not None:
        for step in (*request.txn.then, *request.txn.otherwise):
            yield from _puts(step)


def _value_sensitive_ranges(facts: Evidence) -> frozenset[tuple[str, str]]:
    """Return the ranges whose values are compared or kept, so that a later revision reveals them."""
    reads = (operation for part in facts.reads.values() for operation in part)
    operations = (*facts.unknown, *facts.written.values(), *reads)
    requests = [request_of(operation) for operation in operations if operation.f not in LEASE_ENDINGS]
    spans: set[tuple[str, str]] = set()
    while requests:
        request = requests.pop()
        if request.keep in ("value", "both"):
            spans.add((request.key, ""))
        if request.txn is not None:
            spans.update((one.key, one.range_end) for one in request.txn.compare if one.target == "value")
            requests += (*request.txn.then, *request.txn.otherwise)
    return frozenset(spans)
