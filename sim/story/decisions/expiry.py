"""Describe the deadlines of leases and of v2 keys, and the sweeps that expire them."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from tercet.core.lease.deadlines import Deadlines
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.background.v2_expiry import V2Expiry

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from .describers import Area, DecisionLog, Description, listed, notable_if, relative_time

_LEASES: Final = Area(Component.LEASES)
_V2: Final = Area(Component.V2)
AREAS: Final = (_LEASES, _V2)
_EXPIRING: Final = -inf  # the deadline of a lease or key whose expiry has been proposed
_LATE_SECONDS: Final = 0.1  # a shorter delay gets no line


def _object_of(name: int | str) -> ObjectId:
    """Return the lease or the v2 key that has a deadline."""
    return ObjectId.lease(name) if isinstance(name, int) else ObjectId.key(name)


def _component_of(name: int | str) -> Component:
    return Component.LEASES if isinstance(name, int) else Component.V2


def _describe_deadline(log: DecisionLog, end: float | None) -> str:
    if end is None:
        return "without a deadline"
    return "already expiring" if end == _EXPIRING else f"due {relative_time(end - log.clock.monotonic())}"


def _lease_terms(log: DecisionLog, lease_id: int) -> str:
    lease = None if log.replica is None else log.replica.machine.lessor.get(lease_id)
    if lease is None:
        return "no longer exists"
    return f"TTL {lease.ttl}, checkpoint {lease.remaining}" if lease.remaining else f"TTL {lease.ttl}"


@_LEASES.describes(Deadlines, "set", "drop")
def _deadline(log: DecisionLog, deadlines: Deadlines[Any], name: int | str, *_: float) -> Description:
    """Describe a deadline that is set, moved or dropped. ``name`` is a lease ID or the path of a v2 key."""
    before = deadlines._ends.get(name)
    yield
    after = deadlines._ends.get(name)
    # The proposal of an expiry has a line of its own, so neither its start nor its completion needs one.
    is_part_of_expiry = after == _EXPIRING or (before == _EXPIRING and after is None)
    if after == before or is_part_of_expiry:
        return
    item = _object_of(name)
    subject = f"{item} ({_lease_terms(log, name)})" if isinstance(name, int) else item
    if after is None:
        pattern = "forgets {}, which was {}"
        values = [_describe_deadline(log, before)]
    elif before is None:
        pattern = "{} is {}"
        values = [_describe_deadline(log, after)]
    else:
        verb = "extends" if after > before else "shortens"
        pattern = verb + " the life of {}: it is {}, and was {}"
        values = [_describe_deadline(log, after), _describe_deadline(log, before)]
    log.add(pattern, subject, *values, about=[item], component=_component_of(name))


@_LEASES.describes(LeaseExpirer, "_sync_role")
def _role(log: DecisionLog, expirer: LeaseExpirer) -> Description:
    """Describe when the expirer starts or stops tracking, and when it continues for a past leadership."""
    earlier_term = expirer._tracked_term
    earlier_deadlines = dict(expirer._deadlines._ends) if earlier_term != expirer._replica.term else {}
    yield
    replica = expirer._replica
    if expirer._tracked_term != earlier_term:
        kept = [name for name, end in expirer._deadlines._ends.items() if earlier_deadlines.get(name) == end]
        verb = "starts" if expirer._tracked_term else "stops"
        log.add(
            f"{verb} as {{}}, at applied index {{}} of commit index {{}}, "
            "with {} leases; keeps {} earlier deadlines",
            log.role(),
            replica.applied_index,
            replica.commit_index,
            len(replica.machine.lessor),
            len(kept),
            about=map(ObjectId.lease, kept),
        )
    is_stale = bool(expirer._tracked_term) and (
        not replica.is_leader or expirer._tracked_term != replica.term
    )
    if log.has_become_true(("stale expirer",), is_stale):
        pattern = "continues for term {} as {}"
        log.add(pattern, expirer._tracked_term, log.role(), importance=Importance.NOTABLE)


@_LEASES.describes(LeaseExpirer, "_sync_deadlines")
def _late_sweep(log: DecisionLog, expirer: LeaseExpirer) -> None:
    late_seconds = log.clock.monotonic() - expirer._sweep_at
    is_late = late_seconds > _LATE_SECONDS and expirer._tracked_term and len(expirer._deadlines)
    if is_late and log.has_changed(("late sweep",), expirer._sweep_at):
        log.add("the sweep is {} s late", late_seconds, about=map(ObjectId.lease, expirer._deadlines._ends))


@_LEASES.describes(LeaseExpirer, "_expire_overdue")
def _sweep(log: DecisionLog, expirer: LeaseExpirer) -> Description:
    """Describe the leases that a sweep leaves overdue, and those for which it has no deadline."""
    expiring_before = set(expirer._expiring)
    now = log.clock.monotonic()
    yield
    ends = expirer._deadlines._ends
    overdue = sorted((end, name) for name, end in ends.items() if end <= now)
    left_overdue = [ObjectId.lease(name) for _, name in overdue if name not in expirer._expiring]
    if left_overdue:
        taken = (name for name in expirer._expiring if name not in expiring_before)
        log.add(
            "the sweep takes {} and leaves {} overdue: {}",
            listed(f"lease {name} ({_lease_terms(log, name)})" for name in taken),
            len(left_overdue),
            listed(left_overdue),
            about=left_overdue,
            importance=Importance.NOTABLE,
        )
    _add_untracked_leases(log, expirer)


def _add_untracked_leases(log: DecisionLog, expirer: LeaseExpirer) -> None:
    """Add a line on the leases without a deadline, which would never expire, whenever those have changed."""
    # A new leader gives its leases their deadlines a page at a time, so some may lack one until it has
    # finished.
    if expirer._untracked:
        return
    lessor = expirer._replica.machine.lessor
    untracked = [ObjectId.lease(lease.id) for lease in lessor if lease.id not in expirer._deadlines._ends]
    if log.has_changed(("untracked leases",), untracked, initial=[]) and untracked:
        pattern = "the sweep has no deadline for {}"
        log.add(pattern, listed(untracked), about=untracked, importance=Importance.NOTABLE)


@_LEASES.describes(LeaseExpirer, "_propose_expiry")
def _expiry(log: DecisionLog, expirer: LeaseExpirer, lease_id: int) -> None:
    """Describe the proposal of an expiry. It is notable unless a leader makes it for a lease that is due."""
    end = expirer._deadlines.get(lease_id)
    pattern = "as {}, proposes to expire lease {} ({}), {}"
    if any(lease_id in lease_ids for lease_ids, _ in expirer._renewing.values()):
        pattern += ", while a renewal waits"
    is_due = end is not None and end <= log.clock.monotonic()
    log.add(
        pattern,
        log.role(),
        lease_id,
        _lease_terms(log, lease_id),
        _describe_deadline(log, end),
        about=[ObjectId.lease(lease_id)],
        importance=notable_if(not is_due or not expirer._replica.is_leader),
    )


@_LEASES.describes(LeaseExpirer, "_restart_ttl")
def _renewal(
    log: DecisionLog, expirer: LeaseExpirer, lease_id: int, arrived: float, now: float
) -> Description:
    """Describe a renewal that is rejected, deferred or late, or that leaves the deadline unchanged."""
    before = expirer._deadlines.get(lease_id)
    outcome = yield
    after = expirer._deadlines.get(lease_id)
    waited_seconds = log.clock.monotonic() - arrived
    # The method returns the TTL, 0 if the lease does not exist, or None if it cannot acknowledge the renewal.
    ttl = outcome.value
    if not ttl or after == before or waited_seconds > _LATE_SECONDS:
        if ttl is None:
            verb = "defers"
        else:
            verb = "grants" if ttl else "rejects"
        log.add(
            f"{verb} the renewal of lease {{}} ({{}}) that arrived {{}} s ago; the lease is {{}}",
            lease_id,
            _lease_terms(log, lease_id),
            waited_seconds,
            _describe_deadline(log, after),
            about=[ObjectId.lease(lease_id)],
        )


@_V2.describes(V2Expiry, "_on_events")
def _v2_update(log: DecisionLog, expiry: V2Expiry, events: Sequence[Any], old: bool) -> Description:
    """Describe each written v2 key that will expire, but whose deadline the write has not moved.

    ``old`` means that the events are replayed. Those move no deadline, and get no line.
    """
    expirations = expiry._replica.machine.v2.tree.expirations
    ttls = {event.node.key: event.node.ttl for event in events if event.node.key in expirations}
    before = {path: expiry._deadlines.get(path) for path in ttls}
    yield
    for path, end in before.items():
        if not old and expiry._deadlines.get(path) == end:
            key = ObjectId.key(path)
            ttl = f"TTL {ttls[path]}" if ttls[path] else "no TTL"
            log.add(
                "leaves {} {}, after a write with {}", key, _describe_deadline(log, end), ttl, about=[key]
            )


@_V2.describes(V2Expiry, "_expire_overdue")
def _v2_sweep(log: DecisionLog, expiry: V2Expiry) -> Description:
    """Describe the v2 keys whose expiry a sweep proposes, and the overdue ones that it leaves."""
    proposed_before = set(expiry._expiring)
    ends = dict(expiry._deadlines._ends)
    now = log.clock.monotonic()
    yield
    for path in expiry._expiring:
        if path not in proposed_before:
            key = ObjectId.key(path)
            log.add(
                "as {}, proposes to expire {}, {}",
                log.role(),
                key,
                _describe_deadline(log, ends.get(path)),
                about=[key],
            )
    paths = expiry._replica.machine.v2.tree.expirations
    left_overdue = [
        ObjectId.key(path) for path in paths if ends.get(path, now) <= now and path not in expiry._expiring
    ]
    if log.has_changed(("v2 keys left",), left_overdue, initial=[]) and left_overdue:
        pattern = "the sweep leaves keys that are overdue or have no deadline: {}"
        log.add(pattern, listed(left_overdue), about=left_overdue, importance=Importance.NOTABLE)
