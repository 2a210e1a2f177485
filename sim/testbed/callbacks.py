"""Observe each asyncio callback. asyncio has no hook for that, as Trio's instruments are."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias

_Observer: TypeAlias = Callable[[asyncio.Handle], None]


class _ObservedRun:
    """Stands in for ``asyncio.Handle._run``, and calls a function when the event loop looks it up.

    The simulator does not preempt code that it has called itself. So only an observer of the callback's end
    gets a wrapper, which is on the stack during the callback.
    """

    def __init__(self, original: Any, before: _Observer | None, after: _Observer | None) -> None:
        self._original = original
        self._before = before
        self._after = after

    def __get__(self, handle: asyncio.Handle | None, owner: type) -> Any:
        if handle is None:  # a library that wraps the method reads it from the class
            return lambda handle: self.__get__(handle, owner)()
        if self._before is not None:
            self._before(handle)
        run = self._original.__get__(handle, owner)
        return run if self._after is None else partial(_run_and_report, run, handle, self._after)


def _run_and_report(run: Callable[[], None], handle: asyncio.Handle, after: _Observer) -> None:
    run()
    after(handle)


@contextmanager
def observing_callbacks(*, before: _Observer | None = None, after: _Observer | None = None) -> Iterator[None]:
    """Call these functions with the handle of each callback of any event loop, in the thread of that loop."""
    original = vars(asyncio.Handle)["_run"]
    asyncio.Handle._run = _ObservedRun(original, before, after)  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        asyncio.Handle._run = original  # type: ignore[method-assign]
