"""Backpressure in the Raft driver: a member accepts entries only as fast as it can save them.

An entry stays in memory, in the log and then also in the store, until the backend has committed it. The
*backlog* consists of those entries. A follower or learner with a full backlog discards AppendEntries, which
is as safe as losing them, and sets ``HeartbeatReply.is_paused`` so that the leader stops sending. A leader
leaves proposals in its queue. All other messages are processed as usual.

Invariant: a full backlog drains without any further message. Entries that are durable but not committed
therefore do not make it full. Only a further entry may be able to commit or replace them, such as the no-op
of a new leader. The leader bounds those entries instead: it counts them before it appends proposals.
"""

from __future__ import annotations

from typing import Final

from tercet.core.raft import RaftState
from tercet.core.raft.log import ENTRY_OVERHEAD_BYTES
from tercet.core.raft.types import Entry

#: The backlog is full from this size until it has shrunk to half of it. The entries of one loop iteration may
#: exceed it, so an entry of any size is accepted eventually.
UNSAVED_BYTES_MAX: Final = 32 << 20


class Backlog:
    """The sizes of the log entries that the backend lacks, and the decisions that follow from them.

    Args:
        state: The state at startup, when the backend has exactly the applied entries.
    """

    PENDING_WORK = ("is_full",)

    def __init__(self, state: RaftState) -> None:
        """Start with the entries that the recovered log has beyond the applied index."""
        #: Whether this member is too far behind with its own work to accept entries.
        self.is_full = False
        #: Whether a leader may append proposals.
        self.has_room = True
        self._saved_index = state.applied_index
        # Running totals of the entries' sizes: position i holds the total up to index ``_saved_index + i``.
        self._totals = [0]
        self.add(state.log.entries(state.applied_index + 1, state.log.last_index))
        self.update(state, kept_bytes=0)

    @property
    def size_bytes(self) -> int:
        """The size of all entries that the backend lacks, committed or not."""
        return self._totals[-1] - self._totals[0]

    def add(self, entries: tuple[Entry, ...]) -> None:
        """Record entries that the log has gained. They replace those from the first one's index on."""
        if not entries:
            return
        totals = self._totals
        first_position = entries[0].index - self._saved_index
        del totals[first_position:]
        total = totals[-1]
        for entry in entries:
            total += len(entry.data) + ENTRY_OVERHEAD_BYTES
            totals.append(total)

    def mark_saved(self, index: int) -> None:
        """Record that the backend has committed the entries up to ``index``."""
        # A commit of the old state can finish after a snapshot has replaced the log.
        if index > self._saved_index:
            del self._totals[: index - self._saved_index]
            self._saved_index = index

    def restart_at(self, index: int) -> None:
        """Record that a snapshot at ``index`` replaces the log."""
        self._saved_index = index
        self._totals = [0]

    def update(self, state: RaftState, kept_bytes: int) -> None:
        """Set ``is_full`` and ``has_room``.

        Args:
            kept_bytes: The unsaved values that puts with ``ignore_value`` have copied. No entry holds them.
        """
        size = self.size_bytes + kept_bytes
        # A full backlog stays full until it has shrunk to half of the limit.
        limit = UNSAVED_BYTES_MAX // 2 if self.is_full else UNSAVED_BYTES_MAX
        # Durable entries that are not committed do not count, because no backend commit can remove them.
        self.is_full = size >= limit and size - self._uncommitted_bytes(state) >= limit
        self.has_room = size < UNSAVED_BYTES_MAX and not self.is_full

    def _uncommitted_bytes(self, state: RaftState) -> int:
        """Return the size of the entries that are durable but not committed."""
        if state.persisted_index <= state.commit_index:
            return 0
        durable_total = self._totals[state.persisted_index - self._saved_index]
        committed_total = self._totals[state.commit_index - self._saved_index]
        return durable_total - committed_total
