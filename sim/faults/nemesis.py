"""The nemesis: executes a fault schedule on simulated or real hosts and heals every fault.

``sim.faults.injectors`` implements each kind. ``Nemesis`` puts the schedule on the engine's event heap,
resolves the target "leader" when a fault starts, and records the interval and targets of every fault that
fired, for reports.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec

from tercet.core.errors import Corruption

from ..world.host import DISK_FAILURES, Process
from ..world.overrides import Overrides
from .catalog import KINDS, LEADER, Fault, Schedule, Trait, failpoint_of
from .context import Heal
from .fault_atlas import all_errors_are
from .hosts import Hosts
from .operator import Job
from .triggers import Triggers

__all__ = ["FaultInterval", "Nemesis"]

_MS = 1_000_000
_DOWN_MS = 300  # how long a fault at a named failpoint lasts after it has fired

OperatorInjector: TypeAlias = Callable[[Job, Fault, tuple[str, ...]], Heal | None]


class FaultInterval(msgspec.Struct):
    """A fault that fired, with its targets and interval in virtual seconds. ``end`` is None while it is
    active.
    """

    kind: str
    targets: tuple[str, ...]
    begin: float
    end: float | None = None
    amount: int = 0


class Nemesis:
    """Executes one fault schedule.

    Args:
        sim: The running world.
        nodes: The hosts that faults may target. Other hosts (clients) are affected only indirectly.
        leader: Returns the current leader, or None.
        operator: Performs administrative faults. None skips them.
        needs_snapshot: Returns whether a member needs a snapshot. None means never.
    """

    def __init__(
        self,
        sim: Hosts,
        nodes: Sequence[str],
        leader: Callable[[], str | None],
        operator: OperatorInjector | None = None,
        needs_snapshot: Callable[[str], bool] | None = None,
    ) -> None:
        self.sim = sim
        self.nodes = tuple(nodes)
        self.intervals: list[FaultInterval] = []
        self.fired: dict[str, int] = {}
        #: Called with a description when a fault starts ("fault", "crash") or ends ("heal").
        self.on_change: Callable[[str, str], None] | None = None
        self._leader = leader
        self._operator = operator
        self._needs_snapshot = needs_snapshot
        self._active: dict[int, tuple[FaultInterval, Heal]] = {}
        self._number = 0
        self._triggers = Triggers()  # a subclass reports the events
        self._healed = False
        self.overrides = Overrides()
        self._starting: FaultInterval | None = None  # the fault being injected
        self._armed: dict[tuple[str, str], FaultInterval] = {}  # armed crashes by (host, operation)
        self._disk_failed: list[Process | None] = []  # the processes that got an injected disk error
        sim.on_crash_point = self._crashed_at_point

    def play(self, schedule: Schedule) -> None:
        """Schedule the faults relative to the current time."""
        start = self.sim.engine.now
        for fault in schedule:
            if fault.event:
                self._triggers.add(fault, start)
            else:
                self.sim.engine.at(start + fault.at * _MS, self._begin, fault)

    def heal(self) -> None:
        """Heal all active faults, restart stopped hosts and cancel the rest of the schedule."""
        self._healed = True
        self._triggers.clear()
        for number in list(self._active):
            self.end(number)
        for name in self.nodes:
            host = self.sim.host(name)
            host.disarm()
            self.sim.restart(name)
        self._armed.clear()
        self._check_healed()

    def _check_healed(self) -> None:
        """Assert that healing was complete, so that an injector bug is not mistaken for a member bug."""
        assert not self.overrides, "a fault left an override active"
        if not self.fired:
            return  # no fault fired, so none can be responsible
        hosts = list(self.sim.hosts)
        for link in self.sim.network.links(hosts, hosts):
            left = (link.cut, link.clogged, link.extra_latency, link.extra_jitter)
            assert left == (0, 0, 0, 0), f"a fault left {link.source.name}>{link.target.name} with {left}"
        for name in self.nodes:
            host = self.sim.host(name)
            if not host.in_service:
                continue  # the operator restores this host
            assert host.up and not host.paused and not host.refuses, (
                f"a fault left {name} down, paused or refusing connections"
            )

    # -- one fault --------------------------------------------------------------------------------

    def _begin(self, fault: Fault) -> bool:
        if self._healed:
            return False
        number = self.begin(fault)
        if number is None:
            return True
        if fault.duration:
            self.sim.engine.after(fault.duration * _MS, self.end, number)
            return True
        return self.end(number)

    def begin(self, fault: Fault) -> int | None:
        """Inject a fault now, ignoring its times, and return the number to pass to ``end``.

        Return None if the fault does not apply, e.g. because there is no leader or the host is already down.
        """
        targets = self._resolve(fault)
        if targets is None:
            return None
        interval = self._starting = FaultInterval(fault.kind, targets, self.sim.now, amount=fault.amount)
        kind = KINDS[fault.kind]
        heal = kind.inject(self, fault, targets)
        if heal is None:
            return None
        if Trait.ARMED not in kind.traits:  # armed faults are counted when they fire
            self._count(interval)
        self._number += 1
        self._active[self._number] = (interval, heal)
        return self._number

    def _count(self, interval: FaultInterval) -> None:
        self.fired[interval.kind] = self.fired.get(interval.kind, 0) + 1
        self.intervals.append(interval)
        self._notify("fault", interval)

    def _has_fired(self, interval: FaultInterval) -> bool:
        return any(interval is fired for fired in reversed(self.intervals))

    def _notify(self, what: str, interval: FaultInterval) -> None:
        if self.on_change is not None:
            self.on_change(what, f"{interval.kind} {' '.join(interval.targets)}".strip())

    def end(self, number: int) -> bool:
        """Heal a fault injected by ``begin``. Idempotent."""
        entry = self._active.pop(number, None)
        if entry is not None:
            interval, heal = entry
            heal()
            if self._has_fired(interval):  # skip armed crashes that never fired
                interval.end = self.sim.now
                if interval.end > interval.begin:
                    self._notify("heal", interval)
        return True

    def expects(self, error: BaseException) -> bool:
        """Return whether an injected disk error explains the exception that a program exited with."""
        return all_errors_are(error, (Corruption, OSError)) and any(
            process is not None and process.error is error for process in self._disk_failed
        )

    def _resolve(self, fault: Fault) -> tuple[str, ...] | None:
        """Return the target host names, or None if there is no leader or a target does not exist yet."""
        leader = self._leader() if LEADER in fault.targets else None
        names = [leader if name == LEADER else name for name in fault.targets]
        existing = tuple(name for name in names if name is not None and name in self.sim.hosts)
        return existing if len(existing) == len(names) else None

    def arm(self, name: str, operation: str, count: int) -> Heal | None:
        host, key, interval = self.sim.host(name), (name, operation), self._starting
        assert interval is not None
        if host.is_armed(operation):
            return None
        host.arm(operation, count)
        self._armed[key] = interval

        def heal() -> None:
            if self._armed.get(key) is interval:
                del self._armed[key]
                host.disarm(operation)
            elif not self._has_fired(interval):
                return
            elif operation == "step":
                self.sim.resume(name)
            else:
                self.sim.restart(name)
            if host.process is not None and host.process in self._disk_failed:
                host.process.restarts = True  # it may still be shutting down

        return heal

    def needs_snapshot(self, name: str) -> bool:
        return self._needs_snapshot is not None and self._needs_snapshot(name)

    def end_early(self, heal: Heal) -> None:
        for number, entry in list(self._active.items()):
            if entry[1] is heal:
                self.end(number)

    def operate(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
        return None if self._operator is None else self._operator(job, fault, targets)

    def _crashed_at_point(self, name: str, operation: str) -> None:
        if operation in DISK_FAILURES:
            self.sim.host(name).disarm(operation)
            self._disk_failed.append(self.sim.host(name).process)
        interval = self._armed.pop((name, operation), None)
        if interval is None:
            return
        interval.targets, interval.begin = (name,), self.sim.now
        self._count(interval)
        for number, (active, _) in self._active.items():
            if active is interval and failpoint_of(interval.kind):
                self.sim.engine.after(_DOWN_MS * _MS, self.end, number)
