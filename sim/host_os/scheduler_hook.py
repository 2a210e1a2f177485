"""Pause or kill a host's tasks at any await, including Trio's native sleeps, events and channels.

The ports of a ``World`` defer the wakeups of a paused program, but ordinary Trio code has other ways to wake
tasks. This scheduler hook therefore filters every task before it runs. Tasks of a paused host are deferred
until it resumes. Tasks of a killed program raise ``ProcessDied`` at their current await, even in a shielded
scope, so only their ``finally`` blocks run. A user's task that polls is *charged* time: it must sleep for a
while, so that virtual time advances.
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
from .host_thread import polling_sleep_seconds

__all__ = ["HostScheduler", "Priorities"]

_CHANGE_RATE = 0.01  # per batch of tasks
#: A task that runs this many times at one virtual time is charged time.
_FREE_STEPS = 1000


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
        self._priority: WeakKeyDictionary[trio.lowlevel.Task, float] = WeakKeyDictionary()
        self._lowest = 0.0  # no task has a lower priority

    def order(self, batch: list[trio.lowlevel.Task]) -> None:
        """Sort the batch in place so that the task to run first is last."""
        for task in batch:
            if task not in self._priority:
                self._priority[task] = self._rng.random()
        batch.sort(key=self._priority.__getitem__)
        # A priority change point: the task that runs first now ranks below all others in later batches.
        if batch and self._rng.random() < _CHANGE_RATE:
            self._lowest -= 1.0
            self._priority[batch[-1]] = self._lowest


class HostScheduler:
    """The ``seeds.SchedulerHook`` of one world.

    Args:
        priorities: Orders the tasks. None uses Trio's seeded shuffle.
    """

    def __init__(self, priorities: Priorities | None = None) -> None:
        self._priorities = priorities
        #: Called with the task that was about to run when ``pause-at-step`` paused its host.
        self.on_stop: Callable[[Host, trio.lowlevel.Task], None] | None = None
        self._deferred: dict[Host, list[trio.lowlevel.Task]] = {}
        self._counted_at = -1  # the virtual time in ns to which ``_steps`` applies
        self._steps: dict[trio.lowlevel.Task, int] = {}  # how often each task has run at that time
        #: For each task that was charged, when it began to poll and when its latest charge ends, in ns.
        self._polling: WeakKeyDictionary[trio.lowlevel.Task, tuple[int, int]] = WeakKeyDictionary()
        self._charged: list[trio.lowlevel.Task] = []  # their charge has ended

    def __call__(self, batch: list[trio.lowlevel.Task], shuffle: Shuffle) -> None:
        """Add the tasks that may continue to ``batch``, order it, and remove the tasks that must wait.

        Trio runs a batch from its end.
        """
        for host in self._resumed():
            batch += self._deferred.pop(host)
        if self._charged:
            batch += self._charged
            self._charged.clear()
        if self._priorities is None:
            shuffle(batch)
        else:
            self._priorities.order(batch)
        # Test the tasks in the order in which they will run, because ``_may_run`` counts the steps of each
        # host and can pause it.
        runnable = [task for task in reversed(batch) if self._may_run(task)]
        batch[:] = reversed(runnable)

    @property
    def ready(self) -> bool:
        """Whether a task that was put aside may continue now."""
        return bool(self._charged) or (bool(self._deferred) and bool(self._resumed()))

    def _resumed(self) -> list[Host]:
        """Return the hosts whose deferred tasks may continue, because the host has resumed or is dead."""
        return [host for host in self._deferred if not (host.paused and host.process and host.process.alive)]

    def _may_run(self, task: trio.lowlevel.Task) -> bool:
        """Return whether a task runs now. If not, it is put aside until its host resumes or its charge ends.

        This also fires ``pause-at-step``, and makes the task of a killed process raise ``ProcessDied``.
        """
        process = task.context.get(CURRENT_PROCESS)
        if process is None:  # a task of the simulator, which no fault affects
            return True
        host = process.host
        if not process.alive:
            # The task has to run in order to unwind, even if its host is paused.
            throw_into(task, ProcessDied(host.name))
            return True
        # ``is_due`` counts this step. For a step, the armed fault pauses the host instead of crashing it.
        if not host.paused and host.is_due("step"):
            host.fire_armed_fault("step")
            if self.on_stop is not None:
                self.on_stop(host, task)
        if host.paused:
            self._deferred.setdefault(host, []).append(task)
            return False
        # Computing takes no virtual time, so a task that polls would stop the clock. Count each task's steps
        # at the current time, and charge it after each ``_FREE_STEPS`` of them.
        if host.engine.now != self._counted_at:
            self._counted_at = host.engine.now
            self._steps.clear()
        steps = self._steps.get(task, 0) + 1
        self._steps[task] = steps
        if steps % _FREE_STEPS != 0:
            return True
        is_charged = self._charge(task, host.engine)
        return not is_charged

    def _charge(self, task: trio.lowlevel.Task, engine: Engine) -> bool:
        """Put a polling task aside for some virtual time, and return True.

        Return False, and do nothing, if the task is not running code under test.
        """
        modules = (frame.f_globals.get("__name__") for frame, _ in task.iter_await_frames())
        if not any(ORIGINS[module] == TESTED for module in modules):
            return False
        polling_since, charge_ends_at = self._polling.get(task, (0, -1))
        # If no time has passed since its last charge ended, the task is still in the same polling loop, and
        # the charge grows with the age of that loop. Otherwise a new loop begins now.
        polling_since = polling_since if charge_ends_at == engine.now else engine.now
        charge_ends_at = engine.now + seconds_to_ns(polling_sleep_seconds(engine.now - polling_since))
        self._polling[task] = polling_since, charge_ends_at
        engine.at(charge_ends_at, self._charged.append, task)
        return True
