"""The pace of a scrub, its verdict for a repair, and its comparison with the disk."""

from __future__ import annotations

import errno
import mmap
from collections.abc import Awaitable, Callable
from contextlib import closing
from io import FileIO
from itertools import accumulate, pairwise
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tercet.core.errors import Damaged
from tercet.net.real import direct_read
from tercet.net.real.backend import RealBackend
from tercet.net.real.thread_pool import DiskThreads
from tercet.net.storage import scrub as scrub_module
from tercet.net.storage.scrub import Scrub, is_overdue, scrub_interval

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
async def test_running_scrub_does_not_vouch_for_a_later_request(bench: CommitterBench) -> None:
    scrub = await start_scrub(bench, 0)

    async def compare(offset: int, length: int) -> bool:
        await bench.sleep(10)
        return True

    bench.committer.backend.compare_with_disk = compare
    passed = []
    for members in ([7], [7, 8], [7, 8], [7, 8], [7, 8]):  # every 6 s
        passed.append([member for member in members if scrub.has_passed_for(member)])
        await bench.sleep(6)
    assert passed == [[], [], [7], [7], [7, 8]]


@pytest.mark.parametrize("has_damage", [False, True])
def test_member_with_damage_or_without_data_vouches_for_no_repair(has_damage: bool) -> None:
    async def test(bench: CommitterBench) -> None:
        integrity = bench.replica.integrity
        started_at = integrity.scrubbed_at
        if has_damage:  # a reader has found it, but a scrub would not
            integrity.report(Damaged("a misread"))
            scrub = await start_scrub(bench, 0)
        else:
            scrub = Scrub(bench.world, bench.committer, integrity, 0)
            bench.nursery.start_soon(scrub.run)
        for _ in range(3):
            assert not scrub.has_passed_for(7)
            await bench.sleep(1)
        assert integrity.scrubbed_at == started_at and bool(integrity.damage) == has_damage

    on_bench(test)


@pytest.mark.parametrize(("size", "parts"), [(3 * PART_BYTES, 6), (3 * PART_BYTES + 1, 7)])
def test_scrub_compares_the_whole_file_in_paced_steps_and_finds_damage_in_the_last(
    size: int, parts: int
) -> None:
    async def test(bench: CommitterBench) -> None:
        calls = []

        async def compare(offset: int, length: int) -> bool:
            calls.append((offset, length, bench.world.clock.monotonic()))
            if len(calls) == 2 * parts:
                raise Damaged("a page differs")
            return True

        await start_scrub(bench, 1)
        bench.committer.backend.size = lambda: size
        bench.committer.backend.compare_with_disk = compare
        await bench.sleep(4)
        offsets, lengths, times = zip(*calls, strict=True)
        assert offsets == (0, *accumulate(lengths[: parts - 1])) * 2
        assert times[parts - 1] - times[0] == pytest.approx((parts - 1) * scrub_module._PAUSE_SECONDS, 0.1)
        assert bench.replica.integrity.damage == "a page differs"
        assert bench.replica.integrity.scrubbed_at < times[parts]

    on_bench(test)


@pytest.mark.parametrize(("interval", "pauses"), [(3600, [300, 3600]), (100, [100, 100]), (0, [])])
def test_read_error_is_no_damage_and_a_periodic_scrub_is_retried(interval: float, pauses: list[int]) -> None:
    async def test(bench: CommitterBench) -> None:
        times = []

        async def compare(offset: int, length: int) -> bool:
            times.append(bench.world.clock.monotonic())
            if len(times) == 1:
                raise OSError(errno.EIO, "I/O error")
            return True

        bench.committer.backend.compare_with_disk = compare
        integrity = bench.replica.integrity
        started_at = integrity.scrubbed_at
        scrub = await start_scrub(bench, interval)
        scrub.has_passed_for(7)
        await bench.sleep(1)
        assert "failed to scrub the database" in messages(bench) and integrity.scrubbed_at == started_at
        await bench.sleep(sum(pauses) or 1000)
        assert [round(later - earlier) for earlier, later in pairwise(times)] == pauses
        assert (integrity.scrubbed_at > started_at) == bool(interval) and not integrity.damage

    on_bench(test, seconds=7200)


@for_two_hours
async def test_retry_of_a_scrub_does_not_pause_and_the_next_scrub_does(bench: CommitterBench) -> None:
    times = []

    async def compare(offset: int, length: int) -> bool:
        times.append(bench.world.clock.monotonic())
        if len(times) == 2:
            raise OSError(errno.EIO, "I/O error")
        return True

    bench.committer.backend.compare_with_disk = compare
    scrub = await start_scrub(bench, 100, rows=1280)  # 10 steps
    scrub.has_passed_for(7)
    await bench.sleep(350)
    pauses = [later - earlier - 100 for earlier, later in pairwise(times)]
    assert [pause > 9 * scrub_module._PAUSE_SECONDS for pause in pauses] == [True, False, True]


@for_two_hours
async def test_scrub_is_overdue_after_two_intervals_and_an_hour_unless_none_is_due(
    bench: CommitterBench,
) -> None:
    integrity = bench.replica.integrity
    integrity.scrubbed_at = 1000
    assert [is_overdue(integrity, 100, now) for now in (4800, 4801)] == [False, True]
    assert not is_overdue(integrity, 0, 9000)
    integrity.report(Damaged("a row"))
    assert not is_overdue(integrity, 100, 9000)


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
