"""Track whether a leader commits its entries, and whether the other members keep up with it.

The results feed the leader's fitness and its health report (``net.server.reporter``). Time is counted
in ticks, so that a member that was paused does not blame the others.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from tercet.core.raft import RaftState
from tercet.core.raft.progress import Progress


class _AcceptedSnapshot(NamedTuple):
    last_index: int
    tick: int


class PaceMonitor:
    """Samples a member's Raft state at every tick.

    A member keeps up if it has the entries that were committed ``stall_timeouts`` peer timeouts ago. The
    limit is a time, because any number of entries is too many for an idle cluster and too few for a busy one.
    For that long after a snapshot, a member must also have one of the newer committed entries, if any.

    Args:
        state: The state at startup.
        peer_timeout: See ``MemberConfig.peer_timeout``.
    """

    def __init__(self, state: RaftState, peer_timeout: float, stall_timeouts: int) -> None:
        self._timeout_ticks = math.ceil(1000 * peer_timeout / state.config.tick_ms)
        self._stall_ticks = stall_timeouts * self._timeout_ticks
        self._commits = deque([state.commit_index], self._stall_ticks)  # at the latest ticks, oldest first
        self._silent_ticks: dict[int, int] = {}  # on a leader: since each member last counted as active
        self._ticks = 0
        self._snapshots: dict[int, _AcceptedSnapshot] = {}  # on a leader: the latest one of each member
        self.waiting_ticks = 0  # on a leader: for which it has had entries to commit, and committed none

    def tick(self, state: RaftState) -> None:
        """Sample the commit index. On a leader, count the ticks without a response and without a commit."""
        self._ticks += 1
        has_committed = self._has_committed_since_tick(state)
        self._commits.append(state.commit_index)
        if state.leadership is None:
            self._silent_ticks.clear()
            self._snapshots.clear()
            self.waiting_ticks = 0
            return
        self._silent_ticks = {
            peer.node_id: 0 if peer.active else self._silent_ticks_of(peer.node_id) + 1
            for peer in state.leadership.progress
        }
        is_waiting = not has_committed and state.commit_index < state.log.last_index
        self.waiting_ticks = self.waiting_ticks + 1 if is_waiting else 0

    def record_snapshot(self, member_id: int, index: int) -> None:
        """Record that a member has accepted this leader's snapshot of the entries up to ``index``."""
        self._snapshots[member_id] = _AcceptedSnapshot(index, self._ticks)

    def _silent_ticks_of(self, member_id: int) -> int:
        """Return the ticks since a member was last active. One that never was has already timed out."""
        return self._silent_ticks.get(member_id, self._timeout_ticks)

    def is_commit_stalled(self, state: RaftState) -> bool:
        """Return whether this member leads, and has waited too long to commit an entry."""
        # A stall can end between two ticks. A client whose write has just succeeded must not be told of it.
        if state.leadership is None or self._has_committed_since_tick(state):
            return False
        return self.waiting_ticks >= self._stall_ticks

    def _has_committed_since_tick(self, state: RaftState) -> bool:
        return state.commit_index != self._commits[-1]

    def silent(self, state: RaftState) -> list[int]:
        """Return the members that have not responded to this leader lately; none on another member."""
        if state.leadership is None:
            return []
        # CheckQuorum clears ``active`` once per election timeout, and the next response sets it again.
        return [
            peer.node_id
            for peer in state.leadership.progress
            if peer.node_id != state.config.node_id
            and not peer.active
            and self._silent_ticks_of(peer.node_id) >= self._timeout_ticks
        ]

    def lagging(self, state: RaftState) -> list[int]:
        """Return the members whose logs do not keep up with this leader; none on another member."""
        if state.leadership is None:
            return []
        return [peer.node_id for peer in state.leadership.progress if not self._keeps_up(peer, state)]

    def _keeps_up(self, peer: Progress, state: RaftState) -> bool:
        snapshot = self._snapshots.get(peer.node_id)
        # A member that receives no entries may get a snapshot every second, so it is never far behind. But it
        # cannot complete a quorum, and the writes of its clients get no results. An older snapshot hides no
        # lag, and the first write after an idle hour may take as long as any other.
        if snapshot is not None and self._ticks - snapshot.tick < self._stall_ticks:
            has_only_snapshot = peer.match_index <= snapshot.last_index
            if has_only_snapshot and peer.match_index < state.commit_index:
                return False
        return peer.match_index >= self._commits[0]
