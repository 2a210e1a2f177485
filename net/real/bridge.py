"""The parts that the asyncio bridge and the blocking bridge share.

Both run the one Trio client in a ``TrioThread`` and give the application proxies. An object gets a proxy if
it has async methods, is a scope (an async context manager) or is an async iterator; other values pass
unchanged. Async code runs on the Trio thread. Plain methods run on the caller's thread, so they must only
build objects or change state that no Trio task uses at that time.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any

import trio

from .trio_thread import TrioThread

__all__ = ["BodyFailed", "ClientClosed", "ForkGuard", "Operation", "needs_proxy"]


class BodyFailed(Exception):
    """Raised inside a Trio scope instead of the exception of its body, which is the ``__cause__``."""


class ClientClosed(RuntimeError):
    """The client was closed before an operation completed. A pending write may have been applied."""

    def __init__(self) -> None:
        super().__init__("the client is closed: use it inside its `with` or `async with` block")


class ForkGuard:
    """Detects use in a child process, which shares the parent's sockets and lacks its threads."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        """Whether the current process differs from the one that created the guard."""
        return os.getpid() != self._pid

    def check(self) -> None:
        """Raise ``RuntimeError`` in a child process."""
        if self.forked:
            raise RuntimeError(
                f"this client, watch or scope belongs to process {self._pid} and cannot be used after"
                " fork(): open a new one in the child process"
            )


@cache
def needs_proxy(kind: type) -> bool:
    """Return whether instances of a class have async behavior that must run on the Trio loop."""
    if hasattr(kind, "__aenter__") or hasattr(kind, "__anext__"):
        return True
    return any(inspect.iscoroutinefunction(getattr(kind, name, None)) for name in dir(kind))


class Operation:
    """An async function that runs on Trio for another thread. Its outcome outlives an interrupted caller.

    Args:
        thread: Where it runs; it starts immediately.
        function: Called without arguments.
        on_done: Called on Trio when the outcome is known.

    Raises:
        ClientClosed: The thread is stopping. The function does not run.
    """

    def __init__(
        self, thread: TrioThread, function: Callable[[], Awaitable[Any]], on_done: Callable[[], object]
    ) -> None:
        self._thread = thread
        self._function = function
        self._on_done = on_done
        self._scope = trio.CancelScope()
        self._value: Any = None
        self._error: BaseException | None = None
        self.done = False
        #: The cancellation arrived in time: there is neither a value nor an error.
        self.cancelled = False
        if not thread.start_soon(self._run):
            raise ClientClosed

    async def _run(self) -> None:
        try:
            with self._scope:
                await trio.lowlevel.checkpoint_if_cancelled()
                self._value = await self._function()
            self.cancelled = self._scope.cancelled_caught
        except BaseException as error:  # also a cancellation or an interrupt of a callback
            self._error = ClientClosed() if self._thread.stopping else error
        self.done = True
        self._on_done()

    def request_cancel(self) -> None:
        """Cancel the function, without waiting for it to end."""
        self._thread.on_trio(self._scope.cancel)

    def result(self) -> Any:
        """Return the value of the ended function, or raise its error."""
        if self._error is not None:
            raise self._error
        return self._value
