"""``lifespan``: retry the start of a web application during an outage, and end its worker after a failure."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial, wraps
from types import FrameType
from typing import Any, Final, ParamSpec, TypeVar

import trio

from ..rpc.cluster_connector import MISMATCH_LISTENERS
from .web_worker import LOGGER, WebWorker, is_outage

P = ParamSpec("P")
State = TypeVar("State")

_RETRY_SECONDS: Final = 1.0  # Fixed: only the pause between two attempts to start.


def lifespan(function: Callable[P, AsyncIterator[State]]) -> Callable[P, AbstractAsyncContextManager[State]]:
    """Decorate the lifespan function of FastAPI or Starlette, instead of ``asynccontextmanager``.

    If the function raises ``Unavailable`` or ``OutcomeUnknown`` before its ``yield``, it runs again after a
    second, until it succeeds or the process has received SIGINT or SIGTERM. Under hypercorn, and after
    gunicorn's limit of 30 s for a startup, a new worker makes the next attempt.

    The worker logs the cause and stops if any block around the ``yield`` raises an error while the server
    runs, or if a client that the function has opened raises ``ClusterMismatch``. Its supervisor can then
    start a new one. Tercet's own blocks also do that without this decorator. Such a client raises that error
    only after it has found no member of its cluster for its timeout. A restarted worker accepts the cluster
    that it reaches first; a secret for each cluster prevents a wrong one.

    Both need uvicorn, hypercorn, gunicorn, or granian on asyncio. Otherwise, as with ``TestClient``, errors
    propagate. If a test or a script runs uvicorn or hypercorn, as with ``uvicorn.run``, the process gets no
    signal: the server returns. Its start is retried only if it runs in the main thread and handles SIGTERM.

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
        worker = WebWorker.current()
        listeners: list[Callable[[Exception], None]] = [worker.stop]
        MISMATCH_LISTENERS.set(listeners)
        was_cancelled = False
        try:
            async with AsyncExitStack() as stack:
                try:
                    state = await _start(worker, stack, partial(open_blocks, *args, **kwargs))
                except (asyncio.CancelledError, trio.Cancelled) as cancellation:
                    if worker.server is not None:  # gunicorn would serve without the lifespan
                        worker.stop(cancellation)
                    raise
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


async def _start(
    worker: WebWorker, stack: AsyncExitStack, open_blocks: Callable[[], AbstractAsyncContextManager[State]]
) -> State:
    """Enter the blocks, and retry during an outage: uvicorn stops all workers if one fails to start."""
    if worker.server is None or not worker.server.may_retry_start:
        return await stack.enter_async_context(open_blocks())
    sleep = trio.sleep if trio.lowlevel.in_trio_run() else asyncio.sleep
    with _recording_signals() as received:
        while True:
            try:
                return await stack.enter_async_context(open_blocks())
            except Exception as error:
                if not is_outage(error):
                    raise
                if not received:
                    LOGGER.warning("this worker cannot start yet, and retries: %r", error)
                    await sleep(_RETRY_SECONDS)
                if worker.server.is_deaf_at_start:
                    worker.stop(error)  # its successor makes the next attempt
                    raise
                if signal.SIGTERM in received:
                    # End as uvicorn does after a shutdown. The signal may be meant for this worker only.
                    signal.signal(signal.SIGTERM, signal.SIG_DFL)
                    signal.raise_signal(signal.SIGTERM)
                if received:
                    raise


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
