"""Revision-guided check of etcd histories for strict serializability, mostly without a search.

Every etcd response carries the revision that the write created or the read observed, so the order of
operations is known. The checker verifies 4 rules:

1. No two writes have the same revision.
2. Real-time order: if A returned before B was invoked, A's revision is at most B's, and lower if B is a
   write. Serializable reads and watches may be stale, but what they report has been committed, so they
   constrain later operations.
3. A replay in revision order reproduces every response: values, create and mod revisions, versions, counts,
   comparison results and previous values.
4. Revisions that no acknowledged write claims were created by indeterminate operations (``etcd_replay``).

By rule 2, sorting by revision (writes first, reads by invocation time) respects real time. By rules 3 and 4,
that order explains every response. The history is therefore strictly serializable across all keys, not only
per key. The cost is O(n log n) for n operations, unless gaps without evidence must be searched.
"""

from __future__ import annotations

from operator import attrgetter

import msgspec

from tercet.sim.objects import ObjectId

from ..history.etcd_model import LEASE_ENDINGS
from ..history.format import History, Operation, Response, Watch
from .etcd_evidence import NON_KV_OPERATIONS, Contradiction, Evidence, collect, revision_of
from .etcd_replay import replay
from .verdict import Budget, Limits, Verdict

__all__ = ["EtcdCheck", "check_etcd", "examine"]

#: Step limit for the search that ignores what watches omit, which has little evidence to prune with.
_UNGUIDED_STEPS = 100_000
_UNPLACED = NON_KV_OPERATIONS | LEASE_ENDINGS
_by_invoke = attrgetter("invoke")
_by_return = attrgetter("returned")


class EtcdCheck(msgspec.Struct, frozen=True):
    """A verdict and the operation that created each revision, which the watch checker needs.

    ``doubted`` lists watches of which at least one is wrong, whichever indeterminate writes took effect.
    ``watch_limit`` names the limit that ended the search for an order that also agrees with the watches. The
    order then ignores them, so it cannot refute them. None means that no such limit was reached.
    """

    verdict: Verdict
    facts: Evidence | None = None
    gaps: dict[int, Operation | None] = {}
    doubted: tuple[Watch, ...] = ()
    watch_limit: str | None = None


def check_etcd(history: History, limits: Limits | None = None) -> Verdict:
    """Check a history of put, get, delete, txn, revoke and expire.

    Raises:
        ValueError: An operation is not an etcd operation, or completed without a revision.
    """
    return examine(history, limits).verdict


def examine(history: History, limits: Limits | None = None) -> EtcdCheck:
    """Like ``check_etcd``, but also return the evidence and the order that the search found."""
    limits = limits or Limits()
    budget = Budget(limits)
    total = len(history.operations)
    facts = collect(history)
    if isinstance(facts, Contradiction):
        return EtcdCheck(_invalid(facts, history, budget, None))
    after = _real_time(history, facts)
    if isinstance(after, Contradiction):
        return EtcdCheck(_invalid(after, history, budget, facts), facts)
    failed = [o for o in history.operations if o.outcome == "fail"] if facts.gaps else []
    done = replay(facts, after, history.header, budget, failed)
    doubted: tuple[Watch, ...] = ()
    watch_limit = done.limit
    if facts.covering and (done.contradiction is not None or done.limit is not None):
        if done.contradiction is not None and history.header.closed:
            doubted = history.watches
        facts.forget_watch_constraints()  # a watch may be wrong; the watch checker reports that
        budget = Budget(limits)
        done = replay(facts, after, history.header, budget, failed)
    if facts.watched and done.contradiction is not None:
        facts.watched.clear()  # or a watch may have missed an event
        budget = Budget(msgspec.structs.replace(limits, steps=min(limits.steps, _UNGUIDED_STEPS)))
        unguided = replay(facts, after, history.header, budget, failed)
        if unguided.limit is None:
            done = unguided
            doubted = tuple(facts.listeners)
    if done.contradiction is not None:
        return EtcdCheck(_invalid(done.contradiction, history, budget, facts), facts)
    if done.limit is not None:
        verdict = Verdict(
            verdict="unknown", checker="etcd", reason=done.limit, total=total, steps=budget.steps
        )
        return EtcdCheck(verdict, facts)
    valid = Verdict(verdict="valid", checker="etcd", checked=total, total=total, steps=budget.steps)
    if doubted or not done.order:  # a watch is wrong in every order, or there is only one order
        watch_limit = None
    return EtcdCheck(valid, facts, done.order, doubted, watch_limit)


def _invalid(found: Contradiction, history: History, budget: Budget, facts: Evidence | None) -> Verdict:
    checked = 0
    if facts is not None:
        checked = sum(1 for revision in facts.written if revision < found.revision)
        checked += sum(len(part) for revision, part in facts.reads.items() if revision < found.revision)
    unique = {id(operation): operation for operation in found.operations}
    core = tuple(sorted(unique.values(), key=_by_invoke))
    objects = [ObjectId.key(found.key)] if found.key else []
    if found.revision:
        objects.append(ObjectId.revision(found.revision))
    return Verdict(
        verdict="invalid",
        checker="etcd",
        property="linearizability",
        reason=found.reason,
        core=core,
        objects=tuple(objects),
        expected=found.expected,
        seen=found.seen,
        checked=checked,
        total=len(history.operations),
        steps=budget.steps,
    )


def _real_time(history: History, facts: Evidence) -> dict[int, int] | Contradiction:
    """Check rule 2. Return the highest revision seen before each indeterminate operation was invoked."""
    operations = history.operations
    completed = [o for o in operations if o.outcome == "ok" and o.f not in _UNPLACED]
    returns = sorted(completed, key=_by_return)
    unknown = {id(o): number for number, o in enumerate(facts.unknown)}
    order = sorted(
        (o for o in operations if o.outcome != "fail" and o.f not in NON_KV_OPERATIONS), key=_by_invoke
    )
    after: dict[int, int] = {}
    high = facts.start
    highest = None
    position = 0
    count = len(returns)
    written = facts.written
    next_return = returns[0].returned if returns else None
    events = _watch_revisions(history)
    for operation in order:
        invoke = operation.invoke
        while next_return is not None and next_return < invoke:
            done = returns[position]
            revision = revision_of(done)
            if revision > high:
                high = revision
                highest = done
            position += 1
            next_return = returns[position].returned if position < count else None
        while events and events[-1][0] < invoke:
            revision = events.pop()[1]
            if revision > high:
                high = revision
                highest = None
        number = unknown.get(id(operation)) if unknown else None
        if number is not None:
            after[number] = high
            continue
        if operation.outcome == "info" or operation.serializable:
            continue
        response = operation.result
        assert isinstance(response, Response)
        revision = response.revision
        if revision < high or (revision == high and written.get(revision) is operation):
            return _real_time_violation(operation, revision, highest, high)
    return after


def _watch_revisions(history: History) -> list[tuple[int, int]]:
    """Return (time, revision) of the delivered watch events, latest first. Each was committed by then."""
    delivered = (
        (batch.time, batch.events[-1].kv.mod_revision)
        for watch in history.watches
        for batch in watch.batches
        if batch.events
    )
    return sorted(delivered, reverse=True)


def _real_time_violation(
    operation: Operation, revision: int, earlier: Operation | None, high: int
) -> Contradiction:
    did = "saw" if operation.f == "get" else "returned"
    before = "a watch" if earlier is None else f"the {earlier.f} of process {earlier.process}"
    operations = (operation,) if earlier is None else (earlier, operation)
    return Contradiction(
        f"the {operation.f} of process {operation.process} {did} revision {revision}, but {before} had "
        f"seen revision {high} before it was invoked",
        operations,
        min(revision, high),
        expected=f"a revision above {high}" if revision == high else f"at least revision {high}",
        seen=f"revision {revision}",
    )
