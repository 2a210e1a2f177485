"""Check that a leader expires a lease on time, and only if its client failed to renew it.

A history shows only the renewals that were acknowledged. This checker sees each renewal arrive at the leader,
and each expiry that the leader proposes. It keeps its own bounds on every deadline, on the leader's clock.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Final

import msgspec
import trio

from tercet.core.lease.lessor import Lease
from tercet.core.raft.state import RaftState
from tercet.net.background.lease_expiry import LeaseExpirer

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation

_SCAN_SECONDS: Final = 0.05
_ROUNDING_SECONDS: Final = 1e-6
_LATE_SECONDS: Final = 0.8  # a sweep interval, and the ticks that this checker may miss
_STALL_SECONDS: Final = 0.2  # without a Raft step: the leader may have extended its leases
_PAUSE_SECONDS: Final = 1.0  # without a Raft step: the leader must have extended them


class _Bounds(msgspec.Struct):
    """Bounds on the expiry of a lease, in seconds on the leader's clock."""

    lease: Lease
    earliest: float  # it must not expire before then
    restarted_at: float  # the latest time at which its TTL may have started
    reason: str = "its TTL had not passed"  # for ``earliest``
    renewals_in_flight: int = 0
    is_extended: bool = False  # by a pause, since the last renewal
    expiry: trio.Event | None = None  # is set when the latest proposal of its expiry completes


class _Leader:
    """Observes the expirer of one process of a member.

    Each lease has two bounds: it must not expire before ``_Bounds.earliest``, and its expiry must be proposed
    soon after its TTL has passed. The checker cannot see exactly when a TTL starts, so each bound assumes the
    time that favors the leader. A leader may add a grace period to the TTL after its election or a stall.
    """

    def __init__(self, expirer: LeaseExpirer, report: Callable[[str, int, str], None]) -> None:
        """Wrap the methods with which ``expirer`` renews and expires leases.

        Args:
            report: Receives the rule, the lease ID and the detail of a violation.
        """
        self.expirer = expirer
        self._report = report
        self._member = expirer._replica
        self._now = expirer._clock.monotonic
        self._bounds_by_id: dict[int, _Bounds] = {}
        # A restarted member may already lead, and then its TTLs have started at an unknown time.
        self._term = self._term_as_leader()
        self._scanned_at = -inf
        self._observed_at = self._now()
        self._stalled_or_elected_at = self._observed_at
        self._expiry_pending_at = self._observed_at  # when it last had an expiry in flight
        self._waiting_renewal_arrivals: list[float] = []  # of the renewals that wait for the log
        vars(expirer).update(
            renew_batch=partial(self._renew_batch, expirer.renew_batch),
            renew=partial(self._renew, expirer.renew),
            _propose_expiry=partial(self._propose_expiry, expirer._propose_expiry),
        )

    def observe(self, *, scan: bool = False) -> None:
        """Update the bounds, and report a lease that should have expired.

        Args:
            scan: Visit all leases now, even if the last scan was less than ``_SCAN_SECONDS`` ago.
        """
        term = self._term_as_leader()
        now = self._now()
        # A new leader sets new deadlines, so the bounds of an earlier term no longer apply.
        if term != self._term:
            self._term = term
            self._bounds_by_id = {}
            self._stalled_or_elected_at = now
            self._scanned_at = self._observed_at  # no TTL of this term has started before then
        # A gap between two steps counts as a stall, and so does a renewal that waits for the log.
        stalled_since = min([self._observed_at, *self._waiting_renewal_arrivals])
        if now - stalled_since > _STALL_SECONDS:
            self._stalled_or_elected_at = now
        if now - self._observed_at > _PAUSE_SECONDS:
            self._extend_after_pause(now)
        self._observed_at = now
        is_leader = term != 0
        if is_leader and (scan or now - self._scanned_at >= _SCAN_SECONDS):
            self._scan(now)

    def _term_as_leader(self) -> int:
        """Return the term in which the member tracks deadlines, or 0."""
        member = self._member
        return member.term if member.is_leader and member.machine.applied_term >= member.term else 0

    def _extend_after_pause(self, now: float) -> None:
        """After a pause of the leader, forbid the expiry of the leases whose holders could not renew."""
        # The leader adds a whole grace period. The checker requires half of it, and only once per renewal.
        until = now + self.expirer._grace_seconds / 2
        for bounds in self._bounds_by_id.values():
            was_valid_before_pause = bounds.earliest > self._observed_at
            if was_valid_before_pause and bounds.earliest < until and not bounds.is_extended:
                bounds.earliest = until
                bounds.is_extended = True
                bounds.reason = f"the leader had just been paused for {now - self._observed_at:.3f} s"

    def _scan(self, now: float) -> None:
        self._track_leases(now)
        self._report_overdue_leases(now)

    def _track_leases(self, now: float) -> None:
        """Create bounds for new leases, forget the leases that have ended, and notice expiries in flight."""
        previous_leases = self._bounds_by_id
        self._bounds_by_id = {}
        for lease in self._member.machine.lessor:
            bounds = previous_leases.get(lease.id)
            if bounds is None or bounds.lease is not lease:
                # The lease is new, so its TTL has started between the last scan and now.
                earliest = self._scanned_at + (lease.remaining or lease.ttl)
                bounds = _Bounds(lease, earliest=earliest, restarted_at=now)
            self._bounds_by_id[lease.id] = bounds
            # The leader limits its expiries in flight, so other leases may have to wait for this one. That
            # wait is bounded, because ``pending_work`` checks that every proposal ends by its deadline.
            if bounds.expiry is not None and not bounds.expiry.is_set():
                self._expiry_pending_at = now
        self._scanned_at = now

    def _report_overdue_leases(self, now: float) -> None:
        """Report each lease whose expiry the leader should have proposed, even on the latest deadline."""
        for bounds in self._bounds_by_id.values():
            latest_ttl_start = max(
                bounds.restarted_at, self._stalled_or_elected_at + self.expirer._grace_seconds
            )
            deadline = max(latest_ttl_start + bounds.lease.ttl, self._expiry_pending_at)
            if now > deadline + _LATE_SECONDS and not bounds.renewals_in_flight:
                detail = (
                    f"lease {bounds.lease.id} is {now - deadline:.3f} s overdue, and no expiry is proposed"
                )
                self._report("expiry on time", bounds.lease.id, detail)

    async def _renew(self, renew: Callable[[int], Awaitable[int]], lease_id: int) -> Any:
        """Stand in for ``LeaseExpirer.renew``, whose wait counts as a stall of the leader."""
        began = self._now()
        self._waiting_renewal_arrivals.append(began)
        try:
            return await self._renew_batch(lambda _: renew(lease_id), [lease_id])
        finally:
            self.observe()
            self._waiting_renewal_arrivals.remove(began)

    async def _renew_batch(self, renew: Callable[[Any], Awaitable[Any]], lease_ids: Sequence[int]) -> Any:
        """Stand in for ``LeaseExpirer.renew_batch``. A renewal that arrives on time must keep its lease."""
        self.observe(scan=True)
        now = self._now()
        renewed = [self._bounds_by_id[lease_id] for lease_id in lease_ids if lease_id in self._bounds_by_id]
        for bounds in renewed:
            bounds.renewals_in_flight += 1
            is_on_time = now < bounds.earliest
            if is_on_time:
                bounds.earliest = now + bounds.lease.ttl
                bounds.is_extended = False
                bounds.reason = "a renewal had arrived on time"
        try:
            return await renew(lease_ids)
        finally:
            for bounds in renewed:
                bounds.renewals_in_flight -= 1
                # The leader may have restarted the TTL at any time during the call.
                bounds.restarted_at = self._now()

    def _propose_expiry(self, propose: Callable[[int], trio.Event], lease_id: int) -> trio.Event:
        """Stand in for ``LeaseExpirer._propose_expiry``, and report an expiry that comes too early."""
        self.observe(scan=True)
        expiry = propose(lease_id)
        bounds = self._bounds_by_id.get(lease_id)
        if bounds is not None:
            bounds.expiry = expiry
            self._expiry_pending_at = self._now()
            early_seconds = bounds.earliest - self._now()
            if early_seconds > _ROUNDING_SECONDS:
                detail = f"it expired lease {lease_id} {early_seconds:.3f} s early: {bounds.reason}"
                self._report("timely renewals keep a lease", lease_id, detail)
        return expiry


class LeaseTimingChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None.

    Args:
        expirer_of: Returns the expirer of a host's current member, or None until that member listens.
    """

    def __init__(self, expirer_of: Callable[[str], LeaseExpirer | None]) -> None:
        self.violation: Violation | None = None
        self._expirer_of = expirer_of
        self._leaders: dict[str, _Leader] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Observe a member's expirer after each step, from the first step at which it exists."""
        if event is None:  # the member has started
            self._leaders.pop(name, None)
        elif name in self._leaders:
            self._leaders[name].observe()
        elif (expirer := self._expirer_of(name)) is not None:
            self._leaders[name] = _Leader(expirer, partial(self._report, name))

    def _report(self, name: str, rule: str, lease_id: int, detail: str) -> None:
        objects = (ObjectId.lease(lease_id), ObjectId.component(Component.LEASES))
        self.violation = self.violation or Discrepancy(detail, objects).violation(Checker.DRIVER, rule, name)
