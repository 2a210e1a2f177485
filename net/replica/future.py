"""Wait in a task for the result of a callback, such as that of a proposal or a ReadIndex round."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

import trio

from tercet.core.command import ApplyResult
from tercet.core.rpc_errors import RpcError

T = TypeVar("T")


class Future(Generic[T]):
    """One result or error. ``set`` is the callback."""

    __slots__ = ("_finished", "_outcome")

    _outcome: T | RpcError

    def __init__(self) -> None:
        self._finished = trio.Event()

    def set(self, outcome: T | RpcError) -> None:
        """Store the outcome and wake the waiting tasks, if there are any."""
        self._outcome = outcome
        self._finished.set()

    async def wait(self) -> T:
        """Return the result, or raise the error. This is a checkpoint only if there is no outcome yet."""
        if not self._finished.is_set():
            await self._finished.wait()
        if isinstance(self._outcome, RpcError):
            raise self._outcome.fresh()
        return self._outcome


async def wait_for(start: Callable[[Callable[[T | RpcError], None]], None]) -> T:
    """Call ``start`` with a callback, and return or raise what the callback receives.

    Cancellation ends the wait, not the operation. Other entries may be applied before the task resumes.
    """
    future: Future[T] = Future()
    start(future.set)
    return await future.wait()


async def wait_applied(propose: Callable[[Callable[[ApplyResult | RpcError], None]], None]) -> ApplyResult:
    """Like ``wait_for``, for a proposal. An error from applying its entry is raised too."""
    result = await wait_for(propose)
    if result.error is not None:
        raise result.error.fresh()
    return result
