"""Open a file that a user has saved: the one place that handles compression and encodings.

Text is UTF-8, with or without a byte order mark. Compression is recognized by the content, not by the name.
Other encodings and archives are never converted. Their first bytes only serve to name them in the error.
"""

from __future__ import annotations

import io
import zlib
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from os import PathLike, fspath
from typing import BinaryIO, Final, TextIO

#: The limit of ``read_content`` for a compressed file.
CONTENT_BYTES_MAX: Final = 1 << 30
#: ``unreadable_form`` needs this much of a file.
START_BYTES: Final = 512
COMPRESSION_SUFFIXES: Final = (".gz", ".bz2", ".xz")
STANDARD_INPUT_PATH: Final = "/dev/stdin"

_ENCODING: Final = "utf-8-sig"
_NOT_UTF_8: Final = "is not UTF-8 text: save it in that encoding"
_IN_UTF_16: Final = f"the file is in UTF-16, as PowerShell's > writes it, and {_NOT_UTF_8}"
#: Python can be built without some of these modules, so each is imported when it is needed.
_MODULES_BY_COMPRESSION: Final = {"gzip": "gzip", "bzip2": "bz2", "xz": "lzma"}
_COMPRESSIONS_BY_MAGIC: Final = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\3\4": "zip",
    b"\x04\x22\x4d\x18": "lz4",
}
_TAR_MAGIC_OFFSET: Final = 257


class UnusableFile(ValueError):
    """A file's form keeps it from being read. The message has the cause, and the caller adds the path."""


def unreadable_form(start: bytes) -> str:
    """Return why a file with these first bytes is no input as it is, with the remedy; or ""."""
    compression = _compression(start)
    if compression:
        return f"the file is compressed with {compression}: decompress it first"
    if start.startswith((b"ustar\0", b"ustar  \0"), _TAR_MAGIC_OFFSET):
        return "the file is a tar archive: extract it first"
    return _IN_UTF_16 if is_utf_16(start) else ""


def is_utf_16(start: bytes) -> bool:
    """Return whether a file with these first bytes has the byte order mark of UTF-16."""
    return start.startswith((BOM_UTF16_LE, BOM_UTF16_BE))


def _compression(start: bytes) -> str:
    return next((name for magic, name in _COMPRESSIONS_BY_MAGIC.items() if start.startswith(magic)), "")


def _reject_archive(start: bytes) -> None:
    problem = unreadable_form(start)
    if problem and not is_utf_16(start):
        raise UnusableFile(problem)


@contextmanager
def _open_content(path: str | PathLike[str]) -> Iterator[BinaryIO]:
    """Yield a file or a pipe, decompressed while it is read. Raises as ``open_text`` does."""
    # Opening the name of standard input fails for a socket, and for the pipe of another user.
    is_standard_input = fspath(path) == STANDARD_INPUT_PATH
    with open(0 if is_standard_input else path, "rb", closefd=not is_standard_input) as file:
        start = file.peek(START_BYTES)
        compression = _compression(start)
        if compression not in _MODULES_BY_COMPRESSION:
            _reject_archive(start)
            yield file
            return
        try:
            module = import_module(_MODULES_BY_COMPRESSION[compression])
        except ImportError:
            raise UnusableFile(unreadable_form(start)) from None
        try:
            with module.open(file) as content:
                _reject_archive(content.peek(START_BYTES))
                yield content
        except (EOFError, OSError, zlib.error, getattr(module, "LZMAError", OSError)) as problem:
            raise UnusableFile(f"cannot decompress the file with {compression}: {problem}") from None


@contextmanager
def open_text(path: str | PathLike[str]) -> Iterator[TextIO]:
    """Yield the text of a file, which may be compressed with gzip, bzip2 or xz. Every line ends with LF.

    It holds only as much in memory as the caller reads in one call.

    Raises:
        OSError: The file cannot be read.
        UnusableFile: It is an archive or not UTF-8, or its compression is damaged. This may follow any read.
    """
    with _open_content(path) as content, io.TextIOWrapper(content, _ENCODING) as text:
        try:
            yield text
        except UnicodeDecodeError as problem:
            cause = _IN_UTF_16 if is_utf_16(problem.object) else f"the file {_NOT_UTF_8}"
            raise UnusableFile(cause) from None


def read_content(path: str | PathLike[str]) -> bytes:
    """Return the bytes of a file, which may be compressed with gzip, bzip2 or xz.

    Raises:
        OSError: The file cannot be read.
        UnusableFile: It is an archive, its compression is damaged, or it expands beyond 1 GiB.
    """
    with _open_content(path) as content:
        if isinstance(content, io.BufferedReader):  # it is not compressed
            return content.read()
        data = content.read(CONTENT_BYTES_MAX + 1)
    if len(data) > CONTENT_BYTES_MAX:
        raise UnusableFile(f"the content exceeds {CONTENT_BYTES_MAX:,} bytes: decompress the file first")
    return data


def read_text(path: str | PathLike[str]) -> str:
    """Like ``read_content``, but return text as ``open_text`` does. The error names a non-UTF-8 line."""
    try:
        return io.TextIOWrapper(io.BytesIO(read_content(path)), _ENCODING).read()
    except UnicodeDecodeError as problem:
        line = problem.object.count(b"\n", 0, problem.start) + 1
        cause = _IN_UTF_16 if is_utf_16(problem.object) else f"line {line}: this {_NOT_UTF_8}"
        raise UnusableFile(cause) from None


def read_source(path: str | PathLike[str]) -> bytes:
    """Return a Python file, whose encoding is left to Python. Raises ``OSError`` or ``UnusableFile``."""
    with open(path, "rb") as file:
        source = file.read()
    problem = unreadable_form(source)
    if problem:
        raise UnusableFile(problem)
    return source
