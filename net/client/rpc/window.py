"""Congestion control: a limit on the calls of one method that a connection carries at a time.

Without it, the calls of an overload would wait in socket buffers. The member would read each one after its
caller has given up, and rejecting a put costs a member almost as much as serving it. So the excess waits in
the client, which sends only the calls that can still finish in time.

The limit follows the latency. It shrinks if responses take nearly as long as the timeout,
and grows while they are fast and calls wait. Thus many clients keep a member busy, but not late.

Waiting absorbs a burst or an election. But once a call has waited beyond its start deadline, the
overload is a lasting one. Calls beyond the limit then fail immediately, which costs the program least.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from math import inf
from typing import Final

import trio

from tercet.net.common.deadlines import start_deadline
from tercet.net.world import Clock

from .errors import NotProcessed, NotSent

INITIAL_CALLS: Final = 256
CALLS_MIN: Final = 16
CALLS_MAX: Final = 1024
#: An overload has ended when no call has exceeded the limit for this long.
OVERLOAD_SECONDS: Final = 0.5  # Fixed: after an early end, calls wait again instead of failing.
#: The limit grows below the first latency and shrinks above the second, as shares of the timeout. Between
#: them it stays, because a long round trip is no overload.
_FAST_SHARE: Final = 0.4
_LATE_SHARE: Final = 0.8


@dataclass(slots=True, eq=False)
class _Waiter:
    """A call that waits to be sent."""

    start_deadline: float  # monotonic seconds
    decided: trio.Event
    is_admitted: bool = False


def not_sent_error(path: str) -> NotSent:
    """Return the error for a call that its window has not admitted."""
    return NotSent(
        f"{path.rpartition('/')[2]} was not sent, because too many earlier calls have no response yet; "
        "the cluster is overloaded or slow, or this program is overloaded"
    )


class CallWindow:
    """The calls of the method ``path``, for a client with this ``timeout``. Durations are in seconds."""

    def __init__(self, clock: Clock, path: str, timeout: float) -> None:
        self._clock = clock
        self._path = path
        self._timeout = timeout
        self._limit: float = INITIAL_CALLS
        self._in_flight = 0
        # Monotonic times.
        self._slow_until = -inf
        self._overloaded_until = -inf  # no call waits before it
        self._waiting: OrderedDict[_Waiter, None] = OrderedDict()  # oldest first
        self._is_closed = False

    @property
    def is_slow(self) -> bool:
        """Whether a slow call has just succeeded. A timeout then shows an overload, not a failed member."""
        return self._clock.monotonic() < self._slow_until

    def try_enter(self) -> bool:
        """Count a call if the limit allows that, and return whether it does."""
        if self._in_flight >= self._limit:
            return False
        self._in_flight += 1
        return True

    @trio.lowlevel.enable_ki_protection
    async def enter(self, seconds_left: float) -> float:
        """Wait until a call is counted, after ``try_enter`` has failed. Return the seconds that it has left.

        Raises:
            NotSent: The call can no longer finish in time.
            NotProcessed: The client has left the connection.
        """
        now = self._clock.monotonic()
        if now < self._overloaded_until:
            self._overloaded_until = now + OVERLOAD_SECONDS
            await trio.lowlevel.checkpoint()
            raise not_sent_error(self._path)
        deadline = now + seconds_left
        # A call that has little time left, such as a retry, is no evidence of an overload.
        waiter = _Waiter(start_deadline(now, now + max(seconds_left, self._timeout)), trio.Event())
        self._waiting[waiter] = None
        try:
            await waiter.decided.wait()
        except BaseException:
            if waiter.is_admitted:  # between its cancellation and now
                self.release()
            raise
        finally:
            self._waiting.pop(waiter, None)
        if waiter.is_admitted:
            return deadline - self._clock.monotonic()
        if self._is_closed:
            raise NotProcessed("the connection has been closed")
        raise not_sent_error(self._path)

    def leave(self, started: float, timeout: float, has_succeeded: bool = True) -> None:
        """Record the end of a counted call, which was sent at the monotonic time ``started``."""
        now = self._clock.monotonic()
        latency = now - started
        fast = timeout * _FAST_SHARE
        if latency < fast:
            if not self._waiting and now >= self._overloaded_until:  # the usual case
                self._in_flight -= 1
                return
            if has_succeeded:  # one window of responses can double the limit
                self._limit = min(self._limit + 1 - latency / fast, CALLS_MAX)
        elif latency >= timeout * _LATE_SHARE:  # and one can halve it
            self._limit = max(self._limit - 0.5, CALLS_MIN)
        if has_succeeded and latency > fast / 2:
            self._slow_until = now + timeout
        self.release()

    def release(self) -> None:
        """Stop counting a call, and admit the oldest waiting ones."""
        self._in_flight -= 1
        while self._waiting and self._in_flight < self._limit:
            waiter = next(iter(self._waiting))
            now = self._clock.monotonic()
            if now >= waiter.start_deadline:  # each of the others would be sent just as late
                self._overloaded_until = now + OVERLOAD_SECONDS
                self._reject_waiting()
                return
            del self._waiting[waiter]
            self._in_flight += 1
            waiter.is_admitted = True
            waiter.decided.set()

    def close(self) -> None:
        """Make the waiting calls raise ``NotProcessed``, so that they move to the next connection."""
        self._is_closed = True
        self._reject_waiting()

    def _reject_waiting(self) -> None:
        for waiter in self._waiting:
            waiter.decided.set()
        self._waiting.clear()
