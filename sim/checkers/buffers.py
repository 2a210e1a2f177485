"""Check that the entries in a member's memory stay within its limits, however long a fault lasts.

The checker measures the log and the send queues themselves, and uses none of the member's counters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from tercet.core.raft.log import Log
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Tick
from tercet.net.connections import channel
from tercet.net.replica import backlog
from tercet.net.storage import committer

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation


class _Buffer(NamedTuple):
    """One measurement. ``size`` and ``limit`` are in bytes, and ``component`` empties the buffer."""

    contents: str
    size: int
    limit: int
    component: Component


class BufferChecker:
    """A ``cluster.StepListener`` that passes its first violation to ``report``.

    Args:
        entry_bytes: The size of the largest entry that the clients write. Each limit admits one beyond it.
    """

    def __init__(self, cluster: Cluster, entry_bytes: int, report: Callable[[Violation], None]) -> None:
        self._cluster = cluster
        self._report = report
        self._entry_bytes = entry_bytes
        self._has_reported = False

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """At each tick of a member, compare its buffers with their limits."""
        if type(event) is not Tick or self._has_reported or name not in self._cluster.parts:
            return
        for buffer in self._buffers(name, state):
            if buffer.size > buffer.limit:
                self._has_reported = True
                detail = (
                    f"it holds {buffer.size} bytes of {buffer.contents}, but its limits allow {buffer.limit}"
                )
                now = self._cluster.sim.now
                discrepancy = Discrepancy(detail, (ObjectId.component(buffer.component),))
                self._report(discrepancy.violation(Checker.DRIVER, "bounded buffers", name, now))
                return

    def _buffers(self, name: str, state: RaftState) -> Iterator[_Buffer]:
        """Measure the unsaved and the saved part of a member's log, and its queue for each peer."""
        parts = self._cluster.parts[name]
        # A member accepts the appends of one loop iteration before it notices that its backlog is full. A
        # follower does not count the entries that await a commit, which the leader's backlog limits.
        window_bytes = state.config.max_inflight_bytes + self._entry_bytes
        unsaved_max = 2 * (backlog.UNSAVED_BYTES_MAX + window_bytes)
        log = state.log
        saved_index = parts.committer.meta.index
        unsaved_bytes = _bytes_between(log, saved_index, log.last_index)
        yield _Buffer("unsaved entries", unsaved_bytes, unsaved_max, Component.STORAGE)

        # A commit releases only entries that the commit before it has saved, so the log also has the entries
        # of those two commits.
        retained_max = max(
            committer.RELEASE_BYTES, committer.PAUSE_RETENTION_BYTES, committer.SNAPSHOT_RETENTION_BYTES
        )
        saved_bytes = _bytes_between(log, 0, saved_index)
        yield _Buffer("saved entries", saved_bytes, retained_max + 2 * unsaved_max, Component.SNAPSHOTS)

        for peer in self._cluster.members[name].peers.peers.values():
            for connection in (peer.channel, peer.priority_channel):
                if connection is not None:
                    queued_bytes = sum(map(len, connection._pending))
                    contents = f"messages for {peer.member_id}"
                    yield _Buffer(contents, queued_bytes, channel.PENDING_BYTES_MAX, Component.PEERS)


def _bytes_between(log: Log, after_index: int, last_index: int) -> int:
    """Return the size of the log's entries after ``after_index``, up to and including ``last_index``."""
    first = max(after_index, log.base_index) + 1
    last = min(last_index, log.last_index)
    if first > last:
        return 0
    return sum(len(entry.data) for entry in log.entries(first, last))
