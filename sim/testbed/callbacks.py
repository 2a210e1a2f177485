"""Observe the start of each asyncio callback. asyncio has no hook for that, as Trio's instruments are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


class _ObservedRun:
    """Stands in for the method ``Handle._run``, and calls a function when the event loop looks it up.

    A wrapper would be on the stack during the callback. The simulator does not preempt code that it has
    called itself, so observing would change the run.
    """

    def __init__(self, original: Any, before: Callable[[asyncio.Handle], None]) -> None:
        self._original = original
        self._before = before

    def __get__(self, handle: asyncio.Handle | None, owner: type) -> Any:
        if handle is None:  # ``wrapped`` reads it from the class
            return lambda handle: self.__get__(handle, owner)()
        self._before(handle)
        return self._original.__get__(handle, owner)


@contextmanager
def calling_before_callbacks(before: Callable[[asyncio.Handle], None]) -> Iterator[None]:
    """Call ``before(handle)`` before each callback of any event loop, in the thread of that loop."""
    original = vars(asyncio.Handle)["_run"]
    asyncio.Handle._run = _ObservedRun(original, before)  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        asyncio.Handle._run = original  # type: ignore[method-assign]
