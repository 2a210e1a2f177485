"""The lease workload: each lease has a key that must live as long as the lease, and not much longer.

Each client grants a lease, attaches a unique key, renews the lease for a while, and then revokes it or lets
it expire. After healing, all clients stop renewing, wait, and read. Any remaining key has outlived its lease.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tercet.sim.faults.operator import with_login

from ..history.format import Operation, Response
from .clients.operations import perform
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient
    from tercet.sim.run import ClientContext

#: How long clients wait between their last renewal and the final read.
LINGER_SECONDS: Final = 6.5
#: Choices for the number of renewals. They are low, so that most leases expire during a fault.
_RENEWALS: Final = (0, 0, 0, 1, 2, 4, 8)
_REVOKE_FRACTION: Final = 0.4  # the other leases are left to expire


async def hold_leases(
    recorder: Recorder,
    context: ClientContext,
    client: RpcClient,
    prefix: str,
    prefix_end: str,
    ttls: tuple[int, int],
) -> None:
    """Run one client until ``context.stop``, then do a final read.

    Args:
        ttls: Half-open range of lease TTLs in seconds.
    """
    holder = _Holder(recorder, context, client, prefix, ttls)
    while not context.stop.is_set():
        await holder.hold_one_lease()
        await holder.pause(max_ms=300)
    await context.world.clock.sleep(LINGER_SECONDS)
    final_read = Operation(context.number, "get", 0, key=prefix, range_end=prefix_end)
    await recorder.call(final_read, partial(perform, client, final_read), context.now)


class _Holder:
    """One client, which holds one lease after another."""

    def __init__(
        self,
        recorder: Recorder,
        context: ClientContext,
        client: RpcClient,
        prefix: str,
        ttls: tuple[int, int],
    ) -> None:
        self.recorder = recorder
        self.context = context
        self.client = client
        self.prefix = prefix
        self.ttls = ttls
        self.rng = context.world.rng.stream("leases")
        self.serial = 0

    async def pause(self, max_ms: int) -> None:
        await self.context.world.clock.sleep(self.rng.randrange(1, max_ms) / 1000)

    async def hold_one_lease(self) -> None:
        """Grant a lease, attach a key, renew it a few times, and revoke or abandon it."""
        self.serial += 1
        lease = await self._grant_lease()
        if lease is None:
            return
        await self._attach_new_key(lease)
        for _ in range(self.rng.choice(_RENEWALS)):
            if not self.context.stop.is_set():
                await self.pause(max_ms=1200)
            if self.context.stop.is_set():
                return
            may_be_alive = await self._renew(lease)
            if not may_be_alive:
                return
        if self.rng.random() < _REVOKE_FRACTION:
            revoke = Operation(self.context.number, "revoke", 0, lease=lease)
            await self.recorder.call(revoke, self._as_user(partial(self._revoke, lease)), self.context.now)

    async def _grant_lease(self) -> int | None:
        """Grant a lease with a random TTL. Return its ID, or None if the call fails."""
        number = self.context.number
        now = self.context.now
        operation = Operation(number, "grant", 0, value=self.rng.randrange(*self.ttls))
        id_and_ttl = await self.recorder.call(operation, self._as_user(partial(self._grant, operation)), now)
        if not isinstance(id_and_ttl, tuple) or not isinstance(id_and_ttl[0], int):
            return None
        lease = id_and_ttl[0]
        # From now on, an expiry may explain a revision that no call has created.
        self.recorder.note(Operation(number, "expire", self.recorder.time(now()), lease=lease))
        return lease

    async def _attach_new_key(self, lease: int) -> None:
        number = self.context.number
        key = f"{self.prefix}{number}.{self.serial}"
        put = Operation(number, "put", 0, key=key, value=f"leased {number}.{self.serial}", lease=lease)
        await self.recorder.call(put, self._as_user(partial(perform, self.client, put)), self.context.now)

    def _as_user(self, call: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        return partial(with_login, self.client, call)

    async def _grant(self, operation: Operation) -> tuple[int, int]:
        """Return the ID and the TTL of a new lease. The operation's value is the requested TTL."""
        assert isinstance(operation.value, int)
        lease = await self.client.lease_grant(operation.value)
        return lease.id, lease.ttl

    async def _renew(self, lease: int) -> bool:
        """Renew a lease. Return False only if a member has reported that it has expired."""
        operation = Operation(self.context.number, "keepalive", 0, lease=lease)
        renew = self._as_user(partial(self._keep_alive, lease))
        ttl = await self.recorder.call(operation, renew, self.context.now)
        return not isinstance(ttl, int) or ttl > 0

    async def _keep_alive(self, lease: int) -> int:
        return await self.client.lease_keep_alive_once(lease)

    async def _revoke(self, lease: int) -> Response:
        await self.client.lease_revoke(lease)
        return Response()
