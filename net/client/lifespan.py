"""``lifespan``: end a web server's worker when its client or member has failed for good.

ASGI gives an application no way to stop its server, and uvicorn keeps serving after its lifespan has raised.
So the worker sends itself the signal with which a service manager would stop it.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial, wraps
from types import FrameType
from typing import Any, Final, ParamSpec, TypeVar

import trio

from tercet.core.errors import OutcomeUnknown, Unavailable

from .rpc.cluster_connector import MISMATCH_LISTENERS

P = ParamSpec("P")
State = TypeVar("State")

_LOGGER: Final = logging.getLogger("tercet.lifespan")
_RETRY_SECONDS: Final = 1.0  # Fixed: only the pause between two attempts to start.


def lifespan(function: Callable[P, AsyncIterator[State]]) -> Callable[P, AbstractAsyncContextManager[State]]:
    """Decorate the lifespan function of FastAPI or Starlette, instead of ``asynccontextmanager``.

    The process logs the cause and sends itself SIGTERM if a block around the ``yield`` raises an error while
    the server runs, or if a client that the function has opened raises ``ClusterMismatch``. The server then
    shuts down as usual, and its supervisor can start a new worker. Such a client raises that error only
    after it has found no member of its cluster for its timeout. A restarted worker accepts the cluster that
    it reaches first; a secret for each cluster prevents a wrong one.

    If the function raises ``Unavailable`` or ``OutcomeUnknown`` before its ``yield``, it runs again after a
    second, until it succeeds or the process has received SIGINT or SIGTERM.

    Both need a server that handles SIGTERM, in the main thread. Otherwise, as in a test, errors propagate.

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
            async with AsyncExitStack() as stack:
                state = await worker.start(stack, partial(open_blocks, *args, **kwargs))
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
        is_main_thread = threading.current_thread() is threading.main_thread()
        self._has_server = is_main_thread and callable(signal.getsignal(signal.SIGTERM))
        self._has_stopped = False

    async def start(
        self, stack: AsyncExitStack, open_blocks: Callable[[], AbstractAsyncContextManager[State]]
    ) -> State:
        """Enter the blocks, and retry during an outage: uvicorn stops all workers if one fails to start."""
        if not self._has_server:
            return await stack.enter_async_context(open_blocks())
        sleep = trio.sleep if trio.lowlevel.in_trio_run() else asyncio.sleep
        with _recording_signals() as received:
            while True:
                try:
                    return await stack.enter_async_context(open_blocks())
                except Exception as error:
                    _, other_errors = ExceptionGroup("", [error]).split((Unavailable, OutcomeUnknown))
                    if other_errors is not None:
                        raise
                    if not received:
                        _LOGGER.warning("this worker cannot start yet, and retries: %r", error)
                        await sleep(_RETRY_SECONDS)
                    if signal.SIGTERM in received:
                        # End as uvicorn does after a shutdown. The signal may be meant for this worker only.
                        signal.signal(signal.SIGTERM, signal.SIG_DFL)
                        signal.raise_signal(signal.SIGTERM)
                    if received:
                        raise

    def stop(self, cause: Exception) -> None:
        """Request the end of the process, once. The client's thread may call this."""
        if self._has_stopped:
            return
        self._has_stopped = True
        _LOGGER.error("this worker must stop: %s", cause, exc_info=cause)
        if self._has_server:
            signal.raise_signal(signal.SIGTERM)


@contextmanager
def _recording_signals() -> Iterator[list[int]]:
    """Yield the stop signals that arrive during the body. A server acts on them only after its startup."""
    received: list[int] = []
    handlers: dict[int, Any] = {
        number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)
    }

    def record(number: int, frame: FrameType | None) -> None:
        received.append(number)
        handlers[number](number, frame)

    for number, handler in handlers.items():
        if callable(handler):
            signal.signal(number, record)
    try:
        yield received
    finally:
        for number, handler in handlers.items():
            if signal.getsignal(number) is record:  # the body may have installed its own
                signal.signal(number, handler)
