"""A real file system that can lose power. A process of ``drive.py`` serves it."""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Final

from tercet.net.common.python_command import python_command
from tercet.net.real.launch import wait_or_kill

_TIMEOUT_SECONDS: Final = 90.0


class VolatileDisk:
    """An empty ext4 file system of 16 GiB, in a new directory below ``parent``. The caller must close it."""

    def __init__(self, parent: Path) -> None:
        """Start the drive, which mounts the file system in the background."""
        self._directory = Path(tempfile.mkdtemp(prefix="disk-", dir=parent))
        self._pending_mounts = 1
        self._socket, drive_socket = socket.socketpair()
        self._socket.settimeout(_TIMEOUT_SECONDS)
        with drive_socket, (self._directory / "log").open("wb") as log:
            self._drive = subprocess.Popen(
                python_command("-m", f"{__package__}.drive", str(self._directory)),
                stdin=drive_socket.fileno(),
                stdout=drive_socket.fileno(),
                stderr=log,
                start_new_session=True,  # after Ctrl-C, the drive must outlive its users
            )

    def wait_mounted(self) -> Path:
        """Block until the file system is mounted, and return its root. Raise ``OSError`` if that fails."""
        while self._pending_mounts:
            if not self._socket.recv(1):
                log = (self._directory / "log").read_text(encoding="utf-8", errors="replace")
                last_line = log.strip().rpartition("\n")[2]
                raise OSError(f"cannot mount a disk: {last_line}")
            self._pending_mounts -= 1
        return self._directory / "files"

    def cut_power(self, seed: int) -> None:
        """Lose the page cache and a random part of the drive's cache, and mount again in the background.

        First send SIGKILL to the disk's users, because their later syncs would succeed without effect.
        """
        self._socket.sendall(b"%d\n" % seed)
        self._pending_mounts += 1

    def close(self) -> None:
        """Unmount the file system and discard its data."""
        with self._socket, suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
            wait_or_kill(self._drive, _TIMEOUT_SECONDS)
            if self._drive.returncode:  # a drive that was killed has left its mounts
                mounts = [self._directory / "files", self._directory / "devices"]
                subprocess.run(["umount", "--lazy", *mounts], capture_output=True)


@cache
def why_no_power_cuts() -> str | None:
    """Try a ``VolatileDisk``. Return why it does not work on this host, or None if it does."""
    if not all(os.access(device, os.W_OK) for device in ("/dev/fuse", "/dev/loop-control")):
        return "no access to /dev/fuse and /dev/loop-control"
    try:
        with (
            tempfile.TemporaryDirectory(prefix="tercet-") as directory,
            closing(VolatileDisk(Path(directory))) as disk,
        ):
            disk.wait_mounted()
    except OSError as error:
        return str(error)
    return None
