"""Tests of the WAL driver on a real disk and on a simulated disk with power failures."""

from __future__ import annotations

import errno
import resource
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from tercet.core.errors import Corruption
from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import Identity, WrongDirectory
from tercet.net.real.disk import RealDisk, RealFile
from tercet.net.real.world import real_world
from tercet.net.storage.wal import DirectoryLocked, Storage, StorageFailed
from tercet.net.world import World
from tercet.sim.world.disk_port import DiskPort
from tercet.sim.world.world import SimWorld

from tests.support.simulated_host import run_in_world

ME = Identity(cluster_id=0xC1, member_id=0xA1)
SMALL = 16 << 10


@pytest.fixture
def world() -> World:
    return real_world("test", seed=1, log_level="error", environment={})


@pytest.fixture
def folder(tmp_path: Path) -> str:
    return str(tmp_path / "data")


def entries(first: int, count: int, size: int = 100, term: int = 1) -> tuple[Entry, ...]:
    return tuple(Entry(term, index, bytes([index % 256]) * size) for index in range(first, first + count))


async def reopen(world: World, folder: str) -> tuple[HardState, tuple[Entry, ...]]:
    storage, found = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    storage.close()
    return found.hard_state, found.entries


async def test_appended_state_survives_reopening(world: World, folder: str) -> None:
    storage, found = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    assert found.fresh
    assert (found.hard_state, found.entries) == (HardState(), ())
    await storage.append(HardState(1, 2, 0), entries(1, 3))
    await storage.append(HardState(3, 0, 2), entries(2, 2, term=3))
    storage.close()
    assert await reopen(world, folder) == (HardState(3, 0, 2), (*entries(1, 1), *entries(2, 2, term=3)))


async def test_the_log_rotates_through_segments(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    for start in range(1, 200, 2):
        await storage.append(None, entries(start, 1, size=700))
        await storage.append(None, entries(start + 1, 1, size=700))
    storage.close()
    names = [name for name in world.disk.list(folder + "/member/wal") if name.endswith(".wal")]
    assert len(names) >= 8
    assert (await reopen(world, folder))[1] == entries(1, 200, size=700)


async def test_a_vote_from_before_a_restart_survives_the_release_of_its_segment(
    world: World, folder: str
) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(HardState(1, 2, 0), entries(1, 1))
    storage.close()
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    for index in range(2, 12):
        await storage.append(None, entries(index, 1, size=4000))
    await storage.release(10)
    storage.close()
    assert (await reopen(world, folder))[0] == HardState(1, 2, 0)


async def test_a_record_larger_than_a_segment_gets_a_larger_segment(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(None, entries(1, 1))
    await storage.append(None, entries(2, 1, size=5 * SMALL))
    await storage.append(None, entries(3, 1))
    storage.close()
    assert [len(entry.data) for entry in (await reopen(world, folder))[1]] == [100, 5 * SMALL, 100]


async def test_second_open_fails_while_directory_is_locked(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    with pytest.raises(DirectoryLocked, match="in use by another process"):
        await Storage.open(world, folder, ME, segment_bytes=SMALL)
    storage.close()
    await reopen(world, folder)


async def test_directory_of_another_cluster_is_rejected_unchanged(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(HardState(1, 1, 0), entries(1, 1))
    storage.close()
    with pytest.raises(WrongDirectory, match="belongs to member a1 of cluster c1"):
        await Storage.open(world, folder, Identity(0xC2, 0xA1), segment_bytes=SMALL)
    assert await reopen(world, folder) == (HardState(1, 1, 0), entries(1, 1))


async def test_a_corrupt_record_in_the_middle_names_file_and_offset(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    for index in range(1, 4):
        await storage.append(None, entries(index, 1))
    storage.close()
    (name,) = (name for name in world.disk.list(folder + "/member/wal") if name.endswith(".wal"))
    file = world.disk.open(f"{folder}/member/wal/{name}")
    file.write_at(560, bytes([file.read_at(560, 1)[0] ^ 1]))
    file.close()
    with pytest.raises(Corruption, match=f"{name}, offset 512"):
        await Storage.open(world, folder, ME, segment_bytes=SMALL)


async def test_torn_tail_is_truncated_and_appends_continue(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(None, entries(1, 1))
    await storage.append(None, entries(2, 1, size=3000))
    storage.close()
    (name,) = (name for name in world.disk.list(folder + "/member/wal") if name.endswith(".wal"))
    file = world.disk.open(f"{folder}/member/wal/{name}")
    file.write_at(2048, bytes(512))
    file.close()
    storage, found = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    assert found.torn_bytes > 2000
    assert found.entries == entries(1, 1)
    await storage.append(None, entries(2, 1, term=2))
    storage.close()
    assert (await reopen(world, folder))[1] == (*entries(1, 1), *entries(2, 1, term=2))


async def test_incomplete_temporary_segment_is_removed(world: World, folder: str) -> None:
    await reopen(world, folder)
    left = folder + "/member/wal/0000000000000001-0000000000000001.wal.tmp"
    world.disk.open(left, create=True).close()
    await reopen(world, folder)
    assert not world.disk.exists(left)


@contextmanager
def small_files() -> Iterator[None]:
    """Limit the file size so that larger writes fail with EFBIG (this includes pytest's output)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (3 * SMALL, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


async def test_failed_write_stops_log_without_losing_data(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(HardState(1, 1, 0), entries(1, 5))
    with small_files(), pytest.raises(StorageFailed, match="cannot append"):
        await storage.append(None, entries(6, 1, size=4 * SMALL))
    with pytest.raises(StorageFailed, match="stopped earlier"):
        await storage.append(None, entries(6, 1))
    storage.close()
    assert await reopen(world, folder) == (HardState(1, 1, 0), entries(1, 5))


class _FullFile(RealFile):
    """A file whose disk is full after the segment header and one record."""

    __slots__ = ()
    syncs = 0

    async def persist(self, offset: int, data: bytes) -> float:
        _FullFile.syncs += 1
        if _FullFile.syncs > 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return await super().persist(offset, data)


class _FullDisk(RealDisk):
    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> RealFile:
        file = super().open(path, create=create, read_only=read_only)
        file.__class__ = _FullFile
        return file


async def test_full_disk_error_is_explained(folder: str) -> None:
    plain = real_world("test", seed=1, log_level="error", environment={})
    world = replace(plain, disk=_FullDisk())
    _FullFile.syncs = 0
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    await storage.append(None, entries(1, 1))
    with pytest.raises(StorageFailed, match="no space left on the disk"):
        await storage.append(None, entries(2, 1))
    storage.close()
    assert (await reopen(plain, folder))[1] == entries(1, 1)


async def test_cancelled_append_stops_log(world: World, folder: str) -> None:
    storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
    with trio.CancelScope() as scope:
        scope.cancel()
        await storage.append(None, entries(1, 1))
    with pytest.raises(StorageFailed, match="interrupted"):
        await storage.append(None, entries(1, 1))
    storage.close()


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["lose", "keep", "prefix", "scatter"])
def test_power_loss_during_append_loses_at_most_that_append(mode: str) -> None:
    """Acknowledged records survive, and the interrupted record is either complete or absent."""

    async def main(world: World) -> tuple[int, ...]:
        port = world.disk
        assert isinstance(port, DiskPort)
        kept: list[int] = []
        for round_number in range(60):
            folder = f"/data{round_number}"
            storage, _ = await Storage.open(world, folder, ME, segment_bytes=SMALL)
            size = round_number * 97 % 3000
            for index in range(1, 1 + round_number % 7):
                await storage.append(HardState(1, 1, 0), entries(index, 2, size=size))
            acknowledged = round_number % 7 and round_number % 7 + 1
            start = acknowledged or 1
            async with trio.open_nursery() as nursery:
                nursery.start_soon(storage.append, HardState(1, 1, 1), entries(start, 2, size=size, term=2))
                while not any(inode.dirty for inode in port._disk.files.values()):
                    await world.clock.sleep(1e-5)
                port._disk.power_cut(mode)
                nursery.cancel_scope.cancel()
            storage.close()
            storage, found = await Storage.open(world, folder, ME, segment_bytes=SMALL)
            before = entries(1, acknowledged, size=size)
            after = (*before[: start - 1], *entries(start, 2, size=size, term=2))
            assert found.entries in (before, after)
            assert found.hard_state.commit_index == int(found.entries == after)
            await storage.append(None, entries(len(found.entries) + 1, 1))
            storage.close()
            again, final = await Storage.open(world, folder, ME, segment_bytes=SMALL)
            assert len(final.entries) == len(found.entries) + 1
            again.close()
            kept.append(int(found.entries == after))
        return tuple(kept)

    kept = run_in_world(main, seed=7)
    # Some appends are interrupted during rotation, so even "keep" loses a few.
    assert set(kept) == ({0} if mode == "lose" else {0, 1})


def test_slow_fsync_logs_warning() -> None:
    """An fsync that takes seconds can cost a leader its leadership, so the log must show it."""
    sim = SimWorld(1, ("n",))

    async def body(world: World) -> None:
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=SMALL)
        await storage.append(None, entries(1, 1))
        sim.hosts["n"].disk.sync_latency_ns = 5_000_000_000  # 2.5 s at least
        await storage.append(None, entries(2, 1))
        storage.close()

    async def main() -> None:
        await sim.start("n", body).done.wait()

    sim.run(main)
    lines = sim.world_for("n").probe.lines  # type: ignore[attr-defined]
    slow = [fields for _, level, message, fields in lines if level == "warn" and "slow fdatasync" in message]
    assert [fields["took"] > "2" for fields in slow] == [True]


@pytest.mark.costly
@pytest.mark.parametrize("count", [1, 200], ids=["zeros", "entries"])
def test_recovery_holds_only_a_part_of_a_segment(world: World, folder: str, count: int) -> None:
    async def test() -> None:
        storage, _ = await Storage.open(world, folder, ME, segment_bytes=20 << 20)
        for index in range(1, count + 1):
            await storage.append(HardState(1, 0, index), entries(index, 1, size=100_000))
        storage.close()
        tracemalloc.start()
        try:
            storage, recovered = await Storage.open(world, folder, ME, window_bytes=200_000)
            indexes = [entry.index for entry in storage.read_omitted()]
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            storage.close()
        assert indexes + [entry.index for entry in recovered.entries] == list(range(1, count + 1))
        assert peak_bytes < 8 << 20

    trio.run(test)
