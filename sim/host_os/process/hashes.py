"""Hash objects by their order of creation, so that sets of them iterate in the same order in every run.

Python hashes an object by its address. A server that keeps its connections in a set, or ``asyncio.wait``,
would thus make a run depend on the memory allocator. Objects from before the run keep their hash, because
sets may contain them.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Iterable
from functools import partial, wraps
from itertools import count
from typing import Any
from zlib import crc32

from ...engine.escape_guard import is_guarded_thread
from ..kernel import current_kernel

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Future", "Task", "as_completed", "can_number", "next_hash", "numbered_hash", "numbering"]

#: The hash of each numbered object by its ``id``, and the reference that removes the entry.
_hashes: dict[int, tuple[int, weakref.ref[Any]]] = {}
_real_as_completed = asyncio.as_completed
_unsimulated = count()


def _next(name: str) -> tuple[int, int]:
    """Return the next number and hash of a class. The hashes vary with the seed, as addresses would."""
    if not is_guarded_thread():
        return (number := next(_unsimulated)), number
    kernel = current_kernel()
    kernel.instances[name] = number = kernel.instances.get(name, 0) + 1
    return number, hash((kernel.sim.seed, crc32(name.encode()), number))


def next_hash(name: str) -> int:
    """Return the hash for the next object of the class with this qualified name."""
    return _next(name)[1]


def _number(item: object) -> None:
    if (key := id(item)) not in _hashes:
        _hashes[key] = next_hash(type(item).__qualname__), weakref.ref(item, partial(_hashes.pop, key))


def numbered_hash(item: object) -> int:
    """Stand in for ``object.__hash__``."""
    found = _hashes.get(id(item))
    return object.__hash__(item) if found is None else found[0]


def can_number(kind: Any) -> bool:
    """Return whether a class has the default hash, and allows ``numbering``."""
    if issubclass(kind, type) or any("__setattr__" in vars(meta) for meta in type(kind).__mro__[:-2]):
        return False
    if getattr(kind, "_is_protocol", False):  # ``isinstance`` would require a ``__hash__`` of its instances
        return False
    has_default_hash = kind.__hash__ is object.__hash__ or kind.__hash__ is numbered_hash
    return (
        has_default_hash and hasattr(vars(kind).get("__init__"), "__code__") and kind.__weakrefoffset__ != 0
    )


def numbering(initialize: Callable[..., None]) -> Callable[..., None]:
    """Wrap an ``__init__`` method, so that it numbers the objects that a run creates."""

    @wraps(initialize)
    def __init__(self: object, /, *args: Any, **options: Any) -> None:
        if is_guarded_thread():
            _number(self)
        initialize(self, *args, **options)

    return __init__


class Future(asyncio.Future[Any]):
    """The result of ``loop.create_future``. The base class is written in C, and cannot be changed."""

    def __init__(self, *, loop: Any = None) -> None:
        self._hash = next_hash("Future")
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._hash


class Task(asyncio.Task[Any]):
    """The result of ``loop.create_task``. Its thread closes it if the process dies."""

    def __init__(self, coro: Any, *, name: Any = None, **options: Any) -> None:
        number, self._hash = _next("Task")
        super().__init__(coro, name=name or f"Task-{number}", **options)  # the name appears in logs
        if is_guarded_thread() and (thread := current_kernel().thread) is not None:
            thread.tasks[number] = self

    def __hash__(self) -> int:
        return self._hash


def as_completed(awaitables: Iterable[Any], **options: Any) -> Any:
    """Stand in for ``asyncio.as_completed``, which starts coroutines in the order of their addresses."""
    return _real_as_completed([asyncio.ensure_future(one) for one in dict.fromkeys(awaitables)], **options)
