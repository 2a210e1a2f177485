"""TCP keepalive, as in tcp(7) and section 4.2.3.6 of RFC 1122."""

from __future__ import annotations

import errno
from typing import NamedTuple

from ...engine.engine import SECOND
from ...world.connection import Endpoint

__all__ = ["Keepalive", "KeepaliveSettings"]


class KeepaliveSettings(NamedTuple):
    """The values of TCP_KEEPIDLE, TCP_KEEPINTVL and TCP_KEEPCNT. Each is at least 1."""

    idle_seconds: int
    interval_seconds: int
    probes: int


class Keepalive:
    """Probes the peer of an idle connection, until the connection ends or ``stop`` is called."""

    def __init__(self, endpoint: Endpoint, settings: KeepaliveSettings) -> None:
        """Start the timer for the first probe, which is due after ``settings.idle_seconds``."""
        #: The end that sends the probes.
        self._endpoint = endpoint
        #: When to probe, and how often.
        self._settings = settings
        #: Provides the virtual time and the timers.
        self._engine = endpoint.process.host.engine
        #: When the probing began, or the peer last acknowledged a probe, in virtual ns.
        self._acknowledged_at = self._engine.now
        #: The number of probes in a row that have had no response.
        self._unanswered_probes = 0
        #: Once this is set, the pending timer does nothing.
        self._is_stopped = False
        self._engine.after(settings.idle_seconds * SECOND, self._on_timer)

    def stop(self) -> None:
        self._is_stopped = True

    def _on_timer(self, _: object) -> bool:
        """Send a probe if one is due, and set the next timer. Fail the connection after too many probes.

        Returns:
            Whether a task was woken, which the engine needs to know of every timer's callback. Only the
            failure of the connection can wake one.
        """
        if self._is_stopped or self._endpoint.gone:
            return False
        probe_due_at = self._idle_since() + self._settings.idle_seconds * SECOND
        # The connection has been active since this timer was set, so start over.
        if self._engine.now < probe_due_at:
            self._unanswered_probes = 0
            self._engine.at(probe_due_at, self._on_timer)
            return False
        if self._unanswered_probes >= self._settings.probes:
            return self._endpoint.fail(errno.ETIMEDOUT)
        self._send_probe()
        return False

    def _idle_since(self) -> int:
        """Return the virtual time in ns since which the connection has been idle."""
        # A connection is not idle while it retransmits data, and that has a timeout of its own.
        if self._endpoint.is_retransmitting:
            return self._engine.now
        # Both data and an acknowledged probe show that the peer is alive.
        return max(self._acknowledged_at, self._endpoint.last_delivery)

    def _send_probe(self) -> None:
        """Send a probe, and set the timer for the next one."""
        # The probe is not a simulated packet: the result says at once whether the peer would acknowledge it.
        if self._endpoint.probe_peer():
            self._acknowledged_at = self._engine.now
            self._unanswered_probes = 0
            self._engine.after(self._settings.idle_seconds * SECOND, self._on_timer)
        else:
            self._unanswered_probes += 1
            self._engine.after(self._settings.interval_seconds * SECOND, self._on_timer)
