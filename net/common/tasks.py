"""Helpers for background tasks, started from synchronous code or tied to a block."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

__all__ = ["Tasks", "in_background"]


@asynccontextmanager
async def in_background(task: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Run ``task`` in the background while the body runs.

    An exception of the task cancels the body and is raised; an exception of the body takes precedence.
    Neither is wrapped in an exception group.
    """
    errors: list[Exception] = []
    body = trio.CancelScope()

    async def run() -> None:
        try:
            await task()
        except Exception as error:
            errors.append(error)
            body.cancel()

    manager = trio.open_nursery()
    nursery = await manager.__aenter__()
    nursery.start_soon(run)
    try:
        with body:
            yield
    finally:
        nursery.cancel_scope.shield = True  # an outer cancellation must not replace the body's exception
        nursery.cancel_scope.cancel()
        await manager.__aexit__(None, None, None)
    if errors:
        raise errors[0]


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
