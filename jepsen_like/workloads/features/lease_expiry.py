"""The last moments of leases: who renews one, or hangs a key on it, while it ends.

Several leases run out one shortly after the other, and each is asked for at about its end. Who was told that
a lease goes on can rely on it: its key is there for as long as was promised. Who was told that it is gone has
no use for it any more: nothing hangs on it, and nobody gets it back.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError

from .base import FeatureClient

__all__ = ["play_endings"]

_TTL: Final = 2  # seconds, the shortest there is
_LEASES: Final = 4
#: Between two ends: a leader that ends one looks for others half a second later.
_APART_SECONDS: Final = 0.6
#: When a lease is asked for, from its end on as its owner counts it; the way to the leader takes time, too.
_AROUND_SECONDS: Final = (-0.008, -0.001)
_SETTLED_SECONDS: Final = 0.2  # for what was under way


class _Lease(msgspec.Struct):
    """``lives``: until when somebody was promised that it does, true seconds."""

    id: int
    key: bytes
    lives: float = 0.0
    gone: bool = False


async def play_endings(feature: FeatureClient) -> None:
    """One scene."""
    name = feature.name()
    await feature.together(*(partial(_live, feature, name, number) for number in range(_LEASES)))


async def _live(feature: FeatureClient, name: str, number: int) -> None:
    """The life of one lease, from its grant on."""
    await feature.clock.sleep(number * _APART_SECONDS)
    granted = await feature.ask("grant", partial(feature.client.lease_grant, _TTL), value=_TTL)
    lease = _Lease(granted.id, f"{name}/{number}".encode())
    put = partial(feature.client.put, lease.key, b"", lease=lease.id)
    await feature.ask("put", put, key=lease.key.decode(), value=lease.id)
    await _renew(feature, lease)  # the leader may have noticed the grant late; from now on its end is known
    ends = feature.now + granted.ttl
    await feature.clock.sleep(max(0.0, ends + feature.draw.uniform(*_AROUND_SECONDS) - feature.now))
    await _renew(feature, lease)
    await feature.clock.sleep(_SETTLED_SECONDS)
    await _look(feature, lease)
    if not lease.gone:
        await _end_and_use(feature, lease)


async def _renew(feature: FeatureClient, lease: _Lease) -> bool:
    """Whether it goes on."""
    asked = feature.now
    ttl = await feature.ask("renew", partial(feature.client.lease_keep_alive_once, lease.id), value=lease.id)
    feature.must(not ttl or not lease.gone, f"lease {lease.id} was gone, and lives again")
    if ttl:
        lease.lives = asked + ttl * (1 - feature.fast_clocks)
    else:
        lease.gone = True
    return ttl > 0


async def _look(feature: FeatureClient, lease: _Lease) -> None:
    """The key is there if that was promised, and nothing brings back what is gone."""
    if lease.gone:
        await _renew(feature, lease)
        return
    found = await feature.ask("get", partial(feature.client.get, lease.key), key=lease.key.decode())
    if feature.now < lease.lives:
        feature.same(f"how many keys lease {lease.id} has, which was renewed", found.count, 1)


async def _end_and_use(feature: FeatureClient, lease: _Lease) -> None:
    """Revoke a lease while somebody renews it and puts another key on it: nothing of it stays."""
    late = lease.key + b"/late"

    async def put() -> None:
        call = partial(feature.client.put, late, b"", lease=lease.id)
        _only_gone(await feature.answer("put", call, key=late.decode(), value=lease.id))

    async def revoke() -> None:
        call = partial(feature.client.lease_revoke, lease.id)
        _only_gone(await feature.answer("revoke", call, value=lease.id))
        lease.gone = True

    async def renew() -> None:
        await feature.ask("renew", partial(feature.client.lease_keep_alive_once, lease.id), value=lease.id)

    actions = [put, revoke, renew]
    feature.draw.shuffle(actions)
    await feature.together(*actions)
    await _renew(feature, lease)
    call = partial(feature.client.get, lease.key, range_end=late + b"\0")
    found = await feature.ask("range", call, key=lease.key.decode())
    feature.same(f"the keys of lease {lease.id}, which is gone", found.kvs, ())


def _only_gone(answer: object) -> None:
    """Nothing is refused but for the lease's end."""
    if isinstance(answer, RpcError) and answer != rpc_errors.LEASE_NOT_FOUND:
        raise answer
