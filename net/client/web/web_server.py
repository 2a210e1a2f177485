"""Recognize the web server whose lifespan is running, and find out how to end it.

ASGI tells an application nothing about its server, and gives it no way to stop that. So this module reads the
call stack. The coroutines on it show whether a server runs the lifespan. The plain functions below the event
loop show whether the process belongs to that server, or to a test or a script. Only the server's own process
gets a signal. The names on which this relies are private, so the tests run the real servers.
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
#: Only the command of a server or one of its workers runs these. ``uvicorn.run`` in a script does not count.
_SERVER_PROCESSES: Final = (
    "uvicorn.main:main",
    "uvicorn._subprocess:",
    "gunicorn.arbiter:",
    "granian.server.mp:",
)
_TEST_RUNNERS: Final = frozenset({"_pytest", "unittest"})


class WebServer(NamedTuple):
    """The server of a lifespan."""

    end: Callable[[], object]  # any thread may call it
    #: Only the supervisor hears a request to stop, so the worker must not stay in its startup.
    is_deaf_at_start: bool = False
    #: False: no signal could end the retries, as in the thread of a test.
    may_retry_start: bool = True


def find_server(loop: Any, task_frames: Iterable[FrameType]) -> WebServer | None:
    """Return the server whose lifespan a task runs; None if there is none, or no way to end it.

    Args:
        loop: The running asyncio loop; None on Trio.
        task_frames: Those of the task, which belongs to that loop.
    """
    lifespan = next(filter(_is_lifespan, task_frames), None)
    if lifespan is None:
        return None
    callers = [frame for frame, _ in walk_stack(sys._getframe()) if not frame.f_code.co_flags & CO_COROUTINE]
    packages = set(map(_package_of, callers))
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and packages.isdisjoint(_TEST_RUNNERS):
        if {"hypercorn", "multiprocessing"} <= packages:
            # Its supervisor replaces a worker that exits with 0. After any other end, it exits with 0 itself.
            # Trio would wrap ``SystemExit`` in a group, which ends the process with 1.
            end = partial(os._exit, 0) if loop is None else partial(loop.call_soon_threadsafe, sys.exit, 0)
            return WebServer(end, is_deaf_at_start=True)
        if any(_name_of(frame).startswith(_SERVER_PROCESSES) for frame in callers):
            return WebServer(partial(signal.raise_signal, signal.SIGTERM))  # as a service manager would
    if loop is None:
        return None
    end = partial(loop.call_soon_threadsafe, _end_embedded_server, lifespan.f_locals.get("self"))
    return WebServer(end, may_retry_start=is_main_thread and callable(signal.getsignal(signal.SIGTERM)))


def _end_embedded_server(lifespan: object) -> None:
    """Make the server of a test or a script return, as it does at its limit of requests.

    The loop may run several servers, so this looks for the one that has this lifespan.
    """
    import asyncio  # imported lazily: Trio programs never need it

    for task in asyncio.all_tasks():
        for frame in awaited_frames(task.get_coro()):
            name = _name_of(frame)
            if name == "uvicorn.server:Server.serve":
                server = frame.f_locals["self"]
                if getattr(server, "lifespan", None) is lifespan:
                    server.should_exit = True
            elif name == "hypercorn.asyncio.run:worker_serve" and frame.f_locals.get("lifespan") is lifespan:
                context = frame.f_locals.get("context")  # None during the startup, whose failure it raises
                if context is not None:
                    asyncio.run_coroutine_threadsafe(context.terminate.set(), task.get_loop())


def is_serving(frames: Iterable[FrameType]) -> bool:
    """Return whether these frames of a lifespan wait for the shutdown, so that the server takes requests."""
    return any(_is_lifespan(frame) and frame.f_code.co_name.endswith("receive") for frame in frames)


def awaited_frames(coroutine: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of those that it awaits."""
    while isinstance(coroutine, CoroutineType) and coroutine.cr_frame is not None:
        yield coroutine.cr_frame
        coroutine = coroutine.cr_await


def running_frames(coroutine: object) -> Iterator[FrameType]:
    """Yield the frames of the current task, which runs ``coroutine``.

    Those below may be another task's: a lifespan may start an eager task, call ``trio.run``, or fork.
    """
    outermost = getattr(coroutine, "cr_frame", None)
    for frame, _ in walk_stack(sys._getframe()):
        yield frame
        if frame is outermost:
            return


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _name_of(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"


def _is_lifespan(frame: FrameType) -> bool:
    """Return whether a frame belongs to a server's side of the lifespan protocol."""
    return _package_of(frame) in _SERVERS and "Lifespan" in frame.f_code.co_qualname
