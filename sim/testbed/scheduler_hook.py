"""Stop the tasks of a host wherever they wait, also in Trio's own sleeps, events and channels.

The ports of a ``World`` hold back what would wake a paused program. Ordinary Trio code wakes its tasks in
other ways, too; so here every task passes the gate before it runs. Tasks of a paused host are kept until it
resumes. A task of a program that was killed raises ``ProcessDied`` wherever it waits, in a shielded sleep,
too: nothing of a dead program goes on, but its ``finally`` blocks run.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from weakref import WeakKeyDictionary

import trio

from ..engine.seeds import Shuffle, strike
from ..world.host import CURRENT_PROCESS, Host, ProcessDied

__all__ = ["HostScheduler", "Priorities"]

_CHANGE_RATE = 0.01  # per batch of tasks


class Priorities:
    """Which of several tasks that could run goes first, by PCT: a random priority each, for good.

    Under a shuffle a race that must go one way ten times in a row is seen in one of 1024 runs, here in every
    second. Now and then the task that runs falls behind all others: the paper's priority change points, drawn
    step by step, since nobody knows how many steps a run will have.

    Source: Burckhardt, Kothari, Musuvathi, Nagarakatte, "A randomized scheduler with probabilistic guarantees
    of finding bugs", ASPLOS 2010.
    """

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self._of: WeakKeyDictionary[trio.lowlevel.Task, float] = WeakKeyDictionary()
        self._lowest = 0.0

    def order(self, batch: list[trio.lowlevel.Task]) -> None:
        """Sort tasks, the first to run last."""
        for task in batch:
            if task not in self._of:
                self._of[task] = self._chance.random()
        batch.sort(key=self._of.__getitem__)
        if batch and self._chance.random() < _CHANGE_RATE:
            self._lowest -= 1.0
            self._of[batch[-1]] = self._lowest


class HostScheduler:
    """The gate (``seeds.SchedulerHook``) of one world.

    Args:
        priorities: put tasks in order; None: Trio's shuffle does, by the seed.
    """

    def __init__(self, priorities: Priorities | None = None) -> None:
        self._priorities = priorities
        #: Told of a task before whose next step its host was stopped (the fault ``pause-at-step``).
        self.on_stop: Callable[[Host, trio.lowlevel.Task], None] | None = None
        self._kept: dict[Host, list[trio.lowlevel.Task]] = {}

    def __call__(self, batch: list[trio.lowlevel.Task], shuffle: Shuffle) -> None:
        for host in self._resumed():
            batch += self._kept.pop(host)
        if self._priorities is None:
            shuffle(batch)
        else:
            self._priorities.order(batch)
        passed = [task for task in reversed(batch) if self._passes(task)]
        batch[:] = reversed(passed)

    @property
    def ready(self) -> bool:
        return bool(self._kept) and bool(self._resumed())

    def _resumed(self) -> list[Host]:
        return [host for host in self._kept if not host.paused]

    def _passes(self, task: trio.lowlevel.Task) -> bool:
        process = task.context.get(CURRENT_PROCESS)
        if process is None:
            return True
        host = process.host
        if not process.alive:
            strike(task, ProcessDied(host.name))
            return True
        if not host.paused and host.is_due("step"):
            host.crash_at("step")
            if self.on_stop is not None:
                self.on_stop(host, task)
        if host.paused:
            self._kept.setdefault(host, []).append(task)
        return not host.paused
