"""Observe the calls of a method for the duration of one run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from ..checkers.restart import IS_TRIAL_RECOVERY
from ..world.host import CURRENT_PROCESS


@contextmanager
def wrapped(owner: type, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replace each call ``method(*args)`` with ``wrapper(method, *args)``, in the whole process.

    The method may already be a planted bug, so the wrapper sees what that bug does.

    Raises:
        AttributeError: The class has no such method. Nothing was replaced.
    """
    original = getattr(owner, name)

    def call(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, call)
    try:
        yield
    finally:
        setattr(owner, name, original)


@contextmanager
def wrapped_async(owner: type, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Like ``wrapped``, but the method stays a coroutine function, as the client's bridges require."""
    original = getattr(owner, name)

    @wraps(original)
    async def call(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return await wrapper(original, *args, **kwargs)

    setattr(owner, name, call)
    try:
        yield
    finally:
        setattr(owner, name, original)


def running_host() -> str | None:
    """Return the host of the calling program. None means a checker, or a killed program that unwinds."""
    process = CURRENT_PROCESS.get(None)
    if process is None or not process.alive or IS_TRIAL_RECOVERY.get():
        return None
    return process.host.name
