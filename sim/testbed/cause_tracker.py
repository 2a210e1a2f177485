"""Follow the causes of ``sim.recording.causes`` through Trio, asyncio and threads, in the run for a report.

A simulated thread runs during the steps of its own Trio task, so that task stands for it.
"""

from __future__ import annotations

import asyncio
import queue
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import outcome
import trio

from ..engine.escape_guard import is_guarded_thread
from ..host_os.kernel import Kernel
from ..recording.causes import Actor, Cause, Origin, Receipt, Timer
from ..recording.state_changes import StateLog
from ..story.wrapping import wrapped
from ..world.host import CURRENT_PROCESS
from .callbacks import observing_callbacks
from .client_calls import CURRENT_CALL

__tracebackhide__ = True  # hide these frames in pytest tracebacks


class CauseTracker(trio.abc.Instrument):
    """Knows the cause of each actor. It implements ``CauseSource``, and keeps no object of a program."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._engine = kernel.sim.engine
        #: The changes of state, which it gives their causes. The creator sets this.
        self.states: StateLog
        self._latest_task: trio.lowlevel.Task | None = None
        # The callback of a weak reference would run in a program's code, and could be preempted there.
        self._actors: dict[trio.lowlevel.Task, Actor] = defaultdict(Actor)
        #: By the task of a thread, the actor of its latest asyncio callback.
        self._callbacks: dict[trio.lowlevel.Task, Actor] = {}
        self._scheduled: dict[int, Cause] = {}  # by the ``id`` of an asyncio callback
        self._queued: dict[int, Cause] = {}  # by the ``id`` of an item in a queue

    def start(self, patches: ExitStack) -> None:
        """Observe the rest of the current run, until ``patches`` is closed."""
        trio.lowlevel.add_instrument(self)
        self._kernel.on_timeout = lambda: self._wake(self._actor(), Timer.EXPIRED)
        patches.enter_context(observing_callbacks(before=self._before_callback))
        patches.enter_context(wrapped(asyncio.Handle, "__init__", self._schedule_callback))
        for owner, name, wrapper in (
            # A handler that has waited for a lock goes on with its own request, and not with the holder's.
            (asyncio.Lock, "_wake_up_first", self._release),
            (asyncio.Semaphore, "_wake_up_next", self._release),
            (trio.Lock, "release", self._release),
            (trio.StrictFIFOLock, "release", self._release),
            (trio.Semaphore, "release", self._release),
            # A consumer with a backlog does not wait, so nothing wakes it.
            (asyncio.Queue, "_put", self._put),
            (asyncio.Queue, "_get", self._get),
            (queue.Queue, "_put", self._put),
            (queue.Queue, "_get", self._get),
            (trio.MemorySendChannel, "send_nowait", self._put),
            (trio.MemoryReceiveChannel, "receive_nowait", self._get),
        ):
            patches.enter_context(wrapped(owner, name, wrapper))

    def receipt(self) -> Receipt | None:
        """Return the read because of which the caller runs, or None."""
        return self._actor().receipt

    def on_send(self) -> Origin:
        """Return why the caller sends something now."""
        if (process := self._kernel.calling_process()) is not None:
            self.states.on_action(process)
        receipt = self.receipt()
        if receipt is not None:
            receipt.has_led_to_send = True
        call = CURRENT_CALL.get(None)
        return Origin(receipt, call if call is not None and call.end is None else None)

    def on_read(self) -> Receipt:
        """Record that the caller has read from a socket."""
        if (process := self._kernel.calling_process()) is not None:
            self.states.on_read(process)
        actor = self._actor()
        receipt = Receipt(self._engine.now, previous=actor.receipt)
        actor.take(receipt)
        return receipt

    def _running_task(self) -> trio.lowlevel.Task | None:
        """Return the task of the caller. None means the simulator between two steps, or a real thread."""
        is_in_step = self._kernel.running_thread is not None or trio.lowlevel.in_trio_task()
        return self._latest_task if is_in_step and is_guarded_thread() else None

    def _actor(self) -> Actor:
        """Return the running actor. A caller without a task gets a new one."""
        task = self._running_task()
        if task is None:
            return Actor()
        if self._kernel.running_thread is not None and asyncio._get_running_loop() is None:
            self._callbacks.pop(task, None)  # the thread has left its event loop
        return self._callbacks.get(task) or self._actors[task]

    def _wake(self, actor: Actor, cause: Cause) -> None:
        actor.wake(cause, self._engine.now)

    # -- Trio and threads -------------------------------------------------------------------------

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._latest_task = task

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Pass the cause of the running actor to a task that it has started or woken."""
        cause: Cause = None
        waker = self._running_task()
        if waker is None:
            # The simulator ends a wait for I/O with a value, but a deadline ends one with ``Cancelled``.
            if isinstance(task._next_send, outcome.Error):
                cause = Timer.EXPIRED
        elif task.context.get(CURRENT_PROCESS) is waker.context.get(CURRENT_PROCESS):
            cause = self._actor().cause
        if cause is not None:
            self._wake(self._actors[task], cause)

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self._actors.pop(task, None)
        self._callbacks.pop(task, None)

    # -- asyncio ----------------------------------------------------------------------------------

    def _schedule_callback(self, initialize: Callable[..., None], handle: Any, *args: Any) -> None:
        initialize(handle, *args)
        is_timer = isinstance(handle, asyncio.TimerHandle)
        self._scheduled[id(handle)] = Timer.EXPIRED if is_timer else self._actor().cause

    def _before_callback(self, handle: Any) -> None:
        """Make a callback the running actor of its thread. The step of an asyncio task is a callback too."""
        thread_task = self._running_task()
        if thread_task is None:
            return
        task: Any = getattr(handle._callback, "__self__", None)
        actor = Actor()
        if isinstance(task, asyncio.Task):
            actor = task._tercet_actor = getattr(task, "_tercet_actor", actor)  # type: ignore[attr-defined]
        self._wake(actor, self._scheduled.pop(id(handle), None))
        self._callbacks[thread_task] = actor

    # -- locks and queues -------------------------------------------------------------------------

    def _release(self, release: Callable[[Any], object], lock: Any) -> object:
        actor = self._actor()
        cause = actor.cause
        actor.cause = None
        try:
            return release(lock)
        finally:
            actor.cause = cause

    def _put(self, put: Callable[[Any, Any], None], container: Any, value: Any) -> None:
        put(container, value)
        actor = self._actor()
        actor.has_passed_on = True
        self._queued[id(value)] = actor.cause

    def _get(self, get: Callable[[Any], Any], container: Any) -> Any:
        value = get(container)
        if (cause := self._queued.pop(id(value), None)) is not None:
            self._actor().take(cause)
        return value
