"""Warnings about late heartbeats, slow reads and a lost quorum. They begin with etcd's words."""

from __future__ import annotations

from ..world import World
from .read_index import ReadIndexQueue


class ReplicaWarnings:
    """The warnings of one replica."""

    def __init__(self, world: World) -> None:
        self._world = world
        # The counters of the ``ReadIndexQueue`` at the last check.
        self._slow_rounds = 0
        self._failed_reads = 0

    def on_late_heartbeat(self, late_seconds: float, interval_seconds: float) -> None:
        """Report that a leader's tick came more than a heartbeat interval after it was due."""
        self._world.probe.log(
            "warn",
            "leader failed to send out heartbeat on time; check whether its host is short of CPU time",
            late_by=f"{late_seconds:.3f}s",
            heartbeat_interval=f"{interval_seconds:g}s",
        )

    def on_lost_quorum(self, term: int) -> None:
        """Report that CheckQuorum has ended this member's leadership."""
        self._world.probe.log(
            "warn",
            "stepped down to follower since quorum is not active; check the other voters and the network",
            term=term,
        )

    def check_reads(self, reads: ReadIndexQueue, leader_id: int) -> None:
        """Report the rounds and the reads that have timed out since the last check."""
        if reads.overdue_rounds > self._slow_rounds:
            self._slow_rounds = reads.overdue_rounds
            self._world.probe.log(
                "warn",
                "waiting for ReadIndex response took too long, retrying; check the leader and the network",
                leader=f"{leader_id:x}",
            )
        if reads.timed_out_reads > self._failed_reads:
            new_count = reads.timed_out_reads - self._failed_reads
            self._world.probe.log(
                "warn",
                "timed out waiting for read index response; "
                "check that this member reaches a quorum and keeps up",
                leader=f"{leader_id:x}",
                reads=new_count,
            )
            self._failed_reads = reads.timed_out_reads
