"""Revision-guided check of etcd histories for strict serializability, mostly without a search.

Every etcd response carries the revision that the write created or the read observed, so the order of
operations is known. The checker verifies 4 rules:

1. No two writes have the same revision.
2. Real-time order: if A returned before B was invoked, A's revision is at most B's, and lower if B is a
   write. Serializable reads and watches may be stale, but what they report has been committed, so they
   constrain later operations.
3. A replay in revision order reproduces every response: values, create and mod revisions, versions, counts,
   comparison results and previous values.
4. Gaps were created by indeterminate operations (``etcd_replay``).

By rule 2, sorting by revision (writes first, reads by invocation time) respects real time. By rules 3 and 4,
that order explains every response. The history is therefore strictly serializable across all keys, not only
per key. The cost is O(n log n) for n operations, unless gaps without evidence must be searched.
"""

from __future__ import annotations

from operator import attrgetter
from typing import NamedTuple

import msgspec

from tercet.sim.common.objects import ObjectId

from ..history.etcd_model import LEASE_ENDINGS
from ..history.format import History, Operation, Response, Watch
from .etcd_evidence import NON_KV_OPERATIONS, Contradiction, Evidence, collect, revision_of
from .etcd_replay import Replay, replay
from .verdict import Budget, Limits, Verdict

#: Step limit for the search that ignores what watches omit, which has little evidence to prune with.
_UNGUIDED_STEPS = 100_000
_WITHOUT_REVISION = NON_KV_OPERATIONS | LEASE_ENDINGS
_by_invoke = attrgetter("invoke")
_by_return = attrgetter("returned")


class EtcdCheck(msgspec.Struct, frozen=True):
    """A verdict and the operation that created each revision, which the watch checker needs.

    ``doubted`` lists watches of which at least one is wrong, whichever indeterminate writes took effect.
    ``watch_limit`` names the limit that ended the search for an order that also agrees with the watches. The
    order then ignores them, so it cannot refute them. None means that no such limit was reached.
    """

    verdict: Verdict
    evidence: Evidence | None = None
    gaps: dict[int, Operation | None] = {}
    doubted: tuple[Watch, ...] = ()
    watch_limit: str | None = None


def examine(history: History, limits: Limits | None = None) -> EtcdCheck:
    """Check a history of put, get, delete, txn, revoke and expire.

    Return the verdict, with the evidence and the order that the search found.

    Raises:
        ValueError: An operation is not an etcd operation, or completed without a revision.
    """
    limits = limits or Limits()
    budget = Budget(limits)
    evidence = collect(history)
    if isinstance(evidence, Contradiction):
        return EtcdCheck(_invalid(evidence, history, budget, evidence=None))
    revision_at_invoke = _check_real_time(history, evidence)
    if isinstance(revision_at_invoke, Contradiction):
        return EtcdCheck(_invalid(revision_at_invoke, history, budget, evidence), evidence)
    result, budget, doubted, watch_limit = _replay_with_retries(history, evidence, revision_at_invoke, budget)
    if result.contradiction is not None:
        return EtcdCheck(_invalid(result.contradiction, history, budget, evidence), evidence)
    total = len(history.operations)
    if result.limit is not None:
        verdict = Verdict(
            verdict="unknown", checker="etcd", reason=result.limit, total=total, steps=budget.steps
        )
        return EtcdCheck(verdict, evidence)
    valid = Verdict(verdict="valid", checker="etcd", checked=total, total=total, steps=budget.steps)
    if doubted or not result.order:  # a watch is wrong in every order, or there is only one order
        watch_limit = None
    return EtcdCheck(valid, evidence, result.order, doubted, watch_limit)


class _FinalReplay(NamedTuple):
    """The replay that decides the verdict. ``EtcdCheck`` explains ``doubted`` and ``watch_limit``."""

    result: Replay
    budget: Budget  # of the last replay that ran
    doubted: tuple[Watch, ...]
    watch_limit: str | None


def _replay_with_retries(
    history: History, evidence: Evidence, revision_at_invoke: dict[int, int], budget: Budget
) -> _FinalReplay:
    """Replay a history up to 3 times, each time with a new budget and with less trust in the watches.

    A wrong watch can make the replay of correct operations fail. The retries keep it from being reported as a
    wrong operation, so that the watch checker can report it. They remove the watches' data from ``evidence``.
    """
    limits = budget.limits
    # The replay needs the failed operations only for its message about an unexplained gap.
    failed = [call for call in history.operations if call.outcome == "fail"] if evidence.gaps else []
    result = replay(evidence, revision_at_invoke, history.header, budget, failed)
    doubted: tuple[Watch, ...] = ()
    watch_limit = result.limit

    # First retry: a watch may have delivered a wrong event, so stop comparing the events.
    has_found_order = result.contradiction is None and result.limit is None
    if evidence.watch_coverage and not has_found_order:
        if result.contradiction is not None and history.header.closed:
            doubted = history.watches
        evidence.forget_watch_constraints()
        budget = Budget(limits)
        result = replay(evidence, revision_at_invoke, history.header, budget, failed)

    # Second retry: a full watch may have missed an event, so stop assuming that it reported every change.
    if evidence.watched_changes and result.contradiction is not None:
        evidence.watched_changes.clear()
        budget = Budget(msgspec.structs.replace(limits, steps=min(limits.steps, _UNGUIDED_STEPS)))
        unguided = replay(evidence, revision_at_invoke, history.header, budget, failed)
        # If this retry decides nothing, the earlier contradiction stands.
        if unguided.limit is None:
            result = unguided
            doubted = tuple(evidence.full_watches)
    return _FinalReplay(result, budget, doubted, watch_limit)


def _invalid(
    contradiction: Contradiction, history: History, budget: Budget, evidence: Evidence | None
) -> Verdict:
    """Return the verdict for a contradiction. The operations at earlier revisions count as checked."""
    checked = 0
    if evidence is not None:
        checked = sum(1 for revision in evidence.writes if revision < contradiction.revision)
        checked += sum(
            len(reads) for revision, reads in evidence.reads.items() if revision < contradiction.revision
        )
    unique = {id(operation): operation for operation in contradiction.operations}
    core = tuple(sorted(unique.values(), key=_by_invoke))
    objects = [ObjectId.key(contradiction.key)] if contradiction.key else []
    if contradiction.revision:
        objects.append(ObjectId.revision(contradiction.revision))
    return Verdict(
        verdict="invalid",
        checker="etcd",
        property="linearizability",
        reason=contradiction.reason,
        core=core,
        objects=tuple(objects),
        expected=contradiction.expected,
        seen=contradiction.seen,
        checked=checked,
        total=len(history.operations),
        steps=budget.steps,
    )


def _check_real_time(history: History, evidence: Evidence) -> dict[int, int] | Contradiction:
    """Check the real-time order (rule 2) in one sweep over the invocations.

    Returns:
        The first violation, or else the highest revision seen before each indeterminate operation was
        invoked, by its index in ``evidence.indeterminate``.
    """
    invoked = [
        call for call in history.operations if call.outcome != "fail" and call.f not in NON_KV_OPERATIONS
    ]
    invoked.sort(key=_by_invoke)
    indeterminate_numbers = {id(call): number for number, call in enumerate(evidence.indeterminate)}
    revision_at_invoke: dict[int, int] = {}
    seen = _SeenRevisions(history, evidence.start)
    for operation in invoked:
        highest = seen.highest_before(operation.invoke)
        # An indeterminate operation has no revision to check yet. The replay enforces its lower bound.
        if indeterminate_numbers and id(operation) in indeterminate_numbers:
            revision_at_invoke[indeterminate_numbers[id(operation)]] = highest
            continue
        # A get without a response constrains nothing, and a serializable read may be stale.
        if operation.outcome == "info" or operation.serializable:
            continue
        response = operation.result
        assert isinstance(response, Response)
        revision = response.revision
        # A read may return the highest revision again, but a write must create a new one.
        if revision < highest or (revision == highest and evidence.writes.get(revision) is operation):
            return _real_time_violation(operation, revision, seen.witness, highest)
    return revision_at_invoke


class _SeenRevisions:
    """Tracks the highest revision that any response or watch event has shown, while time advances."""

    def __init__(self, history: History, start_revision: int) -> None:
        #: The operation that returned the highest revision, or None if a watch delivered it.
        self.witness: Operation | None = None
        self._highest = start_revision
        self._later_responses = [
            call for call in history.operations if call.outcome == "ok" and call.f not in _WITHOUT_REVISION
        ]
        self._later_responses.sort(key=_by_return)
        self._later_responses.reverse()
        self._later_deliveries = _deliveries_latest_first(history)

    def highest_before(self, time: int) -> int:
        """Return the highest revision seen before ``time``, which must not decrease between calls."""
        responses = self._later_responses
        while responses and (returned := responses[-1].returned) is not None and returned < time:
            operation = responses.pop()
            revision = revision_of(operation)
            if revision > self._highest:
                self._highest = revision
                self.witness = operation
        deliveries = self._later_deliveries
        while deliveries and deliveries[-1].time < time:
            revision = deliveries.pop().revision
            if revision > self._highest:
                self._highest = revision
                self.witness = None
        return self._highest


class _Delivery(msgspec.Struct, frozen=True, order=True, gc=False):
    """A watch has delivered a revision at this time, so the revision was committed by then."""

    time: int
    revision: int


def _deliveries_latest_first(history: History) -> list[_Delivery]:
    """Return a delivery for each batch of watch events, with the revision of its last event."""
    deliveries = (
        _Delivery(batch.time, batch.events[-1].kv.mod_revision)
        for watch in history.watches
        for batch in watch.batches
        if batch.events
    )
    return sorted(deliveries, reverse=True)


def _real_time_violation(
    operation: Operation, revision: int, earlier: Operation | None, highest: int
) -> Contradiction:
    """Explain that ``revision`` is too low, because ``earlier`` (None: a watch) had seen ``highest``."""
    verb = "saw" if operation.f == "get" else "returned"
    witness = "a watch" if earlier is None else f"the {earlier.f} of process {earlier.process}"
    operations = (operation,) if earlier is None else (earlier, operation)
    return Contradiction(
        f"the {operation.f} of process {operation.process} {verb} revision {revision}, but {witness} had "
        f"seen revision {highest} before it was invoked",
        operations,
        min(revision, highest),
        expected=f"a revision above {highest}" if revision == highest else f"at least revision {highest}",
        seen=f"revision {revision}",
    )
