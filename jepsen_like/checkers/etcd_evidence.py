"""Collect the evidence in an etcd history: which operation created each revision, and each key's states.

An acknowledged write returns its revision. A read returns the revision that it observed, and the mod revision
of each key; watch events and previous values do the same. This determines most of the order. Revisions that
no acknowledged write claims are *gaps*. A watch on all keys reports everything that happened in a gap. If it
reports nothing, a feature workload wrote outside the watched range.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import TypeAlias

import msgspec

from ..history.etcd_model import LEASE_ENDINGS, Effects
from ..history.etcd_ranges import Version, in_range
from ..history.format import History, Kv, Operation, Request, Response, Txn, View, Watch, WatchBatch

__all__ = [
    "NON_KV_OPERATIONS",
    "Contradiction",
    "Evidence",
    "Fact",
    "collect",
    "covered_revision",
    "covered_revisions",
    "executed_steps",
    "is_write",
    "revision_of",
    "validate_etcd",
]  # fmt: skip


_KINDS = frozenset({"put", "get", "delete", "txn", *LEASE_ENDINGS})
_TARGETS = ("value", "version", "create", "mod")
#: Operations that do not affect keys. Other checkers handle them.
NON_KV_OPERATIONS = frozenset({"grant", "keepalive", "compact", "hash"})


class Contradiction(msgspec.Struct, frozen=True):
    """The reason why a history is invalid, and the operations involved.

    ``key`` is the key that is wrong, or "". ``expected`` and ``seen`` are those of ``Verdict``.
    """

    reason: str
    operations: tuple[Operation, ...] = ()
    revision: int = 0
    key: str = ""
    expected: str = ""
    seen: str = ""


# (revision, create, mod, version) of a key. The last 3 are (0, 0, 0) if the key is absent, and _THERE if it
# is only known to exist.
Fact: TypeAlias = tuple[int, int, int, int]
_EXISTS = (1 << 62, 0, -1)  # sorts after more specific facts


class Evidence:
    """The operations with known revisions, and all observations.

    Attributes:
        written: Revision -> the acknowledged write that created it.
        reads: Revision -> the completed operations whose responses must match the store at that revision.
        evidence: Gap revision -> the observed changes (key -> value, or None for a deletion).
        watched: Gap revision -> all its changes, if a watch on all keys covered it.
        listeners: The watches on all keys.
        by_key: Key -> its facts, sorted.
        shown: Revision of a known write -> its keys as watches reported them. Filled only if there are gaps.
        events: Revision -> the (type, key) of each event that watches reported. Filled like ``shown``.
        covering: Each watch with the revisions that it covers. Filled like ``shown``.
    """

    __slots__ = (
        "by_key", "covering", "events", "evidence", "gaps", "known_by_key", "last", "listeners",
        "reads", "shown", "start", "unknown", "watched", "written",
    )  # fmt: skip

    def __init__(self, start: int) -> None:
        self.start = start
        self.last = start
        self.written: dict[int, Operation] = {}
        self.reads: dict[int, list[Operation]] = {}
        self.unknown: list[Operation] = []
        self.evidence: dict[int, dict[str, str | None]] = {}
        self.watched: dict[int, dict[str, Version | None]] = {}
        self.listeners: list[Watch] = []
        self.by_key: dict[str, list[Fact]] = {}
        self.known_by_key: dict[str, list[int]] = {}
        self.gaps: list[int] = []
        self.shown: dict[int, list[Kv]] = {}
        self.events: dict[int, set[tuple[str, str]]] = {}
        self.covering: list[tuple[Watch, range]] = []

    def contradicts_watches(self, revision: int, effects: Effects) -> bool:
        """Return whether a watch reported an event that these effects lack, or omitted one that they have.

        This also applies to an acknowledged range deletion. It returns only a count, so its keys depend on
        the choices for earlier gaps.
        """
        reported = self.events.get(revision, set())
        changes = {("delete" if version is None else "put", key) for key, version in effects}
        if not reported <= changes:
            return True
        return any(
            revision in covered and f not in watch.filters and in_range(key, watch.key, watch.range_end)
            for f, key in changes - reported
            for watch, covered in self.covering
        )

    def forget_watch_constraints(self) -> None:
        """Clear ``shown``, ``events`` and ``covering``."""
        self.shown = {}
        self.events = {}
        self.covering = []

    def next_fact(self, key: str, revision: int) -> Fact | None:
        """Return the first fact about the key at or after a revision."""
        facts = self.by_key.get(key)
        if not facts:
            return None
        position = bisect_left(facts, (revision,))
        return facts[position] if position < len(facts) else None

    def known_writes(self, key: str, low: int, high: int) -> int:
        """Return the number of acknowledged writes to the key at revisions low..high."""
        revisions = self.known_by_key.get(key, [])
        return bisect_left(revisions, high + 1) - bisect_left(revisions, low)

    def gaps_between(self, low: int, high: int) -> int:
        """Return the number of unclaimed revisions in low..high."""
        return bisect_left(self.gaps, high + 1) - bisect_left(self.gaps, low)


def validate_etcd(operation: Operation) -> None:
    """Raise ``ValueError`` for an operation that the etcd checkers would skip or misread."""
    if operation.f in NON_KV_OPERATIONS:
        return
    if operation.f not in _KINDS:
        raise ValueError(f"an etcd store has no operation {operation.f!r}")
    if operation.f in LEASE_ENDINGS:
        return
    if operation.outcome == "ok":
        revision_of(operation)
    if operation.f == "put" and not isinstance(operation.value, str | None):
        raise ValueError(f"a put needs a string, got {operation.value!r}")
    _validate_request(operation, operation.value if isinstance(operation.value, Txn) else None)


def _validate_request(request: Operation | Request, txn: Txn | None) -> None:
    view = request.view or View()
    fields: list[tuple[str, str, tuple[str, ...]]] = [
        ("operation", request.f, ("put", "get", "delete") if txn is None else ("txn",)),
        ("keep", request.keep, ("", "value", "lease", "both")),
        ("sort order", view.order, ("", "ascend", "descend")),
        ("sort target", view.target, ("", "key", *_TARGETS)),
    ]
    for comparison in txn.compare if txn else ():
        fields.append(("comparison target", comparison.target, (*_TARGETS, "lease")))
        fields.append(("relation", comparison.relation, ("=", "!=", "<", ">")))
        if isinstance(comparison.operand, str) != (comparison.target == "value"):
            raise ValueError(f"cannot compare {comparison.target} with {comparison.operand!r}")
    for what, word, known in fields:
        if word not in known:
            raise ValueError(f"unexpected {what} {word!r}: need one of {known}")
    for step in (*txn.then, *txn.otherwise) if txn else ():
        _validate_request(step, step.txn)


def revision_of(operation: Operation) -> int:
    """Return the header revision of a completed operation."""
    if not isinstance(operation.result, Response) or operation.result.revision <= 0:
        raise ValueError(
            f"a completed {operation.f} needs an etcd response with a revision, got {operation.result!r}"
        )
    return operation.result.revision


def covered_revision(batch: WatchBatch) -> int:
    """Return the revision that a batch covers: that of its last event or of its progress notification."""
    return batch.events[-1].kv.mod_revision if batch.events else batch.revision


def covered_revisions(watch: Watch) -> range:
    """Return the revisions of which a watch must have delivered every matching event."""
    first = watch.start_revision or watch.created_revision + 1
    return range(first, max(map(covered_revision, watch.batches), default=0) + 1)


def is_write(operation: Operation) -> bool:
    """Return whether a completed operation created a revision."""
    f = operation.f
    if f == "put":
        return True
    if f == "delete":
        return isinstance(operation.result, Response) and operation.result.count > 0
    if f == "txn":
        response = operation.result
        txn = operation.value
        if not isinstance(response, Response) or not isinstance(txn, Txn):
            raise ValueError(f"a txn needs a transaction and an etcd response, got {txn!r} and {response!r}")
        return any(
            step.f == "put" or (step.f == "delete" and part.count > 0)
            for step, part in executed_steps(txn, response)
        )
    return False


def executed_steps(txn: Txn, response: Response) -> Iterator[tuple[Request, Response]]:
    """Yield the executed steps of a transaction with their responses, flattening nested transactions.

    Raises:
        ValueError: The numbers of steps and responses differ.
    """
    steps = txn.then if response.succeeded else txn.otherwise
    if len(steps) != len(response.responses):
        raise ValueError(
            f"a txn of {len(steps)} steps needs as many responses, got {len(response.responses)}"
        )
    for step, part in zip(steps, response.responses, strict=True):
        if step.txn is not None:
            yield from executed_steps(step.txn, part)
        else:
            yield step, part


def collect(history: History) -> Evidence | Contradiction:
    """Index the operations by revision. Return a contradiction if two writes have the same revision."""
    facts = Evidence(history.header.start_revision)
    written = facts.written
    reads = facts.reads
    for operation in history.operations:
        if operation.f in NON_KV_OPERATIONS:
            continue
        if operation.f not in _KINDS:
            raise ValueError(f"an etcd store has no operation {operation.f!r}")
        if operation.outcome != "ok":
            if operation.outcome == "info" and operation.f != "get":
                facts.unknown.append(operation)
            continue
        if operation.f in LEASE_ENDINGS:  # only the replay knows whether the lease had keys
            facts.unknown.append(operation)
            continue
        revision = revision_of(operation)
        if operation.f == "put" or (operation.f != "get" and is_write(operation)):
            other = written.setdefault(revision, operation)
            if other is not operation:
                return Contradiction(f"two writes returned revision {revision}", (other, operation), revision)
        else:
            reads.setdefault(operation.at or revision, []).append(operation)
        if revision > facts.last:
            facts.last = revision
    for watch in history.watches:
        for batch in watch.batches:
            for event in batch.events:
                facts.last = max(facts.last, event.kv.mod_revision)
    if history.header.closed and not history.header.features:  # otherwise other writers explain any progress
        progress = max((covered_revisions(watch).stop - 1 for watch in history.watches), default=0)
        unexplainable = facts.last + len(facts.unknown) + 1  # bounds the work for an absurd revision
        facts.last = max(facts.last, min(progress, unexplainable))
    if len(written) != facts.last - facts.start or any(r <= facts.start for r in written):
        _Observer(history, facts).observe()
    return facts


class _Observer:
    """Collects the observations about gaps. A history without gaps does not need them."""

    def __init__(self, history: History, facts: Evidence) -> None:
        self.history = history
        self.facts = facts
        self.found: dict[str, set[Fact]] = {}

    def observe(self) -> None:
        facts = self.facts
        facts.gaps = [r for r in range(facts.start + 1, facts.last + 1) if r not in facts.written]
        for revision, operation in facts.written.items():
            self._operation(operation, revision, wrote=True)
        for revision, operations in facts.reads.items():
            for operation in operations:
                self._operation(operation, revision, wrote=False)
        for watch in self.history.watches:
            self._watch(watch)
        self._absent()
        facts.by_key = {key: sorted(seen) for key, seen in self.found.items()}
        for revisions in facts.known_by_key.values():
            revisions.sort()
        everything = _keys_put(self.history.operations)
        for watch in self.history.watches:
            if not watch.filters and all(in_range(key, watch.key, watch.range_end) for key in everything):
                facts.listeners.append(watch)
                self._record_full_watch(watch)
        for revision, changes in facts.evidence.items():
            if not changes.keys() <= facts.watched.get(revision, changes).keys():
                del facts.watched[revision]  # the watch missed a change; the watch checker reports that

    def _operation(self, operation: Operation, revision: int, *, wrote: bool) -> None:
        response = operation.result
        assert isinstance(response, Response)
        if isinstance(operation.value, Txn):
            for step, part in executed_steps(operation.value, response):
                if not step.at:
                    self._step(step, part, revision, wrote=wrote)
        else:
            request = Request(operation.f, operation.key, range_end=operation.range_end, view=operation.view)
            self._step(request, response, revision, wrote=wrote)

    def _step(self, request: Request, response: Response, revision: int, *, wrote: bool) -> None:
        """Record a step's response. ``wrote``: its operation created ``revision``, so keys may be older."""
        has_value = request.view is None or not request.view.keys_only
        for kv in response.kvs:
            self._record(
                kv, revision - 1 if wrote and kv.mod_revision < revision else revision, has_value=has_value
            )
        if request.f == "put" or (
            request.f == "delete" and wrote and not request.range_end and response.count > 0
        ):
            self.facts.known_by_key.setdefault(request.key, []).append(revision)
        elif not wrote and not request.range_end and response.count == 0:
            self.found.setdefault(request.key, set()).add((revision, 0, 0, 0))

    def _record(self, kv: Kv, revision: int, *, has_value: bool = True) -> None:
        """Record a key's state at a revision. If ``has_value`` is false, the response omits the value."""
        self.found.setdefault(kv.key, set()).add((revision, kv.create_revision, kv.mod_revision, kv.version))
        if has_value and kv.mod_revision not in self.facts.written:
            self.facts.evidence.setdefault(kv.mod_revision, {})[kv.key] = kv.value

    def _watch(self, watch: Watch) -> None:
        self.facts.covering.append((watch, covered_revisions(watch)))
        for batch in watch.batches:
            for event in batch.events:
                revision = event.kv.mod_revision
                self.facts.events.setdefault(revision, set()).add((event.f, event.kv.key))
                if event.f == "put":
                    self._record_event(event.kv, revision)
                else:
                    self.found.setdefault(event.kv.key, set()).add((revision, 0, 0, 0))
                    if revision not in self.facts.written:
                        self.facts.evidence.setdefault(revision, {})[event.kv.key] = None
                if event.prev is not None:
                    self._record_event(event.prev, revision - 1)

    def _record_event(self, kv: Kv, revision: int) -> None:
        """Record a key's state that a watch reported."""
        self._record(kv, revision)
        if kv.mod_revision in self.facts.written:
            self.facts.shown.setdefault(kv.mod_revision, []).append(kv)

    def _absent(self) -> None:
        """Record keys that a complete range omitted as absent, and keys deleted in a gap as present before
        it.
        """
        for revision, operations in self.facts.reads.items():
            for operation in operations:
                response = operation.result
                if operation.f != "get" or not operation.range_end or not isinstance(response, Response):
                    continue
                if response.count != len(response.kvs):
                    continue
                shown = {kv.key for kv in response.kvs}
                for key, seen in self.found.items():
                    if key not in shown and in_range(key, operation.key, operation.range_end):
                        seen.add((revision, 0, 0, 0))
        for revision, changes in self.facts.evidence.items():
            for key, value in changes.items():
                if value is None:
                    self.found[key].add((revision - 1, *_EXISTS))

    def _record_full_watch(self, watch: Watch) -> None:
        """Record all changes in the gaps that a watch on all keys covered."""
        watched = self.facts.watched
        gaps = self.facts.gaps
        first = watch.start_revision or watch.created_revision + 1
        reached = 0
        for batch in watch.batches:
            for event in batch.events:
                reached = event.kv.mod_revision
                if reached not in self.facts.written:
                    kv = event.kv
                    version = (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)
                    watched.setdefault(reached, {})[kv.key] = None if event.f == "delete" else version
            if not batch.events:
                reached = max(reached, batch.revision)
        for revision in gaps[bisect_left(gaps, first) : bisect_left(gaps, reached + 1)]:
            watched.setdefault(revision, {})


def _keys_put(operations: Iterable[Operation]) -> set[str]:
    """Return every key that any operation tried to put."""
    keys: set[str] = set()
    txns: list[Txn] = []
    for operation in operations:
        if operation.f == "put":
            keys.add(operation.key)
        elif isinstance(operation.value, Txn):
            txns.append(operation.value)
    while txns:
        txn = txns.pop()
        for step in (*txn.then, *txn.otherwise):
            if step.f == "put":
                keys.add(step.key)
            elif step.txn is not None:
                txns.append(step.txn)
    return keys
