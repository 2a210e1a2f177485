"""The LMDB backend: readers in other processes, and blocking calls."""

from __future__ import annotations

import errno
import os
import resource
import shutil
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from tercet.core.errors import Corruption
from tercet.net.real.backend import RealBackend, _Environment
from tercet.net.real.thread_pool import DiskThreads

READER = """
import lmdb, sys, time
with lmdb.open(sys.argv[1], subdir=False, readonly=True, map_size=1 << 30).begin():
    print("reading", flush=True)
    time.sleep(60)
"""


def test_killed_reader_does_not_cause_unbounded_growth(tmp_path: Path) -> None:
    path = tmp_path / "backend"
    backend = RealBackend(str(path), DiskThreads(1))

    def write(times: int) -> int:
        for number in range(times):
            backend.commit_now([("bucket", b"key", bytes([number]) * 100_000)])
        return backend.size()

    before = write(5)
    with subprocess.Popen([sys.executable, "-c", READER, str(path)], stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline() == b"reading\n"
        reader.kill()
    assert write(20) <= before + 200_000
    backend.close()


async def test_defragment_makes_no_fsync_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    threads: list[int] = []
    fsync = os.fsync

    def record(descriptor: int) -> None:
        threads.append(threading.get_ident())
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    await backend.defragment()
    backend.close()
    assert threads and threading.get_ident() not in threads


async def test_defragment_closes_the_replaced_file_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    threads: list[int] = []
    release = _Environment.release

    def record(environment: _Environment) -> None:
        release(environment)
        if not environment.reference_count:
            threads.append(threading.get_ident())

    monkeypatch.setattr(_Environment, "release", record)
    await backend.defragment()
    assert len(threads) == 1 and threading.get_ident() not in threads
    backend.close()


async def _assert_usable(backend: RealBackend, path: Path) -> None:
    """Check that no file is left over, and that a later commit reaches the file that a restart opens."""
    await backend.commit([("b", b"later", b"2")])
    backend.close()
    assert {file.name for file in path.parent.iterdir()} <= {path.name, f"{path.name}-lock"}
    reopened = RealBackend(str(path), DiskThreads(1))
    assert list(reopened.scan("b")) == [(b"first", b"1"), (b"later", b"2")]
    reopened.close()


@pytest.mark.parametrize("spare", range(7))
async def test_defragment_with_few_descriptors_succeeds_or_changes_nothing(
    spare: int, tmp_path: Path
) -> None:
    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    await backend.commit([("b", b"first", b"1")])
    limits, taken = resource.getrlimit(resource.RLIMIT_NOFILE), []
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(limits[0], 512), limits[1]))
    try:
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(spare):
            os.close(taken.pop())
        try:
            await backend.defragment()
            await backend.defragment()
            assert spare > 0
        except OSError as error:
            assert error.errno == errno.EMFILE and spare < 6
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for descriptor in taken:
            os.close(descriptor)
    await _assert_usable(backend, tmp_path / "backend")


@pytest.mark.parametrize("when", ["before", "meanwhile"])
async def test_defragment_on_a_full_disk_changes_nothing(
    when: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    backend = RealBackend(str(tmp_path / "backend"), DiskThreads(1))
    await backend.commit([("b", b"first", b"1")])
    with monkeypatch.context() as patch, pytest.raises(OSError, match="space") as failed:
        if when == "before":
            usage = shutil.disk_usage(tmp_path)._replace(free=backend.size_in_use())
            patch.setattr(shutil, "disk_usage", lambda _: usage)
        else:
            patch.setattr(os, "fsync", fail)
        await backend.defragment()
    assert failed.value.errno == errno.ENOSPC
    await _assert_usable(backend, tmp_path / "backend")


@pytest.mark.parametrize("step_bytes", [1, 1 << 20])
async def test_defragment_does_not_drop_the_rows_after_a_damaged_key(
    step_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.real.backend._DEFRAGMENT_STEP_BYTES", step_bytes)
    path = tmp_path / "backend"
    backend = RealBackend(str(path), DiskThreads(1))
    await backend.commit([("b", b"key%d" % number, b"value") for number in range(9)])
    backend.close()
    damaged = path.read_bytes().replace(b"key1", b"key7")
    path.write_bytes(damaged)
    backend = RealBackend(str(path), DiskThreads(1))
    with pytest.raises(Corruption, match="out of order"):
        await backend.defragment()
    backend.close()
    assert path.read_bytes() == damaged


def test_interrupted_creation_leaves_no_damaged_backend(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_power(path: str, **options: object) -> None:
        Path(path).write_bytes(bytes(8192))  # the name and the size are durable, but not the first pages
        raise InterruptedError

    path = str(tmp_path / "backend")
    with monkeypatch.context() as patch, pytest.raises(InterruptedError):
        patch.setattr("lmdb.open", lose_power)
        RealBackend(path, DiskThreads(1))
    RealBackend(path, DiskThreads(1)).close()
    assert sorted(os.listdir(tmp_path)) == ["backend", "backend-lock"]


def test_limit_on_address_space_sizes_the_map_or_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.common.portable.address_space_limit", lambda: 1200 << 20)
    path = str(tmp_path / "backend")
    with pytest.raises(
        OSError, match=r"needs 6017 MiB .* the limit is 1200 MiB: .*--quota-backend"
    ) as raised:
        RealBackend(path, DiskThreads(1), quota_bytes=2 << 30)
    assert raised.value.errno == errno.ENOMEM
    backend = RealBackend(path, DiskThreads(1), quota_bytes=100 << 20)
    assert backend._environment.handle.info()["map_size"] == 189 << 20
    assert backend.size_limit() == 100 << 20
    backend.close()
