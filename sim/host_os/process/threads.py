"""Stand-ins for threads and sleeps. See also ``thread_locks`` and ``preemption``.

``system_call()`` begins a simulated call: a fault can start there, the thread can be preempted, and a dead
process gets ``ProcessDied``. ``kernel.running_thread`` is the calling ``HostThread``, or None for a Trio
task. ``kernel.threads`` has the unfinished ones, by the ``id`` of their ``threading.Thread``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

import outcome
import trio

from ...engine.escape_guard import refuse
from ..host_thread import HostThread
from ..kernel import block, current_kernel, current_process, system_call
from ..waiting import NEVER_READY, until, with_slack
from .thread_locks import current_locks

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")

_real_is_alive = threading.Thread.is_alive
_real_submit = ThreadPoolExecutor.submit


def _start_host_thread(
    thread: threading.Thread,
    *,
    on_exit: Callable[[outcome.Outcome[Any]], object],
    main: threading.Thread | None,
) -> HostThread:
    """Start ``thread`` as a simulated thread of the calling process.

    Args:
        on_exit: Receives the thread's return value or exception when it ends.
        main: The main thread of the program, or None to make ``thread`` the main thread.
    """
    kernel = current_kernel()
    process = system_call()
    return HostThread(kernel, process, kernel.state(process), thread, on_exit, main)


async def run_in_thread(function: Callable[[], T], thread: threading.Thread) -> T:
    """Call ``function`` in a simulated thread, and return its result or raise its error.

    If the calling task is cancelled, the thread runs on.

    Args:
        thread: The thread to use, which must not have been started. A daemon thread becomes a worker of the
            calling program, and any other the main thread of a program.
    """
    thread.run = function  # type: ignore[method-assign, assignment]
    main = main_thread() if thread.daemon else None  # None makes the new thread the main thread
    results: list[outcome.Outcome[T]] = []  # receives one item when the thread ends
    host_thread = _start_host_thread(thread, on_exit=results.append, main=main)
    await until(lambda: results, seconds=None, queues=[host_thread.exited])
    if isinstance(results[0], outcome.Error):
        # Remove the error from the list. Its traceback refers to this frame, and thus to the list, so it
        # would otherwise be part of a reference cycle.
        raise results.pop().error  # type: ignore[attr-defined]
    return results[0].unwrap()


def start(thread: threading.Thread) -> None:
    """Stand in for ``Thread.start``. An exception that ends the thread fails the test."""
    kernel = current_kernel()
    host = current_process().host.name

    def on_exit(result: outcome.Outcome[Any]) -> None:
        # As in ``threading``, ``SystemExit`` ends a thread silently.
        if isinstance(result, outcome.Error) and not isinstance(result.error, SystemExit):
            kernel.on_thread_error(f"{thread_name} on {host}", result.error)

    # ``on_exit`` reads this name. It cannot run earlier, because the new thread has not had a turn yet.
    thread_name = _start_host_thread(thread, on_exit=on_exit, main=main_thread()).name
    system_call()  # allows a preemption, so that the new thread can run before ``start`` returns


def start_new_thread(function: Callable[..., object], args: tuple[Any, ...], kwargs: Any = None) -> int:
    """Stand in for ``_thread.start_new_thread``."""
    thread = threading.Thread(target=function, args=args, kwargs=kwargs, daemon=True)
    start(thread)
    return thread.ident or 0


def _require_own_thread(thread: threading.Thread) -> None:
    """Raise ``Escape`` if another simulated process has started the thread, in this run or an earlier one."""
    owner = vars(thread).get("_simulated_by")
    if owner is not None:
        owner.check(current_process(), "a thread")


def submit(executor: ThreadPoolExecutor, /, *args: Any, **options: Any) -> Future[Any]:
    """Stand in for ``ThreadPoolExecutor.submit``, to check that the job will run in the calling process.

    Raises:
        Escape: The executor's threads are real or belong to another process, so the job would run there.
    """
    worker = next(iter(executor._threads), None)  # any one shows whose executor this is
    if worker is not None:
        is_simulated = "_simulated_by" in vars(worker)  # ``HostThread`` marks its threads with this
        if not is_simulated:
            refuse(
                "ThreadPoolExecutor.submit", "its threads are real; create the executor inside the program"
            )
        _require_own_thread(worker)
    return _real_submit(executor, *args, **options)


def join(thread: threading.Thread, timeout: float | None = None) -> None:
    """Stand in for ``Thread.join``. It waits in virtual time, and fails the test on a deadlock."""
    system_call()
    if thread.ident is None:
        raise RuntimeError("cannot join thread before it is started")
    if thread is threading.current_thread():
        raise RuntimeError("cannot join current thread")
    _require_own_thread(thread)
    kernel = current_kernel()
    joined_thread = kernel.threads.get(id(thread))
    if joined_thread is None:  # it has ended
        return

    caller = kernel.running_thread  # None for a Trio task
    locks = current_locks()
    assert locks is not None
    # Only a join without a timeout can be part of a deadlock.
    if caller is not None and timeout is None and not _has_ended(thread):
        locks.record_wait_and_check_deadlock(caller, joined_thread)
    try:
        # As in CPython, a main thread can be joined once its function has returned, although it then still
        # waits for the other threads. So two events can end the wait.
        wakeup_events = (joined_thread.exited, joined_thread.state.main_ended)
        block("Thread.join", lambda: _has_ended(thread), timeout, *wakeup_events)
    finally:
        if caller is not None:
            locks.forget_wait(caller)


def _has_ended(thread: threading.Thread) -> bool:
    """Return whether a thread has ended. That includes a main thread that only waits for the others."""
    host_thread = current_kernel().threads.get(id(thread))
    if host_thread is None:
        return True
    is_main_thread = thread is host_thread.main_thread
    return is_main_thread and host_thread.state.main_has_ended


def is_alive(thread: threading.Thread) -> bool:
    """Stand in for ``Thread.is_alive``. A loop that polls it lets the thread run."""
    caller = current_kernel().running_thread
    # The system call makes a polling loop take virtual time. It is skipped in a thread that is being killed,
    # where it would raise ``ProcessDied``.
    if caller is not None and caller.is_safe_to_suspend():
        system_call()
    if id(thread) not in current_kernel().threads:
        # The thread has not started, has ended, or is not simulated.
        return _real_is_alive(thread)
    _require_own_thread(thread)
    return not _has_ended(thread)


def set_pending_error(ident: Any, error: Any, /) -> int:
    """Stand in for ``PyThreadState_SetAsyncExc``, which raises an exception in a thread of this process.

    The simulated thread raises it when its current or next wait ends.

    Args:
        ident: The thread's ID. Both arguments may be wrapped in ``ctypes`` objects.
        error: The exception's class. None or 0 clears a pending one.

    Returns:
        The number of threads with that ID, which is 1 or 0.
    """
    process = system_call()
    kernel = current_kernel()
    thread_id = getattr(ident, "value", ident)  # unwraps a ``ctypes`` object
    error_class = getattr(error, "value", error)
    if not error_class:  # 0 stands for NULL
        error_class = None
    for host_thread in kernel.threads.values():
        if host_thread.process is process and host_thread.real_thread.ident == thread_id:
            host_thread.pending_error = error_class
            if host_thread is kernel.running_thread:  # the caller has named itself, and is not waiting
                host_thread.raise_pending_error()
            return 1
    return 0


def main_thread() -> threading.Thread:
    """Stand in for ``threading.main_thread``: the first thread of the calling program."""
    thread = current_kernel().running_thread
    return threading.current_thread() if thread is None else thread.main_thread


def list_threads() -> list[threading.Thread]:
    """Stand in for ``threading.enumerate``: the threads of the calling process."""
    return list(current_kernel().state().threads)


def sleep(seconds: float) -> None:
    """Stand in for ``time.sleep``. With 0, the other threads and tasks get a turn."""
    if not seconds >= 0:  # also true for NaN
        raise ValueError("sleep length must be non-negative")
    system_call()
    if seconds == 0:
        thread = current_kernel().running_thread
        if thread is not None:
            # ``block`` returns at once for 0 s, so give up the turn explicitly.
            thread.wait_between_steps("time.sleep", trio.lowlevel.checkpoint)
    # ``with_slack`` lengthens a very short sleep to Linux's timer slack of 50 µs.
    block("time.sleep", NEVER_READY, with_slack(seconds))
