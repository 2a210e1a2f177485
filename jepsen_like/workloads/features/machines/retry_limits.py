"""Decide whether the cluster was allowed to forget a session or an idempotency key.

The cluster remembers the outcome of a command, so that a retry does not run it again. It may forget that
outcome when a limit on its memory is reached, when a time limit passes, or when the caller's user changes.
"""

from __future__ import annotations

from typing import Final

from ..base import FeatureClient, Indeterminate
from .requests import AuthStatus, auth_status, was_time_reset

__all__ = ["check_unless_user_changed", "is_reachable", "may_have_expired"]

#: The defaults of the limits on items and bytes are above this, and the values that a run draws are below.
_REACHABLE_LIMIT_MAX: Final = 5000
_ROUNDING_SECONDS: Final = 1e-6


def is_reachable(limit: int) -> bool:
    """Return whether this run has lowered one of Tercet's limits so far that its calls can reach it."""
    return limit <= _REACHABLE_LIMIT_MAX


def may_have_expired(feature: FeatureClient, *, age: float, lifetime: float) -> bool:
    """Return whether a session or a key may have outlived its lifetime. Both are replicated seconds.

    After a reset of the replicated time, the measured age may be too low, so the answer is always yes.
    """
    return age >= lifetime - _ROUNDING_SECONDS or was_time_reset(feature)


async def check_unless_user_changed(
    feature: FeatureClient, holds: bool, text: str, *, auth_before: AuthStatus
) -> None:
    """Check a condition about retries, but excuse its violation if the caller's user may have changed.

    Sessions and idempotency keys belong to a user. Another workload may enable or disable authentication,
    after which the cluster takes the same client for another user, and does not recognize its retries.

    Args:
        holds: Whether the condition holds.
        text: Describes the violation.
        auth_before: The state of authentication before the first call.

    Raises:
        Anomaly: The condition does not hold, and the user has not changed.
        Indeterminate: The condition does not hold, but the user may have changed.
    """
    if not holds:
        auth_now = await auth_status(feature)
        # Equal states before and after do not rule out a change of the user. If authentication was disabled
        # shortly before the first call, a lagging member may still have attributed that call to the logged-in
        # user. The revision starts at 1, and each change of users or roles raises it.
        was_ever_configured = auth_now.revision > 1
        may_have_been_disabled = was_ever_configured and not auth_now.is_enabled
        if auth_now != auth_before or may_have_been_disabled:
            raise Indeterminate("the user may have changed")
    feature.check(holds, text, violates="exactly-once")
