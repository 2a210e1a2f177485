"""A constant limit on the calls of one method that a connection carries at a time.

Without it, the calls of an overload would wait in socket buffers. The member would read each one after its
caller has given up, and rejecting a put costs a member almost as much as serving it. So the excess waits in
the client.

Waiting calls are sent in order, which absorbs a burst or an election. In a lasting overload, that order would
send each call just before its deadline. So the newest call goes first while the oldest has used half of its
time (adaptive LIFO: Maurer, "Fail at Scale", 2015).

Calls also wait while the server, or a proxy, allows no further stream (``_Streams``).
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final

import trio

from tercet.net.common.deadlines import WAIT_SHARE
from tercet.net.world import Clock

from .errors import NotProcessed, NotSent

if TYPE_CHECKING:
    from .channel import Call, GrpcChannel

#: Even a slow member serves this many calls per second, so it can finish a full window within the timeout.
CALLS_PER_SECOND: Final = 200
CALLS_MAX: Final = 1024
#: One of this many streams is left to the calls without a window, such as batches of commands. Urgent methods
#: may take half of these streams, because slow calls can hold all others for longer than a lease lasts.
_STREAMS_PER_SPARE: Final = 8
#: Calls wait only if at least one of this many streams will soon be free.
_STREAMS_PER_SHORT_CALL: Final = 4
#: These get the next free stream, because their callers take a delay for a silent member, or lose a lease.
_URGENT_METHODS: Final = ("/LeaseKeepAlive", "/LeaseRevoke")


@dataclass(slots=True, eq=False)
class _Waiter:
    """A call that waits to be sent."""

    late_at: float  # the monotonic time at which it has used half of its time
    decided: trio.Event
    is_admitted: bool = False


def limit_for(timeout: float) -> int:
    """Return the limit for a client with this ``timeout`` in seconds."""
    return int(min(CALLS_PER_SECOND * max(timeout, 1), CALLS_MAX))


def not_sent_error(path: str) -> NotSent:
    """Return the error for a call that its window has not admitted."""
    return NotSent(
        f"{path.rpartition('/')[2]} was not sent, because too many earlier calls have no response yet; "
        "the cluster is overloaded or slow, or this program is overloaded"
    )


class _Streams:
    """The streams that the windows of one connection share. ``streams_max`` returns the server's limit.

    A watch keeps its stream, so waiting for that one could last forever. If watches hold most streams, calls
    therefore do not wait. The connection then reaches the server's limit, and the client opens another one.
    """

    def __init__(self, streams_max: Callable[[], int] = lambda: sys.maxsize) -> None:
        self._streams_max = streams_max
        self.used = 0  # by the calls that the windows count
        self.kept = 0  # by watches
        self.turns: dict[CallWindow, None] = {}  # the windows that may have waiting calls, next one first

    def is_full(self, is_urgent: bool) -> bool:
        limit = self._streams_max()
        spare = limit // _STREAMS_PER_SPARE
        if self.used + self.kept < limit - spare + (spare // 2 if is_urgent else 0):
            return False
        return self.used >= max(1, limit // _STREAMS_PER_SHORT_CALL)

    def release_kept(self) -> None:
        self.kept -= 1
        self.admit_waiting()

    def admit_waiting(self) -> None:
        """Pass the free streams to waiting calls. Urgent methods go first, and the others take turns."""
        while candidates := [window for window in self.turns if window._free_places]:
            window = max(candidates, key=lambda window: window._is_urgent)  # the first among equals
            if self.is_full(window._is_urgent):
                return
            del self.turns[window]
            if window._waiting:
                window._admit_next()
                self.turns[window] = None


class CallWindow:
    """Admits ``limit`` calls of the method ``path`` at a time, within ``streams`` if that is not None."""

    def __init__(self, clock: Clock, path: str, limit: int, streams: _Streams | None = None) -> None:
        self._streams = streams or _Streams()
        self._clock = clock
        self._path = path
        self._is_urgent = path.endswith(_URGENT_METHODS)
        self._free_places = limit
        self._waiting: OrderedDict[_Waiter, None] = OrderedDict()  # oldest first

    def try_enter(self) -> bool:
        """Count a call if the limit allows that, and return whether it does."""
        if not self._free_places or self._streams.is_full(self._is_urgent):
            return False
        self._free_places -= 1
        self._streams.used += 1
        return True

    @trio.lowlevel.enable_ki_protection
    async def enter(self, seconds_left: float) -> float:
        """Wait until a call is counted, after ``try_enter`` has failed. Return the seconds that it has left.

        Raises:
            NotSent: The call has waited until its start deadline.
            NotProcessed: The client has left the connection.
        """
        clock = self._clock
        now = clock.monotonic()
        waiter = _Waiter(now + min(seconds_left, clock.seconds_until_cancelled()) / 2, trio.Event())
        self._waiting[waiter] = None
        self._streams.turns[self] = None
        try:
            with clock.timeout(seconds_left * WAIT_SHARE):
                await waiter.decided.wait()
            await trio.lowlevel.checkpoint_if_cancelled()
        except BaseException:
            if waiter.is_admitted:  # just before or after its cancellation
                self.leave()
            raise
        finally:
            self._waiting.pop(waiter, None)
        if waiter.is_admitted:
            return now + seconds_left - clock.monotonic()
        if waiter.decided.is_set():
            raise NotProcessed("the connection has been closed")
        raise not_sent_error(self._path)

    async def start(self, connection: GrpcChannel, metadata: tuple[tuple[str, str], ...]) -> Call:
        """Wait for a place without a time limit, and open a call that counts until it ends.

        Raises:
            NotProcessed: The client has left the connection, or that accepts no further call.
        """
        if not self.try_enter():
            await self.enter(inf)
        try:
            call = connection.start(self._path, metadata)
        except NotProcessed:
            self.leave()
            raise
        call.on_end = self.leave
        return call

    def leave(self) -> None:
        """Pass the place of a counted call to a waiting one."""
        self._free_places += 1
        self._streams.used -= 1
        if self._streams.turns:
            self._streams.admit_waiting()

    def keep_stream(self, call: Call) -> None:
        """Record a call that may stay open, so that no other one waits for its end. This sets ``on_end``."""
        if not call.ended:
            call.on_end = self._streams.release_kept
            self._streams.kept += 1

    def _admit_next(self) -> None:
        self._free_places -= 1
        self._streams.used += 1
        is_overloaded = next(iter(self._waiting)).late_at <= self._clock.monotonic()
        waiter, _ = self._waiting.popitem(last=is_overloaded)
        waiter.is_admitted = True
        waiter.decided.set()

    def close(self) -> None:
        """Make the waiting calls raise ``NotProcessed``, so that they move to the next connection."""
        for waiter in self._waiting:
            waiter.decided.set()
        self._waiting.clear()


class CallWindows:
    """The windows of a client's current connection, by method, and how slow its member has been.

    ``streams_max`` returns the number of calls that the server of that connection allows at a time.
    """

    def __init__(self, clock: Clock, streams_max: Callable[[], int]) -> None:
        self._clock = clock
        self._streams_max = streams_max
        self._streams = _Streams(streams_max)
        self._windows: dict[str, CallWindow] = {}
        self._slow_success_at: dict[str, float] = {}  # in monotonic seconds

    def of(self, path: str, timeout: float) -> CallWindow:
        """Return the window of a method. ``timeout`` is that of the client, in seconds."""
        if path not in self._windows:
            self._windows[path] = CallWindow(self._clock, path, limit_for(timeout), self._streams)
        return self._windows[path]

    def of_watches(self, path: str) -> CallWindow:
        """Return the window in which watches start. It admits one at a time, as each may take two streams."""
        if path not in self._windows:
            self._windows[path] = CallWindow(self._clock, path, 1, self._streams)
        return self._windows[path]

    def on_slow_success(self, path: str) -> None:
        """Record that a call of the method ``path`` has succeeded, but slowly."""
        self._slow_success_at[path] = self._clock.monotonic()

    def is_member_slow(self, path: str, timeout: float) -> bool:
        """Return whether a slow call has just succeeded. A timeout then shows an overload, not a failure."""
        return self._slow_success_at.get(path, -inf) > self._clock.monotonic() - timeout

    def close(self) -> None:
        """Forget the connection. The calls that wait for it are tried again on the next one."""
        for window in self._windows.values():
            window.close()
        self._windows.clear()
        self._streams = _Streams(self._streams_max)
        self._slow_success_at.clear()
