"""The fault atlas (TigerBeetle's term): limits disk corruption so that the cluster can always recover.

Acknowledged data is on a quorum of disks, so one of three members may lose its disk, provided that it never
rejoins under its old ID. Members are therefore corrupted one at a time. The member is first taken out of
service, so that no other fault restarts it. It rejoins as a new member with an empty disk and catches up
before the next one is corrupted. Exiting with a corruption error is the expected behavior, not a failure.

A member with ``peers`` must instead repair itself (``core.repair``). The atlas then only restarts it, as a
service manager would, and checks the repair.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tercet.core.data_paths import DataPaths
from tercet.core.errors import Corruption
from tercet.core.repair import VOTERS_MIN
from tercet.net.config.side_files import VOTER
from tercet.net.startup.recovery import SKIPPED_DAMAGE

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..engine.seeds import stream
from ..world.world import SimWorld
from .hosts import Hosts
from .wal_corruption import CORRUPTIONS

_POLL_SECONDS = 0.05
_MISREAD_SECONDS = 1.0  # for a member that repairs itself
_PATHS = DataPaths("/data")
_BACKEND = _PATHS.backend
_VOTER_FILE = _PATHS.side_file(VOTER.name)
_KEPT_COPY = _PATHS.kept_copy


@dataclass
class _Quarantine:
    """A period in which a member may exit because of corruption. Times are in virtual ns."""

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
    """The fault atlas of a simulated cluster, whose members must notice all damage."""

    def __init__(self, sim: SimWorld, cluster: Cluster) -> None:
        super().__init__(sim)
        self._sim = sim
        self._cluster = cluster

    async def detects_corruption(self, name: str, kind: str) -> bool:
        """Corrupt a quarantined member's disk and start it. Return True once it has refused to run.

        Return False if the disk had nothing to corrupt, or if the member runs. That is a violation, unless it
        has skipped the damage or repaired itself.
        """
        disk = self._sim.host(name).disk
        rng = stream(self._sim.seed, "damage", f"{name}/{len(self._quarantines)}")
        is_corrupted = CORRUPTIONS[kind](disk, rng)
        if not is_corrupted:
            return False
        self._sim.host(name).count("disk.corrupted")
        try:
            if not self.repairs_itself(name):
                return await self._refuses_to_start(name, kind)
            corrupted_at = self._sim.engine.now
            misreads_until = self._sim.now + _MISREAD_SECONDS

            def end_misreads() -> None:
                if self._sim.now >= misreads_until:
                    disk.misreads = 0

            was_replaced = await self._wait_for_repair(name, self._cluster.replicas.get(name), end_misreads)
            if not was_replaced and kind != "misread":
                self._check_skipped(name, kind, corrupted_at)
            return False
        finally:
            disk.misreads = 0  # ends the corruption "misread"

    async def _refuses_to_start(self, name: str, kind: str) -> bool:
        """Start a member, and return True if it exits with an error. If it runs, check why."""
        old_node = self._cluster.replicas.get(name)
        corrupted_at = self._sim.engine.now
        while True:
            self._cluster.start_one(name)
            process = self._sim.host(name).process
            while process is not None and process.alive:
                has_started = self._cluster.replicas.get(name) is not old_node  # a failed start creates none
                if has_started:
                    self._check_skipped(name, kind, corrupted_at)
                    return False
                await self._sim.sleep(_POLL_SECONDS)
            if process is not None and process.error is not None:
                return True
            # Another fault has killed the process before it could detect anything, so start it again.
            await self._sim.sleep(_POLL_SECONDS)

    def _check_skipped(self, name: str, kind: str, since: int) -> None:
        """Add a violation unless a member that runs on a corrupt WAL has noticed that."""
        lines = self._sim.host(name).lines
        if not any(at >= since and message == SKIPPED_DAMAGE for at, _, message, _ in lines):
            self._fail(
                Checker.CORRUPTION,
                "WAL corruption detection",
                name,
                f"it started with a corrupt WAL ({kind})",
            )

    def repairs_itself(self, name: str) -> bool:
        """Return whether the member on a host meets the conditions of a repair."""
        start = self._cluster.registered.get(name)
        if start is None or start.config.wal_dir or name not in self._cluster.peers:
            return False
        has_voter_file = self._sim.host(name).disk.durable_file(_VOTER_FILE) is not None
        return has_voter_file and len(self._cluster.peers) >= VOTERS_MIN

    async def damage_row(self, name: str, should_restart: Callable[[], bool]) -> None:
        """Damage the backend of a member that ``repairs_itself``, and wait until it has.

        Args:
            should_restart: Once it returns True, the member is restarted, because it may have no scrub.
        """
        disk = self._sim.host(name).disk
        backend = disk.file(_BACKEND)
        assert backend is not None
        disk.damaged_backends.add(backend)
        self._sim.host(name).count("disk.corrupted")
        has_restarted = False

        def restart_once() -> None:
            nonlocal has_restarted
            if should_restart() and not has_restarted:
                has_restarted = True
                self._sim.kill(name)

        with self._expecting_exits(name):
            await self._wait_for_repair(name, None, restart_once)

    async def fail_verifications(self, should_end: Callable[[], bool]) -> None:
        """Let all members find damage that does not exist, and then restart them with a correct check.

        No member may be removed meanwhile, which the ``MembershipChecker`` checks.
        """
        names = self._cluster.names
        disks = [self._sim.host(name).disk for name in names]
        await self._wait_for_scrub_of_leader(should_end)
        with self._expecting_exits(*names):
            for disk in disks:
                disk.fails_verification = True
            while not should_end():
                await self._sim.sleep(_POLL_SECONDS)
            for name, disk in zip(names, disks, strict=True):
                self._sim.kill(name)
                disk.fails_verification = False
        for name in names:
            self._cluster.start_one(name)

    async def _wait_for_scrub_of_leader(self, should_end: Callable[[], bool]) -> None:
        """Return just after the leader has passed a scrub, so that a follower is the next to run one."""
        scrubbed_at: dict[str, float] = {}
        while not should_end():
            leader = self._cluster.leader()
            if leader in self._cluster.replicas:
                latest = self._cluster.replicas[leader].integrity.scrubbed_at
                if scrubbed_at.setdefault(leader, latest) != latest:
                    return
            await self._sim.sleep(_POLL_SECONDS)

    @contextmanager
    def _expecting_exits(self, *names: str) -> Iterator[None]:
        periods = [_Quarantine(name, start=self._sim.engine.now) for name in names]
        self._quarantines += periods
        try:
            yield
        finally:
            for period in periods:
                period.end = self._sim.engine.now

    async def _wait_for_repair(self, name: str, old_node: object, on_poll: Callable[[], None]) -> bool:
        """Keep a damaged member running until it serves on intact data. Return whether it was replaced.

        Args:
            old_node: Its replica from before the damage, or None if that may continue.
        """
        cluster = self._cluster
        disk = self._sim.host(name).disk
        member_id = cluster.registered[name].member_id
        cluster.allow_repair(name)
        was_replaced = False
        while True:
            on_poll()
            if not self._sim.running(name):
                cluster.start_one(name)
            await self._sim.sleep(_POLL_SECONDS)
            if disk.is_directory(_KEPT_COPY) and not was_replaced:
                was_replaced = True
                if not any(
                    member_id in replica.machine.members.removed for replica in cluster.replicas.values()
                ):
                    detail = "it has moved its data aside before its removal"
                    self._fail(Checker.DRIVER, "a repair removes first", name, detail)
            if cluster.replicas.get(name) is not old_node and self._serves_intact_data(name):
                break
        if cluster.registered[name].member_id == member_id:
            cluster.forbid_removal(name)
            return False
        if disk.file(f"{_KEPT_COPY}/backend") is None:
            self._fail(Checker.DRIVER, "a repair deletes nothing", name, "its damaged data is gone")
        disk.erase(_KEPT_COPY)  # as a person would; until then, the next damage is not repaired
        return True

    def _serves_intact_data(self, name: str) -> bool:
        start = self._cluster.registered[name]
        if not start.is_running or not start.is_ready:
            return False
        assert start.replica is not None
        disk = start.host.disk
        is_damaged = bool(start.replica.integrity.damage) or disk.file(_BACKEND) in disk.damaged_backends
        return not is_damaged and not start.replica.is_stopping

    def _fail(self, checker: Checker, rule: str, name: str, detail: str) -> None:
        discrepancy = Discrepancy(detail, (ObjectId.component(Component.STORAGE),))
        self.violations.append(discrepancy.violation(checker, rule, name, self._sim.now))


def all_errors_are(error: BaseException, kinds: tuple[type[BaseException], ...]) -> bool:
    """Return whether an error, or every error in a group, is an instance of ``kinds``."""
    if isinstance(error, BaseExceptionGroup):
        return all(all_errors_are(inner, kinds) for inner in error.exceptions)
    return isinstance(error, kinds)
