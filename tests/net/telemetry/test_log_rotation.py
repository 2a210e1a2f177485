"""Tests of log rotation and SO_REUSEPORT."""

from __future__ import annotations

import gc
import gzip
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tercet.net.real.world import RealNetwork
from tercet.net.telemetry.log_outputs import open_outputs
from tercet.net.telemetry.log_rotation import RotatingFile, Rotation, read_rotation

LINE = b"x" * 1023 + b"\n"
START = datetime(2026, 1, 31, 12, 0, 0, 789_000, tzinfo=UTC)


class Clock:
    """A clock that advances by 1 minute on every call."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        self.now += timedelta(minutes=1)
        return self.now


def fill(path: Path, rotation: Rotation, mebibytes: float) -> None:
    file = RotatingFile(str(path), rotation, Clock())
    for _ in range(int(mebibytes * 1024)):
        file.write(LINE)
    file.close()


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_file_is_rotated_before_exceeding_max_size(tmp_path: Path) -> None:
    path = tmp_path / "etcd.log"
    path.write_bytes(LINE * 512)  # from a previous run
    fill(path, Rotation(maxsize=1), 2)
    aside = ["etcd-2026-01-31T12-01-00.789.log", "etcd-2026-01-31T12-02-00.789.log"]
    assert names(tmp_path) == [*aside, "etcd.log"]
    assert [(tmp_path / name).stat().st_size for name in aside] == [1 << 20, 1 << 20]
    assert path.read_bytes() == LINE * 512


def test_only_newest_backups_are_kept_and_compressed(tmp_path: Path) -> None:
    path = tmp_path / "etcd.log"
    (tmp_path / "etcd-other.log").write_bytes(b"not ours")
    fill(path, Rotation(maxsize=1, maxbackups=2, compress=True), 4.5)
    kept = ["etcd-2026-01-31T12-03-00.789.log.gz", "etcd-2026-01-31T12-04-00.789.log.gz"]
    assert names(tmp_path) == [*kept, "etcd-other.log", "etcd.log"]
    assert gzip.decompress((tmp_path / kept[0]).read_bytes()) == LINE * 1024


def test_backups_older_than_max_age_are_deleted(tmp_path: Path) -> None:
    old, young = tmp_path / "e-2026-01-01T00-00-00.000.log", tmp_path / "e-2026-01-30T12-00-00.000.log"
    for path, days in ((old, 8), (young, 1)):
        path.write_bytes(b"")
        stamp = (START - timedelta(days=days)).timestamp()
        os.utime(path, (stamp, stamp))
    fill(tmp_path / "e.log", Rotation(maxsize=1, maxage=7), 1.5)
    assert names(tmp_path) == [young.name, "e-2026-01-31T12-01-00.789.log", "e.log"]


def test_failed_rotation_lets_file_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "rename", fail)
    fill(tmp_path / "etcd.log", Rotation(maxsize=1), 1.5)
    assert (tmp_path / "etcd.log").stat().st_size == 3 << 19


def test_log_output_is_rotated_when_configured(tmp_path: Path) -> None:
    write = open_outputs([str(tmp_path / "a.log")], read_rotation('{"maxsize": 1}'))
    for _ in range(3 * 512):
        write(LINE.decode())
    assert len(names(tmp_path)) == 2


@pytest.mark.parametrize("rotation", [None, Rotation()])
def test_log_file_is_closed_when_writer_is_collected(tmp_path: Path, rotation: Rotation | None) -> None:
    """A program that embeds a member may restart it many times."""
    path = tmp_path / "a.log"

    def is_open() -> bool:
        return any(
            os.path.realpath(f"/proc/self/fd/{one}") == str(path) for one in os.listdir("/proc/self/fd")
        )

    write = open_outputs([str(path)], rotation)
    write("a line\n")
    assert is_open()
    del write
    gc.collect()
    assert not is_open()
    assert path.read_text() == "a line\n"


async def test_port_is_shared_only_with_reuse_port() -> None:
    sharing = RealNetwork(reuse_port=True)
    first = await sharing.listen("127.0.0.1", 0)
    port = int(first.address.rpartition(":")[2])
    second = await sharing.listen("127.0.0.1", port)
    with pytest.raises(OSError, match="address already in use"):
        await RealNetwork().listen("127.0.0.1", port)
    first.close()
    second.close()


def test_rotation_resumes_after_a_lack_of_descriptors(tmp_path: Path) -> None:
    def fail(*_: object) -> None:
        raise OSError(24, "Too many open files")

    path = tmp_path / "etcd.log"
    file = RotatingFile(str(path), Rotation(maxsize=1), lambda: datetime.now(UTC))
    file.write(bytes(1 << 20))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", fail)
        file.write(b"during")
    file.write(b"after")
    file.close()
    assert path.read_bytes() == b"after"
