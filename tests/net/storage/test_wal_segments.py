"""The segments that the WAL creates, keeps and reads, and its state after each kind of failure."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import trio

from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import HEADER_BYTES, Position, encode_record
from tercet.net.real.world import RealClock
from tercet.net.storage import wal
from tercet.net.storage.wal import DirectoryLocked, Recovered, Storage, StorageFailed, failure
from tercet.net.world import DiskFile, PlainIoWaker
from tercet.sim.world.world import SimWorld

from tests.support.net.storage.entries import ME

DIRECTORY = "/wal"
VOTE = HardState(1, 2, 0)


class Log:
    """A WAL on a simulated disk. Closing it checks that no file stays open."""

    storage: Storage

    def __init__(self, sim: SimWorld) -> None:
        self.host = sim.host("n")
        self.world: Any = sim.adopt("n")
        self.files: list[DiskFile] = []
        open_file = self.world.disk.open

        def open_and_record(path: str, *, create: bool = False) -> DiskFile:
            self.files.append(open_file(path, create=create))
            return self.files[-1]

        self.world.disk.open = open_and_record

    async def open(self, segment_bytes: int = 4096, window_bytes: int | None = None) -> Recovered:
        self.storage, recovered = await Storage.open(
            self.world,
            "/data",
            ME,
            directory=DIRECTORY,
            segment_bytes=segment_bytes,
            window_bytes=window_bytes,
        )
        return recovered

    def close(self) -> None:
        self.storage.close()
        for file in self.files:
            with pytest.raises(OSError):
                file.size()
        self.files.clear()

    async def reopen(self, **options: Any) -> Recovered:
        self.close()
        return await self.open(**options)

    async def append(self, index: int, size: int = 3000) -> None:
        """Append one entry. A segment holds only one of the default size."""
        await self.storage.append(None, (Entry(1, index, b"x" * size),))

    async def start_append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> bool:
        """Wait for the write, if it has started."""
        waker = PlainIoWaker(RealClock())
        done = trio.Event()
        has_started = self.storage.start_append(waker, hard_state, entries, done.set)
        if has_started:
            await waker.run(done.wait)
        return has_started

    def paths(self) -> list[str]:
        return [f"{DIRECTORY}/{name}" for name in self.world.disk.list(DIRECTORY) if name.endswith(".wal")]

    def first_indexes(self) -> list[int]:
        return [int(path.removesuffix(".wal").split("-")[1], 16) for path in self.paths()]

    def sizes(self) -> list[int]:
        return [self.host.disk.files[path].size for path in self.paths()]


def on_log(test: Callable[[Log], Awaitable[None]], segment_bytes: int = 4096) -> None:
    """Run ``test`` with an open log that holds only a vote."""
    sim = SimWorld(1, ("n",))

    async def main() -> None:
        log = Log(sim)
        assert await log.open(segment_bytes) == Recovered(HardState(), (), fresh=True, torn_bytes=0)
        await log.storage.append(VOTE, ())
        await test(log)
        log.close()

    sim.run(main)


def entry_with_record_of(record_bytes: int) -> Entry:
    record, _ = encode_record(Position(0, HEADER_BYTES, 0), None, (Entry(1, 1, bytes(1000)),))
    return Entry(1, 1, b"x" * (1000 + record_bytes - len(record)))


@pytest.mark.parametrize("reopens", [False, True])
def test_release_deletes_exactly_the_closed_segments_that_it_covers(reopens: bool) -> None:
    async def test(log: Log) -> None:
        assert log.paths() == [f"{DIRECTORY}/{0:016x}-{1:016x}.wal"]
        for index in range(1, 5):
            await log.append(index)
            if reopens:
                await log.reopen()
        for index, kept in enumerate(([1, 2, 3, 4], [2, 3, 4], [3, 4], [4], [4])):
            await log.storage.release(index)
            log.host.disk.power_cut("lose")
            assert log.first_indexes() == kept
        assert await log.reopen() == Recovered(
            VOTE, (Entry(1, 4, b"x" * 3000),), fresh=False, torn_bytes=0, next_index=5
        )

    on_log(test)


def test_segment_is_kept_for_the_last_entry_of_a_batch() -> None:
    async def test(log: Log) -> None:
        await log.storage.append(None, tuple(Entry(1, index, bytes(1000)) for index in (1, 2, 3)))
        await log.append(4)
        await log.storage.release(2)
        assert log.first_indexes() == [1, 4]

    on_log(test)


@pytest.mark.parametrize("reopens", [False, True])
def test_restart_replaces_all_segments_and_its_vote_outlives_its_own_segment(reopens: bool) -> None:
    async def test(log: Log) -> None:
        for index in range(1, 5):
            await log.append(index)
        vote = HardState(5, 3, 2)
        await log.storage.restart_at(2, 4, vote)
        assert log.first_indexes() == [5]
        if reopens:
            assert await log.reopen() == Recovered(
                vote, (), fresh=False, torn_bytes=0, base=(2, 4), next_index=3
            )
        await log.append(3, size=5000)
        await log.storage.release(0)
        assert log.first_indexes() == [3]
        assert (await log.reopen()).hard_state == vote

    on_log(test)


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("excess", [0, 8])
def test_record_may_fill_its_segment_to_the_last_byte(is_started: bool, excess: int) -> None:
    async def test(log: Log) -> None:
        entries = (entry_with_record_of(4096 - HEADER_BYTES - log.storage.written_bytes + excess),)
        if is_started:
            assert await log.start_append(None, entries) == (not excess)
        if excess or not is_started:
            await log.storage.append(None, entries)
        assert log.sizes() == ([4096, 8192] if excess else [4096])
        if not excess:
            assert log.storage.written_bytes == 4096 - HEADER_BYTES
        assert (await log.reopen()).entries == entries

    on_log(test)


@pytest.mark.parametrize(
    ("free_blocks", "size", "blocks"), [(100, 3000, 10), (39, 3000, 4), (7, 3000, 1), (7, 9000, 3)]
)
def test_segment_takes_an_eighth_of_the_free_space_but_holds_its_record(
    free_blocks: int, size: int, blocks: int
) -> None:
    async def test(log: Log) -> None:
        await log.append(1)
        await log.reopen(segment_bytes=10 * 4096)
        log.host.disk.capacity = log.host.disk.used() + free_blocks * 4096
        await log.append(2, size)
        assert log.sizes() == [4096, blocks * 4096]

    on_log(test)


def test_only_small_records_are_padded_and_only_once_per_64_kib() -> None:
    async def test(log: Log) -> None:
        file = log.files[-1]
        with patch.object(file, "persist", wraps=file.persist) as persist:
            padded_to = []
            for index, size in enumerate((100, 70_000, 100, 100, 70_000, 100), 1):
                await log.append(index, size)
                offset, data = persist.call_args.args
                padded_to.append(offset + len(data) if len(data) > size + 100 else None)
        assert padded_to == [None, None, 128 << 10, None, None, 160 << 10]

    on_log(test, segment_bytes=160 << 10)


@pytest.mark.parametrize("read_bytes", [1, 100, 1000])
def test_recovery_reads_records_across_the_ends_of_its_buffer(
    read_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(log: Log) -> None:
        monkeypatch.setattr(wal, "_READ_BYTES", read_bytes)
        entries = [Entry(1, index, bytes([index]) * 70 * index) for index in range(1, 13)]
        for entry in entries:
            await log.storage.append(HardState(1, 2, entry.index), (entry,))
        recovered = await log.reopen(window_bytes=1000)
        omitted = list(log.storage.read_omitted())
        assert [*omitted, *recovered.entries] == entries
        assert recovered.omitted == len(omitted) > 0
        log.host.arm("disk-error", 1)
        with pytest.raises(StorageFailed):
            list(log.storage.read_omitted())

    on_log(test)


def test_torn_record_is_removed_durably_and_its_size_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(log: Log) -> None:
        monkeypatch.setattr(wal, "_READ_BYTES", 100)
        await log.storage.append(None, (entry_with_record_of(3400),))
        await log.files[-1].persist(1024, bytes(512))
        assert (await log.reopen()).torn_bytes == pytest.approx(3400, abs=8)
        assert log.sizes() == [4096]
        log.host.disk.power_cut("lose")
        assert await log.reopen() == Recovered(VOTE, (), fresh=False, torn_bytes=0)

    on_log(test)


@pytest.mark.parametrize("operation", ["append", "start_append", "restart", "release"])
def test_disk_error_stops_the_log(operation: str) -> None:
    async def test(log: Log) -> None:
        await log.append(1)
        await log.append(2)
        operations: dict[str, Callable[[], Awaitable[object]]] = {
            "append": partial(log.append, 3),
            "start_append": partial(log.start_append, VOTE, ()),
            "restart": partial(log.storage.restart_at, 9, 1, VOTE),
            "release": partial(log.storage.release, 1),
        }
        log.host.arm("disk-error", 2)
        with pytest.RaisesGroup(StorageFailed, allow_unwrapped=True):
            await operations[operation]()
        for later in ("append", "start_append", "restart"):
            with pytest.raises(StorageFailed) as raised:
                await operations[later]()
            assert raised.value.errno in (errno.EIO, errno.ENOSPC)
        assert len((await log.reopen()).entries) >= 1

    on_log(test)


@pytest.mark.parametrize("restarts", [False, True])
def test_cancellation_propagates_and_stops_the_log(restarts: bool) -> None:
    async def test(log: Log) -> None:
        with trio.CancelScope() as scope:
            scope.cancel()
            await (log.storage.restart_at(9, 1, VOTE) if restarts else log.append(1))
        assert scope.cancelled_caught
        with pytest.raises(StorageFailed):
            await log.append(1)

    on_log(test)


def test_failed_open_releases_the_directory() -> None:
    async def test(log: Log) -> None:
        log.close()
        with pytest.raises(ValueError):
            await log.open(segment_bytes=4095)
        with trio.CancelScope() as scope:
            scope.cancel()
            await log.open()
        assert scope.cancelled_caught
        for operation in range(1, 100):
            log.host.arm("disk-error", operation)
            with suppress(StorageFailed):
                assert (await log.open()).hard_state == VOTE
                break
        assert operation > 5 and log.host.is_armed("disk-error")

    on_log(test)


def test_error_for_a_locked_directory_names_the_holder() -> None:
    async def test(log: Log) -> None:
        error = BlockingIOError()
        error.add_note("process 42")
        with (
            patch.object(log.world.disk, "lock", side_effect=error),
            pytest.raises(DirectoryLocked, match="process 42"),
        ):
            await log.open()

    on_log(test)


def test_each_append_reports_its_own_duration(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(log: Log) -> None:
        durations: list[float] = []
        monkeypatch.setattr(wal, "histogram_of", lambda *_: SimpleNamespace(observe=durations.append))
        await log.reopen()
        await log.world.clock.sleep(10)
        await log.append(1)
        assert len(durations) == 2 and 0 < max(durations) < 1

    on_log(test)


@pytest.mark.parametrize(
    ("problem", "ending", "number"),
    [
        (OSError(errno.EIO, "broken", "/wal/file"), ": broken (/wal/file)", errno.EIO),
        (OSError(errno.EIO, "broken", "/wal"), ": broken", errno.EIO),
        (OSError("broken"), ": broken", 0),
    ],
)
def test_error_keeps_the_reason_the_file_and_the_number(problem: OSError, ending: str, number: int) -> None:
    error = failure("open", "/wal", problem)
    assert str(error).endswith(ending) and error.errno == number


def test_append_during_another_fails_instead_of_overwriting_it() -> None:
    async def test(log: Log) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(log.append, 1, 10)
            await log.world.clock.sleep(1e-6)
            with pytest.raises(AssertionError):
                await log.append(2, 10)
        assert [entry.index for entry in (await log.reopen()).entries] == [1]

    on_log(test)
