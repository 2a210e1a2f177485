"""Admission control for responses: bounds the memory that they take, per connection and per member.

Each client connection has an ``Account`` of the bytes that its client has not read, and of the bytes that are
reserved for responses that are being built. A producer reserves memory before it builds a response:

- A stream waits while the streams of its connection hold ``CONNECTION_BYTES``. Unary responses have their own
  limit (``Client.is_behind``), so that large ranges do not delay the events of a watch.
- Unless the response is small, it also waits while the member would exceed ``MEMBER_BYTES``.
- One account at a time is exempt from the member's limit, so that a larger response can be built.

A client on a slow link must not make the others wait. While a producer waits for the member's limit, the
bytes of clients that are reading become ``slow``: they count against ``SLOW_BYTES`` instead.

Clients that do not read must not make the others wait forever. While a producer waits for the member's limit,
connections whose output has stalled are closed. Some responses cannot wait, such as a list of users. If
those take the member above ``MEMBER_BYTES_MAX``, the connections that have stalled longest close immediately.

Invariants: without their slow bytes, all accounts but the largest hold at most ``MEMBER_BYTES_MAX`` together.
The slow bytes of all accounts but the one with the most are at most ``SLOW_BYTES``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from enum import Enum, auto
from typing import Final, NamedTuple

import trio

from .work import WorkReport

CONNECTION_BYTES: Final = 8 << 20
MEMBER_BYTES: Final = 16 << 20
MEMBER_BYTES_MAX: Final = 32 << 20
SLOW_BYTES: Final = 96 << 20
#: A response of at most this size does not wait for other connections.
SMALL_BYTES: Final = 16 << 10
#: Output has stalled if the client has read less than ``PROGRESS_BYTES`` in this time.
#: Fixed: a minimum rate, which applies only while other clients wait for the memory.
STALL_SECONDS: Final = 2.0
PROGRESS_BYTES: Final = 64 << 10
CHECKS: Final = 4  # per ``STALL_SECONDS``; counted, so that a pause of the member is not blamed on clients
#: TCP reports a slow client's progress in bursts, so a burst counts for up to this many further checks.
_CREDIT_CHECKS: Final = 3 * CHECKS


class _Rule(Enum):
    """Which waiter to wake next."""

    OLDEST_UNARY = auto()
    OLDEST = auto()
    NEWEST = auto()


_RULES: Final = tuple(_Rule)


class _Waiter(NamedTuple):
    """A producer that waits until the member's limit admits ``size`` bytes."""

    account: Account
    size: int
    is_stream: bool


class ResponseMemory:
    """The accounts of one member. ``run`` must be running while producers may wait."""

    PENDING_WORK = ("total", "counted", "is_full", "holders", "_exempt", "_waiters")
    BACKGROUND_TASKS = ("_close_stalled", "run")

    def __init__(self, has_free_memory: Callable[[int], bool] = lambda _: True) -> None:
        """Start without accounts. Each account registers itself while it holds memory."""
        #: Returns whether the host lets the process allocate this many more bytes. It reads files.
        self.has_free_memory = has_free_memory
        #: The bytes of all accounts.
        self.total = 0
        #: The part of ``total`` that the member's limits apply to: all but the slow bytes.
        self.counted = 0
        #: Whether large responses must wait.
        self.is_full = False
        #: The number of connections that were closed to free memory.
        self.evictions = 0
        #: The accounts that hold memory, by the time of their last progress.
        self.holders: dict[Account, None] = {}
        self._exempt: Account | None = None
        self._invited: Account | None = None  # was woken, and may become exempt ahead of the waiters
        self._waiters: OrderedDict[Callable[[], None], _Waiter] = OrderedDict()  # by callback, oldest first
        self._rule_index = 0  # of the last one of ``_RULES`` that was used
        self._changed = trio.lowlevel.ParkingLot()
        self._has_unread = trio.lowlevel.ParkingLot()

    async def run(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Wake the waiting producers and close stalled connections, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._close_stalled, sleep)
            while True:
                has_woken = self._wake_one()
                if has_woken:
                    await trio.lowlevel.checkpoint()
                else:
                    await self._changed.park()

    def _wake_one(self) -> bool:
        """Wake one waiter that is likely to be admitted, and return whether there was one.

        The choice rotates between the oldest waiter, the newest one and the oldest unary read. So a long
        queue cannot block a new client, and many stalled streams cannot block a unary read.
        """
        if not self._waiters:
            return False
        for _ in _RULES:
            self._rule_index = (self._rule_index + 1) % len(_RULES)
            callback = self._select_waiter(_RULES[self._rule_index])
            if callback is None:
                continue
            waiter = self._waiters[callback]
            # While no account is exempt, any size is admitted: ``_admit`` makes the invited account exempt.
            if self._exempt is None or self._fits(waiter.account, waiter.size):
                del self._waiters[callback]
                self._invited = waiter.account
                callback()
                return True
        return False

    def _select_waiter(self, rule: _Rule) -> Callable[[], None] | None:
        """Return the callback of the waiter that ``rule`` selects, or None if there is none."""
        if rule is _Rule.OLDEST:
            return next(iter(self._waiters), None)
        if rule is _Rule.NEWEST:
            return next(reversed(self._waiters), None)
        return next((callback for callback, waiter in self._waiters.items() if not waiter.is_stream), None)

    def _wake_all_of(self, account: Account) -> None:
        waiters = account.waiters
        account.waiters = []
        for callback in waiters:
            if callback in self._waiters:  # otherwise it has been woken, or has given up
                del self._waiters[callback]
                callback()

    async def _close_stalled(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Count each client's checks without progress, until cancelled.

        While a producer waits, each check also makes room: it evicts the stalled clients, and moves the bytes
        of the others that are reading to the limit for slow bytes.
        """
        while True:
            if not any(account.unread for account in self.holders):
                await self._has_unread.park()
            await sleep(STALL_SECONDS / CHECKS)
            is_memory_needed = bool(self._waiters)
            for account in list(self.holders):
                if account.unread:
                    account.idle_checks += 1
                has_stalled = account.idle_checks > CHECKS
                if is_memory_needed and has_stalled:
                    self._evict(account)
            if is_memory_needed:
                self._set_slow_aside()

    def _set_slow_aside(self) -> None:
        """Count the bytes of clients that are reading against ``SLOW_BYTES`` instead of the member's limits.

        The largest accounts move first. An account moves as a whole, or not at all if it does not fit.
        """
        readers = [account for account in self.holders if account.is_reading and account.unread]
        largest_slow_bytes = max((account.slow for account in self.holders), default=0)
        for account in sorted(readers, key=lambda account: account.held, reverse=True):
            slow_bytes = self.total - self.counted
            slow_bytes_if_moved = slow_bytes + account.counted
            largest_if_moved = max(largest_slow_bytes, account.held)
            # The account with the most slow bytes does not count against their limit.
            if slow_bytes_if_moved - largest_if_moved <= SLOW_BYTES:
                largest_slow_bytes = largest_if_moved
                self.counted -= account.counted
                account.slow = account.held
                self._on_release(account)
        self.is_full = self.counted > MEMBER_BYTES

    def _evict(self, account: Account) -> None:
        self.evictions += 1
        account.close()
        account.disconnect()

    def _fits(self, account: Account, size: int) -> bool:
        """Return whether the account is exempt, or the accounts that are not have room for ``size`` bytes."""
        exempt = self._exempt
        if account is exempt:
            return True
        exempt_bytes = 0 if exempt is None else exempt.counted
        return self.counted - exempt_bytes + size <= MEMBER_BYTES

    def _admit(self, account: Account, size: int) -> bool:
        """Return whether the account may take ``size`` more bytes, and make it exempt if necessary.

        Only one account is exempt at a time. While producers wait, only the one that ``_wake_one`` has
        invited may become exempt, so that new producers cannot overtake them.
        """
        if self._fits(account, size):
            return True
        would_overtake = self._waiters and account is not self._invited
        if self._exempt is not None or would_overtake:
            return False
        self._exempt = account
        self._invited = None
        # Its other producers must not keep waiting: memory that they hold would prolong the exemption.
        self._wake_all_of(account)
        return True

    def _add(self, account: Account, size: int) -> None:
        """Record that the account's bytes have changed by ``size``."""
        self.total += size
        self.counted += size
        # An account releases its slow bytes last. ``counted`` did not include them, so undo that part.
        released_slow_bytes = account.slow - account.held
        if released_slow_bytes > 0:
            self.counted += released_slow_bytes
            account.slow = account.held
        if account.held:
            self.holders[account] = None
        else:
            self.holders.pop(account, None)
            account.is_reading = False
            account.idle_checks = 0
        if size < 0:
            self._on_release(account)
        self.is_full = self.counted > MEMBER_BYTES
        if size > 0 and self.counted > MEMBER_BYTES_MAX:
            self._enforce_maximum()

    def _on_release(self, account: Account) -> None:
        """End an account's exemption if it no longer needs one, and let ``run`` look at the waiters."""
        if account is self._exempt and (account.counted <= SMALL_BYTES or self.counted <= MEMBER_BYTES):
            self._exempt = None
        if self._waiters:
            self._changed.unpark()

    def _enforce_maximum(self) -> None:
        """Evict accounts until all but the largest are within ``MEMBER_BYTES_MAX`` together."""
        exempt = self._exempt
        # A shortcut that avoids the search: the largest account holds at least as much as the exempt one.
        if exempt is not None and self.counted - exempt.counted <= MEMBER_BYTES_MAX:
            return
        largest = max(self.holders, key=lambda account: account.counted)
        # The sort is stable, so among equal accounts the one that has stalled longest comes first.
        for account in sorted(self.holders, key=_eviction_order):
            if self.counted - largest.counted <= MEMBER_BYTES_MAX:
                break
            if account is not largest and account.counted:
                self._evict(account)

    def report_work(self, report: WorkReport) -> None:
        """Report the responses that hold memory or wait for it."""
        if self._exempt is None:
            report.queue(self, "a waiting response may proceed", self._waiters, self._changed)
        if report.is_audit:
            accounts = [account for account in self.holders if not account.is_closed]
            report.counter(self, "total", self.total, sum(account.held for account in accounts))
            report.counter(self, "counted", self.counted, sum(account.counted for account in accounts))


def _eviction_order(account: Account) -> tuple[bool, bool]:
    """Return a key that sorts clients that do not read first, and among those the ones with unread bytes."""
    return account.is_reading, not account.unread


class Account:
    """The response memory of one connection, in bytes.

    Args:
        disconnect: Closes the connection without blocking.
    """

    __slots__ = (
        "_connection_has_room", "_memory", "_progress_bytes", "_reserve_lock", "_unary_unread", "disconnect",
        "held", "idle_checks", "is_closed", "is_reading", "slow", "streamed", "unread", "waiters",
    )  # fmt: skip

    def __init__(self, memory: ResponseMemory, disconnect: Callable[[], None]) -> None:
        """Create an empty account, which counts against ``memory`` until it is closed."""
        self.disconnect = disconnect
        #: Unread and reserved bytes.
        self.held = 0
        #: The part of ``held`` that belongs to streams.
        self.streamed = 0
        #: The part of ``held`` that counts against ``SLOW_BYTES``.
        self.slow = 0
        #: The client has made progress after a check found it behind, so not only the kernel took bytes.
        self.is_reading = False
        self.unread = 0
        self._unary_unread = 0  # the part of ``unread`` that belongs to unary calls
        self.is_closed = False
        self.idle_checks = 0  # since the last progress; a negative number is a credit
        self.waiters: list[Callable[[], None]] = []  # may be waiting for the member's limit
        self._memory = memory
        self._progress_bytes = 0  # bytes sent since ``idle_checks`` was reset
        self._reserve_lock: trio.Lock | None = None  # queues the tasks that wait
        self._connection_has_room: trio.Event | None = None  # wakes the first of them

    @property
    def counted(self) -> int:
        """The part of ``held`` that the member's limits apply to."""
        return self.held - self.slow

    def set_unread(self, size: int, sent: int = 0, unary: int = 0) -> None:
        """Record that ``size`` bytes wait for the client, and that it has taken ``sent`` further bytes.

        ``unary`` of the waiting bytes belong to unary calls.
        """
        if self.is_closed:
            return
        self._progress_bytes += sent
        has_made_progress = self._progress_bytes >= PROGRESS_BYTES or not size
        if has_made_progress:
            # The kernel accepts the first bytes even if the client reads nothing. Only bytes that are sent
            # after a check has found unread output show that the client reads.
            if self.idle_checks > 0 and sent > 0:
                self.is_reading = True
            self.idle_checks = -self._credit_checks() if self.is_reading else 0
            self._progress_bytes = 0
            if self in self._memory.holders:  # they are ordered by their last progress
                self._memory.holders[self] = self._memory.holders.pop(self)
        if size and not self.unread:
            self._memory._has_unread.unpark()
        change = size - self.unread
        self.unread = size
        # ``add`` counts the whole change for the streams, so take out the part of the unary calls.
        self.streamed -= unary - self._unary_unread
        self._unary_unread = unary
        self.add(change, is_stream=True)

    def _credit_checks(self) -> int:
        """Return for how many further checks the client may stay silent, after a burst of progress.

        Each ``PROGRESS_BYTES`` pay for ``CHECKS`` checks, starting with the idle ones that have passed.
        """
        earned_checks = self._progress_bytes * CHECKS // PROGRESS_BYTES
        surplus = max(0, earned_checks - min(self.idle_checks, CHECKS))
        return min(surplus, _CREDIT_CHECKS)

    def add(self, size: int, *, is_stream: bool = False) -> None:
        """Reserve ``size`` bytes regardless of the limits, or release them if it is negative."""
        if not self.is_closed:
            self.held += size
            if is_stream:
                self.streamed += size
                if self._connection_has_room is not None and self.streamed < CONNECTION_BYTES:
                    self._connection_has_room.set()
            self._memory._add(self, size)

    def try_add(self, size: int, *, is_stream: bool = False) -> bool:
        """Reserve ``size`` bytes if the member's limit allows it. The connection's limit does not apply."""
        if self.is_closed or not self._memory._admit(self, size):
            return False
        self.add(size, is_stream=is_stream)
        return True

    def when_room(self, size: int, callback: Callable[[], None], *, is_stream: bool = False) -> None:
        """Call ``callback`` once, when ``try_add(size)`` is likely to succeed or the account is closed."""
        if self.is_closed:
            callback()
            return
        memory = self._memory
        # Drop the callbacks that have been woken or have given up, so that the list does not grow.
        self.waiters = [waiter for waiter in self.waiters if waiter in memory._waiters]
        self.waiters.append(callback)
        memory._waiters[callback] = _Waiter(self, size, is_stream)
        memory._changed.unpark()

    @property
    def is_waiting(self) -> bool:
        """Whether a task waits in ``reserve``."""
        return self._reserve_lock is not None and self._reserve_lock.locked()

    def has_room(self, size: int) -> bool:
        """Return whether ``size`` more bytes are within both limits."""
        return self.streamed + size <= CONNECTION_BYTES and self._memory.counted + size <= MEMBER_BYTES

    async def reserve(self, size: int) -> Reservation:
        """Wait until a stream may build a response of ``size`` bytes. A checkpoint only if it has to wait.

        If the connection is closed, this waits to be cancelled.
        """
        if not self._try_reserve(size):
            self._reserve_lock = self._reserve_lock or trio.Lock()
            async with self._reserve_lock:
                while not self._try_reserve(size):
                    await self._wait(size)
        return Reservation(self, size, is_stream=True)

    def _try_reserve(self, size: int) -> bool:
        """Reserve a stream's bytes if the limits allow it now, and return whether they did.

        A small response needs room only in its connection, and never waits for the member's limit.
        """
        if self.streamed >= CONNECTION_BYTES or self.is_closed:
            return False
        if size > SMALL_BYTES:
            return self.try_add(size, is_stream=True)
        self.add(size, is_stream=True)
        return True

    async def _wait(self, size: int) -> None:
        """Wait until the connection's limit, or else the member's, may admit ``size`` bytes.

        For a closed account, no wake-up is registered, so the task waits until it is cancelled.
        """
        room = trio.Event()
        if self.streamed >= CONNECTION_BYTES:
            self._connection_has_room = room
        elif not self.is_closed:
            self.when_room(size, room.set, is_stream=True)
        try:
            await room.wait()
        finally:
            self._connection_has_room = None
            self._memory._waiters.pop(room.set, None)

    def close(self) -> None:
        """Release everything, because the connection has ended. Idempotent."""
        if self.held:
            self.unread = 0
            self.add(-self.held)
        self.is_closed = True
        self._memory._wake_all_of(self)


class Reservation(AbstractContextManager["Reservation"]):
    """Bytes of an account that are released at the end of a ``with`` block."""

    __slots__ = ("_account", "_is_stream", "size")

    def __init__(self, account: Account, size: int, *, is_stream: bool = False) -> None:
        self._account = account
        self._is_stream = is_stream
        self.size = size

    def resize(self, size: int) -> None:
        """Replace the estimate with the actual size, without waiting."""
        change = size - self.size
        self.size = size
        self._account.add(change, is_stream=self._is_stream)

    def __exit__(self, *_: object) -> None:
        self._account.add(-self.size, is_stream=self._is_stream)


class _Unlimited(Account):
    """The account of callers in the member's own process. It records nothing, so runs can share it."""

    def add(self, size: int, *, is_stream: bool = False) -> None:
        pass

    def try_add(self, size: int, *, is_stream: bool = False) -> bool:
        return True


_UNLIMITED: Final = _Unlimited(ResponseMemory(), lambda: None)


def account_of(client: object) -> Account:
    """Return the account of a ``Client`` or a ``StreamCall``; one without limits if it has no connection."""
    return getattr(client, "account", None) or _UNLIMITED
