"""Leases: keys that move between them, are put without one, lose theirs, and go with them.

A scene holds a few long leases and changes what hangs on them; now and then a short one is kept alive, by
hand or by the client's own keeper, and left to end. Nothing dies before its time, by the true clock and the
share by which clocks may run fast, nor lives longer than its time and an election once all is healed.
"""

from __future__ import annotations

from functools import partial
from math import floor, inf
from typing import Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import Compare, Delete, Get, Put
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.values import PutResult

from .base import FeatureClient, Indeterminate
from .kv_model import KvModel
from .lease_expiry import play_endings

__all__ = ["play_leases"]

_TTLS: Final = (8, 30)
_SHORT: Final = 2  # seconds, of a lease that is left to end
_STEPS: Final = (8, 24)
_ENDINGS: Final = 0.3  # so many scenes are about the last moments
_LATE_SECONDS: Final = 3.0  # an election, and the bound of a sweep
_TTL_PATH: Final = "/etcdserverpb.Lease/LeaseTimeToLive"


class _Lease(msgspec.Struct):
    """``lives``: until when it surely does, true seconds."""

    id: int
    ttl: int
    lives: float = 0.0
    seen: list[tuple[int, int, int, float]] = []  # member, term, seconds left, when it was asked


async def play_leases(feature: FeatureClient) -> None:
    """One scene."""
    if feature.leaping:
        feature.judged += 1  # clocks that leap end any lease at any time: there is nothing to know
        raise Indeterminate("clocks leap")
    if feature.draw.random() < _ENDINGS:
        await play_endings(feature)
        return
    scene = _Scene(feature)
    await scene.grant()
    steps = (
        scene.put, scene.put, scene.put, scene.move, scene.compare, scene.delete, scene.time_to_live,
        scene.time_to_live, scene.grant, scene.revoke, scene.renew, scene.list_all, scene.put_on_nothing,
        scene.keys.look,
    )  # fmt: skip
    for _ in range(feature.draw.randrange(*_STEPS)):
        await scene.stay_alive()
        await feature.draw.choice(steps)()
    await scene.stay_alive()
    await scene.keys.look()
    if feature.last or feature.draw.random() < 0.3:
        await scene.let_one_end()
    feature.later = scene.finish


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw, self.client = feature, feature.draw, feature.client
        self.keys = KvModel(feature, feature.name())
        self.leases: dict[int, _Lease] = {}
        self.gone: list[int] = []  # that were revoked
        self.serial = 0

    def _value(self) -> bytes:
        self.serial += 1
        return b"%d" % self.serial

    def _key(self) -> bytes:
        return self.keys.key(self.draw.randrange(6))

    def _any(self) -> int:
        """One of the leases, or none."""
        return self.draw.choice([0, *self.leases])

    def _trust(self, lease: _Lease, asked: float) -> None:
        """It was granted or renewed after ``asked``."""
        lease.seen.clear()
        self._live(lease, asked + lease.ttl * (1 - self.feature.fast_clocks))

    def _live(self, lease: _Lease, until: float) -> None:
        """It surely lives until then; what is answered when any may have ended says nothing."""
        lease.lives = until
        self.feature.known_until = min((one.lives for one in self.leases.values()), default=inf)

    async def stay_alive(self) -> None:
        """Renew what might end during the next call."""
        for lease in list(self.leases.values()):
            if lease.lives < self.feature.now + 2 * self.client.request_timeout + 1:
                await self.renew(lease)

    async def finish(self) -> None:
        """All is as it was left; then everything ends."""
        await self.stay_alive()
        await self.keys.look()
        await self.keys.watch_again()
        for lease in list(self.leases.values()):
            await self.time_to_live(lease)
            await self.revoke(lease)
        await self.keys.look()

    # -- steps ------------------------------------------------------------------------------------

    async def grant(self, ttl: int = 0) -> _Lease:
        """Grant a lease, perhaps under an id of one's own, which then is taken."""
        wanted = ttl or self.draw.randrange(*_TTLS)
        own = self.draw.getrandbits(60) + 1 if self.draw.random() < 0.4 else 0
        call = partial(self.client.lease_grant, wanted, lease_id=own)
        asked = self.feature.now
        granted = await self.feature.ask("grant", call, value=wanted)
        self.feature.same("the granted TTL", granted.ttl, wanted)
        self.feature.must(granted.id not in self.leases, f"the id {granted.id} was given out twice")
        lease = self.leases[granted.id] = _Lease(granted.id, granted.ttl)
        self._trust(lease, asked)
        if own:
            self.feature.same("the lease's id", granted.id, own)
            await self.feature.refused("grant", call, rpc_errors.LEASE_EXISTS, value=own)
        return lease

    async def put(self, on: int | None = None) -> None:
        """Put a key with or without a lease: it hangs there alone from now on."""
        key, value, lease = self._key(), self._value(), self._any() if on is None else on
        call = partial(self.client.put, key, value, lease=lease, prev_kv=True)
        done = await self.feature.ask("put", call, key=key.decode(), value=lease)
        self.feature.same("the previous value", done.prev, self.keys.rows.get(key))
        self.keys.put(key, value, lease, done.header.revision)

    async def put_on_nothing(self) -> None:
        """A lease that is gone takes no keys."""
        lease = self.draw.choice(self.gone) if self.gone else 77
        call = partial(self.client.put, self._key(), b"lost", lease=lease)
        await self.feature.refused("put", call, rpc_errors.LEASE_NOT_FOUND, value=lease)

    async def move(self) -> None:
        """Change a key's lease or its value alone, several keys in one transaction."""
        if not self.keys.rows:
            return
        chosen = self.draw.sample(sorted(self.keys.rows), self.draw.randint(1, min(3, len(self.keys.rows))))
        puts = []
        for key in chosen:
            if self.draw.random() < 0.5:
                puts.append(Put(key, b"", self._any(), ignore_value=True))
            else:
                puts.append(Put(key, self._value(), ignore_lease=True))
        done = await self.feature.ask("move", partial(self.client.txn, (), puts), key=chosen[0].decode())
        self.feature.same("its answers", [type(one) for one in done.responses], [PutResult] * len(puts))
        for put in puts:
            value, lease = (None, put.lease) if put.ignore_value else (put.value, None)
            self.keys.put(put.key, value, lease, done.header.revision)

    async def compare(self) -> None:
        """A transaction that asks on which lease a key hangs."""
        key, lease = self._key(), self._any()
        row = self.keys.rows.get(key)
        when = [Compare.lease(key, "=", lease)]
        done = await self.feature.ask(
            "compare",
            partial(self.client.txn, when, [Delete(key)], [Get(key)]),
            key=key.decode(),
            value=lease,
        )
        holds = (row.lease if row else 0) == lease
        self.feature.same(f"whether {key!r} hangs on {lease}", done.succeeded, holds)
        if holds and row:
            self.keys.delete([key], done.header.revision)

    async def delete(self) -> None:
        """Delete one key, or several."""
        key = self._key()
        end = self.keys.end if self.draw.random() < 0.2 else b""
        found = [other for other in self.keys.rows if (other >= key if end else other == key)]
        call = partial(self.client.delete, key, range_end=end)
        done = await self.feature.ask("delete", call, key=key.decode())
        self.feature.same("how many were deleted", done.deleted, len(found))
        self.keys.delete(found, done.header.revision)

    async def revoke(self, lease: _Lease | None = None) -> None:
        """End a lease with all that hangs on it."""
        if not self.leases:
            return
        lease = lease or self.draw.choice(list(self.leases.values()))
        await self.feature.ask("revoke", partial(self.client.lease_revoke, lease.id), value=lease.id)
        if not await self._end(lease, self.client.request_timeout):
            raise Indeterminate("no event in time")
        call = partial(self.client.lease_revoke, lease.id)
        await self.feature.refused("revoke", call, rpc_errors.LEASE_NOT_FOUND, value=lease.id)

    async def _end(self, lease: _Lease, patience: float) -> bool:
        """Its keys go together, at a revision that a watch tells; False when nothing was told in time."""
        if keys := self.keys.on_lease(lease.id):
            with self.feature.clock.timeout(patience) as scope:
                # Not from longer ago than need be: members may compact by themselves.
                since = max(self.keys.rows[keys[0]].mod_revision, self.keys.seen) + 1
                async with self.client.watch(keys[0], start_revision=since) as watch:
                    event = (await watch.receive()).events[0]
            if scope.cancelled_caught:
                return False
            self.feature.same(f"what became of {keys[0]!r}", event.kind, "delete")
            self.keys.delete(keys, event.kv.mod_revision)
        del self.leases[lease.id]
        self.gone.append(lease.id)
        self._live(lease, 0.0)
        return True

    # -- time -------------------------------------------------------------------------------------

    async def renew(self, lease: _Lease | None = None) -> None:
        """Renew a lease by hand."""
        if not self.leases:
            return
        lease = lease or self.draw.choice(list(self.leases.values()))
        asked, lives = self.feature.now, lease.lives
        ttl = await self.feature.ask(
            "renew", partial(self.client.lease_keep_alive_once, lease.id), value=lease.id
        )
        if not ttl and self.feature.now > lives:
            raise Indeterminate("it was too late")
        self.feature.same("the renewed TTL", ttl, lease.ttl)
        self._trust(lease, asked)

    async def time_to_live(self, lease: _Lease | None = None) -> None:
        """Ask what hangs on a lease, and how long it lives: no longer than before, under the same leader."""
        if not self.leases:
            return
        lease = lease or self.draw.choice(list(self.leases.values()))
        asked = self.feature.now
        request = rpc.LeaseTimeToLiveRequest(ID=lease.id, keys=True)
        read = rpc.LeaseTimeToLiveResponse.FromString
        call = partial(self.client.call, _TTL_PATH, request, read, idempotent=True)
        found = await self.feature.ask("ttl", call, value=lease.id)
        same = self.feature.same
        same(f"the keys of lease {lease.id}", list(found.keys), self.keys.on_lease(lease.id))
        same("the lease asked for", (found.ID, found.grantedTTL), (lease.id, lease.ttl))
        least = floor(lease.lives - self.feature.now) - 1
        self.feature.must(
            least <= found.TTL <= lease.ttl, f"{found.TTL} s left, should be {least} to {lease.ttl}"
        )
        lease.seen.append((found.header.member_id, found.header.raft_term, found.TTL, asked))
        self._must_shrink(lease)

    def _must_shrink(self, lease: _Lease) -> None:
        """Three answers of one member in one term: the last two come from one leader."""
        if len(lease.seen) < 3 or len({one[:2] for one in lease.seen[-3:]}) > 1:
            return
        (_, _, before, first), (_, _, now, second) = lease.seen[-2:]
        most = before + 1 - floor((second - first - self.client.request_timeout) * 0.9)
        self.feature.must(
            now <= min(before, most), f"{before} s were left, and {second - first:.3f} s later {now}"
        )

    async def list_all(self) -> None:
        """The list has every lease that lives, and none that was revoked."""
        found = await self.feature.ask("list", self.client.leases)
        self.feature.must(
            set(self.leases) <= set(found), f"of {list(self.leases)} some are missing in {found}"
        )
        self.feature.must(
            not set(self.gone) & set(found), f"of {self.gone}, all revoked, some are in {found}"
        )
        self.feature.same("how often each is listed", len(found), len(set(found)))

    async def let_one_end(self) -> None:
        """Keep a short lease alive with the client's keeper, then let it end: not early, and not late."""
        feature = self.feature
        lease = await self.grant(_SHORT)
        for _ in range(2):
            await self.put(lease.id)
        async with KeepAlive(self.client, lease.id) as keeper:
            self._live(lease, inf)  # as long as the keeper says so
            await feature.clock.sleep(_SHORT * 1.5)
            found = await self.keys.read()
            if keeper.lost.is_set() or feature.clock.monotonic() >= keeper.alive_until:
                feature.must(not feature.last, "a lease was lost though nothing is broken")
                raise Indeterminate("the lease was lost")
            self.keys.compare(found)
        lives = feature.now + keeper.alive_until - feature.clock.monotonic()
        if not await self._end(lease, _SHORT + _LATE_SECONDS * feature.patience):
            feature.must(not feature.last, f"keys outlived their lease of {_SHORT} s by {_LATE_SECONDS:g} s")
            raise Indeterminate("nobody ended it in time")
        feature.must(feature.now >= lives, f"a lease ended {lives - feature.now:.3f} s early")
        await self.stay_alive()
        await self.keys.look()
