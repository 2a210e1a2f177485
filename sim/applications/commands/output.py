"""The standard streams of a command that the test has started."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from typing import Final

from ...host_os.kernel import Description, current_kernel, os_error

_KEPT_BYTES_MAX: Final = 1 << 20  # of each stream; older output is discarded
_LINE_BYTES_MAX: Final = 4096  # a longer line is reported in parts


class Output:
    """The last MiB that a command has written to one stream, across its restarts.

    Args:
        on_line: Called with each complete line, without its line ending.
    """

    def __init__(self, on_line: Callable[[str], None]) -> None:
        self._on_line = on_line
        #: The latest output, at most ``_KEPT_BYTES_MAX`` bytes.
        self._data = bytearray()
        #: The bytes after the last line ending.
        self._partial_line = b""

    @property
    def text(self) -> str:
        """The output, decoded as UTF-8."""
        return self._data.decode(errors="replace")

    def add(self, data: bytes) -> None:
        """Append what the command has written, and pass each line that is now complete to ``on_line``."""
        self._data += data
        # Keep only the newest bytes.
        del self._data[:-_KEPT_BYTES_MAX]
        self._report_lines(data)

    def _report_lines(self, data: bytes) -> None:
        """Pass each line that ``data`` completes to ``on_line``, and keep the rest for the next call."""
        lines = (self._partial_line + data).split(b"\n")
        self._partial_line = lines.pop()
        # Output that never has a line ending must neither pile up nor stay unreported.
        if len(self._partial_line) > _LINE_BYTES_MAX:
            lines.append(self._partial_line)
            self._partial_line = b""
        for line in lines:
            self._on_line(line.decode(errors="replace").rstrip())


class _OutputPipe(Description):
    """Behaves like a pipe whose reader is always ready."""

    file_type = stat.S_IFIFO
    is_command_output = True

    def __init__(self, output: Output) -> None:
        super().__init__()
        self.flags = os.O_WRONLY
        self._output = output

    def read(self, size: int) -> bytes:
        raise os_error(errno.EBADF)

    def write(self, data: bytes) -> int:
        self._output.add(data)
        return len(data)


def is_read_by_test(descriptor: int) -> bool:
    """Return whether a descriptor of the caller leads to an ``Output``, and not to a file or a program."""
    return isinstance(current_kernel().lookup(descriptor), _OutputPipe)


def open_standard_streams(output: Output, errors: Output) -> tuple[int, int, int]:
    """Open three descriptors in the calling process: for standard input, output and error.

    The input is empty. What is written to the other two goes to ``output`` and ``errors``.
    """
    kernel = current_kernel()
    return (
        os.open(os.devnull, os.O_RDONLY),
        kernel.add_descriptor(_OutputPipe(output)),
        kernel.add_descriptor(_OutputPipe(errors)),
    )
