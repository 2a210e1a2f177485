"""The LMDB backend: readers in other processes, and blocking calls."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tercet.net.real.backend import RealBackend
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
