"""The pace of a scrub, its verdict for a repair, and its comparison with the disk."""

from __future__ import annotations

import errno
import mmap
from collections.abc import Awaitable, Callable
from contextlib import closing
from io import FileIO
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tercet.core.errors import Damaged
from tercet.net.real import direct_read
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage import scrub as scrub_module
from tercet.net.storage.scrub import Scrub, scrub_interval

from tests.support.net.storage.committer_bench import CommitterBench, on_bench

PART_BYTES = 1 << 20


def for_two_hours(test: Callable[[CommitterBench], Awaitable[None]]) -> Callable[[], None]:
    return lambda: on_bench(test, seconds=7200)


async def start_scrub(bench: CommitterBench, interval_seconds: float, rows: int = 0) -> Scrub:
    await bench.put()
    await bench.committer.commit()
    await bench.committer.backend.commit([("rows", b"%d" % number, b"") for number in range(rows)])
    scrub = Scrub(bench.world, bench.committer, bench.replica.integrity, interval_seconds)
    bench.nursery.start_soon(scrub.run)
    return scrub


def messages(bench: CommitterBench) -> list[str]:
    return [message for _, _, message, _ in bench.host.lines]


@pytest.mark.parametrize(("flag", "seconds"), [(None, 3600), (60.0, 60), (0.0, None)])
def test_scrub_finds_damage_within_its_interval(flag: float | None, seconds: float | None) -> None:
    async def test(bench: CommitterBench) -> None:
        await start_scrub(bench, scrub_interval(flag))
        bench.host.disk.fails_verification = True
        await bench.sleep(29)
        assert not bench.replica.integrity.damage
        await bench.sleep(seconds or 7000)
        assert bool(bench.replica.integrity.damage) == (seconds is not None)

    on_bench(test, seconds=7200)


@for_two_hours
async def test_scrub_pauses_after_each_step_unless_a_repair_waits(bench: CommitterBench) -> None:
    integrity = bench.replica.integrity
    started_at = integrity.scrubbed_at
    scrub = await start_scrub(bench, 0.001, rows=12_800)  # 100 steps
    await bench.sleep(90 * scrub_module._PAUSE_SECONDS)
    assert integrity.scrubbed_at == started_at
    await bench.sleep(20 * scrub_module._PAUSE_SECONDS)
    assert integrity.scrubbed_at > started_at
    assert not scrub.has_passed_for(7)
    await bench.sleep(5 * scrub_module._PAUSE_SECONDS)
    assert scrub.has_passed_for(7)


@for_two_hours
async def test_scrub_vouches_only_for_earlier_requests_and_only_for_a_while(bench: CommitterBench) -> None:
    scrub = await start_scrub(bench, 0)
    assert not scrub.has_passed_for(7)
    await bench.sleep(1)
    assert scrub.has_passed_for(7)
    await bench.sleep(scrub_module._VALID_SECONDS)
    bench.host.disk.fails_verification = True
    assert not scrub.has_passed_for(7) and not scrub.has_passed_for(8)
    await bench.sleep(1)
    assert bench.replica.integrity.damage
    assert not scrub.has_passed_for(7) and not scrub.has_passed_for(8)


@for_two_hours
async def test_scrub_without_direct_reads_says_so_once_and_verifies_the_rows(bench: CommitterBench) -> None:
    bench.committer.backend.compare_with_disk = AsyncMock(return_value=False)
    started_at = bench.replica.integrity.scrubbed_at
    await start_scrub(bench, 100)
    await bench.sleep(1000)
    assert sum("O_DIRECT" in message for message in messages(bench)) == 1
    assert bench.replica.integrity.scrubbed_at > started_at + 800
    bench.host.disk.fails_verification = True
    await bench.sleep(101)
    assert bench.replica.integrity.damage


@for_two_hours
async def test_read_error_is_no_damage_and_the_scrub_is_retried(bench: CommitterBench) -> None:
    bench.committer.backend.compare_with_disk = AsyncMock(side_effect=[OSError(errno.EIO, "I/O error"), True])
    integrity = bench.replica.integrity
    started_at = integrity.scrubbed_at
    scrub = await start_scrub(bench, 3600)
    scrub.has_passed_for(7)
    await bench.sleep(1)
    assert "failed to scrub the database" in messages(bench) and integrity.scrubbed_at == started_at
    await bench.sleep(scrub_module._RETRY_SECONDS)
    assert integrity.scrubbed_at > started_at and not integrity.damage


@pytest.fixture
async def backend(tmp_path: Path) -> RealBackend:
    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    backend.commit_now([("rows", b"%d" % number, bytes(1000)) for number in range(100)])
    if not await backend.compare_with_disk(0, PART_BYTES):
        backend.close()
        pytest.skip("the temporary directory has no O_DIRECT")
    return backend


def alter_direct_reads(monkeypatch: pytest.MonkeyPatch, alter: Callable[[bytearray], None]) -> None:
    """Only a block device of its own would let a test write beneath the page cache."""
    read_aligned = direct_read._read_aligned

    def read(file: FileIO, offset: int, length: int) -> bytes:
        data = bytearray(read_aligned(file, offset, length))
        alter(data)
        return bytes(data)

    monkeypatch.setattr(direct_read, "_read_aligned", read)


async def test_page_that_differs_on_the_disk_is_damage(
    backend: RealBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flip(buffer: bytearray) -> None:
        buffer[3 * mmap.PAGESIZE + 100] ^= 1

    alter_direct_reads(monkeypatch, flip)
    with closing(backend), pytest.raises(Damaged, match=f"at offset {3 * mmap.PAGESIZE}"):
        await backend.compare_with_disk(0, PART_BYTES)


async def test_commit_between_the_two_reads_is_no_damage(
    backend: RealBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    alter_direct_reads(monkeypatch, lambda _: backend.commit_now([("rows", b"1", b"new")]))
    with closing(backend):
        assert await backend.compare_with_disk(0, PART_BYTES)


async def test_file_system_that_rejects_direct_reads_is_reported(
    backend: RealBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(_: bytearray) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    alter_direct_reads(monkeypatch, reject)
    with closing(backend):
        assert not await backend.compare_with_disk(0, PART_BYTES)
