"""A Trio loop in a thread of its own, for callers that may block.

They may be on a Trio loop themselves, as a test under pytest-trio is; ``trio.from_thread`` refuses those.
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
    """A context manager; what still runs on the loop at its end is cancelled."""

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
        """Run ``await function(*args)`` there, and block until it has returned or raised."""
        done: Future[T] = Future()
        self._token.run_sync_soon(self._nursery.start_soon, _carry, done, function, args)
        return done.result()

    def leave(self, function: Callable[[], Awaitable[object]]) -> None:
        """Leave a function running until the loop ends."""
        self._token.run_sync_soon(self._nursery.start_soon, function)


async def _carry(done: Future[T], function: Callable[..., Awaitable[T]], args: tuple[Any, ...]) -> None:
    try:
        done.set_result(await function(*args))
    except Exception as error:
        done.set_exception(error)
    finally:
        done.cancel()  # nothing, unless the loop ends first
