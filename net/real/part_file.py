"""Write a file that appears only once it is complete and durable."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from contextlib import suppress

from ..common import portable


class PartFileError(OSError):
    """A failed operation on a ``PartFile``, with etcdctl's message."""


def reason(problem: OSError) -> str:
    """Return an OS error's message in Go's style."""
    return (problem.strerror or str(problem)).lower()


def is_pipe_or_device(path: str) -> bool:
    """Return whether ``path`` leads to something that is neither a regular file nor a directory."""
    return os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))


class StagedFile(ABC):
    """Data that reaches its destination only in ``finish``. Call ``close`` in any case."""

    def __init__(self, descriptor: int, part: str) -> None:
        self._descriptor = descriptor
        #: Where the data is until then, for messages.
        self.part = part

    def read(self, offset: int, length: int) -> bytes:
        """Read what was written; no ``write`` may follow. Raises ``PartFileError`` on a disk error."""
        try:
            return portable.read_at(self._descriptor, length, offset)
        except OSError as problem:
            raise PartFileError(f"read {self.part}: {reason(problem)}") from None

    def write(self, data: bytes) -> None:
        """Append data. Raises ``PartFileError`` on a disk error."""
        view = memoryview(data)
        try:
            while view:
                view = view[os.write(self._descriptor, view) :]
        except OSError as problem:
            raise PartFileError(f"write {self.part}: {reason(problem)}") from None

    @abstractmethod
    def finish(self) -> None:
        """Deliver the data. Raises ``PartFileError``."""

    @abstractmethod
    def close(self) -> None:
        """Close the file, and discard the data if it was not delivered."""


class PartFile(StagedFile):
    """A file that is written as ``PATH.part`` and renamed once complete.

    It is locked until then. Otherwise a second command for the same path could truncate it, and the first one
    would replace an earlier file with the remains. If the path is a symbolic link, its target is written.

    Raises:
        PartFileError: The file cannot be created, another process is writing it, or it is a pipe or a device.
    """

    def __init__(self, path: str) -> None:
        """Open and lock ``PATH.part``. An existing file at ``path`` stays until ``finish``."""
        if is_pipe_or_device(path):
            raise PartFileError(f"{path} is a pipe or a device: name a regular file")
        self._path = _target_of(path)
        self._is_renamed = False
        part = self._path + ".part"
        try:
            super().__init__(portable.open_exclusively(part), part)
        except BlockingIOError:
            raise PartFileError(
                f"another process is writing {part}; wait for it, or choose another name"
            ) from None
        except OSError as problem:
            raise PartFileError(f"could not open {part} (open {part}: {reason(problem)})") from None

    def finish(self) -> None:
        """Sync the file and durably rename it to its final name. Raises ``PartFileError`` on a disk error."""
        try:
            portable.sync_file(self._descriptor)
            self._close_on_windows()
            os.replace(self.part, self._path)
            self._is_renamed = True
        except OSError as problem:
            # Go reports a directory at the new name as an existing file.
            why = "file exists" if isinstance(problem, IsADirectoryError) else reason(problem)
            both = f"{self.part} {self._path}"
            raise PartFileError(
                f"could not rename {self.part} to {self._path} (rename {both}: {why})"
            ) from None
        try:
            portable.sync_name(self._path)
        except OSError as problem:
            raise PartFileError(f"sync the directory of {self._path}: {reason(problem)}") from None

    def close(self) -> None:
        """Close the file, and delete it if it is unfinished."""
        self._close_on_windows()
        if not self._is_renamed and os.path.exists(self.part):
            os.unlink(self.part)
        self._close_descriptor()

    def _close_on_windows(self) -> None:
        """Windows cannot rename or delete an open file. Elsewhere, the lock must outlast the name."""
        if not portable.CAN_RENAME_OPEN_FILES:
            self._close_descriptor()

    def _close_descriptor(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


def _target_of(path: str) -> str:
    """Return the file that a symbolic link names, which need not exist; or else ``path``."""
    if not os.path.islink(path):
        return path
    try:
        # Unlike ``realpath``, the kernel rejects a loop, and another user's link in a directory such as /tmp.
        with suppress(FileNotFoundError):
            os.stat(path)
    except OSError as problem:
        raise PartFileError(f"could not follow the link {path} ({reason(problem)})") from None
    return os.path.realpath(path)
