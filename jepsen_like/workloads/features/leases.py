"""Lease attachment and expiry: keys are attached, moved, detached, and deleted with their leases.

An iteration holds a few long leases and changes their keys. Occasionally it keeps a short lease alive,
manually or with the client's keepalive task, and then lets it expire. No lease may expire early, measured in
true time and allowing for fast clocks. After healing, none may outlive its TTL plus an election.
"""

from __future__ import annotations

from functools import partial
from math import floor, inf
from typing import Final, NamedTuple

import msgspec

from tercet.core import rpc_errors
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.client.rpc.values import Compare, Delete, Event, Get, Put, PutResult
from tercet.sim.common.objects import ObjectId

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate
from .kv_model import KvModel
from .lease_expiry import run_lease_expiry

_TTLS: Final = (8, 30)
_SHORT_TTL: Final = 2  # TTL in seconds of a lease that is left to expire
_STEPS: Final = (8, 24)
_EXPIRY_FRACTION: Final = 0.3  # fraction of iterations that race a lease's expiry
_LATE_SECONDS: Final = 3.0  # an election plus the expiry sweep interval
_TTL_TOLERANCE_SECONDS: Final = 1  # by which a reported TTL may be too low
_TTL_PATH: Final = "/etcdserverpb.Lease/LeaseTimeToLive"


class _TtlReport(NamedTuple):
    """A response to a query for a lease's remaining TTL."""

    member_id: int
    term: int
    remaining: int  # in seconds
    sent_at: float  # the true time of the query, in seconds


class _Lease(msgspec.Struct):
    """``alive_until`` is the true time in seconds until which the lease is guaranteed to exist."""

    id: int
    ttl: int
    alive_until: float = 0.0
    reports: list[_TtlReport] = []  # since the last renewal


@feature_workload(
    "leases",
    checks="lease guarantee",
    pause_ms=500,
    weight=2,
    summary=(
        "Attaching, moving and detaching keys; renewals that race with expiry. No lease expires "
        "early, or late after healing."
    ),
    explanation=(
        "A lease must have exactly the keys that were attached to it, and must expire neither early nor late."
    ),
    bursts=("overload", "slow-apply"),
    needs_calm=True,
    knobs={"lease.expired_per_sweep": (1,), "limits.peer_calls": (1,)},
    confirmed=("renew", "ttl", "list"),
)
async def run_leases(feature: FeatureClient) -> None:
    """Race the expiry of short leases, or take random steps on long leases and their keys."""
    if feature.clocks_jump:
        feature.checked += 1  # a clock jump can expire any lease at any time, so nothing can be checked
        raise Indeterminate("clocks may jump")
    # Until something has been checked, always race an expiry, so that even a short run has such a race.
    if feature.rng.random() < _EXPIRY_FRACTION or not feature.checked:
        await run_lease_expiry(feature)
        return
    iteration = _Iteration(feature)
    await iteration.grant()
    steps = (
        iteration.put,
        iteration.put,
        iteration.put,
        iteration.move,
        iteration.compare,
        iteration.delete,
        iteration.time_to_live,
        iteration.time_to_live,
        iteration.grant,
        iteration.revoke,
        iteration.renew,
        iteration.list_all,
        iteration.put_on_revoked_lease,
        iteration.keys.verify,
    )
    for _ in range(feature.rng.randrange(*_STEPS)):
        await iteration.renew_expiring()
        await feature.rng.choice(steps)()
    await iteration.renew_expiring()
    await iteration.keys.verify()
    if feature.is_final or feature.rng.random() < 0.3:
        await iteration.let_one_expire()
    feature.deferred_check = iteration.finish


class _Iteration:
    """The steps of an iteration, and the model of its leases and keys."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.client = feature.client
        self.keys = KvModel(feature, feature.name())
        self.leases: dict[int, _Lease] = {}
        self.revoked: list[int] = []  # revoked leases
        self.serial = 0

    def _unique_value(self) -> bytes:
        self.serial += 1
        return b"%d" % self.serial

    def _random_key(self) -> bytes:
        return self.keys.key(self.rng.randrange(6))

    def _random_lease_id(self) -> int:
        """Return a random lease ID, or 0 for no lease."""
        return self.rng.choice([0, *self.leases])

    def _record_renewal(self, lease: _Lease, sent_at: float) -> None:
        """Record a grant or renewal that was sent at time ``sent_at``."""
        lease.reports.clear()
        self._set_deadline(lease, sent_at + lease.ttl * (1 - self.feature.fast_clocks))

    def _set_deadline(self, lease: _Lease, until: float) -> None:
        """Set the guaranteed lifetime. Responses after the earliest possible expiry are inconclusive."""
        lease.alive_until = until
        self._update_known_until()

    def _update_known_until(self) -> None:
        self.feature.known_until = min((other.alive_until for other in self.leases.values()), default=inf)

    async def renew_expiring(self) -> None:
        """Renew the leases that could expire during the next call."""
        for lease in list(self.leases.values()):
            if lease.alive_until < self.feature.now + 2 * self.client.request_timeout + 1:
                await self.renew(lease)

    async def finish(self) -> None:
        """Verify the state, then revoke all leases."""
        await self.renew_expiring()
        await self.keys.verify()
        await self.keys.verify_events()
        for lease in list(self.leases.values()):
            await self.time_to_live(lease)
            await self.revoke(lease)
        await self.keys.verify()

    # -- steps ------------------------------------------------------------------------------------

    async def grant(self, ttl: int = 0) -> _Lease:
        """Grant a lease, by default with a random TTL.

        Sometimes the client chooses the ID. A second grant with that ID must then fail.
        """
        wanted = ttl or self.rng.randrange(*_TTLS)
        chosen_id = 0  # the member chooses
        if self.rng.random() < 0.4:
            chosen_id = self.rng.getrandbits(60) + 1
        call = partial(self.client.lease_grant, wanted, lease_id=chosen_id)
        sent_at = self.feature.now
        granted = await self.feature.expect_ok("grant", call, value=wanted)
        self.feature.check_equal("the granted TTL", granted.ttl, wanted)
        self.feature.check(
            granted.id not in self.leases,
            f"lease ID {granted.id} was granted twice",
            objects=[ObjectId.lease(granted.id)],
        )
        lease = _Lease(granted.id, granted.ttl)
        self.leases[lease.id] = lease
        self._record_renewal(lease, sent_at)
        if chosen_id:
            self.feature.check_equal("the lease ID", granted.id, chosen_id)
            await self.feature.expect_error("grant", call, rpc_errors.LEASE_EXISTS, value=chosen_id)
        return lease

    async def put(self, lease_id: int | None = None) -> None:
        """Put a key on a lease, which detaches it from its previous one. None: a random lease, or none."""
        key = self._random_key()
        value = self._unique_value()
        lease = self._random_lease_id() if lease_id is None else lease_id
        call = partial(self.client.put, key, value, lease=lease, prev_kv=True)
        response = await self.feature.expect_ok("put", call, key=key.decode(), value=lease)
        self.feature.check_equal("the previous value", response.prev, self.keys.rows.get(key))
        self.keys.put(key, value, lease, response.header.revision)

    async def put_on_revoked_lease(self) -> None:
        """Check that a put on a revoked lease is rejected."""
        if not self.revoked:
            return
        lease = self.rng.choice(self.revoked)
        call = partial(self.client.put, self._random_key(), b"lost", lease=lease)
        await self.feature.expect_error("put", call, rpc_errors.LEASE_NOT_FOUND, value=lease)

    async def move(self) -> None:
        """Change only the lease or only the value of several keys in one transaction."""
        if not self.keys.rows:
            return
        count = self.rng.randint(1, min(3, len(self.keys.rows)))
        chosen = self.rng.sample(sorted(self.keys.rows), count)
        puts = []
        for key in chosen:
            if self.rng.random() < 0.5:
                puts.append(Put(key, b"", self._random_lease_id(), ignore_value=True))
            else:
                puts.append(Put(key, self._unique_value(), ignore_lease=True))
        response = await self.feature.expect_ok(
            "move", partial(self.client.txn, (), puts), key=chosen[0].decode()
        )
        self.feature.check_equal(
            "the txn responses", [type(part) for part in response.responses], [PutResult] * len(puts)
        )
        for put in puts:
            value = None if put.ignore_value else put.value
            lease = None if put.ignore_lease else put.lease
            self.keys.put(put.key, value, lease, response.header.revision)

    async def compare(self) -> None:
        """Run a transaction that deletes a key if it has a given lease. A missing key has the lease 0."""
        key = self._random_key()
        lease = self._random_lease_id()
        row = self.keys.rows.get(key)
        when = [Compare.lease(key, "=", lease)]
        response = await self.feature.expect_ok(
            "compare",
            partial(self.client.txn, when, [Delete(key)], [Get(key)]),
            key=key.decode(),
            value=lease,
        )
        is_attached = (row.lease if row else 0) == lease
        self.feature.check_equal(
            f"whether {key!r} is attached to lease {lease}",
            response.succeeded,
            is_attached,
            objects=[ObjectId.key(key), ObjectId.lease(lease)],
        )
        if is_attached and row:
            self.keys.delete([key], response.header.revision)

    async def delete(self) -> None:
        """Delete one key, or several."""
        key = self._random_key()
        end = self.keys.end if self.rng.random() < 0.2 else b""
        matching = [other for other in self.keys.rows if (other >= key if end else other == key)]
        call = partial(self.client.delete, key, range_end=end)
        response = await self.feature.expect_ok("delete", call, key=key.decode())
        self.feature.check_equal("deleted count", response.deleted, len(matching))
        self.keys.delete(matching, response.header.revision)

    async def revoke(self, lease: _Lease | None = None) -> None:
        """Revoke a lease, which deletes its keys."""
        if not self.leases:
            return
        lease = lease or self.rng.choice(list(self.leases.values()))
        await self.feature.expect_ok("revoke", partial(self.client.lease_revoke, lease.id), value=lease.id)
        if not await self._await_deletion(lease, self.client.request_timeout):
            raise Indeterminate("timed out waiting for the delete event")
        call = partial(self.client.lease_revoke, lease.id)
        await self.feature.expect_error("revoke", call, rpc_errors.LEASE_NOT_FOUND, value=lease.id)

    async def _await_deletion(self, lease: _Lease, timeout: float) -> bool:
        """Watch for the deletion of a lease's keys, and remove the lease from the model.

        Returns:
            False if the keys still exist after ``timeout`` seconds. The model is then unchanged.
        """
        keys = self.keys.on_lease(lease.id)
        if keys:
            # All keys of a lease are deleted in one revision, so it is enough to watch one of them.
            event = await self._next_event(keys[0], timeout)
            if event is None:
                return False
            self.feature.check_equal(
                f"the event for {keys[0]!r}",
                event.kind,
                "delete",
                objects=[ObjectId.key(keys[0]), ObjectId.lease(lease.id)],
            )
            self.keys.delete(keys, event.kv.mod_revision)
        del self.leases[lease.id]
        self.revoked.append(lease.id)
        self._update_known_until()
        return True

    async def _next_event(self, key: bytes, timeout: float) -> Event | None:
        """Return the first change of a key that the model lacks, or None after ``timeout`` seconds."""
        with self.feature.clock.timeout(timeout) as scope:
            # Start as late as possible, because members may auto-compact.
            since = max(self.keys.rows[key].mod_revision, self.keys.verified_revision) + 1
            async with self.client.watch(key, start_revision=since) as watch:
                batch = await watch.receive()
                event = batch.events[0]
        return None if scope.cancelled_caught else event

    # -- time -------------------------------------------------------------------------------------

    async def renew(self, lease: _Lease | None = None) -> None:
        """Renew a lease manually."""
        if not self.leases:
            return
        lease = lease or self.rng.choice(list(self.leases.values()))
        sent_at = self.feature.now
        alive_until = lease.alive_until
        ttl = await self.feature.expect_ok(
            "renew", partial(self.client.lease_keep_alive_once, lease.id), value=lease.id
        )
        has_expired = ttl == 0
        if has_expired and self.feature.now > alive_until:
            raise Indeterminate("the renewal came too late")
        self.feature.check_equal(
            "the renewed TTL", ttl, lease.ttl, self.feature.last_call, objects=[ObjectId.lease(lease.id)]
        )
        self._record_renewal(lease, sent_at)

    async def time_to_live(self, lease: _Lease | None = None) -> None:
        """Verify a lease's keys and remaining TTL, which must not grow under the same leader."""
        if not self.leases:
            return
        lease = lease or self.rng.choice(list(self.leases.values()))
        sent_at = self.feature.now
        request = rpc.LeaseTimeToLiveRequest(ID=lease.id, keys=True)
        parse_response = rpc.LeaseTimeToLiveResponse.FromString
        query = partial(self.client.call, _TTL_PATH, request, parse_response, idempotent=True)
        response = await self.feature.expect_ok("ttl", query, value=lease.id)
        self._check_lease_state(lease, response, self.feature.last_call)
        header = response.header
        lease.reports.append(_TtlReport(header.member_id, header.raft_term, response.TTL, sent_at))
        self._check_ttl_decreases(lease)

    def _check_lease_state(self, lease: _Lease, response: rpc.LeaseTimeToLiveResponse, invoked: int) -> None:
        """Compare the response to a TTL query with the model. ``invoked`` is the time of that call."""
        feature = self.feature
        objects = [ObjectId.lease(lease.id)]
        feature.check_equal(
            f"the keys of lease {lease.id}",
            list(response.keys),
            self.keys.on_lease(lease.id),
            invoked,
            objects=objects,
        )
        feature.check_equal(
            "the lease's ID and granted TTL",
            (response.ID, response.grantedTTL),
            (lease.id, lease.ttl),
            invoked,
            objects=objects,
        )
        # A member rounds the remaining TTL down to whole seconds.
        remaining_min = floor(lease.alive_until - feature.now) - _TTL_TOLERANCE_SECONDS
        feature.check(
            remaining_min <= response.TTL <= lease.ttl,
            f"{response.TTL} s left, should be {remaining_min} to {lease.ttl}",
            invoked,
            objects=objects,
        )

    def _check_ttl_decreases(self, lease: _Lease) -> None:
        """Check that the remaining TTL falls with time. Only a new leader may raise it."""
        # A member adds its own term to the leader's response, so its first response in a term may come from
        # an earlier leader. Of 3 responses with the same member and term, the last 2 have the same leader.
        recent = lease.reports[-3:]
        members_and_terms = {(report.member_id, report.term) for report in recent}
        if len(recent) < 3 or len(members_and_terms) > 1:
            return
        _, earlier, later = recent
        elapsed = later.sent_at - earlier.sent_at
        # The earlier query may have taken its whole timeout, a clock may be 10% slow, and TTLs are rounded.
        decrease_min = floor((elapsed - self.client.request_timeout) * 0.9) - 1
        self.feature.check(
            later.remaining <= earlier.remaining - max(0, decrease_min),
            f"the remaining TTL was {earlier.remaining} s, "
            f"and {elapsed:.3f} s later it was {later.remaining} s",
            objects=[ObjectId.lease(lease.id)],
        )

    async def list_all(self) -> None:
        """Check that the lease list has every live lease and no revoked one."""
        listed = await self.feature.expect_ok("list", self.client.leases)
        self.feature.check(
            set(self.leases) <= set(listed),
            f"some of the leases {list(self.leases)} are missing from {listed}",
            objects=[ObjectId.lease(lease_id) for lease_id in self.leases if lease_id not in listed],
        )
        self.feature.check(
            not set(self.revoked) & set(listed),
            f"some of the revoked leases {self.revoked} are listed in {listed}",
            objects=[ObjectId.lease(lease_id) for lease_id in self.revoked if lease_id in listed],
        )
        self.feature.check_equal("the length of the lease list", len(listed), len(set(listed)))

    async def let_one_expire(self) -> None:
        """Keep a short lease alive with ``KeepAlive``, then check that it expires neither early nor late."""
        feature = self.feature
        lease = await self.grant(_SHORT_TTL)
        for _ in range(2):
            await self.put(lease.id)
        async with KeepAlive(self.client, lease.id) as keepalive:
            self._set_deadline(lease, inf)  # for as long as the keepalive task reports it alive
            await feature.clock.sleep(_SHORT_TTL * 1.5)
            response = await self.keys.read()
            may_have_expired = keepalive.lost.is_set() or feature.clock.monotonic() >= keepalive.alive_until
            if may_have_expired:
                feature.check(
                    not feature.is_final,
                    "a lease was lost although no fault was active",
                    objects=[ObjectId.lease(lease.id)],
                )
                raise Indeterminate("the lease was lost")
            self.keys.compare(response)
        # Convert the deadline from the client's monotonic clock to true time.
        alive_until = feature.now + keepalive.alive_until - feature.clock.monotonic()
        await self._check_expiry(lease, alive_until)
        await self.renew_expiring()
        await self.keys.verify()

    async def _check_expiry(self, lease: _Lease, alive_until: float) -> None:
        """Wait for a short lease to expire: not before ``alive_until``, and after healing, soon after it."""
        feature = self.feature
        if not await self._await_deletion(lease, _SHORT_TTL + _LATE_SECONDS * feature.timeout_scale):
            feature.check(
                not feature.is_final,
                f"keys outlived their lease of {_SHORT_TTL} s by {_LATE_SECONDS:g} s",
                objects=[ObjectId.lease(lease.id)],
                expected=f"the lease expires soon after {alive_until:.3f}",
                seen=f"its keys exist at {feature.now:.3f}",
            )
            raise Indeterminate("the lease did not expire in time")
        feature.check(
            feature.now >= alive_until,
            f"a lease expired {alive_until - feature.now:.3f} s early",
            objects=[ObjectId.lease(lease.id)],
            expected=f"the lease lasts until {alive_until:.3f}",
            seen=f"its keys are deleted at {feature.now:.3f}",
        )
