"""Measure the memory that a test's own calls allocate and keep.

The totals of ``tracemalloc`` are process-wide: they include the buffer of any other thread that happens to
read from a pipe. So only blocks that were allocated below a frame of the test's file count here.
"""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def held_bytes(test_file: str, depth: int = 100) -> Iterator[Callable[[], int]]:
    """Yield a function that returns the bytes that calls from ``test_file`` have allocated and not freed.

    An allocation counts only within ``depth`` frames of ``test_file``. A smaller depth makes the body faster.
    """

    def measure() -> int:
        statistics = tracemalloc.take_snapshot().statistics("traceback")
        return sum(group.size for group in statistics if is_own(group.traceback))

    def is_own(traceback: tracemalloc.Traceback) -> bool:
        files = {frame.filename for frame in traceback}
        return test_file in files and __file__ not in files

    gc.collect()  # otherwise the finalizers of an earlier test's objects could run below the test's frames
    tracemalloc.start(depth)
    try:
        yield measure
    finally:
        tracemalloc.stop()
