"""The wait for other members while a report for a person is collected, as in the console."""

from __future__ import annotations

from typing import Final

from ..replica.replica import Replica

#: Fixed: the console's page gives up after 10 s, and must show the other members if one is silent.
WAIT_SECONDS_MAX: Final = 8.0


def report_timeout(replica: Replica, peer_timeouts: int = 1) -> float:
    """Return the seconds after which the report goes on without a response."""
    return min(peer_timeouts * replica.limits.peer_timeout, WAIT_SECONDS_MAX)
