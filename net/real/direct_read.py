"""Compare a file's page cache with the disk beneath it, by a read with ``O_DIRECT``."""

from __future__ import annotations

import errno
import mmap
from contextlib import ExitStack
from io import FileIO

from ..common import portable
from ..common.descriptors import delaying_forks


def find_differing_page(path: str, offset: int, length: int) -> int | None:
    """Return the offset of the first page in a range that differs on the disk, or None. This blocks.

    Args:
        offset, length: In bytes; multiples of the page size. The range may exceed the file.

    Raises:
        NotImplementedError: The platform or the file system cannot bypass its cache.
        OSError: The file cannot be read.
    """
    try:
        differences = _differences(path, offset, length)
        # A write between the two reads of a page causes a difference too, but not the same one twice.
        if differences:
            differences &= _differences(path, offset, length)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOTSUP):
            raise NotImplementedError from error
        raise
    return min((page_offset for page_offset, _, _ in differences), default=None)


def _differences(path: str, offset: int, length: int) -> set[tuple[int, bytes, bytes]]:
    """Return the offset, the cached content and the stored content of each page that differs."""
    with ExitStack() as resources:
        with delaying_forks():
            direct = resources.enter_context(FileIO(portable.open_past_cache(path)))
            buffered = resources.enter_context(FileIO(path))
        stored = _read_aligned(direct, offset, length)
        buffered.seek(offset)
        cached = buffered.read(len(stored))
    if cached == stored:
        return set()
    pages = (slice(start, start + mmap.PAGESIZE) for start in range(0, len(cached), mmap.PAGESIZE))
    return {
        (offset + page.start, cached[page], stored[page]) for page in pages if cached[page] != stored[page]
    }


def _read_aligned(file: FileIO, offset: int, length: int) -> bytes:
    with mmap.mmap(-1, length) as buffer:  # unlike other buffers, it starts at a page boundary
        file.seek(offset)
        return buffer[: file.readinto(buffer)]
