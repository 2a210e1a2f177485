"""What CPython does after the main function of a program has ended, and the stand-ins for ``atexit``.

Source: the documentation of ``Py_FinalizeEx``, ``atexit`` and ``threading``.
"""

from __future__ import annotations

import concurrent.futures.thread
import threading
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

import trio

from ...engine.escape_guard import is_importing
from ...world.host import Process, ProcessDied
from ..kernel import current_kernel, current_process
from .finalizers import current_owners, register_for_module

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "clean_up",
    "end_threads",
    "has_work",
    "register",
    "register_before_join",
    "shut_down",
    "unregister",
]

F = TypeVar("F", bound=Callable[..., object])


def register(function: F, /, *args: Any, **options: Any) -> F:
    """Stand in for ``atexit.register``."""
    if is_importing():  # the module is imported only once, for all processes and runs
        register_for_module(function, *args, **options)
    else:
        current_kernel().state().exit_handlers.append((function, partial(function, *args, **options)))
    return function


def unregister(function: object, /) -> None:
    """Stand in for ``atexit.unregister``."""
    handlers = current_kernel().state().exit_handlers
    handlers[:] = [entry for entry in handlers if entry[0] != function]


def has_work() -> bool:
    """Return whether ``shut_down`` has anything to do for the calling process."""
    state = current_kernel().state()
    return bool(state.threads or state.exit_handlers) or current_owners().has_work_at_exit()


def shut_down(on_lingering: Callable[[], object]) -> None:
    """Join the non-daemon threads, call the exit handlers and finalize the objects, in the main thread.

    An exception of an exit handler fails the test, where CPython would only print it.

    Args:
        on_lingering: Called before waiting for a thread that the program itself has left running.
    """
    state = current_kernel().state()
    end_threads(on_lingering)
    handlers, state.exit_handlers = state.exit_handlers, []
    while handlers:
        _call(handlers.pop()[1])
    _call(partial(current_owners().finalize_at_exit, is_alone=len(state.threads) == 1))


def register_before_join(function: Callable[..., object], /, *args: Any, **options: Any) -> None:
    """Stand in for ``threading._register_atexit`` in a command."""
    current_kernel().state().thread_exit_handlers.append(partial(function, *args, **options))


def end_threads(on_lingering: Callable[[], object] = bool) -> None:
    """Stand in for ``threading._shutdown``: stop the executors, and join the non-daemon threads."""
    state = current_kernel().state()
    state.main_has_ended = True
    state.main_ended.fire()
    while state.thread_exit_handlers:
        _call(state.thread_exit_handlers.pop())
    pooled = concurrent.futures.thread._threads_queues
    for thread in [one for one in state.threads if one in pooled]:
        reference = getattr(thread, "_args", (None,))[0]  # the first argument of the executor's worker
        if (executor := reference and reference()) is not None:
            executor.shutdown(wait=False)
    _call(partial(_join_threads, on_lingering))


class _Wakeup:
    def __init__(self) -> None:
        self.event = trio.Event()

    def fire(self) -> bool:
        self.event.set()
        return True


def clean_up(process: Process) -> None:
    """Disable the finalizers of a process that has just ended, as soon as its code has stopped."""
    kernel = current_kernel()

    async def wait_and_release() -> None:
        await process.done.wait()
        while threads := kernel.state(process).threads:
            wakeup = _Wakeup()
            kernel.threads[id(next(iter(threads)))].exited.waiters[wakeup] = None
            await wakeup.event.wait()
        current_owners().release(process)

    if kernel.sim.is_running:  # otherwise the end of the run does it
        Context().run(kernel.nursery.start_soon, wait_and_release)


def _join_threads(on_lingering: Callable[[], object]) -> None:
    threads, main = current_kernel().state().threads, threading.current_thread()
    while remaining := [one for one in threads if not one.daemon and one is not main]:
        if any(one not in concurrent.futures.thread._threads_queues for one in remaining):
            on_lingering()
        remaining[0].join()


def _call(step: Callable[[], object]) -> None:
    try:
        step()
    except ProcessDied:
        raise
    except (SystemExit, KeyboardInterrupt):  # as from a signal handler; CPython goes on to the next step
        pass
    except BaseException as error:
        (process := current_process()).check()
        current_kernel().on_thread_error(f"an exit handler on {process.host.name}", error)
