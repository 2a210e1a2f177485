"""Check that members never copy their backends in a quorum while copies are slow.

Only automatic defragmentations are coordinated, so the run must request none while ``slow-copy`` is active.
"""

from __future__ import annotations

from collections.abc import Callable

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Tick

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation


class DefragmentationChecker:
    """A ``cluster.StepListener`` that passes its first violation to ``report``."""

    def __init__(self, cluster: Cluster, report: Callable[[Violation], None]) -> None:
        self._cluster = cluster
        self._report = report
        self._has_reported = False

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """At each tick of any member, check that at most half of the members are in a slow copy."""
        if type(event) is not Tick or self._has_reported:
            return
        sim = self._cluster.sim
        disks = {member: sim.hosts[member].disk for member in self._cluster.names}
        copying = [member for member, disk in disks.items() if disk.copies and disk.copy_ns]
        if 2 * len(copying) > len(disks):
            self._has_reported = True
            detail = f"{', '.join(copying)} copy their backends at the same time"
            objects = tuple(ObjectId.component(Component.STORAGE, member) for member in copying)
            discrepancy = Discrepancy(detail, objects)
            self._report(discrepancy.violation(Checker.DRIVER, "no quorum defragments", "", sim.now))
