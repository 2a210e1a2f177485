"""An ordered, lazy ``map`` over forked processes, for CPU-bound searches with the model checker.

Full simulations do not use it. They need a fixed hash seed and must survive the death of a worker, so they
run in the subprocesses of ``jepsen_like.campaign.pool``.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import get_context, parent_process
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")
_AHEAD = 3  # items queued per process


def _initialize_worker() -> None:
    """Make Ctrl-C kill this worker immediately, and make it exit if its parent is killed."""

    def exit_with_parent() -> None:
        parent = parent_process()
        assert parent is not None
        parent.join()
        os._exit(1)

    signal.signal(signal.SIGINT, signal.SIG_DFL)
    threading.Thread(target=exit_with_parent, daemon=True).start()


def parallel_map(function: Callable[[T], R], items: Iterable[T], jobs: int) -> Generator[R, None, None]:
    """Yield ``function(item)`` for each item in order, computed in ``jobs`` >= 1 processes.

    The processes inherit any planted bug. ``items`` may be infinite. Closing the generator cancels the
    queued items and waits for the running ones. On macOS and Windows, this process computes the items.
    """
    if not _can_fork():
        yield from map(function, items)
        return
    pending: deque[Future[R]] = deque()
    pool = ProcessPoolExecutor(jobs, get_context("fork"), initializer=_initialize_worker)
    try:
        for item in items:
            pending.append(pool.submit(function, item))
            if len(pending) == jobs * _AHEAD:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _can_fork() -> bool:
    """Return whether a forked child may keep running Python. On macOS, system libraries crash in one."""
    return sys.platform != "darwin" and hasattr(os, "fork")
