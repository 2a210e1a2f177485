"""Check that a leased key exists while the lease is renewed and expires when it is not.

No early expiry: an acknowledged renewal invoked at t0 keeps the lease until t0 + TTL. No client may see its
key deleted earlier, unless the lease was revoked. No late expiry: after the cluster is healed, a lease that
is not renewed expires within its TTL plus a bound. A new leader may restart the TTL once. With checkpoints, a
leader change adds at most ``Header.handover_seconds``.

The history records true time, but members use their own clocks. ``Header.fast_clocks`` is the fraction by
which those may run fast. Clock jumps void the first guarantee.

Source: etcd's lease documentation; Jepsen's analysis of etcd 3.4.3 for what leases do not guarantee.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from tercet.sim.common.objects import ObjectId

from ..history.etcd_ranges import in_range
from ..history.format import Header, History, Operation, Watch, WatchBatch, WatchEvent
from .etcd_evidence import all_requests
from .verdict import Verdict

_SECOND = 1_000_000_000


class _Lease(msgspec.Struct):
    """One lease as its holder observed it. Operation times are in ns."""

    id: int
    ttl: int
    grant: Operation
    renewals: list[Operation]  # acknowledged, so the lease was alive
    attempts: list[Operation]  # any that may have reached a leader
    revoked_at: int | None = None  # the invocation of the first revoke, whatever its outcome
    key: str = ""

    def may_be_revoked_before(self, time: int) -> bool:
        return self.revoked_at is not None and self.revoked_at < time


def check_leases(history: History, *, bound_seconds: float = 3.0) -> Verdict:
    """Check the leases of a history. Watches reveal deletions, and reads reveal surviving keys.

    Args:
        bound_seconds: Allowed expiry delay in a healed cluster, >= 0. Late expiry is checked only if
            ``header.healed`` is set.
    """
    leases = _leases(history)
    total = len(leases)
    violations = [
        *_early_expiries(history, leases, history.header.fast_clocks),
        *_late_expiries(history, leases, bound_seconds),
    ]
    if violations:
        first = min(violations, key=lambda verdict: verdict.time)
        return msgspec.structs.replace(first, total=total)
    return Verdict(verdict="valid", checker="lease", checked=total, total=total)


def _leases(history: History) -> dict[int, _Lease]:
    """Return each lease whose grant was acknowledged, by ID. The grant counts as its first renewal."""
    leases: dict[int, _Lease] = {}
    for operation in sorted(history.operations, key=lambda call: call.invoke):
        if operation.f == "grant" and operation.outcome == "ok" and isinstance(operation.result, tuple):
            lease_id, ttl = operation.result
            assert isinstance(lease_id, int) and isinstance(ttl, int)
            leases[lease_id] = _Lease(lease_id, ttl, operation, renewals=[operation], attempts=[operation])
        lease = leases.get(operation.lease)
        if lease is None:
            continue
        if operation.f == "put":
            lease.key = operation.key
        elif operation.f == "keepalive":
            has_time_left = isinstance(operation.result, int) and operation.result > 0  # the returned TTL
            if operation.outcome == "ok" and has_time_left:
                lease.renewals.append(operation)
            if operation.outcome != "fail":
                lease.attempts.append(operation)
        elif operation.f == "revoke" and lease.revoked_at is None:
            lease.revoked_at = operation.invoke
    return leases


def _early_expiries(history: History, leases: dict[int, _Lease], fast_clocks: float) -> Iterator[Verdict]:
    """Yield a verdict for each deletion that a watch has delivered too early, at the time of the delivery."""
    deletes = [request for request in all_requests(history.operations) if request.f == "delete"]
    # If a client deletes a key too, only the replay can decide which deletions are justified.
    by_key = {
        lease.key: lease
        for lease in leases.values()
        if lease.key and not any(in_range(lease.key, delete.key, delete.range_end) for delete in deletes)
    }
    for watch, batch, event in _deletions(history):
        lease = by_key.get(event.kv.key)
        if lease is None or lease.may_be_revoked_before(batch.time):
            continue
        for renewal in lease.renewals:
            assert renewal.returned is not None
            expires_at = renewal.invoke + int(lease.ttl * _SECOND * (1 - fast_clocks))
            if renewal.returned < batch.time < expires_at:
                early_seconds = (expires_at - batch.time) / _SECOND
                deletion = msgspec.structs.replace(batch, events=(event,))
                yield Verdict(
                    verdict="invalid",
                    checker="lease",
                    property="no early expiry",
                    reason=f"the key {event.kv.key!r} was deleted {early_seconds:.3f} s before its lease "
                    f"of {lease.ttl} s could expire",
                    core=(lease.grant,) if renewal is lease.grant else (lease.grant, renewal),
                    watch=msgspec.structs.replace(watch, batches=(deletion,)),
                    time=batch.time,
                    objects=(ObjectId.lease(lease.id), ObjectId.key(lease.key)),
                    expected=f"the key exists until {expires_at / _SECOND:.3f}, after the "
                    f"{renewal.f} at {renewal.invoke / _SECOND:.3f}",
                    seen=f"a watch delivered its deletion at {batch.time / _SECOND:.3f}",
                )


def _deletions(history: History) -> Iterator[tuple[Watch, WatchBatch, WatchEvent]]:
    """Yield each delete event with the watch and the batch that delivered it."""
    for watch in history.watches:
        for batch in watch.batches:
            for event in batch.events:
                if event.f == "delete":
                    yield watch, batch, event


def _expiry_deadline(header: Header, renewed_at: int, wait_ns: int) -> int:
    """Return the latest time at which leaders have counted ``wait_ns`` since a renewal.

    Without checkpoints, the count may restart until the cluster is healed. With them, each leader loses at
    most ``header.handover_seconds`` of the time that it has counted.
    """
    if not header.handover_seconds:
        return max(header.healed, renewed_at) + wait_ns
    handover_ns = int(header.handover_seconds * _SECOND)
    counting_since = renewed_at
    remaining_ns = wait_ns
    for elected_at in header.elections:
        if elected_at <= counting_since:
            continue
        counted_by_old_leader_ns = max(0, elected_at - counting_since - handover_ns)
        if counted_by_old_leader_ns >= remaining_ns:
            break  # the wait was over before this election
        remaining_ns -= counted_by_old_leader_ns
        counting_since = elected_at
    return counting_since + handover_ns + remaining_ns


def _late_expiries(history: History, leases: dict[int, _Lease], bound_seconds: float) -> Iterator[Verdict]:
    """Yield a verdict for each key that a read has returned too late, at the time of the response."""
    if not history.header.healed:
        return
    for read in history.operations:
        # A serializable or historical read may still return a key that has been deleted.
        if read.f != "get" or read.outcome != "ok" or read.serializable or read.at:
            continue
        for kv in getattr(read.result, "kvs", ()):
            lease = leases.get(kv.lease)  # a later put may have detached the key
            if lease is None:
                continue
            # Assume the latest possible renewal, which includes the attempts without a response.
            renewed_at = max((attempt.returned or attempt.invoke) for attempt in lease.attempts)
            wait_ns = int((lease.ttl + bound_seconds) * _SECOND)
            deadline = _expiry_deadline(history.header, renewed_at, wait_ns)
            if read.invoke > deadline:
                late = (read.invoke - deadline) / _SECOND
                _grant, *keepalives = lease.attempts
                yield Verdict(
                    verdict="invalid",
                    checker="lease",
                    property="timely expiry",
                    reason=f"the key {kv.key!r} still existed {late:.3f} s after its lease of {lease.ttl} s "
                    f"and the bound of {bound_seconds:g} s had passed",
                    core=(lease.grant, *keepalives[-1:], read),
                    time=read.returned or read.invoke,
                    objects=(ObjectId.lease(lease.id), ObjectId.key(kv.key)),
                    expected=f"the lease expires {lease.ttl} s after its last renewal at "
                    f"{renewed_at / _SECOND:.3f}, and by {deadline / _SECOND:.3f} with all allowances",
                    seen=f"a read at {read.invoke / _SECOND:.3f} returned its key",
                )
