"""Ctrl-C in a simulated run.

Python raises an interrupt wherever it is. Half-way into one of Trio's scopes that becomes another error, and
a finaliser swallows it, and all goes on. So a run is asked to end where nothing is half done.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

__all__ = ["asking_to_end"]


@contextmanager
def asking_to_end(ask: Callable[[], None]) -> Iterator[None]:
    """Call ``ask`` at the first interrupt inside; the next one is raised at once, lest something is stuck.

    Raises ``KeyboardInterrupt`` at the end if the body has ended in spite of it. Nothing changes in threads
    other than the main one, and where somebody else waits for the signal.
    """
    usual = signal.default_int_handler
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGINT) != usual:
        yield
        return
    asked = False

    def interrupt(_: int, __: FrameType | None) -> None:
        nonlocal asked
        if asked:
            raise KeyboardInterrupt
        asked = True
        ask()

    signal.signal(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, usual)
    if asked:
        raise KeyboardInterrupt
