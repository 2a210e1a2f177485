"""Simulated threads, which take turns with the simulation.

A simulated thread is a real thread, but only one thread has the turn at a time: the simulation's Trio thread,
or a simulated thread. Each simulated thread has a Trio task, which lends it the turn and gets it back at the
thread's next blocking call or preemption. The task then waits on behalf of the thread. So the seed orders
threads as it orders tasks, pauses and crashes apply to both, and no state of the simulation needs a lock.

Python cannot kill a thread. Instead, every system call of a dead process raises ``ProcessDied``. A thread
that does not end even then is *frozen*: it is blocked forever.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import warnings
from _thread import LockType, allocate_lock, get_ident
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from itertools import takewhile
from os.path import basename
from traceback import walk_stack
from types import CodeType, FrameType
from typing import Any, Final, NoReturn, TypeVar
from weakref import WeakValueDictionary

import outcome
import trio

from tercet.net.real.user_code import raise_in_thread
from tercet.net.world import CURRENT_WORLD

from ..engine import escape_guard
from ..engine.origins import is_installed, is_library, is_simulator_or_trio, is_tercet
from ..engine.seeds import current_run_loop, join_run_loop
from ..world.host import CURRENT_PROCESS, Process, ProcessDied
from ..world.world import SimWorld
from .ownership import Owner
from .preemption import Preemptor, ThreadKey
from .process_state import PollingPeriod, ProcessState
from .thread_locals import freeing_thread_locals
from .waiting import NEVER_READY, WaitQueue, until

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")

#: A thread that makes this many system calls at one virtual time is taken to be polling, and sleeps.
_FREE_CALLS: Final = 1000
#: After this many switches between the threads of a process at one virtual time, one sleeps for all of them.
_FREE_SWITCHES: Final = 200
_SWITCH_SECONDS: Final = 50e-6
#: After a thread has caught this many ``ProcessDied`` errors, a trace function interrupts its handlers.
_CATCHES_BEFORE_TRACING: Final = 10
#: After a thread has caught this many, it is frozen.
_CATCHES_BEFORE_FREEZING: Final = 200
_CLOSE_ATTEMPTS: Final = 10  # for the coroutine of one asyncio task
_POLLING_SLEEP_MIN_SECONDS: Final = 1e-4
#: A polling thread sleeps one more second for each 50 s that it has been polling, which is 2%.
_POLLING_NS_PER_SECOND_OF_SLEEP: Final = 50e9
#: The calls or task steps between two samples. It is prime, so that the samples reach each call of a loop.
SAMPLE_INTERVAL: Final = 101
#: A run with this many samples in the latest virtual second is busy.
_BUSY_SAMPLES: Final = 30

_start_real_thread = threading.Thread.start
_join_real_thread = threading.Thread.join
_real_acquire = LockType.acquire
_real_release = LockType.release


def _current_stack() -> Iterator[tuple[FrameType, int]]:
    """Yield the caller's frames with their line numbers, innermost first, up to asyncio's loop."""
    yield from takewhile(lambda entry: entry[0].f_code.co_name != "_run_once", walk_stack(sys._getframe(1)))
    # A task that loops around ``asyncio.sleep(0)`` makes no call itself, but is always ready.
    for handle in list(getattr(asyncio._get_running_loop(), "_ready", ()))[:1]:
        task = getattr(handle._callback, "__self__", None)
        if isinstance(task, asyncio.Task):
            yield from ((frame, frame.f_lineno) for frame in task.get_stack(limit=1))


class StackSamples:
    """The latest stacks of a run, to name a busy loop. It keeps no frames, which would delay finalizers."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, list[tuple[object, CodeType, int]]]] = deque(maxlen=_BUSY_SAMPLES)

    def add(self, now_ns: int, stack: Iterable[tuple[FrameType, int]]) -> None:
        """Record frames with their line numbers, innermost first."""
        entries = [(frame.f_globals.get("__name__"), frame.f_code, line) for frame, line in stack]
        self._samples.append((now_ns, entries))

    def busy_line(self, now_ns: int) -> str | None:
        """Return text such as "poll at app.py:7", or None unless the run is busy. Any thread may call it."""
        stacks = [stack for at_ns, stack in self._samples.copy() if now_ns - at_ns < 1e9]
        if len(stacks) < _BUSY_SAMPLES:
            return None
        lines = []
        for stack in stacks:
            tested = [(code, line) for module, code, line in stack if not is_library(module)]
            own = [(code, line) for code, line in tested if not is_installed(code.co_filename)]
            lines += own[:1] or tested[-1:]
        if not lines:
            return None
        code, line = max(lines, key=lines.count)
        return f"{code.co_name} at {basename(code.co_filename)}:{line}"


class ThreadTable:
    """The simulated threads of a run, and which of them has the turn. This is the base of ``Kernel``."""

    def __init__(self, sim: SimWorld) -> None:
        """Start without threads, and with callbacks that do nothing."""
        self.sim = sim  # the hosts, the network and the engine
        self.nursery: trio.Nursery  # for the tasks of threads; set while the run lasts
        self.running_thread: HostThread | None = None  # None while Trio's own thread runs
        self.threads: dict[int, HostThread] = {}  # unfinished ones, by the ``id`` of their ``Thread``
        self.turns = 0  # how often a thread has been given the turn; the watchdog takes it as progress
        self.calls = 0  # of all threads, as ``sleep_if_polling`` counts them
        self.samples = StackSamples()
        self.preemptor = Preemptor(sim.engine)  # decides where threads are preempted
        self.on_thread_killed: Callable[[], object] = lambda: None  # called after the thread has unwound
        self.on_submit: Callable[[Any], object] = lambda job: None  # gets a new task, or a queued future
        #: Returns a context manager that gives a thread the thread-local state of Hypothesis.
        self.hypothesis_context: Callable[[], AbstractContextManager[object]] = nullcontext
        #: A fault is being injected. That can happen in a program's thread, which must then keep its turn.
        self.is_injecting_fault = False
        #: Activates the modules of a process, since a command has its own copies. This happens automatically
        #: before each step of a task, so only code that runs a thread outside its own task has to call it.
        self.activate_modules_of: Callable[[Process | None], None] = lambda process: None


class HostThread:
    """A simulated thread: a real thread, and the Trio task that lets it run and performs its waits.

    The two alternate, and the one that runs has the turn. To wait, the thread stores a request (an async
    function) and blocks. The task awaits the request, stores its result, and resumes the thread.

    Creating an instance starts ``thread``.

    Args:
        process: The process that starts the thread, and to which it belongs.
        state: The kernel's record of that process.
        on_exit: Called on Trio with the outcome of ``thread.run``, unless the process has died.
        main: The first thread of the program; None if it is this one.
    """

    def __init__(
        self,
        kernel: ThreadTable,
        process: Process,
        state: ProcessState,
        thread: threading.Thread,
        on_exit: Callable[[outcome.Outcome[Any]], object],
        main: threading.Thread | None,
    ) -> None:
        """Start ``thread`` as a thread of ``process``, with a Trio task that decides when it may run."""
        self.kernel = kernel
        self.process = process
        self.state = state
        self.real_thread = thread
        self.main_thread = main or thread  # of the program; it handles signals
        self.is_main = self.main_thread is thread
        #: The name in messages, such as "web" for the main thread of a process, or "web/worker".
        self.name = self._choose_name()
        self.exited = WaitQueue()  # fires when the thread has ended
        #: The asyncio tasks that were created in this thread, by increasing number.
        self.tasks: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self.job: Callable[[], Any] = lambda: None  # returns the last future that it took from a queue
        self._process_context = Context()  # identifies the process, for the thread and for its task
        self._process_context.run(CURRENT_PROCESS.set, self.process)
        self._process_context.run(CURRENT_WORLD.set, self.process.world)

        self._thread_wakeup = _Gate()  # the thread blocks here while Trio runs
        self._trio_wakeup = _Gate()  # Trio's thread blocks here while the thread runs
        self._pending_request: Callable[[], Awaitable[Any]] | None = None  # what the thread waits for
        self._result: outcome.Outcome[Any] | None = None  # of the request, and finally of ``thread.run``
        self._cancelled_on_death = trio.CancelScope()  # around the task's waits

        #: It runs, or has lost its turn where its data may be inconsistent: by a preemption, in a file call,
        #: or inside an asyncio callback. It is False while the thread waits for a socket, a lock or a timer.
        self.is_in_step = False
        self._is_killed = False  # each further system call raises ``ProcessDied``
        self._is_frozen = False  # the real thread is blocked forever; see ``freeze``
        self._has_returned = False  # ``thread.run`` has ended
        self._process_died_count = 0  # how often ``ProcessDied`` has been raised in the thread

        #: The non-blocking calls since virtual time last advanced. Each kind of call has its own limit.
        self._nonblocking_calls_by_limit: dict[int, int] = {}
        self._last_call_ns = -1  # the virtual time of the latest of those calls

        #: The run has preemptions, and other code of the thread's host could run during one.
        self.has_preemption_enabled = False
        self.preempted_at: str | None = None  # the name of the preemption site, while it is preempted
        self.pending_error: type[BaseException] | None = None  # from ``PyThreadState_SetAsyncExc``
        # ``hurry`` resumes a preempted thread early, so that it releases a lock that a Trio task needs.
        self._hurry_scope: trio.CancelScope | None = None  # set while ``hurry`` may end the wait
        #: The thread is running inside a call of ``hurry``.
        self._is_hurried = False
        #: ``hurry`` has resumed the thread, so the request that its task is still awaiting is obsolete.
        self._was_resumed_early = False

        self._start_waiting_for_turn()
        self.key: ThreadKey = kernel.preemptor.add(self)
        self._register(on_exit)
        self._enable_preemption_of_creator()

    def _register(self, on_exit: Callable[[outcome.Outcome[Any]], object]) -> None:
        """Add the new thread to the tables of the kernel and of its process, and start its Trio task."""
        self.kernel.threads[id(self.real_thread)] = self
        # These two dictionaries serve as ordered sets.
        self.state.threads[self.real_thread] = None
        self.process.waiting[self] = None  # when the process ends, it calls ``die`` on everything in this set
        # The thread runs only when this task lets it. The task inherits the context, and thus belongs to the
        # process, so that pausing the host pauses the thread too.
        self._process_context.run(self.kernel.nursery.start_soon, self._drive, on_exit)

    def _enable_preemption_of_creator(self) -> None:
        """Let the thread that is starting this one be preempted inside its Python code from now on.

        A thread is not preempted while it is the only one on its host. Registering the new thread may just
        have set the creator's ``has_preemption_enabled``, but the creator still lacks the profile function
        that performs the preemptions.
        """
        creator = self.kernel.running_thread
        if creator is not None and creator.has_preemption_enabled:
            self.kernel.preemptor.start_preempting_in_code(creator)

    def _choose_name(self) -> str:
        """Return a name such as "web" for a main thread, and "web/worker" or "web/worker#2" for others."""
        if self.is_main:
            return self.process.name
        counts_by_name = self.state.thread_names
        counts_by_name[self.real_thread.name] += 1
        number = counts_by_name[self.real_thread.name]
        name = f"{self.process.name}/{self.real_thread.name}"
        return name if number == 1 else f"{name}#{number}"

    def _start_waiting_for_turn(self) -> None:
        """Start the real thread. It blocks in ``_main`` until its task gives it the first turn."""
        thread: Any = self.real_thread
        if thread.ident is not None:
            raise RuntimeError("threads can only be started once")
        # With this, ``Thread.join`` and ``Thread.is_alive`` detect a call from another process.
        thread._simulated_by = Owner(self.process)
        # The real thread always starts as a daemon, so that Python can exit even if the thread is frozen.
        is_daemon = thread.daemon
        thread._daemonic = True
        # Make the thread run ``_main``, which calls the original ``run`` once it has the turn. It gets Trio's
        # run loop so that it can wake Trio tasks.
        thread.run = partial(self._main, thread.run, current_run_loop())
        with escape_guard.harness():  # outside this block, starting a real thread is forbidden
            _start_real_thread(thread)
        thread._daemonic = is_daemon  # the program still sees its own setting

    # -- on Trio ----------------------------------------------------------------------------------

    async def _drive(self, on_exit: Callable[[outcome.Outcome[Any]], object]) -> None:
        """Run the thread to its end, and pass its outcome to ``on_exit``. This is the thread's Trio task."""
        try:
            # The death of the process ends this block, by an error or by a cancellation of the scope.
            with suppress(ProcessDied), self._cancelled_on_death:
                await self._serve_requests()
        finally:
            # If the block was cut short, the real thread is still waiting for its turn, and has to end too.
            # That is impossible for a frozen thread, which ``freeze`` has blocked forever.
            if not (self._has_returned or self._is_frozen):
                self._kill_and_unwind()
            result = self._result
            self._result = None
            self._unregister()
        self.exited.fire()
        # The outcome of a killed thread is not the program's doing, so it is not reported.
        was_killed = self._is_killed or self._is_frozen or not self.process.alive
        if result is not None and not was_killed:
            on_exit(result)

    async def _serve_requests(self) -> None:
        """Alternate between running the thread and waiting on its behalf, until it or its process ends."""
        await self._wait_while_stalled()
        while self.process.alive:
            if self._was_resumed_early:
                # A task that needed the thread's lock has already run it to its next request, in ``hurry``.
                self._was_resumed_early = False
            else:
                self._lend_turn()
            will_never_run_again = self._has_returned or self._is_frozen
            if will_never_run_again:
                return
            await self._perform_request()
            if self.kernel.preemptor.stalled_until:  # it is empty in most runs, which saves the call
                await self._wait_while_stalled()

    async def _perform_request(self) -> None:
        """Await the async function for which the thread is blocked, and store its result or error for it."""
        assert self._pending_request is not None
        try:
            self._store_request_result(outcome.Value(await self._pending_request()))
        except BaseException as error:
            self._store_request_result(outcome.Error(error))
            # The error may be the ``Cancelled`` of this task itself, which must not be swallowed.
            await trio.lowlevel.checkpoint_if_cancelled()

    def _kill_and_unwind(self) -> None:
        """Resume the waiting thread with ``ProcessDied``, and let it run its ``finally`` blocks."""
        self._is_killed = True  # makes the call in which the thread waits raise ``ProcessDied``
        # A killed program leaves sockets and coroutines open, and Python would warn about them.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            self._lend_turn()

    def _unregister(self) -> None:
        """Remove the thread, which has ended, from the tables of the kernel and of its process."""
        del self.kernel.threads[id(self.real_thread)]
        del self.state.threads[self.real_thread]
        del self.process.waiting[self]
        self.kernel.preemptor.remove(self)
        if not self.process.alive:
            # The locks that the dead process still holds could otherwise block others forever. This callback
            # releases them.
            self.kernel.on_thread_killed()

    async def _wait_while_stalled(self) -> None:
        """If another thread's preemption has stalled the whole process, wait until that stall ends."""
        engine = self.kernel.sim.engine
        stalled_until = self.kernel.preemptor.stalled_until
        while (remaining_ns := stalled_until.get(self.process, 0) - engine.now) > 0:
            await engine.sleep(remaining_ns / 1e9)

    def _store_request_result(self, result: outcome.Outcome[Any]) -> None:
        """Store the result of a request for the thread, unless ``hurry`` has already ended that wait."""
        if not self._was_resumed_early:
            self._result = result

    def can_be_hurried(self) -> bool:
        """Return whether the thread is in a wait that ``hurry`` may end early, such as a preemption."""
        return self._hurry_scope is not None and not self._is_frozen

    def hurry(self) -> None:
        """End this thread's preemption early, and let the thread run until it waits again.

        A Trio task calls this if it needs a lock that the preempted thread holds. The task cannot block, so
        the thread has to run and release the lock during this call. ``can_be_hurried`` must be true.
        """
        self._end_wait_early()
        self._is_hurried = True  # prevents another preemption while the thread runs
        # The thread may belong to another process than the caller, and a process can have its own modules.
        self.kernel.activate_modules_of(self.process)
        self._lend_turn()
        self.kernel.activate_modules_of(CURRENT_PROCESS.get(None))
        self._is_hurried = False

    def _end_wait_early(self) -> None:
        """Cancel this thread's wait in ``wait_unless_hurried``, so that the caller can resume it right away.

        Each thread has a Trio task that waits on its behalf, stores the result of the wait, and resumes the
        thread. That task cannot run before the caller continues. So this method stores the result, and
        ``_was_resumed_early`` tells the task to skip both steps.
        """
        assert self._hurry_scope is not None
        self._hurry_scope.cancel()
        self._result = outcome.Value(None)
        self._was_resumed_early = True

    def abandon(self) -> None:
        """Make the thread unwind at its next turn, because the run has failed. Any thread may call this."""
        self._is_killed = True

    def _lend_turn(self) -> None:
        """Let the real thread run, and block Trio's thread until it waits again, returns or is frozen."""
        kernel = self.kernel
        # From here on, simulated system calls treat this thread as their caller.
        kernel.running_thread = self
        self.is_in_step = True
        kernel.turns += 1
        # The guard that rejects real system calls applies only to the thread that is running.
        escape_guard.hand_over(self.real_thread.ident or 0)
        try:
            self._thread_wakeup.release()
            self._trio_wakeup.acquire()
            if self._has_returned and not self._is_frozen:
                # Python still has to free its thread-local values, whose finalizers can make system calls.
                _join_real_thread(self.real_thread)
        except BaseException as error:  # an asynchronous exception, such as the watchdog's
            # The thread still runs. It must stop before Trio continues, or two threads would have the turn.
            self.freeze()
            kernel.sim.engine.fail(error)
        finally:
            escape_guard.hand_over(get_ident())
            kernel.running_thread = None

    def die(self) -> None:
        """End the thread's wait, because its process has died."""
        self._cancelled_on_death.cancel()

    def freeze(self) -> None:
        """Block this simulated thread forever, and let Trio's thread continue. Any thread may call this.

        This is the last resort for a thread that does not end, because Python cannot kill a thread. Only one
        thread runs at a time, so Trio's thread is waiting for this one, and must be woken.
        """
        self._is_frozen = True
        is_calling_thread = self.real_thread.ident == get_ident()
        if not is_calling_thread:
            freeze_thread(self.real_thread.ident or 0)
        with suppress(RuntimeError):  # the frozen thread may just have woken Trio's thread itself
            self._trio_wakeup.release()
        # A thread that freezes itself blocks last, because it first had to wake Trio's thread.
        if is_calling_thread:
            _block_forever()

    # -- in the thread ----------------------------------------------------------------------------

    def _main(self, run: Callable[[], object], run_loop: object) -> None:
        """Be the body of the real thread: wait for the first turn, call ``run``, and store its outcome.

        Args:
            run: The thread's original ``run`` method, which is the program's code.
            run_loop: Trio's run loop, which the thread joins so that it can wake tasks.
        """
        self._thread_wakeup.acquire()
        del vars(self.real_thread)["run"]  # undoes its replacement in ``_start_waiting_for_turn``
        join_run_loop(run_loop)
        context = self._context_of_program()

        result = None
        with self.kernel.hypothesis_context(), freeing_thread_locals():
            if self.has_preemption_enabled:
                self.kernel.preemptor.start_preempting_in_code(self)
            # A thread that was killed before its first turn never runs the program's code.
            if not self._is_killed:
                result = outcome.capture(context.run, run)
            # The program's code has ended, and the remaining cleanup must not be preempted.
            self.has_preemption_enabled = False
            self.kernel.preemptor.stop_preempting_in_code()
        context.run(self._close_asyncio_tasks_if_dead)

        # Leave the outcome for the thread's task, and give the turn back for the last time.
        self._result = result if self.process.alive else None
        self._pending_request = None
        self._has_returned = True
        del run, result, context  # their finalizers must run while this thread has the turn
        self._trio_wakeup.release()

    def _context_of_program(self) -> Context:
        """Return the calling thread's context variables, plus those that identify its simulated process.

        From Python 3.14, a new thread can have inherited variables from its creator.
        """
        context = copy_context()
        for variable, value in self._process_context.items():
            context.run(variable.set, value)
        return context

    def _close_asyncio_tasks_if_dead(self) -> None:
        """If the process is dead, close the coroutines of the thread's asyncio tasks.

        Otherwise the garbage collector would run their ``finally`` blocks after the simulation has ended.
        """
        if self.process.alive:
            return
        for task in list(self.tasks.values()):
            # Keep asyncio from logging that the task is unfinished, or that it has failed.
            task._log_destroy_pending = False
            task._log_traceback = False
            self._close_coroutine(task.get_coro())

    def _close_coroutine(self, coroutine: Any) -> None:
        """Close a coroutine of a dead process, and ignore its errors, which only result from that death.

        ``close`` fails if a ``finally`` block awaits something, so this tries several times.
        """
        for _ in range(_CLOSE_ATTEMPTS):
            # Each system call in a ``finally`` block raises ``ProcessDied``, and too many of these errors
            # freeze the thread. The errors of earlier attempts must not count toward that limit.
            self._process_died_count = 0
            with suppress(BaseException):
                coroutine.close()
                return

    def end_step(self, call: str) -> None:
        """Note that the thread is about to wait in ``call``. That ends its step, except in a callback."""
        loop = asyncio._get_running_loop()
        self.is_in_step = loop is not None and (call != "select" or asyncio.current_task(loop) is not None)

    def wait_between_steps(self, call: str, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Call ``end_step``, and then ``await_on_trio``."""
        self.end_step(call)
        return self.await_on_trio(function, *args)

    def await_on_trio(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Block this thread while its Trio task awaits ``function(*args)``, and return or raise the result.

        Raises:
            ProcessDied: The thread has been killed, before or during the wait.
        """
        self._raise_if_dead()
        self._pending_request = partial(function, *args)
        # Give the turn to the task, and block until it has stored the result.
        self._trio_wakeup.release()
        self._thread_wakeup.acquire()
        self._pending_request = None  # its arguments can refer to the program's objects, such as a socket
        result = self._result
        self._result = None
        self._raise_if_dead()  # the process may have been killed during the wait
        # Preemption begins when a host gets its second thread, which may have happened during the wait.
        if self.has_preemption_enabled:
            self.kernel.preemptor.start_preempting_in_code(self)
        assert result is not None
        try:
            value: T = result.unwrap()
        finally:
            del result  # an error's traceback refers to this frame, and that cycle would keep the whole stack
        return value

    def wait_unless_hurried(self, function: Callable[..., Awaitable[object]], *args: Any) -> None:
        """Block this thread while its Trio task awaits ``function(*args)``. ``hurry`` may end that early.

        Another task calls ``hurry`` if it needs a lock that this thread holds. So use this only for a wait
        that may end early without harm: a preemption, the sleep of a polling thread, or a wait whose
        condition the caller checks again.
        """
        scope = trio.CancelScope()
        self._hurry_scope = scope
        try:
            self.await_on_trio(_await_in_scope, scope, function, args)
        finally:
            self._hurry_scope = None

    def is_safe_to_suspend(self) -> bool:
        """Return whether the simulator may suspend the running thread at this moment."""
        # If the thread were suspended and killed while it injects a fault, that fault would never end.
        if self.kernel.is_injecting_fault:
            return False
        if self._is_hurried:  # a Trio task cannot continue until this thread has released a lock
            return False
        is_ending = self._is_killed or self._has_returned or not self.process.alive
        return not is_ending

    def sleep_if_polling(self, free_calls: int = _FREE_CALLS) -> None:
        """Count a non-blocking call, and make the thread sleep after many of them at one virtual time.

        Computing takes no virtual time, so a loop that polls would otherwise stop the clock forever.

        Args:
            free_calls: The thread sleeps after this many calls. System calls and lock calls pass different
                limits, and each limit has its own counter.

        Raises:
            ProcessDied: The thread has been killed.
        """
        self._raise_if_dead()
        now = self.kernel.sim.engine.now
        self.kernel.calls += 1
        if self.kernel.calls % SAMPLE_INTERVAL == 0:
            self.kernel.samples.add(now, _current_stack())
        has_blocked_since_last_call = now != self._last_call_ns  # time advances only while threads wait
        if has_blocked_since_last_call:
            self._last_call_ns = now
            self._nonblocking_calls_by_limit.clear()
        calls = self._nonblocking_calls_by_limit.get(free_calls, 0) + 1
        self._nonblocking_calls_by_limit[free_calls] = calls
        if self.state.polling.end_ns != now:
            self.state.polling = PollingPeriod(now)
        period = self.state.polling
        if period.last_thread is not self.key:
            period.last_thread = self.key
            period.switches += 1
        # A module is imported only by the first run in a real process. If the thread slept during an import,
        # that run would differ from a later run with the same seed.
        if (calls >= free_calls or period.switches >= _FREE_SWITCHES) and not escape_guard.is_importing():
            self._sleep_after_polling()

    def _sleep_after_polling(self) -> None:
        """Make a thread that is polling sleep, so that virtual time advances.

        The sleep grows with the time for which the process has been polling. A burst of work thus costs
        little, and a loop that watches the clock reaches any deadline soon, at most 2% late.
        """
        engine = self.kernel.sim.engine
        self._nonblocking_calls_by_limit.clear()  # count the calls until the next such sleep from 0 again
        period = self.state.polling
        seconds = polling_sleep_seconds(busy_ns=engine.now - period.start_ns)
        if period.switches >= _FREE_SWITCHES:
            seconds += period.switches * _SWITCH_SECONDS
            period.switches = 0
        self.wait_unless_hurried(partial(until, NEVER_READY, seconds, queues=()))
        # Continue the period, even if another thread has begun one meanwhile, or the sleeps would never grow.
        period.end_ns = engine.now
        self.state.polling = period
        self.raise_pending_error()  # another thread may have set one during the sleep

    def raise_pending_error(self) -> None:
        """Raise the exception that another thread has set with ``PyThreadState_SetAsyncExc``, if any.

        Python raises it only between instructions of Python code. So, like a signal handler, it stays pending
        while the process is inside C code such as SQLite (``defers_handlers``).
        """
        if self.pending_error is not None and not self.state.defers_handlers:
            error = self.pending_error
            self.pending_error = None
            raise error

    def _raise_if_dead(self) -> None:
        """Raise ``ProcessDied`` if the thread must not make system calls any more."""
        if self._is_killed or not self.process.alive or self._has_returned:
            self._raise_died()

    def _raise_died(self) -> NoReturn:
        """Raise ``ProcessDied``, with more force if the program keeps catching it.

        A killed program that loops around a bare ``except`` would never end. So after a few errors, a trace
        function raises the error inside its ``except`` blocks too. If that does not end the thread either,
        ``freeze`` blocks it forever, because Python cannot kill a thread.
        """
        self._process_died_count += 1
        if self._process_died_count > _CATCHES_BEFORE_FREEZING:
            self.freeze()  # does not return
        if self._process_died_count > _CATCHES_BEFORE_TRACING:
            _raise_died_in_except_blocks(sys._getframe(1))
        raise ProcessDied(self.process.host.name)


def freeze_thread(ident: int) -> None:
    """Block the thread with the Python thread ID ``ident`` forever, when it executes its next bytecode."""
    # The other thread has to construct this exception before it can raise it, and the constructor blocks.
    raise_in_thread(ident, _Freeze)


def polling_sleep_seconds(busy_ns: int) -> float:
    """Return the seconds to sleep after polling for ``busy_ns``: a minimum, plus 2% of that time."""
    return _POLLING_SLEEP_MIN_SECONDS + busy_ns / _POLLING_NS_PER_SECOND_OF_SLEEP


async def _await_in_scope(
    scope: trio.CancelScope, function: Callable[..., Awaitable[object]], args: Any
) -> None:
    """Await ``function(*args)`` inside ``scope``, so that cancelling the scope ends the wait."""
    with scope:
        await function(*args)


def _raise_died_in_except_blocks(innermost: FrameType) -> None:
    """Make each of the program's frames in this thread raise ``ProcessDied`` at the next line that it runs.

    The caller is about to raise that error. A frame that catches it continues in an ``except`` block, and
    gets the error again there. So a killed program cannot go on.

    Args:
        innermost: The frame from which the stack is searched outward.
    """
    for frame, _ in walk_stack(innermost):
        if frame.f_code is HostThread._main.__code__:  # the remaining frames have only started the thread
            break
        # The simulator's own frames must be able to finish their cleanup.
        module = frame.f_globals.get("__name__")
        if not is_tercet(module) and not is_simulator_or_trio(module):
            frame.f_trace = _raise_died_at_next_line
    sys.settrace(lambda *_: None)  # Python calls ``f_trace`` only if the thread has a trace function


def _raise_died_at_next_line(frame: FrameType, event: str, _: object) -> Any:
    """Raise ``ProcessDied`` at the next line that a frame executes. This is a trace function.

    It ends a killed program that keeps catching ``ProcessDied``. The frame's next line is in its ``except``
    block, where the same ``try`` statement cannot catch the error again.
    """
    if event == "line":
        raise ProcessDied
    return _raise_died_at_next_line  # Python then continues to trace the frame


class _Freeze(BaseException):
    """Blocks forever in its constructor. ``freeze_thread`` raises the class in another thread.

    Python creates the instance in the thread that is to raise the exception, so that thread never continues.
    """

    def __init__(self) -> None:
        _block_forever()


def _block_forever() -> None:
    """Block the calling thread on a real lock that nothing releases."""
    _Gate().acquire()


class _Gate:
    """A real lock that starts locked, so ``acquire`` blocks until another thread calls ``release``.

    It binds the real methods, because ``thread_locks`` replaces those of the lock type during a run.
    """

    __slots__ = ("acquire", "release")

    def __init__(self) -> None:
        lock = allocate_lock()
        self.acquire = partial(_real_acquire, lock)
        self.release = partial(_real_release, lock)
        self.acquire()
