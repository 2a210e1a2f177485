"""What CPython does after the main function of a program has ended, and the stand-ins for ``atexit``.

Source: the documentation of ``Py_FinalizeEx``, ``atexit`` and ``threading``.
"""

from __future__ import annotations

import concurrent.futures.thread
import sys
import threading
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from typing import Any, NoReturn, TypeVar

import trio

from ...engine.escape_guard import is_importing, refuse
from ...world.host import Process, ProcessDied
from ..kernel import Kernel, current_kernel, current_process, system_call
from ..process_state import ExitHandler, ProcessState
from ..waiting import WaitQueue
from .finalizers import current_owners, register_for_module

__tracebackhide__ = True  # hide these frames in pytest tracebacks

F = TypeVar("F", bound=Callable[..., object])


def register(function: F, /, *args: Any, **options: Any) -> F:
    """Stand in for ``atexit.register``."""
    if is_importing():  # the module is imported only once, for all processes and runs
        register_for_module(function, *args, **options)
    else:
        handler = ExitHandler(function, call=partial(function, *args, **options))
        current_kernel().state().exit_handlers.append(handler)
    return function


def unregister(function: object, /) -> None:
    """Stand in for ``atexit.unregister``."""
    handlers = current_kernel().state().exit_handlers
    handlers[:] = [handler for handler in handlers if handler.function != function]


def exit_status(request: SystemExit) -> int:
    """Return the status, from 0 to 255, with which Python exits for an uncaught ``SystemExit``."""
    if request.code is None:
        return 0
    if isinstance(request.code, int):
        return request.code & 0xFF  # Linux keeps only the lowest byte
    return 1  # for a message


def has_work() -> bool:
    """Return whether ``shut_down`` has anything to do for the calling process."""
    state = current_kernel().state()
    return bool(state.threads or state.exit_handlers) or current_owners().has_work_at_exit()


def shut_down(on_lingering: Callable[[], object]) -> None:
    """Do what CPython does after the main function of the calling process has ended, in its main thread.

    That is to join the non-daemon threads, call the exit handlers and finalize the objects. An exception of
    an exit handler fails the test, where CPython would only print it.

    Args:
        on_lingering: Called before waiting for a thread that the program itself has left running.
    """
    state = current_kernel().state()
    end_threads(on_lingering)
    _run_exit_handlers(state)

    # Linux would stop the threads that C code has started. The simulator cannot, so it waits for them. They
    # could otherwise call a callback that the finalizers below have freed.
    current_kernel().native_threads.wait_until_idle()
    if state.runs_command:  # a function has no standard streams of its own
        _flush_standard_streams()
    state.is_finalizing = True
    is_last_thread = len(state.threads) == 1  # any other thread is a daemon that is still running
    finalize = partial(current_owners().finalize_at_exit, is_last_thread, run_handler=_run_reporting_errors)
    _run_reporting_errors(finalize)


def _run_exit_handlers(state: ProcessState) -> None:
    """Call the ``atexit`` handlers of a process, the newest first."""
    handlers = state.exit_handlers
    state.exit_handlers = []  # as in CPython, a handler that is registered from now on is not called
    while handlers:
        _run_reporting_errors(handlers.pop().call)


def _flush_standard_streams() -> None:
    """Flush whatever the calling command has in ``sys.stdout`` and ``sys.stderr``."""
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None and not getattr(stream, "closed", False):
                stream.flush()
        except Exception:  # as in CPython, this only changes the exit status
            current_kernel().state().has_lost_output = True


def register_before_join(function: Callable[..., object], /, *args: Any, **options: Any) -> None:
    """Stand in for ``threading._register_atexit``: call ``function`` at exit, before threads are joined."""
    current_kernel().state().thread_exit_handlers.append(partial(function, *args, **options))


def end_threads(on_lingering: Callable[[], object] = lambda: None) -> None:
    """Stand in for ``threading._shutdown``: stop the executors, and join the non-daemon threads.

    Args:
        on_lingering: Called before waiting for a thread that the program itself has left running.
    """
    state = current_kernel().state()
    # As in CPython, a thread that joins the main thread continues now. Otherwise each would await the other.
    state.main_has_ended = True
    state.main_ended.fire()
    while state.thread_exit_handlers:  # from ``threading._register_atexit``; the newest runs first
        _run_reporting_errors(state.thread_exit_handlers.pop())
    _stop_executors(state.threads)
    _run_reporting_errors(partial(_join_threads, on_lingering))


def _stop_executors(threads: Iterable[threading.Thread]) -> None:
    """Tell the executors that own any of these threads to shut down, as CPython does at exit.

    An idle worker would otherwise wait for jobs forever. This does not wait for the workers to end.
    """
    workers = [thread for thread in threads if _is_executor_worker(thread)]
    for worker in workers:
        executor = _executor_of(worker)
        if executor is not None:
            executor.shutdown(wait=False)


def _is_executor_worker(thread: threading.Thread) -> bool:
    """Return whether a ``ThreadPoolExecutor`` has started the thread."""
    return thread in concurrent.futures.thread._threads_queues


def _executor_of(worker: threading.Thread) -> Any:
    """Return the ``ThreadPoolExecutor`` of a worker, or None if the worker has finished or it was freed."""
    arguments = getattr(worker, "_args", None)  # ``Thread.run`` deletes them at its end
    if arguments is None:
        return None
    # ``ThreadPoolExecutor`` passes each worker a weak reference to itself as the first argument.
    weak_reference = arguments[0]
    return weak_reference()


class _EventWaiter:
    """A waiter for a ``WaitQueue`` that sets a Trio event."""

    def __init__(self) -> None:
        self.event = trio.Event()  # set once the queue has fired

    def fire(self) -> bool:
        self.event.set()
        return True


def disable_finalizers_soon(process: Process) -> None:
    """Disable the finalizers of a process that has just ended, as soon as its code has stopped."""
    kernel = current_kernel()
    if kernel.sim.is_running:  # otherwise the end of the run does it
        # The empty context keeps the task from belonging to any simulated process.
        Context().run(kernel.nursery.start_soon, _disable_finalizers_when_stopped, kernel, process)


async def _disable_finalizers_when_stopped(kernel: Kernel, process: Process) -> None:
    """Wait until the tasks and threads of a dead process have ended, and then disable its finalizers."""
    await process.done.wait()  # for its tasks
    # Killed threads still run their ``finally`` blocks. Each leaves this table when it has ended.
    unfinished_threads = kernel.state(process).threads
    while unfinished_threads:
        oldest_id = id(next(iter(unfinished_threads)))  # ``kernel.threads`` has each thread under its ``id``
        await _wait_until_fired(kernel.threads[oldest_id].exited)
    current_owners().disable_finalizers(process)


async def _wait_until_fired(queue: WaitQueue) -> None:
    """Wait until ``queue`` fires. Unlike ``until``, this works in a task that belongs to no live process."""
    waiter = _EventWaiter()
    queue.waiters[waiter] = None  # the dictionary serves as an ordered set
    await waiter.event.wait()


def _join_threads(on_lingering: Callable[[], object]) -> None:
    """Join the other non-daemon threads of the calling process, including those that start meanwhile.

    ``on_lingering`` is called before each wait that might never end, because the program has left a thread
    running.
    """
    threads = current_kernel().state().threads
    main = threading.current_thread()
    while True:
        remaining = [thread for thread in threads if not thread.daemon and thread is not main]
        if not remaining:
            return
        # The workers of executors have been told to stop, so they do not count as left running.
        are_all_workers = all(_is_executor_worker(thread) for thread in remaining)
        if not are_all_workers:
            on_lingering()
        remaining[0].join()


def _run_reporting_errors(step: Callable[[], object]) -> None:
    """Perform one step of the shutdown. An error fails the test, and does not prevent the later steps."""
    try:
        step()
    except ProcessDied:  # a kill is no error of the program, and does end the shutdown
        raise
    except (SystemExit, KeyboardInterrupt):  # as from a signal handler; CPython goes on to the next step
        pass
    except BaseException as error:
        process = current_process()
        # This raises if the process was killed meanwhile. The error may then only be a result of the kill.
        process.check()
        current_kernel().on_thread_error(f"an exit handler on {process.host.name}", error)


def os_exit(status: int) -> NoReturn:
    """Stand in for ``os._exit``."""
    process = system_call()
    exit_process = current_kernel().state().exit_process
    if exit_process is None:
        refuse("os._exit", "only a command can call it; use sys.exit")
    exit_process(status)
    # The simulated process is dead now, but its real thread still has to unwind.
    raise ProcessDied(process.host.name)
