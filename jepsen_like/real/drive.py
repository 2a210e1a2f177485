"""The process behind a ``VolatileDisk``: a drive with a write cache, under the kernel's ext4.

    member -> ext4 -> loop device -> FUSE file -> ``_Drive`` -> sparse image

Its argument is an empty directory. It prints an empty line whenever it has mounted ext4 at ``files`` in that
directory. Each line of input cuts the power, and is the seed for that cut. At the end of the input it
unmounts everything, so even a parent that was killed leaves no mount.

No other process imports this module, because importing mfusepy fails without libfuse.
"""

from __future__ import annotations

import errno
import os
import random
import signal
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final

import mfusepy

from tercet.net.common.optional_libraries import require_recent

require_recent("mfusepy")

_DISK_BYTES: Final = 16 << 30
_BLOCK_BYTES: Final = 4096
_SECTOR_BYTES: Final = 512
_FLUSH_SECONDS: Final = 0.003  # without a delay, hardly any cut would interrupt a flush
_POLL_SECONDS: Final = 0.1


class _Drive:
    """The FUSE operations of a directory in which the file ``device`` is the drive."""

    use_ns = True  # required by mfusepy

    def __init__(self, image: int) -> None:
        self.started = threading.Event()
        self._image = image
        self._cuts = 0
        self._lock = threading.Lock()
        self._undo_log: list[tuple[int, bytes]] = []  # the offset and old content of each unflushed write

    @property
    def device(self) -> str:
        """The drive's path. Each cut changes it, which disconnects the file system that was mounted."""
        return f"/{self._cuts}"

    def init(self, path: str) -> None:
        self.started.set()

    def getattr(self, path: str, handle: int | None = None) -> dict[str, int]:
        file_type = stat.S_IFDIR if path == "/" else stat.S_IFREG
        return {"st_mode": file_type | 0o700, "st_nlink": 1, "st_size": _DISK_BYTES}

    def read(self, path: str, size: int, offset: int, handle: int) -> bytes:
        with self._lock:
            if path != self.device:
                raise OSError(errno.EIO, "the power was cut")
            return os.pread(self._image, size, offset)

    def write(self, path: str, data: bytes, offset: int, handle: int) -> int:
        with self._lock:
            if path != self.device:
                return len(data)  # an error would fill the kernel's log during the unmount
            self._undo_log.append((offset, os.pread(self._image, len(data), offset)))
            return os.pwrite(self._image, data, offset)

    def fsync(self, path: str, only_data: int, handle: int) -> None:
        time.sleep(_FLUSH_SECONDS)
        with self._lock:
            if path == self.device:
                self._undo_log.clear()

    def cut_power(self, rng: random.Random) -> None:
        """Undo none, some or all of the sectors that were written since the last flush."""
        loss_probability = rng.choice((0, 0.1, 0.5, 1))
        sector_bytes = rng.choice((_SECTOR_BYTES, _BLOCK_BYTES))
        with self._lock:
            self._cuts += 1
            while self._undo_log:
                offset, old = self._undo_log.pop()
                step = sector_bytes if offset else _BLOCK_BYTES  # ext4 assumes an atomic superblock
                for start in range(0, len(old), step):
                    if rng.random() < loss_probability:
                        os.pwrite(self._image, old[start : start + step], offset + start)


def _run(*argv: str | Path) -> None:
    result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if result.returncode:
        sys.exit(" ".join(result.stderr.split()))  # the parent reports the last line


def main(directory: Path) -> None:
    """Format a drive, and mount it again after each cut."""
    # libfuse's own handler would stop the drive and leave ext4 mounted.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    image = directory / "image"
    devices = directory / "devices"
    files = directory / "files"
    devices.mkdir()
    files.mkdir()
    image.touch()
    os.truncate(image, _DISK_BYTES)
    _run("mkfs.ext4", "-q", f"-b{_BLOCK_BYTES}", "-Tlargefile", "-Jsize=16", "-O^resize_inode", image)
    drive = _Drive(os.open(image, os.O_RDWR))
    image.unlink()
    options = {"foreground": True, "nothreads": True, "direct_io": True}
    server = threading.Thread(target=mfusepy.FUSE, args=(drive, str(devices)), kwargs=options, daemon=True)
    try:
        server.start()
        while not drive.started.wait(_POLL_SECONDS):
            if not server.is_alive():
                sys.exit("cannot mount a FUSE file system")
        while True:
            # The kernel releases this loop device together with the mount.
            _run("mount", "-text4", "-oloop,noinit_itable", f"{devices}{drive.device}", files)
            print(flush=True)
            seed = sys.stdin.readline()
            if not seed:
                return
            drive.cut_power(random.Random(seed))
            _run("umount", "--lazy", files)  # the killed member may still be exiting
    finally:
        subprocess.run(["umount", "--lazy", files, devices], capture_output=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
