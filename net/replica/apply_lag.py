"""Decide when a member has too many unapplied entries to accept further proposals.

A committed entry must be applied even if its client has stopped waiting. etcd limits only the number of such
entries. A slow member needs longer for that number than its clients wait, so under overload it would
spend all its time on writes that have already timed out. The limit therefore also depends on time.
"""

from __future__ import annotations

from typing import Final

#: This share of the limit is always allowed, so that a slow entry rejects nothing under a light load.
_ALLOWED_SHARE: Final = 0.1
_LATE_SECONDS: Final = 1.0  # Fixed: applying an entry needs no other member.


class ApplyLag:
    """Times one committed entry after another, until it is applied."""

    def __init__(self) -> None:
        self._timed_index = 0
        self._timed_since = 0.0
        self._is_late = False

    def update(self, commit_index: int, applied_index: int, entries_max: int, now: float) -> bool:
        """Return whether to reject proposals. ``now`` is in monotonic seconds.

        Once an entry is late, the result is True until only the allowed share of entries remains.
        """
        unapplied = commit_index - applied_index
        if unapplied <= entries_max * _ALLOWED_SHARE:
            self._timed_index = 0
            self._is_late = False
        elif self._timed_index <= applied_index:
            self._timed_index = commit_index
            self._timed_since = now
        elif now - self._timed_since > _LATE_SECONDS:
            self._is_late = True
        return self._is_late or unapplied > entries_max
