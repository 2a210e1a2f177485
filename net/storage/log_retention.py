"""Snapshots that are lent to members: the log behind them is kept, or their receivers would need another.

A large state takes minutes to send and to load. If the log were let go meanwhile, as it is in a busy cluster,
the member would come back only to be told that it needs a snapshot, again and again.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tercet.core.raft import RaftState

from ..world import BackendView, Clock

__all__ = ["LogRetention"]

#: How long a member has for loading what it was sent.
LOADING_SECONDS: Final = 60.0


class LogRetention:
    """The snapshots on their way to others, and those that were sent lately."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: A member that is loading one may be offered others, in vain: it goes on behind the first.
        self._lent: list[_Lent] = []

    def lend(self, member_id: int, index: int, view: BackendView) -> BackendView:
        """``view``, whose newest entry is ``index``: who closes it has sent all of it, or given up."""
        lent = _Lent(member_id, view, index, self._clock)
        self._lent.append(lent)
        return lent

    def needed_from(self, state: RaftState, base_index: int) -> int | None:
        """The entry behind which the log is needed; None: by nobody, or this member does not lead.

        ``base_index``: the log goes on after it; who would need more will need another snapshot.
        """
        if state.leadership is None:
            self._lent.clear()
        elif self._lent:
            matched = {peer.node_id: peer.match_index for peer in state.leadership.progress}
            now = self._clock.monotonic()
            self._lent = [
                lent
                for lent in self._lent
                if lent.until >= now
                and lent.index >= max(base_index, matched.get(lent.member_id, lent.index + 1))
            ]
        return min((lent.index for lent in self._lent), default=None)


class _Lent:
    """A view that knows until when the log behind it is needed."""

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
