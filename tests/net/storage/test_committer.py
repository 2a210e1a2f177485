"""Tests of the committer: crash recovery at every step, log truncation and snapshot installation."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import ClassVar

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.backend_schema import Meta
from tercet.core.errors import Corruption, Damaged
from tercet.core.machine import Command, Machine, encode_command
from tercet.core.raft.types import Entry, HardState, SnapshotMeta, SnapshotReady
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.real.world import real_world
from tercet.net.replica.replica import Replica
from tercet.net.startup.recovery import _check_damage_is_applied, is_obsolete, match_log
from tercet.net.storage.committer import LOADING_SECONDS, Committer, CommitterConfig
from tercet.net.storage.wal import Recovered, Storage, StorageFailed
from tercet.net.world import World
from tercet.sim.checkers.state_dump import dump
from tercet.sim.world.world import SimWorld

from tests.support.net.idle_replica import (
    apply_entry,
    install_machine,
    set_state,
)
from tests.support.net.storage.entries import ME, TERM, attach_replica, entry
from tests.support.plugins.tiers import nightly
from tests.support.simulated_host import run_in_world

ENTRIES = 48
LIMITS = CommitterConfig(
    snapshot_count=8, catchup_entries=3, purge_records=4, purge_seconds=0.0, value_cache_bytes=600
)


def states() -> list[object]:
    """Return the replicated state before the first entry and after each one."""
    machine = Machine()
    found = [dump(machine)]
    for index in range(1, ENTRIES + 1):
        machine.apply(entry(index))
        found.append(dump(machine))
    return found


STATES = states()
#: (operation type of the first crash, disk operation of a second crash during recovery; 0: none).
CRASHES = [nightly("disk", 0), ("disk", 12), ("sync", 0), nightly("sync", 15)]


class OpenMember:
    """An open data directory with the log replayed, as after a member's startup."""

    def __init__(
        self, storage: Storage, committer: Committer, replica: Replica, log: tuple[Entry, ...]
    ) -> None:
        self.storage, self.committer, self.replica, self.log = storage, committer, replica, log

    @classmethod
    async def open(
        cls, world: World, limits: CommitterConfig = LIMITS, data_dir: str = "/data"
    ) -> OpenMember:
        storage, recovered = await Storage.open(world, data_dir, ME, segment_bytes=4096)
        committer = Committer(world, data_dir, storage, limits)
        _, entries, _ = await match_log(storage, recovered, committer.meta)
        replica = attach_replica(world, committer)
        for found in entries:
            if found.index > replica.machine.applied_index:
                apply_entry(replica, found)
        return cls(storage, committer, replica, entries)

    async def append_and_apply(self, index: int) -> None:
        await self.storage.append(HardState(TERM, 0xA1, index - 1), (entry(index),))
        apply_entry(self.replica, entry(index))

    def close(self) -> None:
        self.committer.close()
        self.storage.close()


class CrashRun:
    """A host that applies entries until its power fails."""

    def __init__(self, seed: int) -> None:
        self.sim = SimWorld(seed, ("n",))
        self.acknowledged = 0
        self.installing = False
        self.crashed_resuming = False  # the second crash came after the recovery had read the log
        self.found_index = -1
        self.found_state: object = None

    async def run_workload(self, world: World) -> None:
        member = await OpenMember.open(world)
        for index in range(member.replica.machine.applied_index + 1, ENTRIES + 1):
            await member.append_and_apply(index)
            self.acknowledged = index
            if member.replica.machine.purging:
                member.replica.machine.purge(LIMITS.purge_records)
            if index % 3 == 0:
                await member.committer.commit()
        member.close()

    async def recover(self, world: World) -> None:
        member = await OpenMember.open(world)
        self.found_index = member.replica.machine.applied_index
        self.found_state = dump(member.replica.machine)
        member.close()

    async def run(self, operation: str, crash_at: int, crash_again_at: int) -> bool:
        """Crash at the given operations, first while running and then during recovery.

        Return whether the first crash happened.
        """
        host = self.sim.host("n")
        host.arm(operation, crash_at)
        await self.sim.start("n", self.run_workload).done.wait()
        crashed = not self.finished
        self.sim.crash("n")
        if crash_again_at:
            host.arm("disk", crash_again_at)
            await self.sim.start("n", self.recover).done.wait()
            self.crashed_resuming = not host.up and "wal.recover.read" in host.points
            self.sim.crash("n")
        await self.sim.start("n", self.recover).done.wait()
        return crashed

    @property
    def finished(self) -> bool:
        return self.acknowledged == ENTRIES


@pytest.mark.costly
@pytest.mark.parametrize(("operation", "crash_again_at"), CRASHES)
def test_crash_at_any_step_loses_no_acknowledged_entry(operation: str, crash_again_at: int) -> None:
    crashes = 0
    crashed_resuming = False
    for crash_at in range(1, 1000):
        trial = CrashRun(seed=crash_at)
        crashed = trial.sim.run(trial.run, operation, crash_at, crash_again_at)
        assert trial.sim.failures == []
        assert trial.acknowledged <= trial.found_index <= trial.acknowledged + 1
        assert trial.found_state == STATES[trial.found_index]
        crashes += crashed
        crashed_resuming |= trial.crashed_resuming
        if not crashed:
            break
    else:
        raise AssertionError("no run finished without a crash")
    assert crashes > 40
    assert crashed_resuming == bool(crash_again_at)


def test_log_is_truncated_behind_backend_index() -> None:
    async def body(world: World) -> tuple[Meta, list[str]]:
        trial = CrashRun(0)
        await trial.run_workload(world)
        again = await OpenMember.open(world)
        assert again.log[0].index == again.committer.meta.base_index + 1
        assert dump(again.replica.machine) == STATES[ENTRIES]
        again.close()
        return again.committer.meta, world.disk.list("/data/member/wal")

    meta, segments = run_in_world(body)
    assert ENTRIES - 12 < meta.index <= ENTRIES
    assert meta.index - 12 < meta.base_index <= meta.index - LIMITS.catchup_entries
    assert len(segments) <= 4  # of more than 10; includes the lock file


def test_small_snapshot_count_does_not_truncate_on_every_commit() -> None:
    limits = CommitterConfig(snapshot_count=1, catchup_entries=10)

    async def body(world: World) -> int:
        member = await OpenMember.open(world, limits)
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            await member.committer.commit()
        member.close()
        return sum(type(event) is SnapshotReady for event in member.replica.inbox.events)

    assert run_in_world(body) == 3  # with entries 20, 30 and 40


def test_log_is_retained_until_snapshot_receiver_catches_up() -> None:
    async def body(world: World) -> list[int]:
        member = await OpenMember.open(world)
        replica, bases = member.replica, []
        behind = SimpleNamespace(node_id=0xB2, match_index=0, is_paused=False, active=False)
        set_state(replica, leadership=SimpleNamespace(progress=(behind,)))
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            await member.committer.commit()
            bases.append(member.committer.meta.base_index)
            if index == 12:
                _, view = member.committer.view_for_peer(0xB2)
            elif index == 25:  # unused: the follower loads the first one
                member.committer.view_for_peer(0xB2)[1].close()
            elif index == 30:
                view.close()
                await world.clock.sleep(5.0)
            elif index == 40:
                behind.match_index = 30
            elif index == 44:
                behind.match_index = 44
        member.close()
        return bases

    bases = run_in_world(body)
    assert len(set(bases[20:39])) == 1 and bases[20] <= 12
    assert bases[42] == 30  # the follower has loaded the snapshot, but still lacks the later entries
    assert bases[-1] > 30


def test_retention_ends_when_byte_limit_is_exceeded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.net.storage.committer.SNAPSHOT_RETENTION_BYTES", 3000)

    async def body(world: World) -> list[int]:
        member = await OpenMember.open(world)
        replica, bases = member.replica, []
        set_state(
            replica,
            leadership=SimpleNamespace(
                progress=(SimpleNamespace(node_id=0xB2, match_index=0, is_paused=False, active=False),)
            ),
        )
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            await member.committer.commit()
            bases.append(member.committer.meta.base_index)
            if index == 12:
                member.committer.view_for_peer(0xB2)
        member.close()
        return bases

    bases = run_in_world(body)
    kept = [index - base for index, base in enumerate(bases, 1)]
    given_up = next(index for index, base in enumerate(bases) if base > 12)
    assert max(kept[:given_up]) > 20 > 8 >= max(kept[given_up:])


def test_retention_expires_if_follower_never_catches_up() -> None:
    async def body(world: World) -> int:
        member = await OpenMember.open(world)
        behind = SimpleNamespace(node_id=0xB2, match_index=0, is_paused=False, active=False)
        set_state(member.replica, leadership=SimpleNamespace(progress=(behind,)))
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            await member.committer.commit()
            if index == 12:
                member.committer.view_for_peer(0xB2)[1].close()
                await world.clock.sleep(LOADING_SECONDS + 1.0)
        member.close()
        return member.committer.meta.base_index

    assert run_in_world(body) > 30


def test_retention_lasts_while_a_follower_that_loads_slowly_responds() -> None:
    async def body(world: World) -> int:
        member = await OpenMember.open(world)
        loading = SimpleNamespace(node_id=0xB2, match_index=0, is_paused=False, active=True)
        set_state(member.replica, leadership=SimpleNamespace(progress=(loading,)))
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            await member.committer.commit()
            if index == 12:
                member.committer.view_for_peer(0xB2)[1].close()
            await world.clock.sleep(LOADING_SECONDS / 4)
        member.close()
        return member.committer.meta.base_index

    assert run_in_world(body) <= 12


async def test_leader_commits_after_more_snapshot_transfers_than_lmdb_has_readers(tmp_path: Path) -> None:
    world = real_world("test", seed=1, log_level="error", environment={})
    member = await OpenMember.open(world, data_dir=str(tmp_path))
    await member.append_and_apply(1)
    await member.committer.commit()
    for _ in range(200):
        member.committer.view_for_peer(0xB2)[1].close()
    await member.append_and_apply(2)
    await member.committer.commit()
    assert member.committer.meta.index == 2
    member.close()


def test_retention_forgets_expired_transfers_without_a_log_truncation() -> None:
    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        await member.append_and_apply(1)
        await member.committer.commit()
        for _ in range(5):
            member.committer.view_for_peer(0xB2)[1].close()
            await world.clock.sleep(LOADING_SECONDS + 1.0)
        assert len(member.committer._retention._tracked) == 1
        member.close()

    run_in_world(body)


def test_raft_learns_log_base_only_after_it_is_durable() -> None:
    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        for index in range(1, 21):
            await member.append_and_apply(index)
            await member.committer.commit()
            for event in member.replica.inbox.events:
                assert isinstance(event, SnapshotReady)
                assert event.release <= member.committer.meta.base_index
                assert event.meta.index <= member.committer.meta.index
        releases = [
            event.release for event in member.replica.inbox.events if isinstance(event, SnapshotReady)
        ]
        assert releases == sorted(releases) and len(releases) >= 2
        member.close()

    run_in_world(body)


def test_entry_is_not_committed_to_backend_before_local_wal() -> None:
    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        await member.append_and_apply(1)
        apply_entry(member.replica, entry(2), is_persisted=False)  # committed by a quorum of other members
        await member.committer.commit()
        assert member.committer.meta.index == 0
        set_state(member.replica, persisted_index=2)
        await member.committer.commit()
        assert member.committer.meta.index == 2
        member.close()

    run_in_world(body)


def test_evicted_values_are_read_back_and_old_chunks_deleted() -> None:
    async def body(world: World) -> None:
        member = await OpenMember.open(world, CommitterConfig(value_cache_bytes=2000))
        machine = member.replica.machine
        for number in range(1, 400):
            request = rpc.PutRequest(key=b"key%d" % (number % 20), value=b"%d" % number * 100)
            apply_entry(
                member.replica,
                Entry(TERM, number, encode_command(Command.PUT, 1, number, request.SerializeToString())),
            )
            if number % 50 == 0:
                await member.committer.commit()
        await member.committer.commit()
        gone = [record for record in machine.store.records() if record.data is None]
        assert len(gone) > 380
        for record in gone:
            message = machine.store.data_of(record, keep=False)
            assert b"%d" % (record.mod_revision - 1) * 100 in message
        size = member.committer.backend.size_in_use()
        store = machine.store
        store.compact(store.revision)
        machine.purging = True
        await member.committer.defragment()
        assert member.committer.backend.size_in_use() < size / 4
        assert sum(1 for _ in store.records()) == 20
        assert all(b"0" * 0 in store.data_of(record) for record in store.records())
        state = dump(machine)
        member.storage.close()
        again = Committer(world, "/data", member.storage, LIMITS)
        assert dump(again.machine) == state

    run_in_world(body)


class Receiver(CrashRun):
    """A member that installs a snapshot partway through."""

    async def run_workload(self, world: World) -> None:
        source = SnapshotSource()
        member = await OpenMember.open(world)
        replica = member.replica
        for index in range(replica.machine.applied_index + 1, 11):
            await member.append_and_apply(index)
            self.acknowledged = index
            if index == 6:
                await member.committer.commit()
        self.installing = True
        staging = await member.committer.receive()
        await staging.commit(source.rows)
        install_machine(replica, await member.committer.install(staging, HardState(TERM, 0xA1, ENTRIES - 8)))
        self.acknowledged = replica.machine.applied_index
        for index in range(replica.machine.applied_index + 1, ENTRIES + 1):
            await member.append_and_apply(index)
            self.acknowledged = index
            await member.committer.commit()
        member.close()


@pytest.mark.parametrize("does_install_fail", [False, True])
def test_copy_never_overwrites_a_snapshot_that_arrives_between_its_steps(
    does_install_fail: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.sim.world.backend.DEFRAGMENT_STEP_BYTES", 100)
    SnapshotSource.prepare()

    async def fail(*arguments: object) -> None:
        raise StorageFailed("the disk has failed")

    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        committer = member.committer
        await member.append_and_apply(1)
        await committer.commit()
        staging = await committer.receive()
        await staging.commit(SnapshotSource.rows)
        if does_install_fail:
            monkeypatch.setattr(member.storage, "restart_at", fail)

        async def defragment() -> None:
            with pytest.raises(StorageFailed) if does_install_fail else nullcontext():
                await committer.defragment()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(defragment)
            with suppress(StorageFailed):
                install_machine(
                    member.replica, await committer.install(staging, HardState(TERM, 0xA1, ENTRIES - 8))
                )
        member.close()
        assert (await OpenMember.open(world)).committer.meta.index == ENTRIES - 8

    run_in_world(body)


class SnapshotSource:
    """The snapshot rows of a state after most entries, computed once."""

    rows: ClassVar[list[tuple[str, bytes, bytes | None]]] = []

    @classmethod
    def prepare(cls) -> None:
        async def body(world: World) -> None:
            member = await OpenMember.open(world)
            for index in range(1, ENTRIES - 7):
                await member.append_and_apply(index)
            await member.committer.commit()
            meta, view = member.committer.view()
            assert meta.index == ENTRIES - 8
            cls.rows = [(bucket, key, bytes(value)) for bucket, key, value in view.rows()]
            view.close()
            member.close()

        run_in_world(body)


@pytest.mark.costly
@pytest.mark.parametrize(("operation", "crash_again_at"), CRASHES)
def test_snapshot_install_is_atomic_across_crashes(operation: str, crash_again_at: int) -> None:
    SnapshotSource.prepare()
    seen: dict[int, None] = {}
    for crash_at in range(1, 1000):
        trial = Receiver(seed=crash_at)
        crashed = trial.sim.run(trial.run, operation, crash_at, crash_again_at)
        assert trial.sim.failures == []
        assert trial.found_state == STATES[trial.found_index]
        installed = trial.acknowledged == 10 and trial.found_index == ENTRIES - 8
        assert installed or trial.acknowledged <= trial.found_index <= trial.acknowledged + 1
        seen[trial.found_index] = None
        if not crashed:
            break
    assert 10 in seen and ENTRIES - 8 in seen and ENTRIES in seen


async def mismatch_error(world: World, recovered: Recovered, meta: Meta) -> str:
    storage, _ = await Storage.open(world, "/data", ME, segment_bytes=4096)
    with pytest.raises(Corruption) as raised:
        await match_log(storage, recovered, meta)
    storage.close()
    return str(raised.value)


def test_discarded_snapshot_is_deleted_unless_name_is_reused() -> None:
    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        committer, path = member.committer, "/data/member/backend.new"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(committer.run)
            committer.discard(await committer.receive())
            second = await committer.receive()
            await world.clock.sleep(1)
            assert world.disk.exists(path)
            committer.discard(second)
            await world.clock.sleep(1)
            assert not world.disk.exists(path)
            nursery.cancel_scope.cancel()

    run_in_world(body)


def test_log_inconsistent_with_backend_raises_corruption() -> None:
    configuration = SnapshotMeta(20, TERM, (0xA1,))
    meta = Meta(20, TERM, 5, -1, configuration, 10, TERM)
    fully_truncated = Meta(10, TERM, 5, -1, configuration, 10, TERM)
    late = tuple(map(entry, range(15, 25)))
    short = tuple(map(entry, range(5, 18)))

    async def body(world: World) -> list[str]:
        empty = Meta(0, 0, 1, -1, SnapshotMeta(0, 0, ()))
        return [
            await mismatch_error(world, Recovered(HardState(), late, False, 0), meta),
            await mismatch_error(world, Recovered(HardState(), short, False, 0), meta),
            await mismatch_error(world, Recovered(HardState(), (), False, 0), meta),
            await mismatch_error(world, Recovered(HardState(), late, False, 0), empty),
            await mismatch_error(world, Recovered(HardState(), (), False, 0, (25, TERM)), meta),
            await mismatch_error(world, Recovered(HardState(), (), False, 0, next_index=14), fully_truncated),
        ]

    gap, end, nothing, missing, void, forgotten = run_in_world(body)
    assert "begins with entry 15" in gap and "start after entry 10" in gap
    assert "ends with entry 17, but entry 20 was applied" in end
    assert "the log is empty" in nothing
    assert "start after entry 0" in missing
    assert "starts after entry 25" in void and "up to entry 20" in void
    assert "it reached entry 13" in forgotten and "WAL segments are missing" in forgotten


def test_log_that_begins_after_an_installed_snapshot_is_not_obsolete() -> None:
    """The segment that marks the installation is missing. Discarding the others would lose entries."""
    meta = Meta(20, TERM, 5, -1, SnapshotMeta(20, TERM, ()), 20, TERM, installed=True)
    assert is_obsolete(Recovered(HardState(), (entry(20), entry(21)), False, 0), meta)
    assert not is_obsolete(Recovered(HardState(), (entry(21),), False, 0), meta)
    with pytest.raises(Corruption, match="begins with entry 25"):
        is_obsolete(Recovered(HardState(), (entry(25),), False, 0), meta)
    with pytest.raises(Corruption, match="it reached entry 24"):
        is_obsolete(Recovered(HardState(), (), False, 0, next_index=25), meta)


@pytest.mark.parametrize(
    ("is_installed", "first", "last", "starts"),
    [
        (True, 5, 9, True),
        (True, 20, 22, True),
        (True, 21, 22, False),  # the damaged record may mark the snapshot, and these entries may be new
        (False, 21, 22, True),
        (False, 22, 23, False),
        (False, 5, 20, True),
        (False, 5, 19, False),
    ],
)
def test_skipped_damage_needs_a_backend_that_covers_the_forgotten_entries(
    is_installed: bool, first: int, last: int, starts: bool
) -> None:
    meta = Meta(20, TERM, 5, -1, SnapshotMeta(20, TERM, ()), 20, TERM, installed=is_installed)
    entries = tuple(map(entry, range(first, last + 1)))
    log = Recovered(HardState(TERM), entries, False, 0, damage=Damaged("a wrong checksum"))
    if starts:
        _check_damage_is_applied(log, meta)
        assert is_obsolete(log, meta) == is_installed
    else:
        with pytest.raises(Damaged):
            _check_damage_is_applied(log, meta)


async def test_missing_segment_with_unapplied_entries_raises_corruption(tmp_path: Path) -> None:
    """The remaining segments hold no entries, and the backend predates the lost segment."""
    world = real_world("test", seed=1, log_level="error", environment={})
    data_dir = str(tmp_path / "data")
    storage, _ = await Storage.open(world, data_dir, ME, segment_bytes=4096)
    await storage.append(HardState(TERM, 0xA1, 0), tuple(entry(index) for index in range(1, 4)))
    logs = data_dir + "/member/wal"
    while len(names := [name for name in world.disk.list(logs) if name.endswith(".wal")]) < 2:
        await storage.append(HardState(TERM, 0xA1, 0), ())
    storage.close()
    world.disk.remove(f"{logs}/{min(names)}")
    storage, recovered = await Storage.open(world, data_dir, ME, segment_bytes=4096)
    assert recovered.entries == () and recovered.hard_state.current_term == TERM
    with pytest.raises(Corruption, match="it reached entry 3"):
        await match_log(storage, recovered, Meta(0, 0, 1, -1, SnapshotMeta(0, 0, ())))
    storage.close()


async def test_missing_segment_before_an_empty_one_raises_corruption(tmp_path: Path) -> None:
    """After a crash in a snapshot installation, the backend needs no entry, but the vote would be lost."""
    world = real_world("test", seed=1, log_level="error", environment={})
    storage, _ = await Storage.open(world, str(tmp_path), ME, segment_bytes=4096)
    await storage.append(HardState(TERM, 0xA1, 0), ())
    await storage._rotate(0)
    storage.close()
    logs = f"{tmp_path}/member/wal"
    world.disk.remove(f"{logs}/{min(world.disk.list(logs))}")
    with pytest.raises(Corruption, match="the segment with the term and the vote is missing"):
        await Storage.open(world, str(tmp_path), ME, segment_bytes=4096)


def test_defragment_waits_for_reader_of_compacted_revisions() -> None:
    async def main(world: World) -> None:
        opened = await OpenMember.open(world, CommitterConfig())
        for index in range(1, 9):
            await opened.append_and_apply(index)
        store = opened.replica.machine.store
        store.pin(begin := store.compacted)
        store.compact(store.revision)
        opened.replica.machine.purging = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(opened.committer.defragment)
            await world.clock.sleep(1.0)
            assert opened.replica.machine.purging
            store.unpin(begin)
        assert not opened.replica.machine.purging
        opened.close()

    run_in_world(main)


def test_deleted_key_stays_deleted_after_tombstone_chunk_is_dropped() -> None:
    """Compaction drops the chunk with the tombstone but keeps the chunk with the put."""
    requests: list[tuple[Command, Message]] = [
        *((Command.PUT, rpc.PutRequest(key=b"k%d" % number, value=b"v")) for number in range(6)),
        (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k0")),
        (Command.PUT, rpc.PutRequest(key=b"other", value=b"v")),
        (Command.COMPACTION, rpc.CompactionRequest(revision=9)),
    ]

    async def main(world: World) -> None:
        opened = await OpenMember.open(world)
        replica, committer = opened.replica, opened.committer
        for index, (command, request) in enumerate(requests, 1):
            data = encode_command(command, 0xA1, index, request.SerializeToString())
            await opened.storage.append(HardState(TERM, 0xA1, index - 1), (Entry(TERM, index, data),))
            apply_entry(replica, Entry(TERM, index, data))
            if index >= 6:
                await committer.commit()
        while replica.machine.purging:
            replica.machine.purge(100)
        await committer.commit()
        await committer.commit()
        kept = dump(replica.machine)
        opened.close()
        again = await OpenMember.open(world)
        assert again.replica.machine.store.latest(b"k0") is None
        assert dump(again.replica.machine) == kept
        again.close()

    run_in_world(main)


def test_no_commit_follows_a_failed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would record the applied index without the changes that the failed commit has taken."""

    async def fail(_: object) -> None:
        monkeypatch.undo()
        raise OSError("the disk has failed")

    async def body(world: World) -> None:
        member = await OpenMember.open(world)
        await member.append_and_apply(1)
        monkeypatch.setattr(member.committer.backend, "commit", fail)
        for _ in range(2):
            with pytest.raises(StorageFailed):
                await member.committer.commit()
        member.close()
        assert dump((await OpenMember.open(world)).replica.machine) == dump(member.replica.machine)

    run_in_world(body)


@pytest.mark.parametrize("failing", range(1, 4))
def test_disk_error_in_a_defragmentation_loses_no_entry(failing: int) -> None:
    """If the copy has replaced the backend, the committer must not release the log behind the old file."""
    errors: list[type] = []

    async def defragment(world: World) -> None:
        member = await OpenMember.open(world)
        sim.host("n").arm("disk-error", failing)
        try:
            await member.committer.defragment()
        except (OSError, Corruption) as error:
            errors.append(type(error))
        # The committer's task may run again before the member has stopped.
        for index in range(1, ENTRIES + 1):
            await member.append_and_apply(index)
            with suppress(Corruption):
                await member.committer.commit()

    async def main() -> None:
        await sim.start("n", defragment).done.wait()
        sim.crash("n")
        await sim.start("n", trial.recover).done.wait()

    trial = CrashRun(seed=1)
    sim = trial.sim
    sim.run(main)
    assert sim.failures == []
    assert trial.found_state == STATES[ENTRIES]
    assert errors == [Corruption if failing == 3 else OSError]
