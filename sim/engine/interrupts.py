"""Make sure that an interrupt ends a simulation.

An *interrupt* is SIGINT or SIGTERM, if its handler raises ``KeyboardInterrupt``. (By default, SIGTERM kills
the process.) Python raises that error at an arbitrary point. In a task, it becomes part of an exception
group, which Hypothesis takes for a failing example. In a finalizer or a callback of the garbage collector,
Python discards it. So a run defers an interrupt, and a search remembers one that arrives between its runs.

Only the main thread is affected.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, NoReturn


class _RememberingHandler:
    """Like ``signal.default_int_handler``, but it knows whether it has been called."""

    def __init__(self) -> None:
        self.was_called = False

    def __call__(self, _: int, __: FrameType | None) -> NoReturn:
        self.was_called = True
        raise KeyboardInterrupt


def _handlers_that_interrupt() -> dict[signal.Signals, Any]:
    """Return the handler of each signal that now raises ``KeyboardInterrupt`` in this thread."""
    if threading.current_thread() is not threading.main_thread():
        return {}
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    return {
        number: handler
        for number, handler in handlers.items()
        if handler is signal.default_int_handler or isinstance(handler, _RememberingHandler)
    }


@contextmanager
def remember_interrupts() -> Iterator[None]:
    """Raise ``KeyboardInterrupt`` at the end of the body if an interrupt has arrived, and was discarded.

    The body can end sooner by calling ``raise_if_interrupted``. These blocks can be nested.
    """
    remembering = _RememberingHandler()
    for number, handler in _handlers_that_interrupt().items():
        if handler is signal.default_int_handler:
            signal.signal(number, remembering)
    try:
        yield
    except KeyboardInterrupt:
        raise
    except BaseException:
        raise_if_interrupted()
        raise
    else:
        raise_if_interrupted()
    finally:
        for number, handler in _handlers_that_interrupt().items():
            if handler is remembering:  # a fixture may have set its own
                signal.signal(number, signal.default_int_handler)


def raise_if_interrupted() -> None:
    """Raise ``KeyboardInterrupt`` if an interrupt has arrived in an enclosing ``remember_interrupts``."""
    for handler in _handlers_that_interrupt().values():
        if isinstance(handler, _RememberingHandler) and handler.was_called:
            raise KeyboardInterrupt


@contextmanager
def defer_interrupt(on_interrupt: Callable[[], None]) -> Iterator[None]:
    """Call ``on_interrupt`` on the first interrupt in the body, and raise ``KeyboardInterrupt`` at its end.

    That error replaces whatever the body raises. A second interrupt raises immediately, in case the run is
    stuck.
    """
    interrupted = False
    deferred = _handlers_that_interrupt()

    def interrupt(number: int, _: FrameType | None) -> None:
        nonlocal interrupted
        if interrupted:
            raise KeyboardInterrupt
        interrupted = True
        handler = deferred[signal.Signals(number)]
        if isinstance(handler, _RememberingHandler):
            handler.was_called = True
        on_interrupt()

    for number in deferred:
        signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in deferred.items():
            signal.signal(number, handler)
        if interrupted:
            raise KeyboardInterrupt from None
