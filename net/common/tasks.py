"""Helpers for background tasks, started from synchronous code or tied to a block."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, TypeVarTuple

import trio

Ts = TypeVarTuple("Ts")

#: An iterator with a backlog yields after this many seconds, so that it delays no timeout or lease renewal.
BUSY_SECONDS_MAX: Final = 0.005  # Fixed: Python's interval for switching between threads.


@asynccontextmanager
async def in_background(
    task: Callable[[], Awaitable[object]], *, shield: bool = False
) -> AsyncIterator[None]:
    """Run ``task`` in the background while the body runs.

    An exception of the task cancels the body and is raised; an exception of the body takes precedence.
    Neither is wrapped in an exception group. With ``shield``, the task also runs during the cleanup of a
    cancelled body.
    """
    errors: list[Exception] = []
    body = trio.CancelScope()
    background = trio.CancelScope(shield=shield)

    async def run() -> None:
        try:
            with background:
                await task()
        except Exception as error:
            errors.append(error)
            body.cancel()

    # Not ``async with``, which would wrap an exception of the body in a group.
    manager = trio.open_nursery()
    nursery = await manager.__aenter__()
    nursery.start_soon(run)
    try:
        with body:
            yield
    finally:
        nursery.cancel_scope.shield = True  # an outer cancellation must not replace the body's exception
        nursery.cancel_scope.cancel()
        background.cancel()
        await manager.__aexit__(None, None, None)
    if errors:
        raise errors[0]


class ShieldedTasks:
    """Background tasks of ``nursery`` that only ``cancel`` ends, which the nursery's owner must call.

    A cancel scope around a block also cancels the tasks of the block's nursery. These tasks continue instead,
    so that the cleanup of the body can still use them.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._scopes: dict[trio.CancelScope, None] = {}  # not a set, whose order differs between runs
        self._is_cancelled = False

    @property
    def is_cancelled(self) -> bool:
        """Whether ``cancel`` was called. ``start_soon`` may then raise, because the nursery has ended."""
        return self._is_cancelled

    def start_soon(self, function: Callable[[*Ts], Awaitable[object]], *arguments: *Ts) -> None:
        """Start a task, like ``trio.Nursery.start_soon``."""
        self._nursery.start_soon(self._run, function, arguments, name=function)

    @trio.lowlevel.enable_ki_protection
    def cancel(self) -> None:
        """Cancel the nursery with all present and future tasks."""
        self._is_cancelled = True
        self._nursery.cancel_scope.cancel()
        for scope in self._scopes:
            scope.shield = False

    async def _run(self, function: Callable[[*Ts], Awaitable[object]], arguments: tuple[*Ts]) -> None:
        with trio.CancelScope(shield=not self._is_cancelled) as scope:
            self._scopes[scope] = None
            try:
                await function(*arguments)
            finally:
                del self._scopes[scope]


class Tasks:
    """Owns a nursery for background tasks. ``nursery`` is None unless ``run`` is running."""

    __slots__ = ("nursery",)

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Keep the nursery open until cancelled. Exceptions of its tasks propagate."""
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            try:
                await trio.sleep_forever()
            finally:
                self.nursery = None
