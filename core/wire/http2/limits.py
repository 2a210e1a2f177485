"""Resource and rate limits of one HTTP/2 server connection."""

from __future__ import annotations

import msgspec

from ..grpc import MAX_MESSAGE_BYTES


class Http2Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Per-connection limits. Sizes are in bytes, rates in events per second."""

    max_streams: int = 4096  # concurrent streams; each additional one is rejected
    max_message_bytes: int = MAX_MESSAGE_BYTES
    max_frame_bytes: int = 16384  # announced; 16384 .. 2**24 - 1
    stream_window: int = 1 << 20  # receive window of a busy stream
    initial_window: int = 16 << 10  # of a new stream; a larger message needs admission
    body_window: int = 64 << 10  # of a busy stream that is not gRPC; its handler does the admission
    connection_window: int = 16 << 20
    max_header_list_bytes: int = 64 << 10
    max_header_block_bytes: int = 64 << 10  # compressed, over all CONTINUATION frames
    max_continuations: int = 32
    max_buffered_bytes: int = 72 << 20  # received, but not yet consumed by a handler
    max_queued_bytes: int = 64 << 20  # response bytes blocked by flow control; more abort the connection
    max_unread_bytes: int = 8 << 20  # blocked bytes above which large responses are deferred
    nuisance_burst: int = 2000  # unproductive frames: empty DATA, PING, SETTINGS, PRIORITY, stray
    nuisance_rate: float = 500.0
    #: Canceled or rejected streams (rapid reset attack). A program may cancel 1,000 tasks with two each.
    reset_burst: int = 2048
    reset_rate: float = 200.0
    ping_min_seconds: float = 5.0  # etcd's --grpc-keepalive-min-time
    ping_idle_seconds: float = 7200.0  # the same without open streams, as in grpc-go
    ping_strikes: int = 2  # early pings that are tolerated

    @property
    def announced_window(self) -> int:
        """The receive window of a new stream."""
        return min(self.initial_window, self.stream_window)


# Rate limits against floods of legal but unproductive frames (RFC 9113, section 10.5).
#
# An unproductive frame takes a token from a bucket; elapsed time and completed responses refill it. A client
# that does real work is therefore never limited, while one that only sends resets, pings or empty frames
# empties the bucket. The refill is computed when a token is taken, so the fast path only counts responses.
#
# ``KeepaliveEnforcer`` implements grpc-go's keepalive enforcement policy, for which etcd's clients are tuned.


class TokenBucket:
    """Starts with ``burst`` tokens, and regains ``rate`` per second and ``per_response`` per response."""

    __slots__ = ("_burst", "_per_response", "_rate", "_refilled_at", "_responses", "_tokens")

    def __init__(self, burst: int, rate: float, per_response: float) -> None:
        self._burst = float(burst)
        self._tokens = float(burst)
        self._rate = rate
        self._per_response = per_response
        self._refilled_at: float | None = None
        self._responses = 0

    def take(self, now: float, responses: int, cost: float = 1.0) -> bool:
        """Take ``cost`` tokens; return False if there were not enough.

        Args:
            now: monotonic seconds.
            responses: the connection's cumulative response count.
        """
        if self._refilled_at is not None:
            elapsed_seconds = now - self._refilled_at
            new_responses = responses - self._responses
            gained = elapsed_seconds * self._rate + new_responses * self._per_response
            self._tokens = min(self._burst, self._tokens + max(gained, 0.0))
        self._refilled_at = now
        self._responses = responses
        self._tokens -= cost
        return self._tokens >= 0.0


class KeepaliveEnforcer:
    """Counts keepalive PINGs that arrive too early. Sending HEADERS or DATA resets the count."""

    __slots__ = ("_idle_seconds", "_last_ping_at", "_min_seconds", "_responses", "_strikes", "_strikes_max")

    def __init__(self, min_seconds: float, idle_seconds: float, strikes: int) -> None:
        self._min_seconds = min_seconds
        self._idle_seconds = idle_seconds
        self._strikes_max = strikes
        self._strikes = 0
        self._responses = 0
        self._last_ping_at: float | None = None

    def ping(self, now: float, responses: int, open_streams: int) -> bool:
        """Record a PING; return False if it exceeds the limit (GOAWAY ``too_many_pings``).

        Args:
            responses: the number of HEADERS or DATA frames sent so far, or any count that grows with it.
        """
        previous_ping_at = self._last_ping_at
        self._last_ping_at = now
        if responses != self._responses:  # the server has sent something since the previous PING
            self._responses = responses
            self._strikes = 0
            return True
        min_interval = self._min_seconds if open_streams else self._idle_seconds
        if previous_ping_at is not None and now - previous_ping_at < min_interval:
            self._strikes += 1
        return self._strikes <= self._strikes_max
