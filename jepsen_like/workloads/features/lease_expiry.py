"""Race renewals and puts against the expiry or revocation of a lease.

Several leases expire in quick succession, and each is renewed at about its deadline. If a renewal succeeds,
the lease's key must exist for the full TTL. If the lease is reported as expired, it must have no keys and
must never come back.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.sim.common.objects import ObjectId

from .base import FeatureClient

_TTL: Final = 2  # seconds; the minimum TTL
_LEASES: Final = 4
_REVOKED: Final = 16
_TIMELY_SECONDS: Final = 1.7
#: Time between two expiries, so that each has a sweep of its own.
_APART_SECONDS: Final = 0.6
#: Offset of a renewal from the deadline as the client computes it, allowing for network latency.
_AROUND_SECONDS: Final = (-0.008, -0.001)
_SETTLED_SECONDS: Final = 0.2  # for in-flight requests to finish


class _Lease(msgspec.Struct):
    """``alive_until`` is the true time in seconds until which the lease is guaranteed to exist."""

    id: int
    key: bytes
    ttl: int  # as granted, in seconds
    alive_until: float = 0.0
    has_ended: bool = False  # a response has shown that it has expired or was revoked


async def run_lease_expiry(feature: FeatureClient) -> None:
    """Concurrently renew leases before, at and after their deadlines, while others come and go."""
    name = feature.name()
    races = (partial(_race_expiry, feature, name, number) for number in range(_LEASES))
    timely = (partial(_renew_in_time, feature, name, number) for number in range(_LEASES))
    late = (partial(_renew_late, feature, name, number) for number in range(_LEASES))
    await feature.concurrently(*races, *timely, *late, partial(_grant_and_revoke, feature))


async def _renew_in_time(feature: FeatureClient, name: str, number: int) -> None:
    """Renew a lease shortly before its deadline and then leave it, for ``sim.checkers.lease_timing``."""
    await feature.clock.sleep(number * _TIMELY_SECONDS / _LEASES)
    lease = await _grant(feature, f"{name}/timely/{number}")
    await feature.clock.sleep(_TIMELY_SECONDS)
    await _renew(feature, lease)


async def _grant_and_revoke(feature: FeatureClient) -> None:
    """Grant and revoke leases, whose deadlines must not delay the expiry of the others."""
    for _ in range(_REVOKED):
        granted = await feature.expect_ok("grant", partial(feature.client.lease_grant, _TTL), value=_TTL)
        call = partial(feature.client.lease_revoke, granted.id)
        _raise_unless_not_found(await feature.request("revoke", call, value=granted.id))


async def _grant(feature: FeatureClient, key: str) -> _Lease:
    """Grant a lease with one key."""
    granted = await feature.expect_ok("grant", partial(feature.client.lease_grant, _TTL), value=_TTL)
    lease = _Lease(granted.id, key.encode(), granted.ttl)
    put = partial(feature.client.put, lease.key, b"", lease=lease.id)
    await feature.expect_ok("put", put, key=key, value=lease.id)
    return lease


async def _renew_late(feature: FeatureClient, name: str, number: int) -> None:
    """Renew an overdue lease. The leader may have failed to expire it."""
    await feature.clock.sleep((number + 0.5) * _APART_SECONDS)  # its expiry must not delay that of a race
    lease = await _grant(feature, f"{name}/overdue/{number}")
    await feature.clock.sleep(lease.ttl + _SETTLED_SECONDS)
    await _renew(feature, lease)
    await _verify(feature, lease)


async def _race_expiry(feature: FeatureClient, name: str, number: int) -> None:
    """Grant one lease and race its expiry."""
    await feature.clock.sleep(number * _APART_SECONDS)
    lease = await _grant(feature, f"{name}/{number}")
    # The leader may have applied the grant late. After a renewal, the client knows the leader's deadline.
    await _renew(feature, lease)
    deadline = feature.now + lease.ttl
    renew_at = deadline + feature.rng.uniform(*_AROUND_SECONDS)
    await feature.clock.sleep(max(0.0, renew_at - feature.now))
    await _renew(feature, lease)
    await feature.clock.sleep(_SETTLED_SECONDS)
    await _verify(feature, lease)
    if not lease.has_ended:
        await _race_revoke(feature, lease)


async def _renew(feature: FeatureClient, lease: _Lease) -> None:
    """Renew the lease, and record its new deadline or its end. An ended lease must not come back."""
    sent_at = feature.now
    ttl = await feature.expect_ok(
        "renew", partial(feature.client.lease_keep_alive_once, lease.id), value=lease.id
    )
    text = f"lease {lease.id} was renewed after it had ended"
    is_renewed = ttl != 0  # the TTL is 0 if the lease does not exist
    feature.check(not (is_renewed and lease.has_ended), text, feature.last_call)
    if is_renewed:
        lease.alive_until = sent_at + ttl * (1 - feature.fast_clocks)
    else:
        lease.has_ended = True


async def _verify(feature: FeatureClient, lease: _Lease) -> None:
    """Check that a renewed lease has its key and that an expired lease stays expired."""
    response = await feature.expect_ok("get", partial(feature.client.get, lease.key), key=lease.key.decode())
    if lease.has_ended:
        text = f"lease {lease.id} was reported as expired, but its key still exists"
        feature.check(
            not response.count,
            text,
            feature.last_call,
            violates="final expiry",
            objects=[ObjectId.lease(lease.id)],
        )
        await _renew(feature, lease)  # checks that the lease has not come back
    elif feature.now < lease.alive_until:
        feature.check_equal(
            f"the key count of renewed lease {lease.id}",
            response.count,
            1,
            feature.last_call,
            objects=[ObjectId.lease(lease.id)],
        )


async def _race_revoke(feature: FeatureClient, lease: _Lease) -> None:
    """Revoke a lease concurrently with a renewal and a put. Neither the lease nor its keys may survive."""
    late_key = lease.key + b"/late"

    async def put() -> None:
        call = partial(feature.client.put, late_key, b"", lease=lease.id)
        _raise_unless_not_found(await feature.request("put", call, key=late_key.decode(), value=lease.id))

    async def revoke() -> None:
        call = partial(feature.client.lease_revoke, lease.id)
        _raise_unless_not_found(await feature.request("revoke", call, value=lease.id))
        lease.has_ended = True

    async def renew() -> None:
        await feature.expect_ok(
            "renew", partial(feature.client.lease_keep_alive_once, lease.id), value=lease.id
        )

    actions = [put, revoke, renew]
    feature.rng.shuffle(actions)
    await feature.concurrently(*actions)
    await _renew(feature, lease)  # checks that the lease has not come back
    call = partial(feature.client.get, lease.key, range_end=late_key + b"\0")
    response = await feature.expect_ok("range", call, key=lease.key.decode())
    feature.check_equal(
        f"the keys of revoked lease {lease.id}",
        response.kvs,
        (),
        feature.last_call,
        objects=[ObjectId.lease(lease.id)],
    )


def _raise_unless_not_found(response: object) -> None:
    """Raise any error except "lease not found"."""
    if isinstance(response, RpcError) and response != rpc_errors.LEASE_NOT_FOUND:
        raise response
