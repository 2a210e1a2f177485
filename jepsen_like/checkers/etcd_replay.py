"""Replay a history in revision order, with a backtracking search for the writers of unclaimed revisions.

Acknowledged writes are applied at their revisions, and every response is compared with the replayed store. A
gap revision must come from an indeterminate operation. Each such operation is used at most once, and only if
nothing that returned before its invocation saw that revision or a later one. Usually a watch event or a read
identifies a single candidate (``etcd_indeterminate``). Otherwise the most likely one is tried first, and
backtracking undoes the replay to the last choice. If the store is not closed, external writers may also fill
gaps. Feature workloads may fill gaps in which the history's own keys did not change.

Revisions after the last observed one need no search: an unobserved indeterminate operation may take effect
later, or never.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from ..history.etcd_model import Effects, execute
from ..history.etcd_ranges import Store, Version, format_version
from ..history.format import Header, Operation, Txn
from .etcd_evidence import Contradiction, Evidence
from .etcd_indeterminate import Candidate, WriteCandidates
from .verdict import Budget

__all__ = ["Replay", "replay"]


class Replay(msgspec.Struct, frozen=True):
    """The result of a replay: ``limit`` is set (unknown), ``contradiction`` is set (invalid), or neither.

    ``order`` maps each gap revision to the indeterminate operation that created it (None: an external
    writer).
    """

    contradiction: Contradiction | None = None
    limit: str | None = None
    order: dict[int, Operation | None] = {}


def replay(
    facts: Evidence, after: dict[int, int], header: Header, budget: Budget, failed: list[Operation]
) -> Replay:
    """Replay the whole history.

    Args:
        after: For each indeterminate operation (by index in ``facts.unknown``), the highest revision seen
            before its invocation. It can only have created a later revision.
        header: Specifies which other writers exist.
        failed: Operations that reported a definite failure; used to name one that took effect anyway.
    """
    return _Replayer(facts, after, header, budget, failed).run()


class _Choice:
    """A choice point at a gap: the remaining candidates and the position in the undo log."""

    __slots__ = ("candidates", "chosen", "revision", "undo")

    def __init__(self, revision: int, candidates: Iterator[Candidate], undo: int) -> None:
        self.revision = revision
        self.candidates = candidates
        self.undo = undo
        self.chosen: int | None = None


class _Replayer:
    def __init__(
        self, facts: Evidence, after: dict[int, int], header: Header, budget: Budget, failed: list[Operation]
    ) -> None:
        self.facts = facts
        self.budget = budget
        self.failed = failed
        self.store: Store = {}
        self.undo: list[tuple[int, str, Version | None]] = []  # revision, key, previous version
        self.choices: list[_Choice] = []
        self.used: dict[int, int] = {}  # indeterminate operation -> revision
        self.deepest: Contradiction | None = None
        self.writers = WriteCandidates(facts, after, header, self.store, self.used)

    def run(self) -> Replay:
        revision = self.facts.start + 1
        failed_at = self._reads(self.facts.start)
        if failed_at is not None:
            return Replay(failed_at)
        while True:
            contradiction = self._forward(revision)
            if contradiction is None:
                made = {
                    c.revision: None if c.chosen is None else self.facts.unknown[c.chosen]
                    for c in self.choices
                }
                return Replay(order=made)
            if self.deepest is None or contradiction.revision > self.deepest.revision:
                self.deepest = contradiction
            if (limit := self.budget.exceeded()) is not None:
                return Replay(limit=limit)
            back = self._backtrack(contradiction.revision)
            if back is None:
                return Replay(self.deepest)
            revision = back

    def _forward(self, revision: int) -> Contradiction | None:
        """Replay from a revision to the end, choosing at gaps. Return the first contradiction, or None."""
        facts = self.facts
        store = self.store
        undo = self.undo
        written = facts.written
        reads = facts.reads
        for current in range(revision, facts.last + 1):
            operation = written.get(current)
            if operation is None:
                if not self._open(current):
                    return self._unexplained_gap(current)
            elif operation.f == "put" and not (operation.prev_kv or operation.keep):
                key = operation.key
                value = operation.value
                before = store.get(key)
                undo.append((current, key, before))
                created, version = (current, 1) if before is None else (before[1], before[3] + 1)
                store[key] = (value, created, current, version, operation.lease)  # type: ignore[assignment]
            else:
                effects, mismatch = execute(operation, store, current - 1, self._store_at)
                if mismatch:
                    return self._mismatch(operation, current, mismatch)
                if facts.covering and facts.contradicts_watches(current, effects):
                    return self._mismatch(operation, current, "a watch reported other changes")
                self._apply(current, effects)
            if current in facts.shown and (contradiction := self._check_watch_events(current)) is not None:
                return contradiction
            if current in reads:
                contradiction = self._reads(current)
                if contradiction is not None:
                    return contradiction
        return None

    def _check_watch_events(self, revision: int) -> Contradiction | None:
        """Compare the create revisions and versions in watch events, which constrain earlier gaps."""
        for kv in self.facts.shown[revision]:
            now = self.store.get(kv.key)
            if now is None or (now[1], now[3]) != (kv.create_revision, kv.version):
                reason = f"a watch reported a different state of {kv.key!r} at revision {revision}"
                return Contradiction(reason, (self.facts.written[revision],), revision, kv.key)
        return None

    def _reads(self, revision: int) -> Contradiction | None:
        for operation in self.facts.reads.get(revision, ()):
            effects, mismatch = execute(operation, self.store, revision, self._store_at)
            if effects and not mismatch:
                mismatch = f"it should have changed {effects[0][0]!r}"
            if mismatch:
                return self._mismatch(operation, revision, mismatch)
        return None

    def _store_at(self, revision: int) -> Store:
        """Return the store at an older revision."""
        store = dict(self.store)
        for changed, key, before in reversed(self.undo):
            if changed <= revision:
                break
            if before is None:
                store.pop(key, None)
            else:
                store[key] = before
        return store

    def _apply(self, revision: int, effects: Effects) -> None:
        for key, version in effects:
            self.undo.append((revision, key, self.store.get(key)))
            if version is None:
                self.store.pop(key, None)
            else:
                self.store[key] = version

    def _backtrack(self, failed_at: int) -> int | None:
        """Backtrack to the last choice with an alternative. Return the revision to resume at, or None."""
        while self.choices:
            choice = self.choices[-1]
            self.budget.steps += failed_at - choice.revision + 1
            while len(self.undo) > choice.undo:
                _, key, version = self.undo.pop()
                if version is None:
                    self.store.pop(key, None)
                else:
                    self.store[key] = version
            if choice.chosen is not None:
                del self.used[choice.chosen]
                choice.chosen = None
            if self._take(choice):
                contradiction = self._reads(choice.revision)
                if contradiction is None:
                    return choice.revision + 1
                if self.budget.exceeded() is not None:
                    return choice.revision + 1  # the caller checks the limits and stops
                continue
            self.choices.pop()
        return None

    def _open(self, revision: int) -> bool:
        choice = _Choice(revision, self.writers.for_revision(revision), len(self.undo))
        self.choices.append(choice)
        if self._take(choice):
            return True
        self.choices.pop()
        return False

    def _take(self, choice: _Choice) -> bool:
        for number, effects in choice.candidates:
            self.budget.steps += 1
            if self.facts.contradicts_watches(choice.revision, effects):
                continue
            self._apply(choice.revision, effects)
            choice.chosen = number
            if number is not None:
                self.used[number] = choice.revision
            return True
        return False

    # -- failure messages -----------------------------------------------------------------------------

    def _is_superseded(self, revision: int) -> bool:
        """Return whether an earlier attempt got further, so that the costly message will not be needed."""
        return self.deepest is not None and revision <= self.deepest.revision

    def _mismatch(self, operation: Operation, revision: int, mismatch: str) -> Contradiction:
        if self._is_superseded(revision):
            return Contradiction(mismatch, (), revision)
        culprits = [operation]
        version = self.store.get(operation.key)
        for seen in (version[2] if version else 0, *_revisions_shown(operation)[:3]):
            other = self.facts.written.get(seen)
            if other is not None and other not in culprits:
                culprits.append(other)
        return Contradiction(
            f"the {operation.f} at revision {revision} is wrong: {mismatch}",
            tuple(culprits),
            revision,
            "" if operation.range_end else operation.key,
        )

    def _unexplained_gap(self, revision: int) -> Contradiction:
        if self._is_superseded(revision):
            return Contradiction("unexplained gap", (), revision)
        evidence = self.facts.evidence.get(revision)
        if not evidence:
            return Contradiction(
                f"no operation can have created revision {revision}", self._around(revision), revision
            )
        key, value = next(iter(sorted(evidence.items())))
        did = f"deleted {key!r}" if value is None else f"put {value!r} into {key!r}"
        operations = (*self.failed, *self.facts.unknown, *self.facts.written.values())
        writers = tuple(o for o in operations if _may_have_put(o, key, value))[:2]
        why = "no operation can have done that"
        if writers and writers[0].outcome == "fail":
            why = "the operation that tried it reported a definite failure"
        now = format_version(self.store.get(key))
        return Contradiction(
            f"revision {revision} {did}, but {why} (previous state: {now})",
            (*writers, *self._around(revision)),
            revision,
            key,
        )

    def _around(self, revision: int) -> tuple[Operation, ...]:
        """Return the operations that reveal a gap: the adjacent writes and a read that observed it."""
        found = [self.facts.written.get(revision - 1), self.facts.written.get(revision + 1)]
        readers = [
            o
            for operations in self.facts.reads.values()
            for o in operations
            if revision in _revisions_shown(o)
        ]
        return tuple(o for o in (*found, *readers[:1]) if o is not None)


def _may_have_put(operation: Operation, key: str, value: str | None) -> bool:
    if isinstance(operation.value, Txn):
        steps = (*operation.value.then, *operation.value.otherwise)
        return any((step.f, step.key, step.value) == ("put", key, value) for step in steps)
    return (operation.f, operation.key, operation.value) == ("put", key, value)


def _revisions_shown(operation: Operation) -> list[int]:
    kvs = getattr(operation.result, "kvs", ())
    return [kv.mod_revision for kv in kvs]
