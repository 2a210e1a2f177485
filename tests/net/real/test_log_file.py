"""The real file of the audit log: its permissions, its rotation, a full disk and a hung one."""

from __future__ import annotations

import errno
import gzip
import os
from contextlib import closing
from pathlib import Path

import pytest
import trio

from tercet.net.real.log_file import RealLogFile
from tercet.net.telemetry.log_rotation import Rotation


async def test_existing_file_and_its_backups_are_private_and_have_whole_lines(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    path.write_bytes(b"torn")
    path.chmod(0o644)
    with closing(RealLogFile(str(path), Rotation(maxsize=1, compress=True))) as file:
        assert path.stat().st_mode & 0o777 == 0o600
        await file.append(b"first\n")
        await file.append(bytes(1 << 20))
    (backup,) = [tmp_path / name for name in os.listdir(tmp_path) if name.endswith(".log.gz")]
    assert gzip.decompress(backup.read_bytes()) == b"torn\nfirst\n"
    assert {written.stat().st_mode & 0o777 for written in (path, backup)} == {0o600}


async def test_full_disk_leaves_no_partial_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "audit.log"
    write = os.write

    def fill_disk(descriptor: int, data: bytes) -> int:
        if data == b"cond\n":
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data[:2] if data == b"second\n" else data)

    with closing(RealLogFile(str(path), Rotation())) as file:
        await file.append(b"first\n")
        monkeypatch.setattr(os, "write", fill_disk)
        with pytest.raises(OSError, match="No space"):
            await file.append(b"second\n")
        await file.append(b"third\n")
    assert path.read_bytes() == b"first\nthird\n"


async def test_hung_write_can_be_cancelled_and_closed(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        with closing(RealLogFile(str(path), Rotation())) as file:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(file.append, bytes(4 << 20))
                await trio.lowlevel.wait_readable(reader)
                nursery.cancel_scope.cancel()
    finally:
        os.close(reader)  # ends the write
