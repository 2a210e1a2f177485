"""Scoped leases: the body runs only while the lease is alive, and its exit revokes the lease."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from copy import copy
from enum import Enum, auto
from typing import NamedTuple

import trio

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.rpc_errors import LEASE_EXISTS, LEASE_NOT_FOUND, NO_SPACE, RpcRejected
from tercet.core.wire.proto import rpc_pb2 as rpc

from ...world import Clock
from ..rpc.channel import LateResponse
from ..rpc.client import RpcClient
from ..rpc.errors import is_caused_by_full_database
from ..rpc.lease import GRANT_PATH, KeepAlive, trusted_until
from ..rpc.values import LeaseGrant
from .loss import Cause, Handle

#: Timeout for the first attempt to revoke the lease at exit, which a cancellation does not interrupt.
#: Fixed: it bounds the delay of a cancellation. A second attempt has the client's timeout.
REVOKE_SECONDS = 1.0


class _Revocation(Enum):
    """The result of an attempt to revoke a lease."""

    ENDED = auto()  # it succeeded, or failed in a way that says nothing about the lease
    NOT_FOUND = auto()  # the lease had expired or been revoked before
    TIMED_OUT = auto()  # there was no response within ``REVOKE_SECONDS``


class _TimedGrant(NamedTuple):
    """A granted lease, and the times that its renewals start from."""

    grant: LeaseGrant
    alive_until: float  # on the client's monotonic clock
    latency: float  # of the last request, in seconds


class LeaseLost(OutcomeUnknown):
    """A scope lost its lease or its key before the body ended, or could not confirm that it still had them.

    The body may have run at the same time as the next holder. See "What a block guarantees" in
    docs/client.md.

    A key that is overwritten without its lease is lost too. A waiter that loses its key queues again, except
    at a barrier, where it raises this error. A cancellation from outside the block is not a loss: the
    renewals continue until the body has ended.

    ``tercetctl lock`` and ``tercetctl elect`` exit with "session expired" instead. Unlike ``etcdctl``,
    ``tercetctl lock`` first terminates its child process.

    Code that keeps running after a loss:
        - Work that does not ``await``, runs in another thread, or is shielded. Call ``held.check()`` between
          its steps.
        - A loop that catches every cancellation, as with ``except BaseException``. Catch ``Exception``.
        - A task that the body does not await, or passes only to ``asyncio.wait`` or ``asyncio.shield``. Start
          it in a task group inside the block.
        - The tasks of an ``asyncio.TaskGroup`` while AnyIO shields the task that opened it, as in
          ``anyio.to_thread.run_sync``. Use AnyIO's task group.
        - A body in another task than the one that entered the block, as after
          ``asyncio.wait_for(lock.__aenter__(), 5)``. Use ``async with`` in the task of the body, and
          ``wait=5``.

    Example::

        try:
            async with db.lock("backup"):
                await trio.sleep(1)
        except tercet.LeaseLost:
            print("another client may hold the lock now")
    """


class Lease(Handle):
    """A live lease, yielded by ``Client.lease``. Pass it to ``put`` to delete a key when the lease ends.

    Example::

        async with db.lease(ttl=5) as lease:
            await db.put("workers/1", "alive", lease=lease)
        assert await db.get("workers/1") is None

    Attributes:
        id: The lease ID.
        ttl: The granted time to live in seconds, which may exceed the requested one.
    """

    def __init__(self, lease_id: int, ttl: int, clock: Clock, alive: KeepAlive) -> None:
        super().__init__(parent=None)
        self.id = lease_id
        self.ttl = ttl
        self._clock = clock
        self._alive = alive

    def __repr__(self) -> str:
        return f"<lease {self.id:x}, {self.remaining:.1f} of {self.ttl} s left>"

    @property
    def remaining(self) -> float:
        """The seconds for which the lease stays valid even without a renewal; 0 if it was lost or ended."""
        if self.has_ended or self.cause is not None:
            return 0.0
        return seconds_until_expiry(self)

    @property
    def lost(self) -> bool:
        """Whether its block has lost the lease or its key, or has ended. Sends no request; thread-safe."""
        if self.remaining > 0:
            return False
        if not self.has_ended:
            # A body that has blocked the loop sees the expiry first, and its next call must not be sent.
            self._alive.check_deadline()
        return True

    def check(self) -> None:
        """Raise ``LeaseLost`` if ``lost`` is true. Call it between the steps of blocking work."""
        if self.lost:
            raise LeaseLost(f"lease {self.id:x} was lost or released, with any lock that it held")


def seconds_until_expiry(lease: Lease) -> float:
    """Return the seconds for which the cluster certainly keeps ``lease``, even if its key was lost."""
    if lease._alive.lost.is_set():
        return 0.0
    now = lease._clock.monotonic()  # before the deadline is read; see ``KeepAlive._attempt``
    return max(0.0, lease._alive.alive_until - now)


def error_for(cause: Cause) -> Exception:
    """Return the error that a block raises after a loss. Several blocks may have the same cause."""
    return copy(cause) if isinstance(cause, Exception) else LeaseLost(f"this block was cancelled: {cause}")


@asynccontextmanager
async def open_lease(
    client: RpcClient, ttl: int, new_id: Callable[[], int] = lambda: 0
) -> AsyncIterator[Lease]:
    """Grant a lease and keep it alive while the body runs; see ``Client.lease``.

    A loss cancels the body and raises ``LeaseLost``. Any other exit revokes the lease.
    ``new_id`` returns a random ID to request, or 0 to let the member choose.
    """
    check_ttl(ttl)
    await client.wait_for_application()
    granted, alive_until, latency = await _grant_with_deadline(client, ttl, new_id)

    def expiry() -> LeaseLost:
        cause = f"it was revoked, or not renewed within its {granted.ttl} s"
        return LeaseLost(f"lease {granted.id:x} was lost: {cause}")

    keep_alive = KeepAlive(
        client, granted.id, alive_until=alive_until, latency=latency, on_lost=lambda: lease.lose(expiry())
    )
    lease = Lease(granted.id, granted.ttl, client.world.clock, keep_alive)
    revocation: _Revocation | None = None  # a lost lease is not revoked
    with lease.cancel_scope:
        try:
            async with keep_alive:
                yield lease
        finally:
            lease.end()
            if not keep_alive.lost.is_set():
                revocation = await _revoke(client, granted.id)
        # Only a normal exit gets here, so the second attempt delays no exception or cancellation.
        if revocation is _Revocation.TIMED_OUT and client.request_timeout > REVOKE_SECONDS:
            await _revoke_again(client, granted.id, keep_alive.alive_until)
    if lease.cause is not None:
        raise error_for(lease.cause)
    if revocation is _Revocation.NOT_FOUND:
        raise expiry()


@asynccontextmanager
async def unrenewed_lease(client: RpcClient, ttl: int) -> AsyncIterator[int]:
    """Yield the ID of a new lease for the body's write. The lease expires, or is revoked on ``Rejected``."""
    check_ttl(ttl)
    try:
        granted = await client.lease_grant(ttl, idempotent=True)
    except OutcomeUnknown as error:
        if is_caused_by_full_database(error):  # a response was lost, and the retry was rejected
            raise NO_SPACE.fresh() from error
        raise Rejected(f"the key was not written, because its lease was not granted: {error}") from error
    try:
        yield granted.id
    except Rejected:
        await _revoke(client, granted.id)
        raise


@contextmanager
def first_write(lease: Lease) -> Iterator[None]:
    """Raise ``LeaseLost`` if the write that begins a block is rejected because ``lease`` is already gone."""
    try:
        yield
    except RpcRejected as error:
        if error != LEASE_NOT_FOUND:
            raise
        raise LeaseLost(f"lease {lease.id:x} expired or was revoked before the body started") from error


def check_ttl(ttl: int) -> None:
    """Raise ``ValueError`` unless ``ttl`` is a valid time to live."""
    if not isinstance(ttl, int) or ttl < 1:
        raise ValueError(f"ttl must be a whole number of seconds >= 1, got {ttl!r}")


async def _grant_with_deadline(client: RpcClient, ttl: int, new_id: Callable[[], int]) -> _TimedGrant:
    """Grant a lease, and determine until when the client can rely on it."""
    clock = client.world.clock
    requested_at = clock.monotonic()
    while True:
        try:
            granted = await _grant(client, ttl, new_id())
            break
        except (RpcRejected, OutcomeUnknown) as error:
            # The response to the first attempt may have been lost. That lease simply expires.
            if LEASE_EXISTS not in (error, error.__cause__):
                raise
    alive_until = trusted_until(requested_at, granted.ttl)
    if alive_until <= clock.monotonic():
        # The grant took so long that the lease may have expired. But it may have waited for a slow lookup
        # before it was even sent, so try a renewal. If that fails too, ``KeepAlive`` reports the loss.
        with suppress(TercetError), clock.timeout(granted.ttl):
            requested_at = clock.monotonic()
            renewed_ttl = await client.lease_keep_alive_once(granted.id)
            alive_until = trusted_until(requested_at, renewed_ttl)
    return _TimedGrant(granted, alive_until, latency=clock.monotonic() - requested_at)


async def _grant(client: RpcClient, ttl: int, lease_id: int) -> LeaseGrant:
    """Grant a lease, and leave none behind if the caller is cancelled.

    A cancelled request may still create the lease. This then waits for the response, which has the lease's
    ID, and revokes the lease. Both steps together take at most ``REVOKE_SECONDS``.
    """
    with LateResponse(GRANT_PATH) as late:
        try:
            return await client.lease_grant(ttl, lease_id=lease_id, idempotent=True)
        except trio.Cancelled:
            clock = client.world.clock
            with trio.CancelScope(shield=True), clock.timeout(REVOKE_SECONDS), suppress(TercetError):
                response = await late.receive()
                if response is not None:
                    await client.lease_revoke(rpc.LeaseGrantResponse.FromString(response).ID)
            raise


async def _revoke(client: RpcClient, lease_id: int) -> _Revocation:
    """Revoke the lease, even if the caller is cancelled, so that waiters need not wait for it to expire."""
    with trio.CancelScope(shield=True), client.world.clock.timeout(REVOKE_SECONDS):
        try:
            await client.lease_revoke(lease_id)
        except TercetError as error:
            if error == LEASE_NOT_FOUND:
                return _Revocation.NOT_FOUND
        return _Revocation.ENDED
    return _Revocation.TIMED_OUT


async def _revoke_again(client: RpcClient, lease_id: int, alive_until: float) -> None:
    """Make a second attempt, until the client's timeout, the lease's deadline or a cancellation."""
    clock = client.world.clock
    client.rotate()  # as after any timeout: the member may be silent
    # "Not found" does not show a loss here, because the first attempt may have succeeded.
    with suppress(TercetError), clock.timeout(max(0.0, alive_until - clock.monotonic())):
        await client.lease_revoke(lease_id)
