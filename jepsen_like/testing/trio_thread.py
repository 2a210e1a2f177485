"""A Trio loop in a separate thread, for blocking callers.

The caller may itself run on Trio, for example under pytest-trio, where ``trio.from_thread`` cannot be used.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from types import TracebackType
from typing import Any, TypeVar

import trio

__all__ = ["TrioThread"]

T = TypeVar("T")


class TrioThread:
    """A context manager that runs the loop. Tasks that are still running at exit are cancelled."""

    def __enter__(self) -> TrioThread:
        ready: Future[None] = Future()
        self._thread = threading.Thread(target=trio.run, args=(self._main, ready), name="tercet", daemon=True)
        self._thread.start()
        ready.result()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()

    async def _main(self, ready: Future[None]) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as self._nursery:
            ready.set_result(None)
            await trio.sleep_forever()

    def call(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run ``await function(*args)`` on the loop, and block until it returns or raises."""
        done: Future[T] = Future()
        self._token.run_sync_soon(self._nursery.start_soon, _run_into_future, done, function, args)
        return done.result()

    def start_soon(self, function: Callable[[], Awaitable[object]]) -> None:
        """Start a background task that runs until the loop ends."""
        self._token.run_sync_soon(self._nursery.start_soon, function)


async def _run_into_future(
    done: Future[T], function: Callable[..., Awaitable[T]], args: tuple[Any, ...]
) -> None:
    try:
        done.set_result(await function(*args))
    except Exception as error:
        done.set_exception(error)
    finally:
        done.cancel()  # has an effect only if the task was cancelled
