"""An operator deletes a holder's key or revokes its lease; the holder's scope must raise ``LeaseLost``.

That rule holds under every fault. Once all faults are healed, the holder must also be cancelled promptly.
Each iteration uses a name of its own, so the eviction does not disturb the mutual exclusion checks.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

from tercet.core.rpc_errors import LEASE_NOT_FOUND, RpcError
from tercet.net.client.client import Client
from tercet.net.client.lease import LeaseLost
from tercet.net.client.recipes.mutex import LockHandle
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient

__all__ = ["run_eviction"]

_TTL: Final = 3
#: Seconds that the body runs after the eviction; with 0 it races with the watch event.
_STAYS: Final = (0.0, 0.0, 0.3)
#: Seconds within which a healthy cluster must get an evicted holder cancelled.
_CANCEL_SECONDS: Final = 6.0


async def run_eviction(feature: FeatureClient) -> None:
    """Acquire a lock, a semaphore or leadership, have it taken away, and check how the scope ends."""
    name = feature.name()
    stay = _CANCEL_SECONDS * feature.timeout_scale if feature.is_final else feature.rng.choice(_STAYS)
    async with Client(feature.context.client(request_timeout=2.0, login=LOGIN)) as db:
        try:
            async with _acquire(feature, db, name) as held:
                await _evict(feature, held)
                if stay:
                    await feature.clock.sleep(stay)
                feature.check(
                    not feature.is_final, f"the holder of {name} still runs {stay:g} s after its eviction"
                )
            reported = False
        except LeaseLost:
            reported = True
    feature.check(reported, f"the holder of {name} was evicted, but its scope ended without an error")


def _acquire(feature: FeatureClient, db: Client, name: str) -> AbstractAsyncContextManager[LockHandle]:
    match feature.rng.randrange(3):
        case 0:
            return db.lock(name, ttl=_TTL, wait=0)
        case 1:
            return db.semaphore(name, 2, ttl=_TTL, wait=0)
        case _:
            return db.election(name).campaign("", ttl=_TTL, wait=0)


async def _evict(feature: FeatureClient, held: LockHandle) -> None:
    """Return once the holder's key is gone. Raises ``Indeterminate`` if the outcome is unknown."""
    operator, key = feature.client, held.key.decode()
    if feature.rng.random() < 0.5:
        await feature.expect_ok("delete", partial(operator.delete, held.key), key=key)
        return
    response = await feature.request("revoke", partial(operator.lease_revoke, held.lease.id), key=key)
    if isinstance(response, RpcError) and response != LEASE_NOT_FOUND:
        raise response
