"""Deferred Ctrl-C handling for simulated runs.

Python raises ``KeyboardInterrupt`` at an arbitrary point. While Trio is entering a scope it turns into a
different error, and in a finalizer it is lost. The interrupt is therefore deferred to a safe point.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

__all__ = ["defer_interrupt"]


@contextmanager
def defer_interrupt(on_interrupt: Callable[[], None]) -> Iterator[None]:
    """Call ``on_interrupt`` on the first SIGINT in the body. A second one raises immediately, in case the
    run is stuck.

    If the body still exits normally, raise ``KeyboardInterrupt`` afterward. This has no effect outside the
    main thread or if a custom SIGINT handler is installed.
    """
    default_handler = signal.default_int_handler
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGINT) != default_handler
    ):
        yield
        return
    interrupted = False

    def interrupt(_: int, __: FrameType | None) -> None:
        nonlocal interrupted
        if interrupted:
            raise KeyboardInterrupt
        interrupted = True
        on_interrupt()

    signal.signal(signal.SIGINT, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, default_handler)
    if interrupted:
        raise KeyboardInterrupt
