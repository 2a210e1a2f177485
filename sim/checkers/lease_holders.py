"""Check that a client relies on a lease only for as long as the server is certain to keep it.

The server may start the TTL as soon as the request arrives. A holder that counted from any later moment would
overlap with the next holder, but only after a slow response that is followed by a partition. This checker
sees the mistake at every grant and renewal.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Any
from unittest.mock import patch

from tercet.net.client.rpc.lease import TRUSTED_FRACTION, KeepAlive, LeaseCalls
from tercet.net.client.rpc.values import LeaseGrant

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.host import CURRENT_PROCESS
from ..world.world import SimWorld


class LeaseHolderChecker:
    """``violation`` is the first deadline of a client that its requests do not justify, or None."""

    def __init__(self, sim: SimWorld) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._limits: dict[tuple[LeaseCalls, int], float] = {}  # by client and lease, on the client's clock

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe all clients of this process while the body runs."""
        grant = LeaseCalls.lease_grant
        renew = LeaseCalls.lease_keep_alive_once
        pause = KeepAlive._pause

        async def observed_grant(client: LeaseCalls, *args: Any, **named: Any) -> LeaseGrant:
            requested_at = client.world.clock.monotonic()
            granted = await grant(client, *args, **named)
            self._extend(client, granted.id, requested_at, granted.ttl)
            return granted

        async def observed_renewal(client: LeaseCalls, lease_id: int, **named: Any) -> int:
            requested_at = client.world.clock.monotonic()
            ttl = await renew(client, lease_id, **named)
            self._extend(client, lease_id, requested_at, ttl)
            return ttl

        async def observed_pause(holder: KeepAlive) -> None:
            # Without a TTL, ``alive_until`` is only the timeout of the first renewal. A holder that stops its
            # work in ``on_lost`` relies on the lease until then nevertheless.
            if holder._ttl or holder._on_lost is not None:
                self._check(holder)
            await pause(holder)

        with (
            patch.object(LeaseCalls, "lease_grant", observed_grant),
            patch.object(LeaseCalls, "lease_keep_alive_once", observed_renewal),
            patch.object(KeepAlive, "_pause", observed_pause),
        ):
            yield

    def _extend(self, client: LeaseCalls, lease_id: int, requested_at: float, ttl: int) -> None:
        """Let a client rely on a lease for the trusted part of ``ttl`` seconds from its request."""
        earlier = self._limits.get((client, lease_id), -inf)
        self._limits[client, lease_id] = max(earlier, requested_at + ttl * TRUSTED_FRACTION)

    def _check(self, holder: KeepAlive) -> None:
        """Check that a holder's deadline is no later than its latest grant or renewal justifies."""
        # A lease that this client has neither granted nor renewed yet has no limit.
        limit = self._limits.get((holder._client, holder.lease_id), inf)
        excess_seconds = holder.alive_until - limit
        process = CURRENT_PROCESS.get(None)
        if excess_seconds > 0 and process is not None and process.alive and not self.violation:
            detail = f"it relies on lease {holder.lease_id} for {excess_seconds:.6f} s too long"
            rule = "TTL counts from the request"
            remaining = holder.alive_until - holder._client.world.clock.monotonic()
            discrepancy = Discrepancy(
                detail,
                (ObjectId.lease(holder.lease_id), ObjectId.component(Component.CLIENT)),
                expected=f"it relies on the lease for at most {remaining - excess_seconds:.6f} s from now",
                seen=f"it relies on the lease for {remaining:.6f} s from now",
            )
            self.violation = discrepancy.violation(Checker.DRIVER, rule, process.host.name, self._sim.now)
