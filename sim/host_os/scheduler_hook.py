"""Pause or kill a host's tasks at any await, including Trio's native sleeps, events and channels.

The ports of a ``World`` defer the wakeups of a paused program, but ordinary Trio code has other ways to wake
tasks. This scheduler hook therefore filters every task before it runs. Tasks of a paused host are deferred
until it resumes. Tasks of a killed program raise ``ProcessDied`` at their current await, even in a shielded
scope, so only their ``finally`` blocks run. A user's task that polls is made to sleep for a while, so that
virtual time advances.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from weakref import WeakKeyDictionary

import trio

from ..engine.engine import Engine, seconds_to_ns
from ..engine.origins import ORIGINS, TESTED
from ..engine.seeds import Shuffle, throw_into
from ..world.host import CURRENT_PROCESS, Host, ProcessDied
from .host_thread import SAMPLE_INTERVAL, StackSamples, polling_sleep_seconds
from .process_state import PollingPeriod

_PRIORITY_CHANGE_PROBABILITY = 0.01  # per batch of tasks
#: A task that runs this many times at one virtual time is taken to be polling, and sleeps.
_STEPS_BEFORE_SLEEP = 1000


class Priorities:
    """Probabilistic concurrency testing (PCT): orders runnable tasks by fixed random priorities.

    A race that must go the same way 10 times in a row occurs in 1 of 1,024 runs with shuffling, but in 1 of 2
    with priorities. Occasionally the running task drops to the lowest priority. These are the paper's
    priority change points, sampled per step because the length of a run is not known in advance.

    Source: Burckhardt, Kothari, Musuvathi, Nagarakatte, "A randomized scheduler with probabilistic guarantees
    of finding bugs", ASPLOS 2010.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._priority_by_task: WeakKeyDictionary[trio.lowlevel.Task, float] = WeakKeyDictionary()
        self._lowest_priority = 0.0  # no task has a lower priority

    def order(self, batch: list[trio.lowlevel.Task]) -> None:
        """Sort the batch in place so that the task to run first is last."""
        for task in batch:
            if task not in self._priority_by_task:
                self._priority_by_task[task] = self._rng.random()
        batch.sort(key=self._priority_by_task.__getitem__)
        # A priority change point: the task that runs first now ranks below all others in later batches.
        if batch and self._rng.random() < _PRIORITY_CHANGE_PROBABILITY:
            self._lowest_priority -= 1.0
            self._priority_by_task[batch[-1]] = self._lowest_priority


class HostScheduler:
    """The ``seeds.SchedulerHook`` of one world.

    Args:
        priorities: Orders the tasks. None uses Trio's seeded shuffle.
    """

    def __init__(self, priorities: Priorities | None = None) -> None:
        self._priorities = priorities
        #: Called with the task that was about to run when ``pause-at-step`` paused its host.
        self.on_stop: Callable[[Host, trio.lowlevel.Task], None] | None = None
        self.samples = StackSamples()
        self._steps = 0  # of all tasks
        self._deferred_by_paused_host: dict[Host, list[trio.lowlevel.Task]] = {}
        self._steps_counted_at_ns = -1  # the virtual time to which ``_steps_by_task`` applies
        self._steps_by_task: dict[trio.lowlevel.Task, int] = {}
        self._polling_loops: WeakKeyDictionary[trio.lowlevel.Task, PollingPeriod] = WeakKeyDictionary()
        self._woken_pollers: list[trio.lowlevel.Task] = []  # the polling tasks whose sleep has ended

    def __call__(self, batch: list[trio.lowlevel.Task], shuffle: Shuffle) -> None:
        """Add the tasks that may continue to ``batch``, order it, and remove the tasks that must wait.

        Trio runs a batch from its end.
        """
        if self._deferred_by_paused_host:
            for host in self._hosts_no_longer_paused():
                batch += self._deferred_by_paused_host.pop(host)
        if self._woken_pollers:
            batch += self._woken_pollers
            self._woken_pollers.clear()
        if self._priorities is not None:
            self._priorities.order(batch)
        elif len(batch) > 1:
            shuffle(batch)
        if len(batch) == 1:  # the fast path for most batches
            if not self._admit_or_defer(batch[0]):
                batch.clear()
            return
        # Admit the tasks in the order in which they will run. Each admission counts as a step of a host, and
        # a fault can pause the host at its nth step.
        runnable = [task for task in reversed(batch) if self._admit_or_defer(task)]
        batch[:] = reversed(runnable)

    @property
    def ready(self) -> bool:
        """Whether a task that was put aside may continue now."""
        if self._woken_pollers:
            return True
        return bool(self._deferred_by_paused_host) and bool(self._hosts_no_longer_paused())

    def _hosts_no_longer_paused(self) -> list[Host]:
        """Return the hosts whose deferred tasks may continue, because the host has resumed or is dead."""
        hosts = []
        for host in self._deferred_by_paused_host:
            is_still_paused = host.paused and host.process and host.process.alive
            if not is_still_paused:
                hosts.append(host)
        return hosts

    def _admit_or_defer(self, task: trio.lowlevel.Task) -> bool:
        """Count a task's next step, and return True if it runs now. Otherwise put it aside for later.

        A task is put aside while its host is paused, or for a short sleep if it is polling. The task of a
        killed process always runs, and raises ``ProcessDied``.
        """
        process = task.context.get(CURRENT_PROCESS)
        if process is None:  # a task of the simulator, which no fault affects
            return True
        host = process.host
        if not process.alive:
            # The task has to run in order to unwind, even if its host is paused.
            throw_into(task, ProcessDied(host.name))
            return True
        # The fault ``pause-at-step`` waits for the host's nth step, and ``is_due`` counts this one.
        if not host.paused and host.is_due("step"):
            self._pause_before_step(host, task)
        if host.paused:
            self._deferred_by_paused_host.setdefault(host, []).append(task)
            return False
        self._steps += 1
        if self._steps % SAMPLE_INTERVAL == 0:
            self.samples.add(host.engine.now, reversed(list(task.iter_await_frames())))
        # Computing takes no virtual time, so a task that polls would stop the clock. Count each task's steps
        # at the current time, to make it sleep after many of them.
        if host.engine.now != self._steps_counted_at_ns:
            self._steps_counted_at_ns = host.engine.now
            self._steps_by_task.clear()
        steps = self._steps_by_task.get(task, 0) + 1
        self._steps_by_task[task] = steps
        if steps % _STEPS_BEFORE_SLEEP == 0 and _runs_code_under_test(task):
            self._put_to_sleep(task, host.engine)
            return False
        return True

    def _pause_before_step(self, host: Host, task: trio.lowlevel.Task) -> None:
        """Fire the fault ``pause-at-step`` of a host, which is about to run ``task``."""
        host.fire_armed_fault("step")
        if self.on_stop is not None:
            self.on_stop(host, task)

    def _put_to_sleep(self, task: trio.lowlevel.Task, engine: Engine) -> None:
        """Put a polling task aside for some virtual time. The longer it has polled, the longer it sleeps."""
        loop = self._polling_loops.get(task)
        # If no time has passed since its last sleep ended, the task is still in the same polling loop.
        if loop is None or loop.end_ns != engine.now:
            loop = self._polling_loops[task] = PollingPeriod(engine.now)
        loop.end_ns += seconds_to_ns(polling_sleep_seconds(busy_ns=engine.now - loop.start_ns))
        engine.at(loop.end_ns, self._woken_pollers.append, task)


def _runs_code_under_test(task: trio.lowlevel.Task) -> bool:
    """Return whether any coroutine in a task's chain of awaits belongs to the code under test."""
    modules = (frame.f_globals.get("__name__") for frame, _ in task.iter_await_frames())
    return any(ORIGINS[module] == TESTED for module in modules)
