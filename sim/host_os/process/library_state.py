"""Give each simulated process its own copy of the state that a library keeps for a whole process."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from types import FunctionType
from typing import Any, Final

import trio

from ...engine.escape_guard import is_importing
from ...world.host import ProcessDied
from ..kernel import current_kernel

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: The simulator sets this variable of Trio once, for all processes.
_SHARED_RUN_VARIABLE: Final = "hostname_resolver"


def own_copy(shared: object, create: Callable[[], object]) -> Any:
    """Return the calling process's copy of ``shared``. Its first use calls ``create``."""
    copies = current_kernel().state().library_state
    if shared not in copies:
        copies.setdefault(shared, create())  # another thread can preempt ``create``
    return copies[shared]


def submit_to_anyio_pool(pool: Any, /, *args: Any, **options: Any) -> Any:
    """Stand in for ``WorkerThreadPool.submit``, which would select an idle thread of any process."""
    pool_class = type(pool)
    return pool_class.submit.__wrapped__(own_copy(pool, pool_class), *args, **options)


def ordered_uuid(version: int) -> Callable[..., Any]:
    """Return the stand-in for ``uuid6`` or ``uuid7``, which keep their latest timestamp in a global variable.

    If processes shared it, IDs would increase across all hosts, regardless of their clocks.
    """
    real_function: Any = getattr(uuid, f"uuid{version}", None)  # since Python 3.14

    def with_own_globals() -> FunctionType:
        variables = vars(uuid) | {f"_last_timestamp_v{version}": None}
        return FunctionType(real_function.__code__, variables, argdefs=real_function.__defaults__)

    def stand_in(*args: Any, **options: Any) -> Any:
        function = real_function
        if not is_importing():  # only the first run imports a shared module, and later runs must equal it
            with suppress(ProcessDied):  # raised if the caller belongs to no process
                function = own_copy(real_function, with_own_globals)
        return function(*args, **options)

    return stand_in


def run_variable_method(name: str) -> Callable[..., Any]:
    """Return the stand-in for a method of ``trio.lowlevel.RunVar``, because all processes share one loop.

    Such a variable holds the limit of 40 threads, for example, which one host could exhaust for all others.
    """
    real_method = getattr(trio.lowlevel.RunVar, name)

    def stand_in(variable: Any, /, *args: Any, **options: Any) -> Any:
        if variable._name != _SHARED_RUN_VARIABLE:
            with suppress(ProcessDied):  # raised if the caller belongs to no process
                variable = own_copy(variable, lambda: copy(variable))
        return real_method(variable, *args, **options)

    return stand_in
