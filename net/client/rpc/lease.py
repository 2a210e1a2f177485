"""The Lease service: grant, revoke, inspect and keep alive."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Final

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections.backoff import PAUSE_SECONDS_INITIAL, Backoff

from .channel import GrpcChannel
from .errors import ClusterMismatch, RequestTimedOut
from .protocols import Caller
from .retry import LEARNERS_MAX
from .values import LeaseGrant, LeaseState

GRANT_PATH: Final = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE_PATH: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
#: The fraction of a TTL that the holder relies on. The rest covers clock drift and the holder's last steps.
TRUSTED_FRACTION: Final = 0.9
#: Longest pause between renewals, in seconds. Only a renewal reveals that a lease without keys was revoked.
RENEWAL_SECONDS_MAX: Final = 2.0  # Fixed: it ends no renewal.
_HEDGE_SECONDS_MIN: Final = 0.25  # Fixed: it only limits the rate of renewals, and ends none


def trusted_until(requested_at: float, ttl: float) -> float:
    """Return the time until which a lease is safe to use, given when its grant or renewal was requested."""
    return requested_at + ttl * TRUSTED_FRACTION


class LeaseCalls(Caller):
    """The lease methods of ``RpcClient``."""

    #: Returns once the application's event loop has responded. None: the client runs on that loop.
    ping_application: Callable[[], Awaitable[None]] | None = None

    async def wait_for_application(self) -> None:
        """Wait while the application's event loop is blocked, so that a hung program keeps no lease."""
        if self.ping_application is not None:
            await self.ping_application()

    async def lease_grant(
        self, ttl: int, *, lease_id: int = 0, timeout: float | None = None, idempotent: bool = False
    ) -> LeaseGrant:
        """Grant a lease of at least ``ttl`` seconds. With ID 0, the server chooses the ID.

        With ``idempotent``, retry if the outcome is unknown; a duplicate lease simply expires.
        """
        request = rpc.LeaseGrantRequest(TTL=ttl, ID=lease_id)
        response = await self.call(
            GRANT_PATH,
            request,
            rpc.LeaseGrantResponse.FromString,
            timeout,
            idempotent=idempotent,
        )
        return LeaseGrant(response.ID, response.TTL)

    async def lease_revoke(self, lease_id: int, *, timeout: float | None = None) -> None:
        """Revoke a lease and delete its keys."""
        request = rpc.LeaseRevokeRequest(ID=lease_id)
        await self.call(
            "/etcdserverpb.Lease/LeaseRevoke", request, rpc.LeaseRevokeResponse.FromString, timeout
        )

    async def lease_time_to_live(
        self, lease_id: int, *, keys: bool = False, timeout: float | None = None
    ) -> LeaseState:
        """Return a lease's remaining TTL and, with ``keys``, the keys attached to it."""
        request = rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys)
        response = await self.call(
            "/etcdserverpb.Lease/LeaseTimeToLive",
            request,
            rpc.LeaseTimeToLiveResponse.FromString,
            timeout,
            idempotent=True,
        )
        return LeaseState(response.ID, response.TTL, response.grantedTTL, tuple(response.keys))

    async def leases(self, *, timeout: float | None = None) -> tuple[int, ...]:
        """Return the IDs of all leases."""
        response = await self.call(
            "/etcdserverpb.Lease/LeaseLeases",
            rpc.LeaseLeasesRequest(),
            rpc.LeaseLeasesResponse.FromString,
            timeout,
            idempotent=True,
        )
        return tuple(lease.ID for lease in response.leases)

    async def lease_keep_alive_once(self, lease_id: int, *, timeout: float | None = None) -> int:
        """Renew a lease. Return its new TTL in seconds, or 0 if the lease does not exist."""
        response = await self.send_keepalive(lease_id, timeout)
        if response is None:
            raise RequestTimedOut(f"lease {lease_id:x} was not renewed in time")
        return rpc.LeaseKeepAliveResponse.FromString(response).TTL

    async def send_keepalive(self, lease_id: int, timeout: float | None = None) -> bytes | None:
        """Return the encoded response to one keep-alive, or None after a timeout or if the stream ended.

        It skips learners and renews the token. After a failure, the next call uses the next endpoint.
        """
        connection: GrpcChannel | None = None
        response: bytes | None = None
        has_new_token = False
        learner_rejections = 0
        with self.world.clock.timeout(self.request_timeout if timeout is None else timeout):
            while True:
                connection = await self.connection()
                try:
                    response = await self._keepalive_on_new_stream(connection, lease_id)
                    break
                except RpcError as error:
                    if self.lacks_token(error.message) and not has_new_token:
                        await self.renew_token()
                        has_new_token = True
                        continue
                    self.connector.rotate_from(connection)
                    if not self.reached_learner(error) or learner_rejections == LEARNERS_MAX:
                        raise
                    learner_rejections += 1
                except TercetError:
                    self.connector.rotate_from(connection)
                    raise
        if response is None and connection is not None:
            self.connector.rotate_from(connection)
        return response

    async def _keepalive_on_new_stream(self, connection: GrpcChannel, lease_id: int) -> bytes | None:
        """Send one keep-alive on its own stream. Return the response, or None if there is none."""
        call = await self.connector.windows.of(KEEP_ALIVE_PATH, inf).start(connection, self.metadata)
        call.is_retryable = True
        try:
            call.send(rpc.LeaseKeepAliveRequest(ID=lease_id).SerializeToString(), end=True)
            return await call.receive()
        finally:
            call.cancel()


class KeepAlive:
    """Renew a lease while the body of ``async with`` runs: every third of its TTL, at least every 2 s.

    ``lost`` is set when the server reports the lease gone, or when it may have expired by this host's clock.
    The clock is also checked at exit, in case the body blocked the event loop. The TTL counts from the moment
    a renewal was sent, so the loss is detected late only if this clock runs slower than the server's.

    Args:
        client: An entered and authenticated client.
        lease_id: The lease to renew.
        alive_until: The lease's deadline on the client's monotonic clock. None: unknown, renew immediately.
        latency: The seconds that the grant took, which the first renewal may take too.
        on_lost: Called synchronously when ``lost`` is set.
    """

    def __init__(
        self,
        client: LeaseCalls,
        lease_id: int,
        *,
        alive_until: float | None = None,
        latency: float = 0.0,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        """Without ``alive_until``, give the first renewal the client's timeout."""
        self._client = client
        self._nursery_manager = trio.open_nursery()
        self._nursery: trio.Nursery | None = None
        self._loop = trio.lowlevel.current_trio_token()
        self._on_lost = on_lost
        self._ttl = 0.0  # 0: renew immediately
        self._latencies = deque([latency], maxlen=2)  # of the last successful requests, in seconds
        # A thread or a shielded cleanup outlasts a cancellation from outside, and must keep its lock.
        self._renewing = trio.CancelScope(shield=True)
        self.lease_id = lease_id
        self.alive_until = client.world.clock.monotonic() + client.request_timeout
        if alive_until is not None:
            self._ttl = max(0.0, alive_until - client.world.clock.monotonic())
            self.alive_until = alive_until
        self.lost = trio.Event()

    async def __aenter__(self) -> KeepAlive:
        self._nursery = await self._nursery_manager.__aenter__()
        self._nursery.start_soon(self._run)
        self._client.on_restore.append(self._on_restore)
        return self

    async def __aexit__(self, *error: Any) -> bool:
        assert self._nursery is not None
        self._renewing.cancel()
        self._client.on_restore.remove(self._on_restore)
        self.check_deadline()
        # ``on_lost`` may just have cancelled the body, and that must not replace the body's own exception.
        self._nursery.cancel_scope.shield = True
        self._nursery.cancel_scope.cancel()
        # Let the body's exception propagate unchanged, without an exception group.
        await self._nursery_manager.__aexit__(None, None, None)
        return False

    def check_deadline(self) -> None:
        """Set ``lost`` if the deadline has passed. On another thread, leave that to the renewing task."""
        is_on_own_loop = trio.lowlevel.in_trio_run() and trio.lowlevel.current_trio_token() is self._loop
        if is_on_own_loop and self._client.world.clock.monotonic() >= self.alive_until:
            self._mark_lost()

    async def _run(self) -> None:
        with self._renewing:
            await self._pause()
            while await self._renew():
                await self._pause()
            self._mark_lost()

    def _on_restore(self) -> None:
        # The restored cluster may have the lease, but with the keys of an earlier time.
        self._renewing.cancel()
        self._mark_lost()

    async def _pause(self) -> None:
        """Sleep until the next renewal is due, but not beyond the lease's deadline."""
        clock = self._client.world.clock
        seconds_left = max(0.0, self.alive_until - clock.monotonic())
        interval = min(self._ttl / 3, RENEWAL_SECONDS_MAX)
        # The interval counts from the moment when the last request was sent, as the TTL does.
        pause = interval - self._latencies[-1]
        await clock.sleep(max(0.0, min(pause, seconds_left)))

    def _mark_lost(self) -> None:
        if self.lost.is_set():
            return
        self.lost.set()
        if self._on_lost is not None:
            self._on_lost()

    async def _renew(self) -> bool:
        """Renew the lease with hedged requests. Return False if the lease has expired or is gone.

        If a renewal is late, another one goes to the next endpoint, and the first response counts. The late
        one is not abandoned: on a slow link, every other one would be late too.
        """
        clock = self._client.world.clock
        seconds_left = self.alive_until - clock.monotonic()
        hedge_delay = self._hedge_delay(seconds_left)
        self._ttl = 0.0  # it stays 0 unless ``_attempt`` stores the TTL of a successful renewal
        backoff = Backoff(self._client.world)
        with clock.timeout(seconds_left):
            async with trio.open_nursery() as attempts:
                while not attempts.cancel_scope.cancel_called:  # the first response cancels it
                    await self._client.wait_for_application()
                    try:
                        connection = await self._client.connection()
                    except ClusterMismatch:  # the client's own cluster may return before the lease expires
                        continue
                    failed = trio.Event()
                    attempts.start_soon(self._attempt, seconds_left, failed, attempts.cancel_scope)
                    with clock.timeout(hedge_delay) as hedge_timeout:
                        await failed.wait()
                    if hedge_timeout.cancelled_caught:
                        self._client.connector.rotate_from(connection)
                    # The pauses shrink again near the deadline, or one could outlast both outage and lease.
                    pause_max = max(PAUSE_SECONDS_INITIAL, (self.alive_until - clock.monotonic()) / 8)
                    await clock.sleep(min(backoff.next_delay(), pause_max))
        return self._ttl > 0

    def _hedge_delay(self, seconds_left: float) -> float:
        """Return the seconds to wait for a renewal's response before another request is sent.

        That is 25% of the lease's remaining time, but at least two round trips, for the sake of slow links.
        """
        # One slow response may be due to an election, so the faster of the last two counts.
        round_trip = min(self._latencies)
        return max(_HEDGE_SECONDS_MIN, seconds_left / 4, 2 * round_trip)

    async def _attempt(self, timeout: float, failed: trio.Event, attempts: trio.CancelScope) -> None:
        """Send one renewal. Record its response and cancel ``attempts``, or set ``failed``.

        A TTL of 0 in the response means that the lease is gone, which ``_renew`` then reports.
        """
        clock = self._client.world.clock
        requested_at = clock.monotonic()
        try:
            ttl = await self._client.lease_keep_alive_once(self.lease_id, timeout=timeout)
        except TercetError:
            failed.set()
            return
        self._ttl = float(ttl)
        self._latencies.append(clock.monotonic() - requested_at)
        previous_deadline = self.alive_until
        self.alive_until = trusted_until(requested_at, ttl)
        # A thread may have seen that deadline pass and abandoned its work, so a late response must not undo
        # the loss. Reading the clock after the update covers every thread that has read the previous value.
        if clock.monotonic() >= previous_deadline:
            self._renewing.cancel()
            self._mark_lost()
        attempts.cancel()
