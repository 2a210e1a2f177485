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

from ..objects import Component, ObjectId
from ..violation import Checker, Discrepancy, Violation

__all__ = ["LeaseTimingChecker"]

_SCAN_SECONDS: Final = 0.05
_LATE_SECONDS: Final = 0.8  # a sweep interval, and the ticks that this checker may miss
_STALL_SECONDS: Final = 0.2  # without a Raft step: the leader may have extended its leases
_PAUSE_SECONDS: Final = 1.0  # without a Raft step: the leader must have extended them


class _Bounds(msgspec.Struct):
    """Bounds on the expiry of a lease, in seconds on the leader's clock."""

    lease: Lease
    earliest: float
    restarted: float  # the latest time at which its TTL may have started
    reason: str = "its TTL had not passed"
    renewing: int = 0
    is_extended: bool = False  # by a pause, since the last renewal
    expiry: trio.Event | None = None  # is set when the latest proposal of its expiry completes


class _Leader:
    """Observes the expirer of one incarnation of a member."""

    def __init__(self, expirer: LeaseExpirer, report: Callable[[str, int, str], None]) -> None:
        self.expirer = expirer
        self._report = report
        self._member = expirer._member
        self._now = expirer._clock.monotonic
        self._leases: dict[int, _Bounds] = {}
        # A restarted member may already lead, and then its TTLs have started at an unknown time.
        self._term = self._term_as_leader()
        self._scanned = -inf
        self._seen = self._now()
        self._disturbed = self._seen  # when it last stalled or began to lead
        self._expiring = self._seen  # when it last had an expiry in flight
        self._blocking: list[float] = []  # arrival times of the renewals that wait for the log
        vars(expirer).update(
            renew_batch=partial(self._renew_batch, expirer.renew_batch),
            renew=partial(self._renew, expirer.renew),
            _propose_expiry=partial(self._propose_expiry, expirer._propose_expiry),
        )

    def observe(self, *, scan: bool = False) -> None:
        """Update the bounds, and report a lease that should have expired."""
        term = self._term_as_leader()
        now = self._now()
        if term != self._term:
            self._term, self._leases, self._disturbed, self._scanned = term, {}, now, self._seen
        if now - min([self._seen, *self._blocking]) > _STALL_SECONDS:
            self._disturbed = now
        if now - self._seen > _PAUSE_SECONDS:
            self._extend(now)
        self._seen = now
        if term and (scan or now - self._scanned >= _SCAN_SECONDS):
            self._scan(now)

    def _term_as_leader(self) -> int:
        """Return the term in which the member tracks deadlines, or 0."""
        member = self._member
        return member.term if member.is_leader and member.machine.applied_term >= member.term else 0

    def _extend(self, now: float) -> None:
        until = now + self.expirer._grace / 2
        for bounds in self._leases.values():
            if self._seen < bounds.earliest < until and not bounds.is_extended:
                bounds.earliest = until
                bounds.is_extended = True
                bounds.reason = f"the leader had just been paused for {now - self._seen:.3f} s"

    def _scan(self, now: float) -> None:
        known = self._leases
        self._leases = {}
        for lease in self._member.machine.lessor:
            bounds = known.get(lease.id)
            if bounds is None or bounds.lease is not lease:
                bounds = _Bounds(lease, self._scanned + (lease.remaining or lease.ttl), now)
            self._leases[lease.id] = bounds
            # The expiries in flight are limited, so the others may have to wait. A proposal ends by its
            # deadline (``pending_work``), and one that has failed must be repeated at the next sweep.
            if bounds.expiry is not None and not bounds.expiry.is_set():
                self._expiring = now
        self._scanned = now
        for bounds in self._leases.values():
            restarted = max(bounds.restarted, self._disturbed + self.expirer._grace)
            deadline = max(restarted + bounds.lease.ttl, self._expiring)
            if now > deadline + _LATE_SECONDS and not bounds.renewing:
                detail = (
                    f"lease {bounds.lease.id} is {now - deadline:.3f} s overdue, and no expiry is proposed"
                )
                self._report("expiry on time", bounds.lease.id, detail)

    async def _renew(self, renew: Callable[[int], Awaitable[int]], lease_id: int) -> Any:
        self._blocking.append(began := self._now())
        try:
            return await self._renew_batch(lambda _: renew(lease_id), [lease_id])
        finally:
            self.observe()
            self._blocking.remove(began)

    async def _renew_batch(self, renew: Callable[[Any], Awaitable[Any]], lease_ids: Sequence[int]) -> Any:
        self.observe(scan=True)
        now = self._now()
        renewed = [self._leases[lease_id] for lease_id in lease_ids if lease_id in self._leases]
        for bounds in renewed:
            bounds.renewing += 1
            if now < bounds.earliest:
                bounds.earliest = now + bounds.lease.ttl
                bounds.is_extended = False
                bounds.reason = "a renewal had arrived on time"
        try:
            return await renew(lease_ids)
        finally:
            for bounds in renewed:
                bounds.renewing, bounds.restarted = bounds.renewing - 1, self._now()

    def _propose_expiry(self, propose: Callable[[int], trio.Event], lease_id: int) -> trio.Event:
        self.observe(scan=True)
        expiry = propose(lease_id)
        if (bounds := self._leases.get(lease_id)) is not None:
            bounds.expiry = expiry
            self._expiring = self._now()
            if (early := bounds.earliest - self._now()) > 1e-6:
                detail = f"it expired lease {lease_id} {early:.3f} s early: {bounds.reason}"
                self._report("timely renewals keep a lease", lease_id, detail)
        return expiry


class LeaseTimingChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None.

    Args:
        expirer_of: Returns the expirer that started last on a host, or None before the first start.
    """

    def __init__(self, expirer_of: Callable[[str], LeaseExpirer | None]) -> None:
        self.violation: Violation | None = None
        self._expirer_of = expirer_of
        self._earlier: dict[str, LeaseExpirer | None] = {}  # of the previous incarnation
        self._leaders: dict[str, _Leader] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._earlier[name] = self._expirer_of(name)
            self._leaders.pop(name, None)
        elif (leader := self._leaders.get(name)) is not None:
            leader.observe()
        elif (expirer := self._expirer_of(name)) is not None and expirer is not self._earlier.get(name):
            self._leaders[name] = _Leader(expirer, partial(self._report, name))

    def _report(self, name: str, rule: str, lease_id: int, detail: str) -> None:
        objects = (ObjectId.lease(lease_id), ObjectId.component(Component.LEASES))
        self.violation = self.violation or Discrepancy(detail, objects).violation(Checker.DRIVER, rule, name)
