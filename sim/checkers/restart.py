"""Restart checker: the real recovery code, on a copy of the disk, finds what the member has made durable.

A real crash costs a run 1-2 s, and few crashes fall between two steps of a change on disk. So at a sample of
fsyncs, directory changes and backend commits, and more often during a snapshot installation, a copy of the
disk loses power and ``net.startup.recovery`` runs on it. The recovered vote, log and configuration are
compared with the member's, and the recovered state machine with a replay of the log. The copy loses whatever
POSIX allows, even if the run uses the other crash model.

Some copies are damaged instead. Recovery may reject such a copy, but must not accept it and lose something.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Final

from tercet.core.errors import TercetError
from tercet.core.raft.quorum import Configuration
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Applied, SnapshotInstalled
from tercet.net.membership.bootstrap import plan_restart
from tercet.net.startup.recovery import RecoveredState, recover
from tercet.net.storage.committer import Committer

from ..cluster import SimMember
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..engine.seeds import stream
from ..faults.wal_corruption import DAMAGE
from ..world.disk import Commit, SimDisk
from ..world.host import Process
from ..world.inode import Inode
from ..world.world import SimWorld
from .durability import DurabilityChecker
from .replay import Replay
from .state_diff import find_difference
from .state_dump import dump

#: Set while a copy of a disk is recovered. That runs in the member's process, but is no act of the member.
IS_TRIAL_RECOVERY: Final[ContextVar[bool]] = ContextVar("is trial recovery", default=False)

#: With these, a member refuses to start.
RECOVERY_ERRORS: Final = (TercetError, OSError, ValueError)
#: The fraction of the steps of each kind that are checked.
RATES: Final = {"an fsync": 0.015, "a directory change": 0.08, "a backend commit": 0.08}
_INSTALLING_RATE: Final = 0.3
_TORN_RATE: Final = 0.4  # other power cuts rarely split the last record
_DAMAGE_RATE: Final = 0.5  # of the checks are repeated with damage, which recovery usually rejects early
_EQUAL: Final = "memory equals disk"
_STORAGE: Final = ObjectId.component(Component.STORAGE)


class _InstantDisk(SimDisk):
    """A disk without latency, so that recovery finishes within one step of the run."""

    async def sync(self, inode: Inode, process: Process) -> None:
        inode.commit(inode.written)

    async def commit(self, job: Commit) -> None:
        job.settle(None)  # of --bootstrap-defrag-threshold-megabytes

    async def start_job(self) -> None:
        pass

    async def wait_for_thread(self, process: Process, limit_ns: int = 0) -> None:
        pass


@contextmanager
def recovered_copy(
    member: SimMember, rng: random.Random | None, damage: str = ""
) -> Iterator[RecoveredState]:
    """Recover a member from a copy of its disk, without any effect on the run.

    Args:
        rng: Selects what a power cut loses. None loses nothing, as when the process is killed.
        damage: A key of ``DAMAGE`` to apply with ``rng``, after a power cut that loses nothing; or "".

    Raises:
        TercetError, OSError, ValueError: The member would refuse to start.
    """
    # The copy is on a host of a separate world, so that nothing in the run's own world changes.
    sim = SimWorld(member.host.engine.seed, file_system="posix")
    host = sim.host(member.host.name)
    host.disk = _InstantDisk(sim.engine, host, sim.file_system)
    member.host.disk.copy_to(host.disk, (member.config.paths.member, member.config.paths.wal))
    if rng is not None and damage:
        host.disk.power_cut("keep")
        DAMAGE[damage](host.disk, rng)
    elif rng is not None:
        host.disk.rng = rng
        host.disk.power_cut("tear" if rng.random() < _TORN_RATE else None)
    world = sim.world_for(host.name)
    config = replace(member.config, machines=())  # the classes of its next release are irrelevant here

    async def start() -> RecoveredState:
        directory = config.directory(world)
        directory.check_format()
        identity = directory.log_identity()
        if identity is None:
            raise ValueError("it has no WAL")
        return await recover(world, config, plan_restart(config, identity), resources)

    with ExitStack() as resources:
        resources.callback(host.disk.wipe)  # the garbage collector rarely runs during a simulation
        try:
            start().send(None)  # without latency, the coroutine ends in its first step
        except StopIteration as end:
            recovered: RecoveredState = end.value
        else:
            raise AssertionError("recovery waits for an operation that _InstantDisk must override")
        resources.callback(recovered.committer.machine.close)
        yield recovered


@contextmanager
def _trial() -> Iterator[None]:
    token = IS_TRIAL_RECOVERY.set(True)
    try:
        yield
    finally:
        IS_TRIAL_RECOVERY.reset(token)


def chunk_difference(name: str, live: Committer, recovered: Committer) -> Discrepancy | None:
    """Return how a member's directory of stored chunks differs from the recovered one, or None.

    Each member has its own layout, so the replay cannot check it. No commit may be in progress.
    """
    if recovered.meta.index > live.meta.index:
        return None  # its recovery has replayed the WAL into further chunks
    directories = {name: live._chunks._chunks, "its disk": recovered._chunks._chunks}
    # The disk does not reflect a dirty chunk yet.
    dirty = {first for chunks in directories.values() for first, info in chunks.items() if info.dirty}
    dumps = {
        where: {first: None if first in dirty else dump(info) for first, info in chunks.items()}
        for where, chunks in directories.items()
    }
    return find_difference(dumps, ".chunks")


class RestartChecker:
    """A ``cluster.StepListener``. ``replay`` reports differences of the state, and ``violation`` the rest."""

    def __init__(
        self, sim: SimWorld, starts: Mapping[str, SimMember], durability: DurabilityChecker, replay: Replay
    ) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        self._starts = starts
        self._durability = durability
        self._replay = replay
        self._rng = stream(sim.seed, "restart checker")
        self._members: dict[str, tuple[Committer, Callable[[], bool]]] = {}
        self._configurations: dict[tuple[int, int], Configuration] = {}  # by member ID and applied index
        durability.on_directory_change = partial(self._check, "a directory change")

    def attach(self, name: str, committer: Committer, is_alive: Callable[[], bool]) -> None:
        """Observe a member that has just started."""
        self._members[name] = committer, is_alive
        committer.on_commit.append(partial(self._check, "a backend commit", name))
        self._sim.host_of(name).disk.on_sync = partial(self._check, "an fsync", name)

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if type(event) in (Applied, SnapshotInstalled) and state.installing is None:
            self._configurations[state.config.node_id, state.applied_index] = state.configuration

    def _check(self, occasion: str, name: str) -> None:
        """At a random sample of the calls, recover a copy of a member's disk, and sometimes a damaged one.

        Args:
            occasion: What the member is doing: a key of ``RATES``.
        """
        if self.violation or name not in self._members or not self._durability.is_checked(name):
            return
        committer, is_alive = self._members[name]
        state = self._starts[name].state
        # The earlier syncs of a host that is ahead of virtual time are not durable yet.
        is_ahead_of_time = self._sim.host_of(name).stalled_until > self._sim.engine.now
        if not is_alive() or is_ahead_of_time:
            return
        rate = _INSTALLING_RATE if state.installing else RATES[occasion]
        if self._rng.random() >= rate:
            return
        recovered = self._check_recovery(name, state, committer.meta.index, f"a power cut during {occasion}")
        # The chunks can be compared only while no commit is in progress, which is certain right after one.
        if recovered is not None and occasion == "a backend commit" and not self.violation:
            if difference := chunk_difference(name, committer, recovered):
                self.violation = difference.violation(
                    Checker.DIVERGENCE, _EQUAL, name, self._sim.now, is_hypothetical=True
                )
        if not self.violation and self._rng.random() < _DAMAGE_RATE:
            damage = self._rng.choice(list(DAMAGE))
            # Without its backend, a member whose log is complete correctly starts from index 0.
            self._check_recovery(name, state, saved_index=0, cause=damage, damage=damage)

    def _check_recovery(
        self, name: str, state: RaftState, saved_index: int, cause: str, damage: str = ""
    ) -> Committer | None:
        """Check one recovery. Return its closed committer, or None if the member would not start.

        Args:
            state: The member's state now.
            saved_index: The lowest applied index that it may recover.
            cause: Describes the power cut or the damage, for a violation.
            damage: As for ``recovered_copy``. With damage, the member may refuse to start.
        """
        now = self._sim.now

        def violation(checker: Checker, rule: str, discrepancy: Discrepancy) -> Violation:
            return discrepancy.with_objects(_STORAGE).violation(
                checker, rule, name, now, is_hypothetical=True
            )

        try:
            with _trial(), recovered_copy(self._starts[name], self._rng, damage) as recovered:
                machine = recovered.committer.machine
                report = partial(violation, Checker.DIVERGENCE, _EQUAL)
                self._replay.expect_state(machine, name, "its disk", report)
        except RECOVERY_ERRORS as error:
            if not damage:
                detail = f"it could not recover from {cause}: {error}"
                self.violation = violation(Checker.DURABILITY, "recoverable disk", Discrepancy(detail, ()))
            return None
        self._durability.check_recovered_copy(name, recovered.state, cause)
        if difference := self._raft_state_difference(state, saved_index, recovered.state):
            context = f"after {cause}, it would recover "
            self.violation = violation(Checker.DIVERGENCE, _EQUAL, difference.with_context(context))
        return recovered.committer

    def _raft_state_difference(
        self, live: RaftState, saved_index: int, recovered: RaftState
    ) -> Discrepancy | None:
        """Return what is wrong with a recovered Raft state, or None."""
        if recovered.applied_index < saved_index:
            detail = f"the applied index {recovered.applied_index}, but it has saved {saved_index}"
            return Discrepancy(detail, (ObjectId.entry(saved_index),))
        expected = self._configurations.get((live.config.node_id, recovered.applied_index))
        if recovered.applied_index and expected not in (None, recovered.configuration):
            detail = f"{recovered.configuration} at entry {recovered.applied_index}, but it had {expected}"
            return Discrepancy(detail, (ObjectId.component(Component.MEMBERSHIP),))
        if live.installing:
            return None  # the disk may have the log from before or after the installation
        return _log_difference(live, recovered)


def _log_difference(live: RaftState, recovered: RaftState) -> Discrepancy | None:
    """Return how a recovered log lacks a durable entry of the member or has an extra one, or None."""
    first_common_index = max(live.log.base_index, recovered.log.base_index) + 1
    for index in range(first_common_index, live.persisted_index + 1):
        if index > recovered.log.last_index or recovered.log.entry(index) != live.log.entry(index):
            detail = f"a log without its durable entry {index} of term {live.log.term_at(index)}"
            return Discrepancy(detail, (ObjectId.entry(index),))
    # Without a write in flight, the disk must have no further entries, such as truncated ones.
    has_write_in_flight = live.persisted_index != live.log.last_index
    if not has_write_in_flight and recovered.log.last_index > live.log.last_index:
        detail = f"entries up to {recovered.log.last_index}, but its log ends at {live.log.last_index}"
        return Discrepancy(detail, (ObjectId.entry(live.log.last_index + 1),))
    return None
