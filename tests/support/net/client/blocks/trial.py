"""One run of a block, and the points at which a test can disturb it.

A point is the start or the end of a suspension. It belongs to the caller, or to a Trio task that works for
the block. On asyncio and in the blocking client these tasks run in another thread, which pauses at the
chosen point until the caller has reacted and Trio has received the reaction. No test depends on a sleep.
"""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio

from tercet.net.client.bridges.trio_thread import TrioThread

from .member import BOUND

#: The tasks whose suspensions are points: calls and scopes of a bridge, the tasks that guard a key, keep a
#: registration or run a member, and attempts to connect. The other tasks only move bytes or wait for timers.
_WORKERS = re.compile(r"operation|in_background|_run_dial")


class Point(NamedTuple):
    """The start ("suspends") or the end ("resumes") of a task's suspension with the given number."""

    task: str
    edge: str
    number: int


class Trial(trio.abc.Instrument):
    """Records the points of one run, and disturbs the run at ``target``.

    Args:
        target: None: only record.
        is_repeated: Also disturb the run at every later point.

    Attributes:
        disturb: Called at the target, in the thread that has reached it.
        phase: "entering", "body" or "leaving" while the block runs; otherwise "".
        points: The points so far, with their phases.
        disturbed_in: The phase in which the first disturbance took effect; "": none has.
        tasks: The Trio tasks that were started during the block and still run.
        thread: The bridge's thread; None on Trio.
    """

    def __init__(self, target: Point | None, is_repeated: bool = False) -> None:
        self.target = target
        self.disturb: Callable[[], object] = lambda: None
        self.phase = ""
        self.points: dict[Point, str] = {}
        self.disturbed_in = ""
        self.tasks: set[trio.lowlevel.Task] = set()
        self.thread: TrioThread | None = None
        self._is_repeated = is_repeated
        self._labels: dict[trio.lowlevel.Task, str] = {}
        self._counts: Counter[object] = Counter()
        self._reacted = threading.Event()
        self._may_continue = threading.Event()  # the bridge's thread, after the block
        self._may_continue.set()
        self._has_ended = False

    @contextmanager
    def block(self) -> Iterator[None]:
        """Count the points of the body, which enters and leaves the block under test."""
        self.phase = "entering"
        try:
            yield
        finally:
            self.phase = ""
            self._has_ended = True
            self.caller_has_reacted()

    @contextmanager
    def pausing_after_the_block(self) -> Iterator[None]:
        """Pause the bridge's thread from the end of the block on, so that a late release cannot pass."""
        self._may_continue.clear()
        try:
            yield
        finally:
            self._may_continue.set()

    def reach(self, task: str, edge: str) -> None:
        """Record a point, and disturb the run if it is due."""
        phase = self.phase
        if not phase:
            return
        self._counts[task, edge] += 1
        point = Point(task, edge, self._counts[task, edge])
        self.points[point] = phase
        if point == self.target or (self._is_repeated and self.disturbed_in):
            self.disturb()

    def record_disturbance(self) -> None:
        """Note that a disturbance takes effect now."""
        self.disturbed_in = self.disturbed_in or self.phase

    def hold_trio_thread(self, tell_caller: Callable[[], object]) -> None:
        """On the bridge's thread: call ``tell_caller``, wait for the reaction, and run the jobs it sends."""
        assert self.thread is not None
        self._reacted.clear()
        if self.phase and not self.thread.ended:  # otherwise the caller may be waiting for this thread's exit
            tell_caller()
            self._reacted.wait(BOUND)
        jobs = self.thread._jobs
        while jobs:  # now, or a response could overtake the cancellation
            jobs.popleft()()

    def caller_has_reacted(self) -> None:
        """End ``hold_trio_thread``."""
        self._reacted.set()

    def follow_current_task(self, label: str) -> None:
        """Observe the current Trio loop, and make the suspensions of the current task points."""
        self._labels[trio.lowlevel.current_task()] = label
        trio.lowlevel.add_instrument(self)

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        if not self.phase:
            return
        self.tasks.add(task)
        worker = _WORKERS.search(task.name)
        if worker is not None:
            self._counts[worker[0]] += 1
            self._labels[task] = f"{worker[0]} {self._counts[worker[0]]}"

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self.tasks.discard(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._has_ended and self.thread is not None:
            self._may_continue.wait()
        if task in self._labels:
            self.reach(self._labels[task], "resumes")

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task in self._labels:
            self.reach(self._labels[task], "suspends")
