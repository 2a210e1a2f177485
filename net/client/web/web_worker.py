"""End a web server's worker when its lifespan has failed, so that it does not keep responding with 500.

uvicorn and hypercorn keep serving after a lifespan has raised. gunicorn also serves without one whose startup
it has cancelled after 30 s. On Trio, hypercorn would stop all workers, and exit with 0.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, Final

import trio

from tercet.core.errors import OutcomeUnknown, Unavailable

from ...common.user_errors import exc_info_of, last_line_of
from ..rpc.cluster_connector import MISMATCH_LISTENERS
from .web_server import WebServer, awaited_frames, find_server, is_serving, running_frames

if TYPE_CHECKING:
    import asyncio

LOGGER: Final = logging.getLogger("tercet.lifespan")
_CURRENT: Final[ContextVar[WebWorker | None]] = ContextVar("web_worker", default=None)
#: Limits the search for a cancellation, because causes may form a cycle.
_CAUSES_MAX: Final = 100


def is_outage(error: BaseException) -> bool:
    """Return whether an error, or each one in a group, may end when the cluster is available again."""
    _, other_errors = BaseExceptionGroup("", [error]).split((Unavailable, OutcomeUnknown))
    return other_errors is None


class WebWorker:
    """The process, as seen from a task that may run a lifespan.

    Attributes:
        server: None: the task runs no lifespan of a server that can be ended.
    """

    def __init__(self, server: WebServer | None, task: Any) -> None:
        self.server = server
        self._task = task
        self._has_stopped = False
        self._error: BaseException | None = None  # with which the task has last closed a client
        self._was_serving = False  # only on Trio

    @classmethod
    def current(cls) -> WebWorker:
        """Return the worker of the current task, on Trio or asyncio."""
        task: Any
        if trio.lowlevel.in_trio_run():
            task = trio.lowlevel.current_task()
            coroutine = task.coro
            loop = None
        else:
            import asyncio  # imported lazily: Trio programs never need it

            task = asyncio.current_task()
            coroutine = task.get_coro()
            loop = asyncio.get_running_loop()
        worker = _CURRENT.get()
        if worker is None or worker._task is not task:
            server = find_server(loop, running_frames(coroutine))
            if server is None:
                return cls(None, None)  # an open client must not keep an ordinary task alive
            worker = cls(server, task)
            _CURRENT.set(worker)
            if loop is None:
                trio.lowlevel.add_instrument(_OnServing(task, worker._on_serving))
                trio.lowlevel.add_instrument(_OnExit(task, worker._on_task_exited))
        return worker

    def stop(self, cause: BaseException | None) -> None:
        """Log the cause, and request the end of the server, once. The client's thread may call this."""
        if self._has_stopped:
            return
        self._has_stopped = True
        if isinstance(cause, Exception):
            LOGGER.error("this worker must stop: %s", last_line_of(cause), exc_info=exc_info_of(cause))
        else:
            LOGGER.error("this worker must stop: its lifespan was cancelled")
        if self.server is not None:
            self.server.end()

    @contextmanager
    def stopping_on_mismatch(self) -> Iterator[None]:
        """Let a client that the body opens for a lifespan stop the worker at a ``ClusterMismatch``."""
        if self.server is None:
            yield
            return
        token = MISMATCH_LISTENERS.set([self.stop])
        try:
            yield
        finally:
            MISMATCH_LISTENERS.reset(token)

    # On Trio, clients and members report to the following method. A Trio error does not show what it has
    # interrupted, so instruments follow the task.

    @contextmanager
    def noting_error(self, body_error: BaseException | None = None) -> Iterator[None]:
        """Note the error with which a client or member fails to start, or ends after ``body_error``."""
        error = body_error
        try:
            yield
        except BaseException as own_error:
            error = own_error
            raise
        finally:
            if self.server is not None and isinstance(error, Exception):
                self._error = error

    def _on_serving(self) -> None:
        self._was_serving = True
        self._error = None  # the application has handled it

    def _on_task_exited(self) -> None:
        # A new worker would repeat any other error of the startup.
        if self._error is not None and (self._was_serving or is_outage(self._error)):
            self.stop(self._error)

    # On asyncio, the bridge reports to the following methods. The worker stops once the task has cleaned up.

    @classmethod
    def on_block_lost(cls, owner: asyncio.Task[Any], context: Context) -> None:
        """Note that a lost block is about to cancel ``owner``. During its startup, that may still recover.

        Args:
            context: The one in which ``owner`` has entered the block.
        """
        frames = list(awaited_frames(owner.get_coro()))
        if not is_serving(frames):
            return
        worker = context.get(_CURRENT)
        if worker is None or worker._task is not owner:  # a script has opened the client before its server
            worker = cls(find_server(owner.get_loop(), frames), owner)
        worker._stop_after_task()

    def on_client_closed(self, error: BaseException | None) -> None:
        """Note the error with which a client or member has ended, or has failed to start."""
        if self.server is None or error is None:
            return
        self._error = error
        was_serving = _has_interrupted_serving(error)
        if was_serving and isinstance(error, Exception):  # as when a task group's child has failed
            self._stop_after_task()
        elif not was_serving and (is_outage(error) or not isinstance(error, Exception)):
            self._task.remove_done_callback(self._stop_if_start_has_failed)  # that of the previous attempt
            self._task.add_done_callback(self._stop_if_start_has_failed)

    def _stop_after_task(self) -> None:
        self._task.add_done_callback(lambda _: self.stop(self._error))

    def _stop_if_start_has_failed(self, task: asyncio.Task[Any]) -> None:
        # The task returns if the application has handled the error, or if the server exits with an error.
        if task.cancelled() or task.exception() is not None:
            self.stop(self._error)


@dataclass(eq=False)
class _OnServing(trio.abc.Instrument):
    """Calls a function once the task of a lifespan waits for the shutdown."""

    task: trio.lowlevel.Task
    function: Callable[[], None]

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is self.task and is_serving(awaited_frames(task.coro)):
            trio.lowlevel.remove_instrument(self)
            self.function()


@dataclass(eq=False)
class _OnExit(trio.abc.Instrument):
    """Calls a function when a task has ended, before its nursery passes its error on."""

    task: trio.lowlevel.Task
    function: Callable[[], None]

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        if task is self.task:
            trio.lowlevel.remove_instrument(self)
            self.function()


def _has_interrupted_serving(error: BaseException | None) -> bool:
    """Return whether an error, or one that it has replaced, has ended a lifespan's wait for the shutdown."""
    for _ in range(_CAUSES_MAX):
        if error is None:
            break
        if is_serving(frame for frame, _ in walk_tb(error.__traceback__)):
            return True
        error = error.__context__
    return False
