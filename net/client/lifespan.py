"""``lifespan``: end a web server's worker when its client or member has failed for good.

ASGI gives an application no way to stop its server, and uvicorn keeps serving after its lifespan has raised.
So the worker sends itself the signal with which a service manager would stop it.
"""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import wraps
from typing import Final, ParamSpec, TypeVar

from .rpc.cluster_connector import MISMATCH_LISTENERS

P = ParamSpec("P")
State = TypeVar("State")

_LOGGER: Final = logging.getLogger("tercet.lifespan")


def lifespan(function: Callable[P, AsyncIterator[State]]) -> Callable[P, AbstractAsyncContextManager[State]]:
    """Decorate the lifespan function of FastAPI or Starlette, instead of ``asynccontextmanager``.

    The process logs the cause and sends itself SIGTERM if a block around the ``yield`` raises an error while
    the server runs, or if a client that the function has opened raises ``ClusterMismatch``. The server then
    shuts down as usual, and its supervisor can start a new worker. An outage has no such effect.

    Outside the main thread, as with ``TestClient``, the failure is only logged.

    Example::

        @tercet.lifespan
        async def lifespan(app):
            async with tercet.connect() as db:
                yield {"db": db}
    """
    open_blocks = asynccontextmanager(function)

    @asynccontextmanager
    @wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[State]:
        """Enter the function's blocks, and stop the worker if one of them ends the lifespan."""
        worker = _Worker()
        listeners = [worker.stop]
        MISMATCH_LISTENERS.set(listeners)
        was_cancelled = False
        try:
            async with open_blocks(*args, **kwargs) as state:
                listeners.clear()  # a client that a task opens later may belong to another cluster
                try:
                    yield state
                except BaseException as error:
                    # A lost block cancels its body. A test that enters the lifespan raises other errors.
                    was_cancelled = not isinstance(error, Exception)
                    raise
        except Exception as error:
            if was_cancelled:
                worker.stop(error)
            raise
        finally:
            listeners.clear()

    return run


class _Worker:
    """The process that runs a lifespan in the current thread."""

    def __init__(self) -> None:
        self._owns_process = threading.current_thread() is threading.main_thread()
        self._has_stopped = False

    def stop(self, cause: Exception) -> None:
        """Request the end of the process, once. The client's thread may call this."""
        if self._has_stopped:
            return
        self._has_stopped = True
        _LOGGER.error("this worker must stop: %s", cause, exc_info=cause)
        if self._owns_process:
            signal.raise_signal(signal.SIGTERM)
