"""Limit the outcomes that the idempotency keys of all users and state machines store together.

Each user's own limit is not enough: a few users or state machines would still fill a small quota, and no
operator can delete an outcome. The largest holder gives way first, so a busy user costs a modest one nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from .idempotency import IdempotencyKeys
from .sessions import share_of_quota

#: All outcomes together take at most this many times one user's share of the quota.
_SHARES_MAX: Final = 4
#: Keys that lose their outcomes in one entry.
_STEP_KEYS: Final = 500


def drop_shared_excess(machines: Sequence[IdempotencyKeys], quota_bytes: float) -> bool:
    """Drop a bounded number of outcomes while their total is too large. Return whether an excess remains."""
    largest_first = [
        (-size, position, user_hash)
        for position, keys in enumerate(machines)
        for user_hash, size in keys.outcome_bytes_by_user().items()
    ]
    heapify(largest_first)
    total = -sum(negated_size for negated_size, _, _ in largest_first)
    for _ in range(_STEP_KEYS):
        if total <= _SHARES_MAX * share_of_quota(quota_bytes):
            return False
        negated_size, position, user_hash = heappop(largest_first)
        size = machines[position].drop_oldest_outcome(user_hash)
        total += negated_size + size
        heappush(largest_first, (-size, position, user_hash))
    return True
