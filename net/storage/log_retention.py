"""Retain the log after a snapshot while a follower receives and loads it.

A large snapshot takes minutes to send and load. If a busy leader truncated its log meanwhile, the follower
would need another snapshot and might never catch up.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tercet.core.raft import RaftState

from ..world import BackendView, Clock

__all__ = ["LogRetention"]

#: How long the log is retained after a transfer, while the follower loads the snapshot.
LOADING_SECONDS: Final = 60.0


class LogRetention:
    """Tracks snapshots that are in flight or were sent recently."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: A follower may be offered more snapshots while it loads one, but it resumes after the first.
        self._tracked: list[_TrackedView] = []

    def track(self, member_id: int, index: int, view: BackendView) -> BackendView:
        """Track ``view``, a snapshot at ``index``. Closing the returned view marks the transfer's end."""
        tracked = _TrackedView(member_id, view, index, self._clock)
        self._tracked.append(tracked)
        return tracked

    def needed_from(self, state: RaftState, base_index: int) -> int | None:
        """Return the index after which the log must be retained, or None if unneeded or not the leader.

        The log starts after ``base_index``; followers that need older entries will get another snapshot.
        """
        if state.leadership is None:
            self._tracked.clear()
        elif self._tracked:
            matched = {peer.node_id: peer.match_index for peer in state.leadership.progress}
            now = self._clock.monotonic()
            self._tracked = [
                tracked
                for tracked in self._tracked
                if tracked.until >= now
                and tracked.index >= max(base_index, matched.get(tracked.member_id, tracked.index + 1))
            ]
        return min((tracked.index for tracked in self._tracked), default=None)


class _TrackedView:
    """A backend view with a deadline for retaining the log after it."""

    def __init__(self, member_id: int, view: BackendView, index: int, clock: Clock) -> None:
        self.member_id = member_id
        self._view = view
        self._clock = clock
        self.index = index
        self.until = float("inf")

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self._view.get(bucket, key)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(bucket, start, end, limit)

    def buckets(self) -> tuple[str, ...]:
        return self._view.buckets()

    def close(self) -> None:
        self._view.close()
        self.until = min(self.until, self._clock.monotonic() + LOADING_SECONDS)
