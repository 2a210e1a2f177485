"""The operations of an endpoint that differ between Trio and asyncio."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from typing import Any, Protocol, TypeVar

import trio

from tercet.core.remote.circuit import Waitable
from tercet.core.remote.packets import Link
from tercet.net.common.turns import Turns
from tercet.net.connections.pipes import Pipe

T = TypeVar("T")


class Writer(Protocol):
    """The part of a ``Pipe`` that an endpoint uses on its own loop."""

    def write(self, data: bytes) -> None: ...

    def close(self) -> None: ...


class Driven(Protocol):
    """The part of ``EndpointDriver`` that its loop calls."""

    def add_link(self, writer: Writer, on_retired: Callable[[], object], shortcut_to: int) -> Link: ...

    def on_data(self, link: Link, data: bytes) -> None: ...

    def remove_link(self, link: Link) -> None: ...

    def flush(self) -> None: ...

    def tick(self) -> None: ...

    def close(self) -> None: ...


class TaskGroup(Protocol):
    """Runs the tasks of one instance."""

    def spawn(self, run: Callable[[], Coroutine[Any, Any, None]], context: Context, name: str) -> object:
        """Start a task with a copy of ``context``, and return the argument for ``cancel``."""

    def cancel(self, runner: Any, *, is_urgent: bool) -> None:
        """Cancel a task that has begun. With ``is_urgent``, only a shield lets its cleanup wait for long."""


class ApplicationLoop(Protocol):
    """The event loop of the application. The *client's loop* is the same on Trio, and a thread on asyncio."""

    turns: Turns

    def start(self, driver: Driven, attach: Callable[[], Awaitable[None]]) -> None:
        """Call ``driver.tick`` every ``TICK_SECONDS``, and run ``attach`` on the client's loop.

        Both end when the client is closed, which calls ``driver.close``.
        """

    async def run_link(self, pipe: Pipe, retired: trio.Event, shortcut_to: int) -> None:
        """On the client's loop: run a link until its pipe is closed.

        Args:
            retired: It is set once the link takes no further circuit.
            shortcut_to: The member of a shortcut, or 0 for the endpoint's own link.
        """

    def flush_soon(self) -> None:
        """Call ``driver.flush`` once the tasks that can run now have run."""

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the next iteration of the loop. A closed Trio client calls it at once."""

    def check_cancelled(self) -> Awaitable[None]:
        """Raise a cancellation that is due, before a request is sent for the current task."""

    def check_start(self) -> Awaitable[None]:
        """In a task of a group: raise the cancellation of the block that has opened the group."""

    def is_cancellation(self, error: BaseException) -> bool:
        """Return whether an exception ends the current task because that task was cancelled."""

    def is_running_here(self) -> bool:
        """Return whether the caller runs on this loop. The garbage collector may close a task anywhere."""

    def checkpoint(self) -> Awaitable[None]:
        """Let other tasks run, and raise a cancellation."""

    def before_item(self, buffered: int) -> Awaitable[None]:
        """Be the checkpoint of a stream's step. ``buffered`` items wait, including that of this step."""

    def sleep(self, seconds: float) -> Awaitable[None]: ...

    def wait(self, owner: Waitable) -> Awaitable[None]:
        """Wait until ``wake`` is called with ``owner``, or until the current task is cancelled."""

    async def wait_shielded(self, owner: Waitable, is_done: Callable[[], bool]) -> None:
        """Wait until a wake-up of ``owner`` finds ``is_done`` true. A cancellation takes effect afterward."""

    def wake(self, owner: Waitable) -> None:
        """End the waits for ``owner``."""

    def open_group(self) -> AbstractAsyncContextManager[TaskGroup]:
        """Return a group for tasks. They must have ended before its exit."""

    def on_client(self, function: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        """Run an async function on the client's loop."""

    def start_on_client(self, function: Callable[[], Awaitable[object]]) -> None:
        """Like ``on_client``, but in a background task of the client."""

    def scope_on_client(self, scope: AbstractAsyncContextManager[T]) -> AbstractAsyncContextManager[T]:
        """Enter a scope on the client's loop. If it is lost there, its body on this loop is cancelled."""

    def from_client(self, function: Callable[[], object]) -> None:
        """On the client's loop: call a function on this one."""
