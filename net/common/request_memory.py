"""Admission control for large requests: bounds the memory that they take, per connection and per member.

A request that exceeds the first window of its transport is an ``Upload``. It is charged as it arrives, never
for the size that it announces: the transport requests the next window only when the client has used the last
one. The request then counts until its response exists, so a member that falls behind receives less.

- The first ``FREE_BYTES`` of a connection never wait for other connections.
- While authentication is enabled, the uploads of unknown callers have a pool of their own.
- A connection continues uploads of up to ``CONNECTION_BYTES`` at a time, so connections take turns.
- A pool serves its oldest waiting upload first. When it is full, two uploads may exceed it until they end:
  the oldest, so that partial uploads cannot deadlock, and the newest, so that a crowd of silent clients
  cannot add up their delays.

While an upload waits for a pool, the connections that hold memory of it and have stopped sending are closed.
A client has stopped if its progress, the bytes that it sends, is below ``PROGRESS_BYTES`` in
``STALL_SECONDS``.
A request that has arrived counts for ``HOLD_SECONDS`` at most; the limits of its service bound it after that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import trio
from sortedcontainers import SortedDict

from .response_memory import CHECKS, PROGRESS_BYTES, STALL_SECONDS
from .work import WorkReport

#: Returns whether a request may use the pool of ``MEMBER_BYTES``, from its metadata and the common name of
#: its client certificate.
IsAuthenticated: TypeAlias = Callable[[Mapping[str, str], str], bool]

#: Limit on the announced sizes of the uploads that one connection continues. A single one may be larger.
CONNECTION_BYTES: Final = 4 << 20
#: The bytes of a connection's uploads, after their first windows, that no pool is charged for.
FREE_BYTES: Final = 48 << 10
#: The pool of authenticated callers, and of everyone while authentication is disabled.
MEMBER_BYTES: Final = 32 << 20
#: The pool of all other callers.
ANONYMOUS_BYTES: Final = 4 << 20
#: Waiting uploads at which a connection that has more than its share of them gets no further one.
WAITING_MAX: Final = 4096
#: Longer than the default timeout of a write.
HOLD_SECONDS: Final = 10.0  # Fixed: it ends only the accounting, not the request.


@dataclass(slots=True, eq=False)
class Upload:
    """One large request. Only its account and its pool modify it. Sizes are in bytes."""

    account: RequestAccount
    pool: _Pool
    #: The announced size, or an upper bound.
    size: int
    #: The bytes that the transport may hold. It only grows.
    allowed: int
    #: Called when a request for more is granted. It must not block or call the account.
    on_granted: Callable[[], None]
    #: The total that the transport has requested; 0 unless it waits.
    wanted: int = 0
    #: The bytes that have arrived.
    received: int = 0
    #: The parts of ``allowed`` that count against the pool and against ``FREE_BYTES``.
    charged: int = 0
    free: int = 0
    #: Its position among the uploads of the pool, from 1; 0 while its connection has no room for it.
    number: int = 0
    #: The whole request has arrived, and this many checks have run since.
    has_arrived: bool = False
    held_checks: int = 0

    @property
    def awaits_client(self) -> bool:
        """Whether it holds memory or an exemption of its pool, while the member waits for its client."""
        holds_pool = self.charged > 0 or self.pool.is_exempt(self)
        waits_for_member = self.wanted > 0 or self.has_arrived
        return holds_pool and not waits_for_member


class _Pool:
    """The memory that the uploads of one kind of caller share."""

    PENDING_WORK = ("total", "waiters", "_exempt_oldest", "_exempt_newest")

    def __init__(self, limit: int) -> None:
        """Create an empty pool of ``limit`` bytes."""
        self.limit = limit
        #: The charged bytes of all uploads.
        self.total = 0
        #: The uploads that wait for this pool, by number.
        self.waiters: SortedDict[int, Upload] = SortedDict()
        #: The number of the newest upload.
        self.last_number = 0
        # The uploads that may exceed the limit: each was the oldest or the newest waiter.
        self._exempt_oldest: Upload | None = None
        self._exempt_newest: Upload | None = None

    @property
    def needs_memory(self) -> bool:
        """Whether memory must be taken back from clients that have stopped sending."""
        return bool(self.waiters) or self.total > self.limit

    def is_exempt(self, upload: Upload) -> bool:
        """Return whether the upload may exceed the limit."""
        return upload is self._exempt_oldest or upload is self._exempt_newest

    def request(self, upload: Upload) -> None:
        """Grant the bytes that an upload has requested, or let it wait. Its connection has admitted it."""
        # An upload that the free bytes of its connection cover takes nothing from the pool.
        if self.is_exempt(upload) or not upload.account._pool_cost(upload):
            upload.account._grant(upload)
        else:
            self.waiters[upload.number] = upload
            self.serve()

    def remove(self, upload: Upload) -> None:
        """Take back the memory of an upload that has ended. Call ``serve`` afterwards."""
        self.total -= upload.charged
        if upload is self._exempt_oldest:
            self._exempt_oldest = None
        elif upload is self._exempt_newest:
            self._exempt_newest = None

    def serve(self) -> None:
        """Grant the waiting requests, oldest first. When the pool is full, make up to two of them exempt."""
        while self.waiters:
            _, oldest = self.waiters.peekitem(0)
            fits = self.total + oldest.account._pool_cost(oldest) <= self.limit
            if fits:
                upload = oldest
            elif self._exempt_oldest is None:
                upload = oldest
                self._exempt_oldest = upload
            elif self._exempt_newest is None:
                _, upload = self.waiters.peekitem(-1)
                self._exempt_newest = upload
            else:
                return
            upload.account._grant(upload)  # which removes it from the waiters


class RequestMemory:
    """The large requests of one member. ``run`` must be running while requests may wait."""

    COMPONENTS = ("_authenticated", "_anonymous")
    PENDING_WORK = ("total", "waiting", "_holders")

    def __init__(self) -> None:
        #: The number of uploads that wait for their connection or for a pool.
        self.waiting = 0
        self._authenticated = _Pool(MEMBER_BYTES)
        self._anonymous = _Pool(ANONYMOUS_BYTES)
        # The accounts that have uploads.
        self._holders: dict[RequestAccount, None] = {}
        # ``run`` parks here while there are none.
        self._has_holders = trio.lowlevel.ParkingLot()

    @property
    def total(self) -> int:
        """The charged bytes of all uploads."""
        return self._authenticated.total + self._anonymous.total

    async def run(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Take memory back from stalled and long requests, until cancelled."""
        while True:
            if not self._holders:
                await self._has_holders.park()
            await sleep(STALL_SECONDS / CHECKS)
            for account in list(self._holders):
                account._check()

    def report_work(self, report: WorkReport) -> None:
        """Report the uploads."""
        report.queue(self, "it has uploads", self._holders, self._has_holders)
        if report.is_audit:
            uploads = [upload for account in self._holders for upload in account._uploads]
            report.counter(self, "total", self.total, sum(upload.charged for upload in uploads))
            report.counter(self, "waiting", self.waiting, sum(upload.wanted > 0 for upload in uploads))


class RequestAccount:
    """The uploads of one connection.

    Args:
        disconnect: Closes the connection without blocking.
    """

    __slots__ = (
        "_admitted_bytes", "_free_bytes", "_idle_checks", "_is_authenticated", "_memory", "_queue",
        "_uploads", "disconnect", "progress",
    )  # fmt: skip

    def __init__(
        self, memory: RequestMemory, is_authenticated: IsAuthenticated, disconnect: Callable[[], None]
    ) -> None:
        """Create an account without uploads. ``memory`` knows it only while it has some."""
        self.disconnect = disconnect
        #: The bytes that the client has sent since it last counted as active. The transport may add to it.
        self.progress = 0
        self._memory = memory
        self._is_authenticated = is_authenticated
        self._uploads: dict[Upload, None] = {}
        # The uploads that wait for ``CONNECTION_BYTES``, oldest first.
        self._queue: dict[Upload, None] = {}
        # The announced sizes of the uploads that have left that queue.
        self._admitted_bytes = 0
        # The part of ``FREE_BYTES`` that no upload uses.
        self._free_bytes = FREE_BYTES
        # The consecutive checks at which the member was waiting for the client.
        self._idle_checks = 0

    @property
    def is_full(self) -> bool:
        """Whether too many uploads wait, so that the transport must reject another one."""
        memory = self._memory
        if memory.waiting < WAITING_MAX or not self._queue:
            return False
        # Reject only if this connection has at least an equal share of the limit.
        return len(self._uploads) * len(memory._holders) >= WAITING_MAX

    def begin(
        self, size: int, window: int, metadata: Mapping[str, str], common_name: str,
        on_granted: Callable[[], None],
    ) -> Upload:  # fmt: skip
        """Return a new upload, which the caller must ``release``. It costs nothing yet.

        Args:
            size: The announced size of the request, or an upper bound.
            window: The bytes that the transport receives without a grant.
            metadata: Lower-case request metadata, which may contain a token.
            common_name: Of the client certificate; "" if there is none.
        """
        memory = self._memory
        pool = memory._authenticated if self._is_authenticated(metadata, common_name) else memory._anonymous
        upload = Upload(self, pool, size, allowed=window, on_granted=on_granted)
        self._uploads[upload] = None
        memory._holders[self] = None
        memory._has_holders.unpark()
        return upload

    def request(self, upload: Upload, total: int) -> None:
        """Raise ``upload.allowed`` to ``total`` bytes, now or later. Does nothing while the upload waits."""
        if upload.wanted or total <= upload.allowed or upload not in self._uploads:
            return
        upload.wanted = total
        self._memory.waiting += 1
        is_admitted_by_connection = upload.number != 0  # see ``CONNECTION_BYTES``
        if is_admitted_by_connection:
            upload.pool.request(upload)
        else:
            self._queue[upload] = None
            self._admit_queued()

    def receive(self, upload: Upload, total: int) -> None:
        """Record that ``total`` bytes have arrived. They are charged even if they exceed what is allowed."""
        if upload in self._uploads:  # a read may complete after ``_check`` has closed the connection
            self.progress += max(0, total - upload.received)
            upload.received = total
            self._charge(upload, total)

    def arrive(self, upload: Upload) -> None:
        """Record that the whole request has arrived. It counts until it is released."""
        if upload in self._uploads and not upload.has_arrived:
            upload.has_arrived = True
            if upload.wanted:
                self._stop_waiting(upload)
                self._grant_waiting()

    def release(self, upload: Upload) -> None:
        """Forget an upload, and let others continue. Idempotent."""
        if upload in self._uploads:
            self._forget(upload)
            self._grant_waiting()

    def close(self) -> None:
        """Release all uploads. Idempotent."""
        if self._uploads:
            for upload in list(self._uploads):
                self._forget(upload)
            self._grant_waiting()

    def _pool_cost(self, upload: Upload) -> int:
        """Return what the pool would be charged for the request of a waiting upload."""
        return max(0, upload.wanted - upload.allowed - self._free_bytes)

    def _grant(self, upload: Upload) -> None:
        self._charge(upload, upload.wanted)
        self._stop_waiting(upload)
        upload.on_granted()

    def _charge(self, upload: Upload, total: int) -> None:
        """Raise an upload's allowance to ``total`` bytes: first from the free bytes, then from its pool."""
        added_bytes = total - upload.allowed
        if added_bytes > 0:
            free_bytes = min(added_bytes, self._free_bytes)
            self._free_bytes -= free_bytes
            upload.free += free_bytes
            upload.charged += added_bytes - free_bytes
            upload.pool.total += added_bytes - free_bytes
            upload.allowed = total

    def _stop_waiting(self, upload: Upload) -> None:
        upload.wanted = 0
        self._memory.waiting -= 1
        self._queue.pop(upload, None)
        upload.pool.waiters.pop(upload.number, None)

    def _forget(self, upload: Upload) -> None:
        """Return all that an upload holds. The caller must then call ``_grant_waiting``."""
        if upload.wanted:
            self._stop_waiting(upload)
        if upload.number:
            self._admitted_bytes -= upload.size
        self._free_bytes += upload.free
        upload.pool.remove(upload)
        del self._uploads[upload]
        if not self._uploads:
            del self._memory._holders[self]
            self.progress = 0
            self._idle_checks = 0

    def _grant_waiting(self) -> None:
        self._memory._authenticated.serve()
        self._memory._anonymous.serve()
        self._admit_queued()

    def _admit_queued(self) -> None:
        """Pass uploads to their pools for as long as the connection's limit allows."""
        while self._queue:
            upload = next(iter(self._queue))
            # The first upload always continues, even if it exceeds the limit by itself.
            if self._admitted_bytes and self._admitted_bytes + upload.size > CONNECTION_BYTES:
                return
            del self._queue[upload]
            self._admitted_bytes += upload.size
            upload.pool.last_number += 1
            upload.number = upload.pool.last_number
            upload.pool.request(upload)

    def _check(self) -> None:
        """Count one interval of ``RequestMemory.run``, and take back the memory that is held too long.

        Intervals are counted instead of reading a clock, so that a pause of the member closes no connection.
        """
        self._close_if_stalled()
        self._release_overdue()

    def _close_if_stalled(self) -> None:
        """Close the connection if its client has stopped sending, and its uploads' memory is needed."""
        awaited_uploads = [upload for upload in self._uploads if upload.awaits_client]
        if self.progress >= PROGRESS_BYTES or not awaited_uploads:
            self.progress = 0
            self._idle_checks = 0
        self._idle_checks += 1
        has_stalled = self._idle_checks > CHECKS + 1  # the count includes the check that has reset it
        if has_stalled and any(upload.pool.needs_memory for upload in awaited_uploads):
            self.close()
            self.disconnect()

    def _release_overdue(self) -> None:
        """Release the uploads that arrived more than ``HOLD_SECONDS`` ago."""
        held_checks_max = CHECKS * HOLD_SECONDS / STALL_SECONDS
        for upload in list(self._uploads):
            if upload.has_arrived:
                upload.held_checks += 1
            if upload.held_checks > held_checks_max:
                self.release(upload)
