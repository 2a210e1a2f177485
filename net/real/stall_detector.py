"""Log a warning, with the current source line, when the event loop stalls.

A member runs in one thread, so a blocked event loop cannot report its own stall. A second thread schedules a
callback once a second and warns when the loop does not run it.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

from ..world import Probe

__all__ = ["detect_stalls"]

#: Interval between pings of the event loop.
PING_SECONDS: Final = 1.0
#: Warn after this many consecutive missed pings, and again each time the count doubles.
MISSED_PINGS: Final = 3


@contextmanager
def detect_stalls(probe: Probe) -> Iterator[None]:
    """Monitor the current Trio run for the duration of the ``with`` block."""
    done = threading.Event()
    token, member = trio.lowlevel.current_trio_token(), threading.get_ident()

    def warn(seconds: float) -> None:
        frame = sys._current_frames().get(member)
        location = "" if frame is None else f"{frame.f_globals.get('__name__', '')}:{frame.f_lineno}"
        probe.log("warn", f"the event loop has stalled for {seconds:g} s", at=location)

    def watch() -> None:
        while not done.wait(PING_SECONDS):
            alive = threading.Event()
            try:
                token.run_sync_soon(alive.set)
            except trio.RunFinishedError:
                return
            # Count waits, not time: a suspended process misses only one, however long it was stopped.
            missed, due = 0, MISSED_PINGS
            while not alive.wait(PING_SECONDS):
                missed += 1
                if missed == due:
                    warn(missed * PING_SECONDS)
                    due *= 2

    threading.Thread(target=watch, name="standstill", daemon=True).start()
    try:
        yield
    finally:
        done.set()
