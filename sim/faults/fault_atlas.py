"""The fault atlas (TigerBeetle's term): limits disk corruption so that the cluster can always recover.

Acknowledged data is on a quorum of disks, so one of three members may lose its disk, provided that it never
rejoins under its old ID. Members are therefore corrupted one at a time. The member is first taken out of
service, so that no other fault restarts it. It rejoins as a new member with an empty disk and catches up
before the next one is corrupted. Exiting with a corruption error is the expected behavior, not a failure.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

from tercet.core.errors import Corruption

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..engine.seeds import stream
from ..world.world import SimWorld
from .hosts import Hosts
from .wal_corruption import CORRUPTIONS

_POLL_SECONDS = 0.05


@dataclass
class _Quarantine:
    """A period in which a member is out of service. Times are in virtual ns."""

    host: str
    start: int
    end: int | None = None  # None while it lasts

    def covers(self, host: str, when: int) -> bool:
        return host == self.host and self.start <= when and (self.end is None or when <= self.end)


class FaultAtlas(ABC):
    """Quarantines members of one cluster. The caller must quarantine at most one at a time."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._quarantines: list[_Quarantine] = []
        self.violations: list[Violation] = []  # corruption that a member failed to detect

    def quarantine(self, name: str) -> None:
        """Cut a member's power and take it out of service, so that other faults do not restart it."""
        host = self._hosts.host(name)
        self._hosts.crash(name, "keep")
        host.in_service = False
        self._quarantines.append(_Quarantine(name, start=self._hosts.engine.now))

    def release(self) -> None:
        """Return the most recently quarantined member to service."""
        quarantine = self._quarantines[-1]
        quarantine.end = self._hosts.engine.now
        self._hosts.host(quarantine.host).in_service = True

    def expects(self, when: int, name: str, error: BaseException) -> bool:
        """Return whether injected corruption explains a program's failure at ``when`` (virtual ns)."""
        is_quarantined = any(quarantine.covers(name, when) for quarantine in self._quarantines)
        return is_quarantined and all_errors_are(error, (Corruption,))

    @abstractmethod
    async def detects_corruption(self, name: str, kind: str) -> bool:
        """Corrupt a quarantined member's disk and start it. Return True if it must not keep its data."""


class SimFaultAtlas(FaultAtlas):
    """The fault atlas of a simulated cluster, whose members must refuse to run with a corrupt WAL."""

    def __init__(self, sim: SimWorld, cluster: Cluster) -> None:
        super().__init__(sim)
        self._sim = sim
        self._cluster = cluster

    async def detects_corruption(self, name: str, kind: str) -> bool:
        """Corrupt a quarantined member's disk and start it. Return True once it has refused to run.

        Return False if the disk had nothing to corrupt, or if the member runs, which is a violation.
        """
        disk = self._sim.host(name).disk
        rng = stream(self._sim.seed, "damage", f"{name}/{len(self._quarantines)}")
        is_corrupted = CORRUPTIONS[kind](disk, rng)
        if not is_corrupted:
            return False
        try:
            return await self._refuses_to_start(name, kind)
        finally:
            disk.misreads = 0  # ends the corruption "misread"

    async def _refuses_to_start(self, name: str, kind: str) -> bool:
        """Start a member, and return True if it exits with an error. If it runs, add a violation."""
        old_node = self._cluster.replicas.get(name)
        while True:
            self._cluster.start_one(name)
            process = self._sim.host(name).process
            while process is not None and process.alive:
                has_started = self._cluster.replicas.get(name) is not old_node  # a failed start creates none
                if has_started:
                    self._report_undetected_corruption(name, kind)
                    return False
                await self._sim.sleep(_POLL_SECONDS)
            if process is not None and process.error is not None:
                return True
            # Another fault has killed the process before it could detect anything, so start it again.
            await self._sim.sleep(_POLL_SECONDS)

    def _report_undetected_corruption(self, name: str, kind: str) -> None:
        detail = f"it started with a corrupt WAL ({kind})"
        discrepancy = Discrepancy(detail, (ObjectId.component(Component.STORAGE),))
        rule = "WAL corruption detection"
        self.violations.append(discrepancy.violation(Checker.CORRUPTION, rule, name, self._sim.now))


def all_errors_are(error: BaseException, kinds: tuple[type[BaseException], ...]) -> bool:
    """Return whether an error, or every error in a group, is an instance of ``kinds``."""
    if isinstance(error, BaseExceptionGroup):
        return all(all_errors_are(inner, kinds) for inner in error.exceptions)
    return isinstance(error, kinds)
