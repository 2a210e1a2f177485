"""The nemesis: executes a fault schedule on simulated or real hosts and heals every fault.

``sim.faults.injectors`` implements each kind. ``Nemesis`` puts the schedule on the engine's event heap,
resolves the target "leader" when a fault starts, and adds every fault that fires to the timeline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from tercet.core.errors import Corruption

from ..recording.timeline import FaultEvent, Timeline
from ..world.host import DISK_FAILURES, Outage, Process
from ..world.overrides import Overrides
from .catalog import KINDS, LEADER, Fault, Schedule, Trait, failpoint_of
from .context import Heal, LinkEffect, SelectLinks, Topology, affected_hosts, combine_heals
from .fault_atlas import all_errors_are
from .hosts import Hosts
from .kind import grace_period
from .operator import Job
from .triggers import Triggers

#: The kind of every fault that a workload's own proxy injects. It is not in ``KINDS``: no schedule has it.
PROXY_FAULT = "proxy"
#: Among the ``details`` of a fault whose change of the membership has not happened.
REJECTED = "rejected by the cluster"
_MS = 1_000_000
_DOWN_MS = 300  # how long a fault at a named failpoint lasts after it has fired

OperatorInjector: TypeAlias = Callable[[Job, Fault, tuple[str, ...]], Heal | None]


class _ActiveFault(NamedTuple):
    """A fault that has been injected or armed, and is not healed yet."""

    event: FaultEvent
    heal: Heal


class Nemesis:
    """Executes one fault schedule.

    Args:
        sim: The running world.
        nodes: The hosts that faults may target. Other hosts (clients) are affected only indirectly.
        leader: Returns the current leader, or None.
        operator: Performs administrative faults. None skips them.
        needs_snapshot: Returns whether a member needs a snapshot. None means never.
        timeline: Receives the faults that fire. None creates one.
    """

    def __init__(
        self,
        sim: Hosts,
        nodes: Sequence[str],
        leader: Callable[[], str | None],
        operator: OperatorInjector | None = None,
        needs_snapshot: Callable[[str], bool] | None = None,
        timeline: Timeline | None = None,
    ) -> None:
        """Take over ``on_crash_point`` of ``sim``. No fault starts before ``play`` or ``begin``."""
        self.sim = sim
        self.nodes = tuple(nodes)
        #: A fault affects these hosts only if it has them as targets. They are not among ``nodes``.
        self.exempt_hosts: frozenset[str] = frozenset()
        self.timeline = timeline or Timeline(lambda: sim.now)
        #: The faults that have fired, in order.
        self.events: list[FaultEvent] = []
        #: Their number, by kind.
        self.fired: dict[str, int] = {}
        self._leader = leader
        self._operator = operator
        self._needs_snapshot = needs_snapshot
        self._active: dict[int, _ActiveFault] = {}  # by the number that ``begin`` has returned
        self._last_number = 0
        self._triggers = Triggers()  # a subclass reports the events
        self._positions: dict[Fault, int] = {}  # in the schedule
        self._healed = False
        self.overrides = Overrides()
        self._event_being_injected: FaultEvent | None = None
        self._armed: dict[tuple[str, str], FaultEvent] = {}  # armed crashes by (host, operation)
        self._processes_with_disk_errors: list[Process | None] = []
        sim.on_crash_point = self._on_armed_fault_fired

    def play(self, schedule: Schedule) -> None:
        """Schedule the faults relative to the current time."""
        start = self.sim.engine.now
        for position, fault in enumerate(schedule):
            self._positions[fault] = position
            if fault.event:
                self._triggers.add(fault, start)
            else:
                self.sim.engine.at(start + fault.at * _MS, self._begin_scheduled, fault)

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
        if all(kind == PROXY_FAULT for kind in self.fired):
            return  # no injector has acted, so none can be responsible
        hosts = list(self.sim.hosts)
        for link in self.sim.network.links(hosts, hosts):
            effects = (link.cut, link.clogged, link.extra_latency, link.extra_jitter)
            assert not any(effects), f"a fault left {link.source.name}>{link.target.name} with {effects}"
        for name in self.nodes:
            host = self.sim.host(name)
            if not host.in_service:
                continue  # the operator restores this host
            assert host.up and not host.paused and not host.refuses, (
                f"a fault left {name} down, paused or refusing connections"
            )

    # -- one fault --------------------------------------------------------------------------------

    def _begin_scheduled(self, fault: Fault) -> bool:
        """Inject a fault of the schedule, and schedule its end. Do nothing after ``heal``.

        Like every event function of the engine, it returns whether it may have woken tasks.
        """
        if self._healed:
            return False
        number = self.begin(fault)
        if number is None:
            return True
        if fault.duration:
            self.sim.engine.after(fault.duration * _MS, self.end, number)
        else:
            self.end(number)
        return True

    def begin(self, fault: Fault) -> int | None:
        """Inject a fault now, ignoring its times, and return the number to pass to ``end``.

        Return None if the fault does not apply, e.g. because there is no leader or the host is already down.
        """
        targets = self._resolve_targets(fault)
        if targets is None:
            return None
        event = FaultEvent(
            at=self.timeline.now(),
            fault=fault.kind,
            targets=targets,
            amount=grace_period(fault) or fault.amount,
            position=self._positions.get(fault),
        )
        # The injector may call ``arm``, which needs the event.
        self._event_being_injected = event
        kind = KINDS[fault.kind]
        heal = kind.inject(self, fault, targets)
        if heal is None:
            return None
        if Trait.ARMED not in kind.traits:  # armed faults are counted when they fire
            self._record_firing(event)
        self._last_number += 1
        self._active[self._last_number] = _ActiveFault(event, heal)
        return self._last_number

    def begin_without_exemptions(self, fault: Fault) -> int | None:
        """Like ``begin``, but let this one fault affect the exempt hosts like all others."""
        nodes = self.nodes
        exempt_hosts = self.exempt_hosts
        self.nodes += tuple(name for name in self.sim.hosts if name in exempt_hosts)
        self.exempt_hosts = frozenset()
        try:
            return self.begin(fault)
        finally:
            self.nodes = nodes
            self.exempt_hosts = exempt_hosts

    def add_proxy_fault(self, host: str, description: str) -> None:
        """Record a fault that a workload has just injected into the connections of its client ``host``."""
        now = self.timeline.now()
        self._add_event(
            FaultEvent(at=now, end=now, fault=PROXY_FAULT, targets=(host,), details=(description,))
        )

    def _record_firing(self, event: FaultEvent) -> None:
        self._add_details(event)
        self._add_event(event)

    def _add_event(self, event: FaultEvent) -> None:
        self.fired[event.fault] = self.fired.get(event.fault, 0) + 1
        self.events.append(event)
        self.timeline.add_fault(event)

    def _add_details(self, event: FaultEvent) -> None:
        """Describe a fault that has just fired."""
        kind = KINDS[event.fault]
        event.is_directed = kind.targets == "pair"
        if amount := kind.describe_amount(event.amount):
            event.details += (amount,)

    def _has_fired(self, event: FaultEvent) -> bool:
        return any(event is fired for fired in reversed(self.events))

    def end(self, number: int) -> bool:
        """Heal a fault injected by ``begin``. Idempotent.

        As an event function, it always returns True, because healing may wake tasks.
        """
        active = self._active.pop(number, None)
        if active is not None:
            active.heal()
            if self._has_fired(active.event):  # the timeline lacks an armed fault that never fired
                self.timeline.end_fault(active.event)
        return True

    def expects(self, error: BaseException) -> bool:
        """Return whether an injected disk error explains the exception that a program exited with."""
        return all_errors_are(error, (Corruption, OSError)) and any(
            process is not None and process.error is error for process in self._processes_with_disk_errors
        )

    def _resolve_targets(self, fault: Fault) -> tuple[str, ...] | None:
        """Return the target host names, or None if there is no leader or a target does not exist yet."""
        leader = self._leader() if LEADER in fault.targets else None
        if leader in self.exempt_hosts:
            return None
        names = [leader if name == LEADER else name for name in fault.targets]
        existing = tuple(name for name in names if name is not None and name in self.sim.hosts)
        return existing if len(existing) == len(names) else None

    @property
    def topology(self) -> Topology:
        return Topology(self.sim.network, self.nodes, affected_hosts(self))

    def add_link_rule(self, select: SelectLinks, effect: LinkEffect) -> Heal:
        return combine_heals(*map(effect, select(self.topology)))

    def add_outage(self, name: str, outage: Outage) -> Heal | None:
        """Put a host into a state, and return the function that ends it. Return None if nothing changes."""
        host = self.sim.host(name)
        if outage is Outage.REFUSING:
            return None if host.refuses else self.overrides.put(host, "refuses", True, default=False)
        if outage is Outage.PAUSED:
            if host.paused or not self.sim.running(name):
                return None
            self.sim.pause(name)
            return lambda: self.sim.resume(name)

        def restart() -> None:
            self.sim.restart(name)

        has_stopped = self.sim.kill(name) if outage is Outage.KILLED else self.sim.crash(name)
        return restart if has_stopped else None

    def arm(self, name: str, operation: str, count: int) -> Heal | None:
        """Make the fault that is being injected fire at the ``count``-th ``operation`` of the host ``name``.

        Return the function that heals it, or None if another fault is already armed for that operation.
        """
        host = self.sim.host(name)
        key = (name, operation)
        event = self._event_being_injected
        assert event is not None
        if host.is_armed(operation):
            return None
        host.arm(operation, count)
        self._armed[key] = event

        def heal() -> None:
            """Disarm the fault if it is still waiting. If it has fired, resume or restart the host."""
            is_waiting = self._armed.get(key) is event
            if not is_waiting and not self._has_fired(event):
                return
            if is_waiting:
                del self._armed[key]
                host.disarm(operation)
            else:
                self._end_fired_fault(event, name, operation)
            # After a disk error, the process may still be shutting down. It must then restart when it exits.
            if host.process is not None and host.process in self._processes_with_disk_errors:
                host.process.restarts = True

        return heal

    def _end_fired_fault(self, event: FaultEvent, name: str, operation: str) -> None:
        if operation == "step":  # a fault at a task step is a pause; all others stop the program
            self.sim.resume(name)
        else:
            self.sim.restart(name)

    def needs_snapshot(self, name: str) -> bool:
        return self._needs_snapshot is not None and self._needs_snapshot(name)

    def end_early(self, heal: Heal) -> None:
        for number, active in list(self._active.items()):
            if active.heal is heal:
                self.end(number)

    def operate(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
        event = self._event_being_injected

        def mark_rejected() -> None:
            assert event is not None
            event.details += (REJECTED,)

        if self._operator is None:
            return None
        return self._operator(job._replace(on_rejected=mark_rejected), fault, targets)

    def _has_small_disk(self, name: str) -> bool:
        """Return whether the fault small-disk is active on a host."""
        return any(
            event.fault == "small-disk" and name in event.targets for event, _ in self._active.values()
        )

    def _on_armed_fault_fired(self, name: str, operation: str) -> None:
        """Record that the fault which was armed for a host's operation has taken effect."""
        if operation in DISK_FAILURES:
            self._expect_exit_after_disk_failure(name, operation)
        event = self._armed.pop((name, operation), None)
        if event is None:
            return
        event.targets = (name,)
        event.at = self.timeline.now()
        self._record_firing(event)
        if failpoint_of(event.fault):
            self._end_soon(event)

    def _expect_exit_after_disk_failure(self, name: str, operation: str) -> None:
        """Disarm a disk failure that has occurred, and let ``expects`` excuse the exit of its process."""
        host = self.sim.host(name)
        host.disarm(operation)
        # A small disk reports its free space, so the member must stop growing before the disk is full.
        must_survive = operation == "disk-full" and self._has_small_disk(name)
        if not must_survive:
            self._processes_with_disk_errors.append(host.process)

    def _end_soon(self, event: FaultEvent) -> None:
        """End an active fault after ``_DOWN_MS``, unless its duration ends it earlier."""
        for number, active in self._active.items():
            if active.event is event:
                self.sim.engine.after(_DOWN_MS * _MS, self.end, number)
