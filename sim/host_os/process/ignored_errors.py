"""Fail a test for the exceptions that Python only logs, or keeps for a caller that never asks.

These are the exceptions of asyncio's tasks and callbacks, of the futures of ``concurrent.futures`` and their
callbacks, of the handlers of ``socketserver``, and of finalizers. A real program goes on after them, and may
rely on that under faults. So they count only as ``_fails_test`` says.
"""

from __future__ import annotations

import asyncio
import socketserver
import sys
from concurrent import futures
from contextlib import suppress
from traceback import walk_tb
from typing import Any, Final, NamedTuple

from tercet.net.common.exception_groups import only_leaf

from ...world.host import Process, ProcessDied
from ..kernel import current_kernel, current_process

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "cancel_future", "future_exception", "future_result", "handle_asyncio_error", "handle_server_error",
    "log_callback_error", "report", "report_unretrieved", "set_future_exception",
]  # fmt: skip

#: A peer causes these by closing its connection, which it may do at any time.
_ERRORS_OF_CLOSED_CONNECTIONS: Final = (ConnectionError, EOFError)
#: The attribute that marks a future whose program has asked for its outcome, or has given it up.
_IS_OBSERVED: Final = "_tercet_is_observed"

_real_asyncio_handler = asyncio.BaseEventLoop.default_exception_handler
_real_server_handler = socketserver.BaseServer.handle_error
_real_log_callback_error = futures._base.LOGGER.exception
_real_set_exception = futures.Future.set_exception
_real_exception = futures.Future.exception
_real_cancel = futures.Future.cancel
_real_get_result = vars(futures.Future)["_Future__get_result"]


class _Unretrieved(NamedTuple):
    """An exception that a future of ``process`` holds."""

    process: Process
    error: BaseException


class _FailedFutures(dict["futures.Future[Any]", _Unretrieved]):
    """The futures of a run whose exceptions fail the test, unless their programs retrieve them."""


def _fails_test(process: Process, error: BaseException) -> bool:
    """Return whether an exception that Python ignores is a failure of the test.

    It must have passed through the user's own code. A failed assertion then always counts. Any other error
    counts only before the first fault, and not if it says that a connection was closed.
    """
    kernel = current_kernel()
    leaf = only_leaf(error)
    if not any(kernel.is_own_frame(frame) for frame, _ in walk_tb(leaf.__traceback__)):
        return False
    if isinstance(leaf, AssertionError):
        return True
    if not isinstance(leaf, Exception) or isinstance(leaf, _ERRORS_OF_CLOSED_CONNECTIONS):
        return False
    return not kernel.has_had_fault() and not process.was_killed


def _report_for(process: Process, source: str, error: BaseException) -> None:
    if _fails_test(process, error):
        current_kernel().on_thread_error(f"{source} on {process.host.name}", error)


def report(source: str, error: BaseException | None) -> None:
    """Fail the test if an ignored exception of the calling process counts. None is no exception.

    Args:
        source: What has raised it, such as "a finalizer".
    """
    if error is not None:
        with suppress(ProcessDied):  # the caller belongs to no process
            process = current_process()
            if process.alive:
                _report_for(process, source, error)


def report_unretrieved() -> None:
    """At the end of the test, report the exceptions of tasks and futures that nobody has asked for.

    asyncio logs such an exception only when the task is freed, which a server may never do.
    """
    kernel = current_kernel()
    for thread in list(kernel.threads.values()):
        for task in list(thread.tasks.values()):
            if task.done() and task._log_traceback:  # asyncio clears this flag when the error is retrieved
                _report_for(thread.process, "an asyncio task that nobody has awaited", task._exception)
    for process, error in kernel.singleton(_FailedFutures).values():
        _report_for(process, "a future whose result nobody has asked for", error)


def handle_asyncio_error(loop: asyncio.BaseEventLoop, context: dict[str, Any]) -> None:
    """Stand in for asyncio's default handler. A program that sets its own has handled the error."""
    _real_asyncio_handler(loop, context)
    source = "an asyncio task that nobody has awaited" if "future" in context else "an asyncio callback"
    report(source, context.get("exception"))


def handle_server_error(server: socketserver.BaseServer, request: Any, client_address: Any) -> None:
    """Stand in for the method with which ``socketserver`` and ``http.server`` print a handler's error."""
    _real_server_handler(server, request, client_address)
    report("a request handler", sys.exception())


def log_callback_error(*args: Any, **options: Any) -> None:
    """Stand in for the method with which a future logs the exception of a callback."""
    _real_log_callback_error(*args, stacklevel=3, **options)  # the record names the future, not this module
    report("the callback of a future", sys.exception())


def set_future_exception(future: futures.Future[Any], exception: BaseException | None) -> None:
    """Stand in for a future's ``set_exception``."""
    # Other errors are not kept, because their tracebacks would keep the program's objects alive.
    if exception is not None and _IS_OBSERVED not in vars(future):
        with suppress(ProcessDied):  # the caller belongs to no process
            process = current_process()
            if _fails_test(process, exception):
                current_kernel().singleton(_FailedFutures)[future] = _Unretrieved(process, exception)
    _real_set_exception(future, exception)


def _observe(future: futures.Future[Any]) -> None:
    vars(future)[_IS_OBSERVED] = True
    current_kernel().singleton(_FailedFutures).pop(future, None)


def future_result(future: futures.Future[Any]) -> Any:
    """Stand in for the last step of a future's ``result``, which returns or raises the outcome."""
    _observe(future)
    try:
        return _real_get_result(future)
    finally:
        del future  # the traceback refers to this frame, and the future to the traceback


def future_exception(future: futures.Future[Any], timeout: float | None = None) -> BaseException | None:
    """Stand in for a future's ``exception``."""
    _observe(future)
    return _real_exception(future, timeout)


def cancel_future(future: futures.Future[Any]) -> bool:
    """Stand in for a future's ``cancel``, with which an executor's ``map`` gives up the others."""
    _observe(future)
    return _real_cancel(future)
