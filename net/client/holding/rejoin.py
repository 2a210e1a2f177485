"""The loop that grants a lease, runs under it, revokes it, and tries again."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple, TypeVar

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected
from tercet.net.connections.backoff import PAUSE_SECONDS_INITIAL, PAUSE_SECONDS_MAX, Backoff

from ..rpc.client import RpcClient
from .lease import Lease, first_write, open_lease
from .severity import Severity, severity

Resource = TypeVar("Resource")


class Retries(NamedTuple):
    """The most severe errors that a loop retries, and the limits of its ``Backoff`` in seconds."""

    before_joining: Severity
    after_joining: Severity
    first_pause: float = PAUSE_SECONDS_INITIAL
    longest_pause: float = PAUSE_SECONDS_MAX


#: If not even the first grant succeeds, a waiter reports that like any failed request.
_OF_WAITERS: Final = Retries(Severity.NONE, Severity.TRANSIENT)
#: Of ``spread`` and ``work``. If a full database ended them, it would stop an embedded member at every start.
OF_NODES: Final = Retries(Severity.REJECTED, Severity.MISCONFIGURED, first_pause=0.25, longest_pause=0.5)


async def _nothing() -> None:
    """The default of ``prepare``."""


class LeaseLoop:
    """Makes attempts to join, each with a lease from ``new_lease``. ``report`` gets each retried error.

    Attributes:
        lease: That of the latest attempt that got one.
        joined: Set by ``mark_joined``.
        has_tried: Set once the first attempt has joined or ended.
    """

    def __init__(
        self, client: RpcClient, new_lease: Callable[[], AbstractAsyncContextManager[Lease]],
        retries: Retries, report: Callable[[TercetError], object] = lambda error: None,
    ) -> None:  # fmt: skip
        self.lease: Lease | None = None
        self.joined = trio.Event()
        self.has_tried = trio.Event()
        self._client = client
        self._new_lease = new_lease
        self._retries = retries
        self._report = report
        self._backoff = Backoff(client.world, retries.first_pause, retries.longest_pause)

    def mark_joined(self) -> None:
        """Record that the cluster has accepted the current attempt."""
        self.joined.set()
        self.has_tried.set()
        self._backoff.reset()

    async def revoke_previous(self) -> None:
        """Revoke ``lease``. A new leader extends all leases, so a lost one could keep its keys for a TTL."""
        if self.lease is not None:
            with suppress(RpcRejected):
                await self._client.lease_revoke(self.lease.id)

    async def run(
        self, take_part: Callable[[Lease], Awaitable[None]], prepare: Callable[[], Awaitable[None]] = _nothing
    ) -> None:
        """Call ``take_part`` with one lease after another, until cancelled. See ``hold``."""
        async with self.hold(take_part, prepare):
            raise AssertionError("take_part has returned a resource")

    @asynccontextmanager
    async def hold(
        self, acquire: Callable[[Lease], Awaitable[Resource | None]], prepare: Callable[[], Awaitable[None]],
        until: float = inf,
    ) -> AsyncIterator[Resource]:  # fmt: skip
        """Acquire a resource, and hold it while the body runs. Nothing is retried once the body has started.

        Args:
            acquire: Returns the resource. None asks for another attempt. A lost lease cancels it.
            prepare: Called before each grant. Its errors count like those of ``acquire``.
            until: The deadline for retries, on the client's monotonic clock.
        """
        clock = self._client.world.clock
        resource = None
        while True:
            try:
                await prepare()
                async with self._new_lease() as self.lease:
                    with first_write(self.lease):
                        resource = await acquire(self.lease)
                    if resource is not None:
                        yield resource
                        return
            except TercetError as error:
                limit = self._retries.after_joining if self.joined.is_set() else self._retries.before_joining
                if resource is not None or severity(error) > limit or clock.monotonic() >= until:
                    raise
                self._report(error)
            self.has_tried.set()
            await clock.sleep(min(self._backoff.next_delay(), max(0.0, until - clock.monotonic())))


def hold_by_lease(
    client: RpcClient, ttl: int, acquire: Callable[[Lease], Awaitable[Resource]], until: float = inf
) -> AbstractAsyncContextManager[Resource]:
    """Return the block of a waiter, such as for a lock. See ``LeaseLoop.hold``."""
    loop = LeaseLoop(client, partial(open_lease, client, ttl), _OF_WAITERS)

    def join(lease: Lease) -> Awaitable[Resource]:
        loop.joined.set()  # a grant does not reset the backoff, because ``acquire`` may fail each time
        return acquire(lease)

    return loop.hold(join, loop.revoke_previous, until)
