"""Size-based log rotation for ``--enable-log-rotation`` and ``--audit-log``.

A rotated file stays in the same directory with a timestamp in its name (``etcd-2026-01-31T12-34-56.789.log``)
and is gzipped if ``compress`` is set. Backups beyond the count or age limit are deleted. The active file
always has the configured name. If rotation fails, the file keeps growing and the member keeps running.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import stat
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from ..common.descriptors import close_on_fork

_MIB: Final = 1 << 20
_TIMESTAMP: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}")


class Rotation(msgspec.Struct, frozen=True):
    """Log rotation settings."""

    maxsize: int = 100  # MiB; 0: 100
    maxage: int = 0  # days to keep backups; 0: no limit
    maxbackups: int = 0  # number of backups to keep; 0: all
    localtime: bool = False  # use local time in backup names
    compress: bool = False


def read_rotation(text: str) -> Rotation:
    """Parse the flag's JSON; "" gives the defaults. Raises ``ValueError`` with etcd's message."""
    if not text:
        return Rotation()
    try:
        fields = msgspec.json.decode(text, type=dict[str, object])
        return msgspec.convert({key.lower(): value for key, value in fields.items()}, Rotation)  # as Go does
    except msgspec.ValidationError as problem:
        raise ValueError(f"invalid log rotation config: {problem}") from None
    except msgspec.DecodeError as problem:
        raise ValueError(f"improperly formatted log rotation config: {problem}") from None


class RotatingFile:
    """A log file with rotation. It is closed when garbage collected.

    Args:
        rotation: None disables rotation.
        now: Returns the current time, for backup names and ages.

    Raises:
        OSError: The file cannot be opened.
    """

    def __init__(self, path: str, rotation: Rotation | None, now: Callable[[], datetime]) -> None:
        self._path = os.path.abspath(path)  # an embedding program may change its working directory
        self._rotation = rotation or Rotation()
        self._size_max = (rotation.maxsize or 100) * _MIB if rotation is not None else math.inf
        self._now = now
        self._descriptor = -1
        self._open()
        close_on_fork(self)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: bytes) -> None:
        """Append ``data``, rotating first if it would exceed the size limit."""
        with contextlib.suppress(OSError):
            self.write_whole(data)

    def write_whole(self, data: bytes) -> None:
        """Like ``write``, but raise ``OSError`` on failure. A regular file then has no part of ``data``."""
        # An empty file is not rotated, even if ``data`` alone exceeds the limit.
        is_full = self._size > 0 and self._size + len(data) > self._size_max
        if self._is_regular and is_full:
            with contextlib.suppress(OSError):
                self._rotate()
        written = 0
        try:
            while written < len(data):
                written += os.write(self._descriptor, data[written:])
        except OSError:
            if written and self._is_regular:  # the disk became full within a line
                os.ftruncate(self._descriptor, os.fstat(self._descriptor).st_size - written)
            raise
        self._size += written

    def prepare_existing(self) -> None:
        """Restrict a regular file to its owner, and end a line that a crash has left incomplete."""
        if not self._is_regular:
            return
        with contextlib.suppress(OSError):  # another user owns it
            os.chmod(self._path, 0o600)
        with contextlib.suppress(OSError), open(self._path, "rb") as file:
            file.seek(max(self._size - 1, 0))
            if file.read(1) not in (b"", b"\n"):
                self.write_whole(b"\n")

    def close(self) -> None:
        """Close the file; idempotent."""
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    __del__ = close

    def _open(self) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._descriptor = os.open(self._path, flags, 0o600)
        status = os.fstat(self._descriptor)
        self._size = status.st_size
        # A pipe, or a link such as /dev/stdout, must never be renamed.
        self._is_regular = stat.S_ISREG(status.st_mode) and not self._path.startswith("/dev/std")

    def _rotate(self) -> None:
        """Rename the file to a backup, continue in a new one, and prune the backups. Raises ``OSError``."""
        now = self._now()
        shown = now.astimezone() if self._rotation.localtime else now.astimezone(UTC)
        stem, extension = os.path.splitext(self._path)
        backup = f"{stem}-{shown:%Y-%m-%dT%H-%M-%S}.{shown.microsecond // 1000:03d}{extension}"
        os.rename(self._path, backup)
        old_descriptor = self._descriptor
        try:
            self._open()
        except OSError:  # such as a lack of descriptors; the next attempt needs the file under its name
            os.rename(backup, self._path)
            raise
        os.close(old_descriptor)
        if self._rotation.compress:
            _compress(backup)
        self._prune_backups(now)

    def _prune_backups(self, now: datetime) -> None:
        """Delete backups that exceed the age or count limit."""
        directory, name = os.path.split(self._path)
        stem, extension = os.path.splitext(name)
        backup_name = re.compile(
            re.escape(f"{stem}-") + _TIMESTAMP.pattern + re.escape(extension) + r"(\.gz)?"
        )
        newest_first = sorted(
            (entry for entry in os.listdir(directory or ".") if backup_name.fullmatch(entry)), reverse=True
        )
        rotation = self._rotation
        cutoff = (now - timedelta(days=rotation.maxage)).timestamp()
        for position, entry in enumerate(newest_first):
            path = os.path.join(directory, entry)
            too_old = rotation.maxage and os.stat(path).st_mtime < cutoff
            too_many = rotation.maxbackups and position >= rotation.maxbackups
            if too_old or too_many:
                os.unlink(path)


def _compress(path: str) -> None:
    """Replace a file with ``PATH.gz``, which only its owner can read."""
    import gzip  # lazy, to keep CLI startup fast
    import shutil

    with (
        open(path, "rb") as source,
        open(f"{path}.gz", "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as compressed,
        gzip.open(compressed, "wb") as target,
    ):
        shutil.copyfileobj(source, target)
    os.unlink(path)
