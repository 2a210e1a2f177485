"""Recognize the web server whose lifespan is running, and find out how to end it.

ASGI tells an application nothing about its server, and gives it no way to stop that. So this module reads the
call stack. The coroutines on it show whether a server runs the lifespan. The plain functions below the event
loop show whether the process belongs to that server, or to a test or a script.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from inspect import CO_COROUTINE
from traceback import walk_stack
from types import CoroutineType, FrameType
from typing import Any, Final, NamedTuple

_SERVERS: Final = frozenset({"granian", "gunicorn", "hypercorn", "uvicorn"})
_TEST_RUNNERS: Final = frozenset({"_pytest", "unittest"})


class WebServer(NamedTuple):
    """The server of a lifespan."""

    end: Callable[[], object]  # any thread may call it
    #: Only the supervisor hears a request to stop, so the worker must not stay in its startup.
    is_deaf_at_start: bool = False


def find_server(loop: Any) -> WebServer | None:
    """Return the server whose lifespan has called this; None if there is none, or no way to end it.

    Args:
        loop: The running asyncio loop; None on Trio.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    frames = [frame for frame, _ in walk_stack(sys._getframe())]
    if not any(map(_is_lifespan, frames)):
        return None
    callers = {_package_of(frame) for frame in frames if not frame.f_code.co_flags & CO_COROUTINE}
    if callers.isdisjoint(_SERVERS) or not callers.isdisjoint(_TEST_RUNNERS):
        return _embedded_server(loop)
    if {"hypercorn", "multiprocessing"} <= callers:
        # Its supervisor replaces a worker that exits with 0. After any other end, it exits with 0 itself.
        # Trio would wrap ``SystemExit`` in a group, which ends the process with 1.
        end = partial(os._exit, 0) if loop is None else partial(loop.call_soon_threadsafe, sys.exit, 0)
        return WebServer(end, is_deaf_at_start=True)
    return WebServer(partial(signal.raise_signal, signal.SIGTERM))  # as a service manager would stop it


def _embedded_server(loop: Any) -> WebServer | None:
    """Find the server of a test or a script by its signal handler. Its end leaves the process running."""
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    if hasattr(server, "should_exit"):  # uvicorn's handler would raise the signal after the shutdown
        return WebServer(partial(setattr, server, "should_exit", True))
    handle = getattr(loop, "_signal_handlers", {}).get(signal.SIGTERM)  # asyncio has no public way to read it
    if handle is not None and getattr(handle._callback, "__module__", "").startswith("hypercorn."):
        return WebServer(partial(loop.call_soon_threadsafe, handle._callback))
    return None


def is_serving(frames: Iterable[FrameType]) -> bool:
    """Return whether these frames of a lifespan wait for the shutdown, so that the server takes requests."""
    return any(_is_lifespan(frame) and frame.f_code.co_name.endswith("receive") for frame in frames)


def awaited_frames(coroutine: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of those that it awaits."""
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine.cr_frame
        coroutine = coroutine.cr_await


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_lifespan(frame: FrameType) -> bool:
    """Return whether a frame belongs to a server's side of the lifespan protocol."""
    return _package_of(frame) in _SERVERS and frame.f_code.co_qualname.startswith("Lifespan")
