"""Compare a file's page cache with the disk beneath it, by a read with ``O_DIRECT``."""

from __future__ import annotations

import errno
import mmap
import os
from contextlib import ExitStack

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
    if not hasattr(os, "O_DIRECT"):
        raise NotImplementedError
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
            direct = portable.open_file(path, os.O_RDONLY | os.O_DIRECT)
            resources.callback(os.close, direct)
            buffered = portable.open_file(path, os.O_RDONLY)
            resources.callback(os.close, buffered)
        aligned = resources.enter_context(mmap.mmap(-1, length))
        stored = aligned[: os.preadv(direct, [aligned], offset)]
        cached = os.pread(buffered, len(stored), offset)
    if cached == stored:
        return set()
    pages = (slice(start, start + mmap.PAGESIZE) for start in range(0, len(cached), mmap.PAGESIZE))
    return {
        (offset + page.start, cached[page], stored[page]) for page in pages if cached[page] != stored[page]
    }
