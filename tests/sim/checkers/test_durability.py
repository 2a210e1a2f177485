"""The durability checker detects drivers that acknowledge state before it is durable."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from tercet.core.backend_schema import META_BUCKET, META_KEY, decode_meta
from tercet.core.errors import Corruption, TercetError
from tercet.core.machine import Machine
from tercet.core.raft.types import Entry, HardState, Persisted
from tercet.core.wal import reader
from tercet.jepsen_like.mutations import resolve_mutation
from tercet.net.replica.loop import RaftLoop
from tercet.net.replica.persist import Persister, WalBatch
from tercet.net.replica.replica import Replica
from tercet.net.storage.committer import Committer
from tercet.net.storage.wal import Storage
from tercet.net.world import Backend, DiskFile, IoWaker, OnPersisted, PlainIoWaker, World
from tercet.sim.checkers import restart
from tercet.sim.checkers.durable_state import DurableMember
from tercet.sim.cluster import Cluster
from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.fault_atlas import all_errors_are
from tercet.sim.world.disk import SimDisk
from tercet.sim.world.disk_port import DiskPort
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.sim import load
from tests.support.simulated_cluster import in_cluster


def _without_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    def start_persist(
        self: PlainIoWaker, file: DiskFile, offset: int, data: bytes, done: OnPersisted
    ) -> None:
        file.write_at(offset, data)
        done(0.0)

    async def append(self: Storage, hard_state: HardState | None, entries: tuple[Entry, ...]) -> None:
        self._begin_write()
        file, offset, data, position = self._encode(hard_state, entries)
        if position.offset > self._zeroed_to:
            await self._rotate(position.offset - offset)
            file, offset, data, position = self._encode(hard_state or self._hard_state, entries)
        file.write_at(offset, data)
        self._finish_append(position, hard_state, entries, self._world.clock.monotonic(), 0.0)

    monkeypatch.setattr(PlainIoWaker, "start_persist", start_persist)
    monkeypatch.setattr(Storage, "append", append)


def _persisted_before_fsync_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fsync is in flight and will succeed, but the core must not rely on that."""

    def start_append(
        self: Storage,
        waker: IoWaker,
        hard_state: HardState | None,
        entries: tuple[Entry, ...],
        done: Callable[[], None],
    ) -> bool:
        if entries and self in loops:
            loops[self].inbox.post(Persisted(entries[-1].index, entries[-1].term, entries[-1].term))
        return original(self, waker, hard_state, entries, done)

    def init(self: RaftLoop, world: World, replica: Replica, **parts: Any) -> None:
        loops[parts["storage"]] = replica
        original_init(self, world, replica, **parts)

    loops: dict[Storage, Replica] = {}
    original, original_init = Storage.start_append, RaftLoop.__init__
    monkeypatch.setattr(Storage, "start_append", start_append)
    monkeypatch.setattr(RaftLoop, "__init__", init)


def _send_before_persist(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Persister, "hold_until_durable", lambda self, messages: False)


def _skip_wal_directory_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = SimDisk.commit_directory

    def later(self: SimDisk, folder: str) -> None:
        if posixpath.basename(folder) != "wal":
            commit(self, folder)

    monkeypatch.setattr(SimDisk, "commit_directory", later)


def _skip_hard_state(monkeypatch: pytest.MonkeyPatch) -> None:
    enqueue = Persister.enqueue
    monkeypatch.setattr(
        Persister, "enqueue", lambda self, state, entries, term: enqueue(self, None, entries, term)
    )


def _release_log_before_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def commit(self: Committer, replica: Any) -> None:
        await self._storage.release(replica.machine.applied_index)
        await original(self, replica)

    original = Committer._commit
    monkeypatch.setattr(Committer, "_commit", commit)


def _reset_log_before_install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset the log before the snapshot that covers it has replaced the backend."""

    async def install(self: Committer, received: Backend, hard_state: HardState) -> Machine:
        row = received.get(META_BUCKET, META_KEY)
        assert row is not None
        meta = decode_meta(row)
        await self._storage.restart_at(meta.index, meta.term, hard_state)
        return await original(self, received, hard_state)

    original = Committer.install
    monkeypatch.setattr(Committer, "install", install)


def _treat_torn_record_as_corrupt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_has_blank_sector", lambda *_: False)
    monkeypatch.setitem(restart.RATES, "an fsync", 0.3)


def _skip_start_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Never persist the start count."""
    write = DiskPort.write_atomic

    def write_atomic(self: DiskPort, path: str, data: bytes) -> None:
        write(self, path, b"0" if path.endswith("start-count") else data)

    monkeypatch.setattr(DiskPort, "write_atomic", write_atomic)


@pytest.mark.costly
@pytest.mark.parametrize(("plant", "words"), [
    (None, ""),
    nightly(_without_sync, "but its disk has term 0|the log is empty"),
    (_persisted_before_fsync_returns, "it reported entry .* as persisted"),
    nightly(_send_before_persist, "but its disk has term"),
    nightly(_skip_wal_directory_sync, "but its disk has term 0|the log is empty"),
    nightly(_skip_hard_state, "in term"),
    (_release_log_before_commit, "it could not recover from a power cut: the log begins with entry"),
    nightly(_reset_log_before_install, "it could not recover from a power cut: the log starts after entry"),
    (_treat_torn_record_as_corrupt, "it could not recover from a power cut during an fsync: "),
    nightly(_skip_start_count, "it uses start count 1 after 0, and its disk has 0"),
])  # fmt: skip
def test_planted_durability_bug_is_detected(
    plant: Callable[[pytest.MonkeyPatch], None] | None, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if plant is not None:
        plant(monkeypatch)
    knobs = {"wal_segment_bytes": 4096, "snapshot_count": 20, "snapshot_catchup_entries": 3}
    faults = (Fault(500, "black-hole", 4000, ("n3",)), Fault(1000, "isolate-leader", 1500, ("leader",)))
    result, _ = load.run(4, schedule=faults, knobs=knobs)
    found = [one.detail for one in result.violations if one.checker == "durability"]
    assert bool(found) == (plant is not None), result.violations
    assert re.search(words, "".join(found)), found


def test_stepping_the_core_from_a_second_task_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_durable(self: RaftLoop, batch: WalBatch) -> None:  # runs in the task that waited for the disk
        original(self, batch)
        self._iterate()

    original = RaftLoop._on_durable
    monkeypatch.setattr(RaftLoop, "_on_durable", on_durable)
    result, _ = load.run(4, schedule=(), nodes=1, seconds=0.1)
    assert "n1 stepped its Raft core from a second task" in str(result.violations)


@pytest.mark.costly
def test_a_blocking_disk_call_on_the_event_loop_fails_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(self: DiskPort, job: Callable[[], object]) -> object:
        return job()

    monkeypatch.setattr(DiskPort, "offload", inline)
    result, _ = load.run(4, schedule=(), nodes=1, seconds=4.0, knobs={"wal_segment_bytes": 4096})
    assert "n1 called open on the event loop" in str(result.violations)


def test_single_member_skipping_fsync_is_detected() -> None:
    with resolve_mutation("single-node-skips-fsync").apply():
        result, _ = load.run(4, schedule=(), nodes=1, seconds=1.0)
    assert "it reported entry" in result.violations[0].detail


@pytest.mark.costly
@pytest.mark.parametrize(
    ("seed", "pause", "kills"), [nightly(1, 100, (300, 600, 900)), (3, 30, (290, 387, 501))]
)
def test_start_count_reuse_after_kill_in_blocking_sync_is_allowed(
    seed: int, pause: int, kills: tuple[int, ...]
) -> None:
    """A member killed before its start count is durable has sent nothing, so it may reuse the
    number.
    """
    crashes = (Fault(at, "kill", pause, ("n1",)) for at in kills)
    schedule = (Fault(100, "slow-disk", 1300, ("n1",), 70), *crashes)
    result, _ = load.run(seed, schedule=schedule, nodes=1, seconds=1.5)
    assert result.violations == []


@pytest.mark.costly
def test_persisted_index_stays_durable_after_disk_error() -> None:
    """The committer may still be running, and must not persist state that the log lacks."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def write(_: World) -> None:
            async with cluster.client("c1") as client:
                with suppress(TercetError):
                    while True:
                        await client.put(b"key", b"value")

        sim.start("c1", write)
        await sim.sleep(0.2)
        sim.host("n1").disk.error_rate = 0.05
        while sim.running("n1"):
            await sim.sleep(0.1)
        _, _, error = sim.failures.pop()
        assert all_errors_are(error, (Corruption, OSError))
        state = cluster.replicas["n1"].state
        disk = DurableMember(sim.host("n1").disk, cluster.config("n1"))
        disk.refresh()
        assert disk.holds(state.persisted_index, state.log.term_at(state.persisted_index)), str(disk)

    for seed in range(1, 41):
        assert in_cluster(test, members=1, seed=seed).host("n1").points["disk.error"]
