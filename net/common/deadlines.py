"""Deadline propagation and load shedding (Beyer et al., "Site Reliability Engineering", chapter 22).

A client sends its timeout with each request. An overloaded queue would start every request just before its
deadline, and none would finish in time. So a queue rejects a request that has not started by its
*start deadline*, which leaves the rest of the timeout for the work and the response.
"""

from __future__ import annotations

from functools import lru_cache
from math import ceil
from typing import Final

#: The share of its timeout for which a request may wait before it starts.
WAIT_SHARE: Final = 0.75
TIMEOUT_HEADER: Final = "grpc-timeout"
#: The header has at most 8 digits, here of milliseconds.
_TIMEOUT_SECONDS_MAX: Final = 99_000  # Fixed: the client enforces a longer timeout without sending it.


def start_deadline(now: float, deadline: float) -> float:
    """Return the latest start of a request that arrives at ``now``. All times are monotonic seconds."""
    return now + (deadline - now) * WAIT_SHARE


def rounded_timeout(seconds: float) -> float:
    """Round a timeout up to two significant digits, so that many requests have the same one."""
    if seconds > _TIMEOUT_SECONDS_MAX:
        return seconds
    milliseconds = max(1, round(seconds * 1000))
    step: int = 10 ** max(0, len(str(milliseconds)) - 2)
    return ceil(milliseconds / step) * step / 1000


@lru_cache(maxsize=64)
def timeout_metadata(seconds: float) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that announces a timeout; none if it is too long for the header.

    It is rounded, because both sides cache the header blocks that repeat.
    """
    if seconds > _TIMEOUT_SECONDS_MAX:
        return ()
    return ((TIMEOUT_HEADER, f"{rounded_timeout(seconds) * 1000:.0f}m"),)
