"""Check a member's pending work while faults are active, because a restart would hide a leak or a stall.

- **Counters.** A counter of admitted work equals the sum of its live holders.
- **Wake-ups.** No task sleeps while it has work. Otherwise only an unrelated event would resume that work.
- **Deadlines.** Work that needs no other member ends within seconds. Time counts only while the member ticks
  and, where it matters, while its disk is idle. So no pause, partition or slow disk can exceed a deadline.
- **Tasks.** No background task ends once it has waited for work. One that has nothing to do, because its
  feature is disabled, returns before that.

The checker looks at a member only while its tasks are suspended: when its core ticks, which begins an
iteration of its loop, and in the steps of other members. ``quiescence`` checks the end of a run.
The components report their work themselves, as ``net.common.work`` describes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, NamedTuple

import trio

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Tick
from tercet.net.common.work import Wait, WorkReport
from tercet.net.member import RunningMember

from ..common.violation import Checker, Discrepancy, Violation
from ..world.names import LOOKUP_SECONDS_MAX
from ..world.world import SimWorld
from .components import TaskMethod, is_running, is_waiting, object_id, tasks_of

_STEPS_PER_SAMPLE: Final = 16  # of all members, between two searches for lost wake-ups
_TICKS_PER_AUDIT: Final = 10  # of one member, between two comparisons of its counters
_DEADLINE_TICKS: Final = 3  # the lowest deadline, for members whose ticks are long


class _WaitAge(NamedTuple):
    """For how long a ``Wait`` has stayed at one position."""

    position: object
    ticks: int  # that count toward its deadline
    began_ns: int


class PendingWorkChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None."""

    def __init__(self, sim: SimWorld) -> None:
        self.violation: Violation | None = None
        self._sim = sim
        # The members that have not ticked since they started, each with that virtual time in ns.
        self._starting: dict[str, tuple[RunningMember, int]] = {}
        # The running members, by host.
        self._members: dict[str, _MemberRules] = {}
        # The number of steps of all members.
        self._steps = 0

    def attach(self, name: str, member: RunningMember) -> None:
        """Observe a member that has just started."""
        self._starting[name] = (member, self._sim.engine.now)

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check a member at its ticks. In a sample of the other steps, check the other members' wake-ups."""
        self._steps += 1
        if type(event) is Tick:
            self._on_tick(name)
        elif event is None:
            self._members.pop(name, None)
        elif self._steps % _STEPS_PER_SAMPLE == 0:
            for other, rules in self._members.items():
                if other != name and is_running(rules.member):
                    rules.inspect()

    def _on_tick(self, name: str) -> None:
        """Check a member, once its background tasks run."""
        if self.violation or trio.current_effective_deadline() == -inf:  # its tasks are being cancelled
            self._members.pop(name, None)
            return
        now = self._sim.engine.now
        host = self._sim.host_of(name)
        # A task that sleeps at a checkpoint may have yet to start other tasks, or to update a counter.
        is_settled = host.process is not None and not host.process.delayed_tasks
        if name in self._starting and is_settled:
            member, started_at = self._starting[name]
            if now > started_at:  # unless the host was paused, all background tasks have started
                del self._starting[name]
                if is_running(member):
                    self._members[name] = _MemberRules(member, now, partial(self._report, name))
        rules = self._members.get(name)
        # One loop iteration can have several ticks. Only the first is checked, because the loop executes the
        # effects of its steps at the end of the iteration.
        if rules is not None and is_running(rules.member) and rules.ticked_at != now:
            rules.tick(
                now, is_disk_idle=host.disk.busy_until < now and not host.stalls, is_settled=is_settled
            )

    def _report(self, name: str, rule: str, discrepancy: Discrepancy) -> None:
        self.violation = self.violation or discrepancy.violation(Checker.LIVENESS, rule, name)


class _MemberRules(WorkReport):
    """Applies the rules to one member, and calls ``fail`` with each broken one."""

    def __init__(self, member: RunningMember, now: int, fail: Callable[[str, Discrepancy], None]) -> None:
        """Find the components and the background tasks. ``now`` is in virtual ns."""
        self.member = member
        self.ticked_at = now
        self._ticks = 0
        self._fail = fail
        self._parts = member.components()
        self._reporters = [part.report_work for part in self._parts if hasattr(part, "report_work")]
        self._methods = {task: TaskMethod(task) for task in tasks_of(member)}  # as of the last audit
        self._background = {
            task: method for task, method in self._methods.items() if method.is_background(self._parts)
        }
        #: The background tasks that were seen waiting. A pause can stop a member before a task's first step,
        #: so only the task's own state shows whether it has come to stay.
        self._lasting = set(filter(is_waiting, self._background))
        self._waits: list[Wait] = []  # of the last inspection
        self._wait_ages: dict[str, _WaitAge] = {}  # by ``Wait.what``

    def queue(self, owner: object, what: str, work: object, sleeper: object, about: object = None) -> None:
        if work and sleeper:
            objects = (object_id(about), object_id(owner)) if about is not None else (object_id(owner),)
            detail = f"{type(owner).__name__} sleeps although {what}"
            self._fail("no lost wake-up", Discrepancy(detail, objects))

    def counter(self, owner: object, name: str, value: int, held: int) -> None:
        if value != held:
            detail = f"{type(owner).__name__}.{name} is {value}, but its holders have {held}"
            self._fail("exact counters", Discrepancy(detail, (object_id(owner),)))

    def wait(self, wait: Wait) -> None:
        self._waits.append(wait)

    def inspect(self, *, is_audit: bool = False) -> None:
        """Have every component report its work."""
        self.is_audit = is_audit
        self._waits.clear()
        for report_work in self._reporters:
            report_work(self)

    def tick(self, now: int, *, is_disk_idle: bool, is_settled: bool) -> None:
        """Check the wake-ups and deadlines and, at every ``_TICKS_PER_AUDIT``-th tick, all else."""
        self.ticked_at = now
        self._ticks += 1
        is_audit = is_settled and self._ticks % _TICKS_PER_AUDIT == 0
        if is_audit:
            self._audit_tasks()
        self.inspect(is_audit=is_audit)
        self._age_waits(now, is_disk_idle=is_disk_idle)

    def _audit_tasks(self) -> None:
        """Check that no background task has ended, and count the other tasks by their owners."""
        self._lasting.update(filter(is_waiting, self._background))
        ended = [self._background[task] for task in self._lasting if task.coro.cr_frame is None]
        if ended and not self.member.server.is_draining:  # a graceful shutdown closes the listeners
            first = min(ended, key=lambda method: method.name)
            detail = f"the task {first.name} has ended"
            self._fail("background tasks run", Discrepancy(detail, (object_id(first.owner),)))
        self._methods = {task: self._methods.get(task) or TaskMethod(task) for task in tasks_of(self.member)}
        counts = Counter(
            id(method.owner) for method in self._methods.values() if not method.is_background(self._parts)
        )
        self.tasks_of = lambda owner: counts[id(owner)]

    def _age_waits(self, now: int, *, is_disk_idle: bool) -> None:
        """Count one tick toward the deadline of each wait. One that is no longer reported is forgotten."""
        tick_seconds = self.member.replica.state.config.tick_ms / 1000
        previous_ages = self._wait_ages
        self._wait_ages = {}
        for wait in self._waits:
            age = previous_ages.get(wait.what)
            if age is None or age.position != wait.position:  # the wait is new, or the work has advanced
                age = _WaitAge(wait.position, 0, now)
            if is_disk_idle or not wait.needs_disk:
                age = _WaitAge(age.position, age.ticks + 1, age.began_ns)
            self._wait_ages[wait.what] = age
            seconds = wait.seconds + (LOOKUP_SECONDS_MAX if wait.needs_lookup else 0)
            if age.ticks > _DEADLINE_TICKS and age.ticks * tick_seconds > seconds:
                entries = (object_id(wait.entry),) if wait.entry else ()
                discrepancy = Discrepancy(
                    f"no progress for {seconds:g} s: {wait.what}",
                    (*entries, object_id(wait.owner)),
                    expected=f"progress within {seconds:g} s",
                    seen=f"none since {age.began_ns / 1e9:.3f} s",
                )
                self._fail("bounded wait", discrepancy)
