"""Pipes in place of files: a command's argument may be ``-``, a named pipe or a device.

Snapshots and exports are verified, and parts of them are read twice. So their data passes through a
temporary file, and the reader of a pipe gets nothing that has failed the verification.
"""

from __future__ import annotations

import os
import signal
import stat
import sys
from collections.abc import Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    redirect_stdout,
    suppress,
)
from typing import BinaryIO, Final

from ..common.portable import open_pipe_with_reader, write_exclusively
from ..common.user_files import STANDARD_INPUT_PATH
from .part_file import PartFile, PartFileError, StagedFile, is_pipe_or_device, reason

#: The argument that stands for standard input or standard output.
DASH: Final = "-"
_STANDARD_INPUT: Final = 0
_STANDARD_OUTPUT: Final = 1
_COPY_BYTES: Final = 1 << 20


def is_standard_output(path: str) -> bool:
    """Return whether ``path`` is ``-``, or another name of standard output, such as ``/dev/stdout``."""
    try:
        return path == DASH or os.path.samestat(os.stat(path), os.fstat(_STANDARD_OUTPUT))
    except OSError:
        return False


def messages_apart_from(path: str) -> AbstractContextManager[object]:
    """Send prompts and results to standard error during the body, if ``path`` is standard output."""
    return redirect_stdout(sys.stderr) if is_standard_output(path) else nullcontext()


def open_output(path: str) -> StagedFile:
    """Open the destination that a user has named. For a named pipe, wait until it has a reader.

    Raises:
        PartFileError: It cannot be opened, it is a terminal, or another process is writing that file.
    """
    if is_standard_output(path) or is_pipe_or_device(path):
        return _PipeFile(path)
    return PartFile(path)


def write_output(path: str | os.PathLike[str], data: bytes) -> None:
    """Write a page or a trace to the destination that a user has named. Raises ``OSError``.

    If two commands write one file, it ends up with all data of one of them.
    """
    path = os.fspath(path)
    if is_standard_output(path) or is_pipe_or_device(path):
        with _open_stream(path) as stream:
            stream.write(data)
        return
    try:
        write_exclusively(path, data)
    except BlockingIOError:
        # Under ``flock FILE tercet ...``, this wait never ends.
        print(f"waiting for another process to unlock {path}", file=sys.stderr, flush=True)
        write_exclusively(path, data, wait=True)


def _open_stream(path: str) -> BinaryIO:
    """Open standard output, a pipe or a device for writing. Say so if that must wait for a reader."""
    if is_standard_output(path):
        # Opening its name would fail for a socket, and would empty a file to which the shell appends.
        return open(_STANDARD_OUTPUT, "wb", closefd=False)
    if not stat.S_ISFIFO(os.stat(path).st_mode):
        return open(path, "wb")
    descriptor = open_pipe_with_reader(path)
    if descriptor is None:
        print(f"waiting for a reader of the pipe {path}", file=sys.stderr, flush=True)
        return open(path, "wb")
    return open(descriptor, "wb")


class _PipeFile(StagedFile):
    """Collects the data in a temporary file without a name. Only ``finish`` writes to the pipe."""

    def __init__(self, path: str) -> None:
        import tempfile  # lazy: slow to import

        self._path = path
        with ExitStack() as files:
            try:
                self._pipe = files.enter_context(_open_stream(path))
                temporary = files.enter_context(tempfile.TemporaryFile(buffering=0))
            except OSError as problem:
                name = problem.filename or path
                raise PartFileError(f"could not open {name} ({reason(problem)})") from None
            if self._pipe.isatty():
                raise PartFileError(f"{path} is a terminal: redirect the output, or name a file")
            self._files = files.pop_all()
        super().__init__(temporary.fileno(), f"a temporary file in {tempfile.gettempdir()} (TMPDIR)")

    def finish(self) -> None:
        """Write all data to the pipe. Raises ``PartFileError`` if its reader has exited or a disk fails."""
        offset = 0
        while data := self.read(offset, _COPY_BYTES):
            try:
                offset += os.write(self._pipe.fileno(), data)
            except OSError as problem:
                raise PartFileError(f"write {self._path}: {reason(problem)}") from None

    def close(self) -> None:
        self._files.close()


@contextmanager
def as_regular_file(path: str, directory: str | None = None) -> Iterator[str]:
    """Yield ``path``. If it is ``-`` or a pipe, yield the path of a temporary file with all of its data.

    Args:
        directory: Where to create that file. None: the system's default.

    Raises:
        PartFileError: The pipe cannot be read, or the temporary file cannot be written.
    """
    is_standard_input = path in (DASH, STANDARD_INPUT_PATH)
    if not is_standard_input and not (os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode)):
        yield path
        return
    import shutil  # lazy: slow to import
    import tempfile

    with ExitStack() as cleanup:
        try:
            folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix=".tercet-", dir=directory))
            cleanup.enter_context(_deleted_on_signal(folder))
            copy_path = os.path.join(folder, "input")
            source = _STANDARD_INPUT if is_standard_input else path
            with open(source, "rb", closefd=not is_standard_input) as pipe, open(copy_path, "wb") as copy:
                shutil.copyfileobj(pipe, copy)
        except OSError as problem:
            raise PartFileError(f"could not copy {path} to a temporary file: {reason(problem)}") from None
        yield copy_path


@contextmanager
def _deleted_on_signal(folder: str) -> Iterator[None]:
    """Delete ``folder`` if Ctrl-C or SIGTERM ends the process during the body, which runs no ``finally``."""
    import shutil

    def delete_and_exit(number: int, _: object) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    with ExitStack() as handlers:
        for number in (signal.SIGINT, signal.SIGTERM):
            if signal.getsignal(number) is signal.SIG_DFL:
                with suppress(ValueError):  # only the main thread can set a handler
                    signal.signal(number, delete_and_exit)
                    handlers.callback(signal.signal, number, signal.SIG_DFL)
        yield
