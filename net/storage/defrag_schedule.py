"""Decide when a member defragments its backend without a request.

A defragmentation is due when much of the file is *reclaimable*: free pages and obsolete records. It leaves
almost nothing reclaimable, so its cost is proportional to the writes since the previous one. Each member
decides for itself, and then waits for its turn (``defrag_turns``). The replicated state does not change.
"""

from __future__ import annotations

from typing import Final

from ..world import World
from .committer import Committer
from .quota import Quota

#: A defragmentation needs at least this many reclaimable bytes, and at least this share of the file.
_RECLAIMABLE_BYTES_MIN: Final = 16 << 20
_RECLAIMABLE_PERCENT_MIN: Final = 40
#: Once they are reached, both limits are divided by this until the defragmentation. Writes reuse free pages
#: while a member waits for its turn, so the last member would otherwise often keep its large file.
_WAITING_DIVISOR: Final = 2
#: A member requests its turn after 1 to 2 times this delay, and again at that interval. It is only the
#: interval of a poll, and lets the other members finish the same compaction.
_DELAY_MS: Final = 2_000  # Fixed: it ends no wait.
#: A copy competes with commits for the disk. The pause after one is this multiple of its duration.
_PAUSE_FACTOR: Final = 10
#: The minimum pause after a failure, such as a disk without room for the copy, as a multiple of the delay.
_RETRY_FACTOR: Final = 15


class DefragSchedule:
    """The time of one member's next automatic defragmentation.

    Args:
        is_enabled: If False, none is ever due.
    """

    def __init__(self, world: World, committer: Committer, quota: Quota, *, is_enabled: bool) -> None:
        self._world = world  # for the clock and the random delay
        self._committer = committer  # owns the backend
        self._quota = quota
        self._is_enabled = is_enabled  # ``--auto-defrag``
        self._paused_until = 0.0  # no automatic defragmentation starts before this monotonic time
        self._is_waiting = False  # the limits were reached, and the defragmentation is still worthwhile
        #: The monotonic time at which to call ``take``, or None if too little is reclaimable.
        self.due: float | None = None

    def update(self) -> bool:
        """Set ``due`` if it is None and enough is reclaimable. Return whether it was set."""
        self._is_waiting = self._is_worthwhile()
        if self.due is not None or not self._is_waiting:
            return False
        delay = self._world.rng.stream("defragment").uniform(1, 2) * _DELAY_MS / 1000
        self.due = max(self._world.clock.monotonic(), self._paused_until) + delay
        return True

    def take(self) -> bool:
        """Clear ``due``, and return whether to request a turn now."""
        self.due = None
        return self.is_ready()

    def is_ready(self) -> bool:
        """Return whether only the other members could keep this one from defragmenting."""
        if not self._is_worthwhile() or self.is_paused():
            return False
        # An open snapshot would keep the replaced file on disk, so the copy would only take more space.
        if self._committer.backend.readers() > 1:  # the backend itself is always one
            return False
        # A defragmentation would finish the compaction without the pauses that protect other requests.
        return not self._committer.is_compacting()

    def is_paused(self) -> bool:
        """Return whether the pause after the last defragmentation still lasts."""
        return self._world.clock.monotonic() < self._paused_until

    def record(self, seconds: float, *, has_failed: bool) -> None:
        """Start the pause after a defragmentation, automatic or requested, that took ``seconds``."""
        pause = seconds * _PAUSE_FACTOR
        if has_failed:
            pause = max(pause, _RETRY_FACTOR * _DELAY_MS / 1000)
        self._paused_until = self._world.clock.monotonic() + pause
        self._is_waiting = False
        self.due = None

    def _is_worthwhile(self) -> bool:
        """Return whether enough of the file is reclaimable, in bytes and as a share, or to end an alarm."""
        if not self._is_enabled:
            return False
        # After scattered deletions, obsolete records can fill the quota without reaching the limits below.
        quota = self._quota
        if (
            quota.has_alarm()
            and not quota.can_disarm()
            and quota.can_disarm(self._committer.obsolete_bytes())
        ):
            return True
        reclaimable = self._committer.reclaimable_bytes()
        if self._is_waiting:
            reclaimable *= _WAITING_DIVISOR
        if reclaimable < _RECLAIMABLE_BYTES_MIN:
            return False
        return 100 * reclaimable >= _RECLAIMABLE_PERCENT_MIN * self._committer.backend.size()
