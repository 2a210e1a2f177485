"""Lease attachment and expiry: keys are attached, moved, detached, and deleted with their leases.

An iteration holds a few long leases and changes their keys. Occasionally it keeps a short lease alive,
manually or with the client's keepalive task, and then lets it expire. No lease may expire early, measured in
true time and allowing for fast clocks. After healing, none may outlive its TTL plus an election.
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
_SHORT: Final = 2  # TTL in seconds of a lease that is left to expire
_STEPS: Final = (8, 24)
_EXPIRY_FRACTION: Final = 0.3  # fraction of iterations that race a lease's expiry
_LATE_SECONDS: Final = 3.0  # an election plus the expiry sweep interval
_TTL_PATH: Final = "/etcdserverpb.Lease/LeaseTimeToLive"


class _Lease(msgspec.Struct):
    """``lives`` is the true time in seconds until which the lease is guaranteed to exist."""

    id: int
    ttl: int
    lives: float = 0.0
    seen: list[tuple[int, int, int, float]] = []  # member, term, remaining seconds, request time


async def play_leases(feature: FeatureClient) -> None:
    """Run one iteration."""
    if feature.leaping:
        feature.judged += 1  # a clock jump can expire any lease at any time, so nothing can be checked
        raise Indeterminate("clocks may jump")
    if feature.draw.random() < _EXPIRY_FRACTION:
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
        self.gone: list[int] = []  # revoked leases
        self.serial = 0

    def _value(self) -> bytes:
        self.serial += 1
        return b"%d" % self.serial

    def _key(self) -> bytes:
        return self.keys.key(self.draw.randrange(6))

    def _any(self) -> int:
        """Return a random lease ID, or 0 for no lease."""
        return self.draw.choice([0, *self.leases])

    def _trust(self, lease: _Lease, asked: float) -> None:
        """Record a grant or renewal that was sent at time ``asked``."""
        lease.seen.clear()
        self._live(lease, asked + lease.ttl * (1 - self.feature.fast_clocks))

    def _live(self, lease: _Lease, until: float) -> None:
        """Set the guaranteed lifetime. Responses after the earliest possible expiry are inconclusive."""
        lease.lives = until
        self.feature.known_until = min((one.lives for one in self.leases.values()), default=inf)

    async def stay_alive(self) -> None:
        """Renew the leases that could expire during the next call."""
        for lease in list(self.leases.values()):
            if lease.lives < self.feature.now + 2 * self.client.request_timeout + 1:
                await self.renew(lease)

    async def finish(self) -> None:
        """Verify the state, then revoke all leases."""
        await self.stay_alive()
        await self.keys.look()
        await self.keys.watch_again()
        for lease in list(self.leases.values()):
            await self.time_to_live(lease)
            await self.revoke(lease)
        await self.keys.look()

    # -- steps ------------------------------------------------------------------------------------

    async def grant(self, ttl: int = 0) -> _Lease:
        """Grant a lease. If the client chose the ID, check that a second grant with that ID fails."""
        wanted = ttl or self.draw.randrange(*_TTLS)
        own = self.draw.getrandbits(60) + 1 if self.draw.random() < 0.4 else 0
        call = partial(self.client.lease_grant, wanted, lease_id=own)
        asked = self.feature.now
        granted = await self.feature.ask("grant", call, value=wanted)
        self.feature.same("the granted TTL", granted.ttl, wanted)
        self.feature.must(granted.id not in self.leases, f"lease ID {granted.id} was granted twice")
        lease = self.leases[granted.id] = _Lease(granted.id, granted.ttl)
        self._trust(lease, asked)
        if own:
            self.feature.same("the lease ID", granted.id, own)
            await self.feature.refused("grant", call, rpc_errors.LEASE_EXISTS, value=own)
        return lease

    async def put(self, on: int | None = None) -> None:
        """Put a key with or without a lease, which detaches it from its previous lease."""
        key, value, lease = self._key(), self._value(), self._any() if on is None else on
        call = partial(self.client.put, key, value, lease=lease, prev_kv=True)
        done = await self.feature.ask("put", call, key=key.decode(), value=lease)
        self.feature.same("the previous value", done.prev, self.keys.rows.get(key))
        self.keys.put(key, value, lease, done.header.revision)

    async def put_on_nothing(self) -> None:
        """Check that a put on a missing lease is rejected."""
        lease = self.draw.choice(self.gone) if self.gone else 77
        call = partial(self.client.put, self._key(), b"lost", lease=lease)
        await self.feature.refused("put", call, rpc_errors.LEASE_NOT_FOUND, value=lease)

    async def move(self) -> None:
        """Change only the lease or only the value of several keys in one transaction."""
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
        self.feature.same("the txn responses", [type(one) for one in done.responses], [PutResult] * len(puts))
        for put in puts:
            value, lease = (None, put.lease) if put.ignore_value else (put.value, None)
            self.keys.put(put.key, value, lease, done.header.revision)

    async def compare(self) -> None:
        """Run a transaction that compares a key's lease."""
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
        self.feature.same(f"whether {key!r} is attached to lease {lease}", done.succeeded, holds)
        if holds and row:
            self.keys.delete([key], done.header.revision)

    async def delete(self) -> None:
        """Delete one key, or several."""
        key = self._key()
        end = self.keys.end if self.draw.random() < 0.2 else b""
        found = [other for other in self.keys.rows if (other >= key if end else other == key)]
        call = partial(self.client.delete, key, range_end=end)
        done = await self.feature.ask("delete", call, key=key.decode())
        self.feature.same("deleted count", done.deleted, len(found))
        self.keys.delete(found, done.header.revision)

    async def revoke(self, lease: _Lease | None = None) -> None:
        """Revoke a lease, which deletes its keys."""
        if not self.leases:
            return
        lease = lease or self.draw.choice(list(self.leases.values()))
        await self.feature.ask("revoke", partial(self.client.lease_revoke, lease.id), value=lease.id)
        if not await self._end(lease, self.client.request_timeout):
            raise Indeterminate("timed out waiting for the delete event")
        call = partial(self.client.lease_revoke, lease.id)
        await self.feature.refused("revoke", call, rpc_errors.LEASE_NOT_FOUND, value=lease.id)

    async def _end(self, lease: _Lease, patience: float) -> bool:
        """Watch for the atomic deletion of a lease's keys. Return False on timeout."""
        if keys := self.keys.on_lease(lease.id):
            with self.feature.clock.timeout(patience) as scope:
                # Start as late as possible, because members may auto-compact.
                since = max(self.keys.rows[keys[0]].mod_revision, self.keys.seen) + 1
                async with self.client.watch(keys[0], start_revision=since) as watch:
                    event = (await watch.receive()).events[0]
            if scope.cancelled_caught:
                return False
            self.feature.same(f"the event for {keys[0]!r}", event.kind, "delete")
            self.keys.delete(keys, event.kv.mod_revision)
        del self.leases[lease.id]
        self.gone.append(lease.id)
        self._live(lease, 0.0)
        return True

    # -- time -------------------------------------------------------------------------------------

    async def renew(self, lease: _Lease | None = None) -> None:
        """Renew a lease manually."""
        if not self.leases:
            return
        lease = lease or self.draw.choice(list(self.leases.values()))
        asked, lives = self.feature.now, lease.lives
        ttl = await self.feature.ask(
            "renew", partial(self.client.lease_keep_alive_once, lease.id), value=lease.id
        )
        if not ttl and self.feature.now > lives:
            raise Indeterminate("the renewal came too late")
        self.feature.same("the renewed TTL", ttl, lease.ttl)
        self._trust(lease, asked)

    async def time_to_live(self, lease: _Lease | None = None) -> None:
        """Verify a lease's keys and remaining TTL, which must not grow under the same leader."""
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
        same("the lease's ID and granted TTL", (found.ID, found.grantedTTL), (lease.id, lease.ttl))
        least = floor(lease.lives - self.feature.now) - 1
        self.feature.must(
            least <= found.TTL <= lease.ttl, f"{found.TTL} s left, should be {least} to {lease.ttl}"
        )
        lease.seen.append((found.header.member_id, found.header.raft_term, found.TTL, asked))
        self._must_shrink(lease)

    def _must_shrink(self, lease: _Lease) -> None:
        """Check that the TTL decreases. Of 3 responses from one member and term, the last 2 share a
        leader.
        """
        if len(lease.seen) < 3 or len({one[:2] for one in lease.seen[-3:]}) > 1:
            return
        (_, _, before, first), (_, _, now, second) = lease.seen[-2:]
        most = before + 1 - floor((second - first - self.client.request_timeout) * 0.9)
        self.feature.must(
            now <= min(before, most),
            f"the remaining TTL was {before} s, and {second - first:.3f} s later it was {now} s",
        )

    async def list_all(self) -> None:
        """Check that the lease list has every live lease and no revoked one."""
        found = await self.feature.ask("list", self.client.leases)
        self.feature.must(
            set(self.leases) <= set(found), f"some of the leases {list(self.leases)} are missing from {found}"
        )
        self.feature.must(
            not set(self.gone) & set(found), f"some of the revoked leases {self.gone} are listed in {found}"
        )
        self.feature.same("the length of the lease list", len(found), len(set(found)))

    async def let_one_end(self) -> None:
        """Keep a short lease alive with ``KeepAlive``, then check that it expires neither early nor late."""
        feature = self.feature
        lease = await self.grant(_SHORT)
        for _ in range(2):
            await self.put(lease.id)
        async with KeepAlive(self.client, lease.id) as keeper:
            self._live(lease, inf)  # for as long as the keepalive task reports it alive
            await feature.clock.sleep(_SHORT * 1.5)
            found = await self.keys.read()
            if keeper.lost.is_set() or feature.clock.monotonic() >= keeper.alive_until:
                feature.must(not feature.last, "a lease was lost although no fault was active")
                raise Indeterminate("the lease was lost")
            self.keys.compare(found)
        lives = feature.now + keeper.alive_until - feature.clock.monotonic()
        if not await self._end(lease, _SHORT + _LATE_SECONDS * feature.patience):
            feature.must(not feature.last, f"keys outlived their lease of {_SHORT} s by {_LATE_SECONDS:g} s")
            raise Indeterminate("the lease did not expire in time")
        feature.must(feature.now >= lives, f"a lease expired {lives - feature.now:.3f} s early")
        await self.stay_alive()
        await self.keys.look()
