"""Rate limits against floods of legal but unproductive frames (RFC 9113, section 10.5).

An unproductive frame takes a token from a bucket; elapsed time and completed responses refill it. A client
that does real work is therefore never limited, while one that only sends resets, pings or empty frames
empties the bucket. The refill is computed when a token is taken, so the fast path only counts responses.

``KeepaliveEnforcer`` implements grpc-go's keepalive enforcement policy, for which etcd's clients are tuned.
"""

from __future__ import annotations

__all__ = ["KeepaliveEnforcer", "TokenBucket"]


class TokenBucket:
    """Starts full with ``burst`` tokens; refills by ``rate`` per second and ``per_answer`` per response."""

    __slots__ = ("_answers", "_burst", "_last", "_per_answer", "_rate", "_tokens")

    def __init__(self, burst: int, rate: float, per_answer: float) -> None:
        self._burst = self._tokens = float(burst)
        self._rate = rate
        self._per_answer = per_answer
        self._last: float | None = None
        self._answers = 0

    def take(self, now: float, answers: int, cost: float = 1.0) -> bool:
        """Take ``cost`` tokens; return False if there were not enough.

        Args:
            now: monotonic seconds.
            answers: the connection's cumulative response count.
        """
        if self._last is not None:
            gained = (now - self._last) * self._rate + (answers - self._answers) * self._per_answer
            self._tokens = min(self._burst, self._tokens + max(gained, 0.0))
        self._last = now
        self._answers = answers
        self._tokens -= cost
        return self._tokens >= 0.0


class KeepaliveEnforcer:
    """Counts keepalive PINGs that arrive too early. Sending HEADERS or DATA resets the count."""

    __slots__ = ("_allowed", "_answers", "_idle", "_last", "_least", "_strikes")

    def __init__(self, least_seconds: float, idle_seconds: float, strikes: int) -> None:
        self._least = least_seconds
        self._idle = idle_seconds
        self._allowed = strikes
        self._strikes = 0
        self._answers = 0
        self._last: float | None = None

    def ping(self, now: float, answers: int, open_streams: int) -> bool:
        """Record a PING; return False if it exceeds the limit (GOAWAY ``too_many_pings``).

        Args:
            answers: the number of HEADERS or DATA frames sent so far, or any count that grows with it.
        """
        last, self._last = self._last, now
        if answers != self._answers:
            self._answers = answers
            self._strikes = 0
            return True
        wait = self._least if open_streams else self._idle
        if last is not None and now - last < wait:
            self._strikes += 1
        return self._strikes <= self._allowed
