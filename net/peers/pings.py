"""Keepalive for peer connections that distinguishes a slow link from a dead one.

The dialer sends pings and disconnects if it receives nothing. A ping queues behind earlier data, and on a
slow link one append can outlast the timeout. A receiver that gets data but no ping therefore sends an
unsolicited pong with its read offset. That proves liveness unless the offset is past an unacknowledged ping:
in that case a corrupt frame length is making the receiver consume everything as one frame.

Offsets count bytes from the end of the handshake. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from tercet.core.wire.peer import Ping, Pong, encode

from ..connections.channel import Channel
from ..world import Clock

PING_SECONDS: Final = 1.0  # Fixed: a ping is sent without waiting for the previous pong
#: Maximum number of unacknowledged pings per connection.
PINGS_MAX: Final = 64
#: Send an unsolicited pong after both this much time and this much data; a trickle does not prove liveness.
UNSOLICITED_SECONDS: Final = 1.5 * PING_SECONDS
UNSOLICITED_BYTES: Final = 8 << 10


class _SentPing(NamedTuple):
    end_offset: int
    sent_at: float


class Pings:
    """The dialing side. ``alive_at`` is when the peer last proved to be alive."""

    def __init__(self, clock: Clock, channel: Channel) -> None:
        self._clock = clock
        self._channel = channel
        self._in_flight: deque[_SentPing] = deque()  # oldest first
        self.opened_at = clock.monotonic()
        self.alive_at = self.opened_at

    def send(self) -> None:
        """Send a ping, unless too many are unacknowledged or the channel is full."""
        if len(self._in_flight) >= PINGS_MAX:
            return
        is_accepted = self._channel.send(encode(Ping()))
        if is_accepted:
            self._in_flight.append(_SentPing(self._channel.accepted_bytes, self._clock.monotonic()))

    def on_pong(self, pong: Pong) -> float | None:
        """Process a pong. Return the round-trip time in seconds, or None if it matches no ping."""
        # The response to a ping has the offset 0. An unsolicited pong has the receiver's read offset.
        has_missed_ping = self._in_flight and pong.read_bytes >= self._in_flight[0].end_offset
        if has_missed_ping:
            return None  # the receiver is misreading the stream, so the connection must time out
        self.alive_at = self._clock.monotonic()
        is_unsolicited = pong.read_bytes != 0
        if is_unsolicited or not self._in_flight:
            return None
        return self.alive_at - self._in_flight.popleft().sent_at


class Pongs:
    """The accepting side."""

    def __init__(self, clock: Clock, channel: Channel) -> None:
        self._clock = clock
        self._channel = channel
        self._read_bytes = 0
        self._bytes_at_last_pong = 0
        self._last_pong_at = clock.monotonic()

    def on_ping(self) -> None:
        """Respond to a ping."""
        self._send(Pong())

    def record_read(self, size: int) -> bool:
        """Record ``size`` processed bytes and return whether an unsolicited pong was sent."""
        self._read_bytes += size
        is_due = (
            self._read_bytes - self._bytes_at_last_pong >= UNSOLICITED_BYTES
            and self._clock.monotonic() - self._last_pong_at >= UNSOLICITED_SECONDS
        )
        if is_due:
            self._send(Pong(self._read_bytes))
        return is_due

    def _send(self, pong: Pong) -> None:
        self._channel.send(encode(pong))
        self._bytes_at_last_pong = self._read_bytes
        self._last_pong_at = self._clock.monotonic()
