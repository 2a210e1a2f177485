"""Let faults overlap, so that each keeps its effect until its own end.

A simulated test asserts what happens during its own faults, so no other fault may end or weaken them. The
checkers of a campaign assume nothing about a single fault, and a campaign does not use this nemesis.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import and_, or_
from typing import Any, Final, NamedTuple

from ..cluster import Cluster
from ..recording.timeline import FaultEvent, Timeline
from ..world.host import DISK_FAILURES, Outage
from ..world.link import Link
from ..world.overrides import Overrides
from .context import Heal, LinkEffect, SelectLinks, Topology
from .kind import Fault
from .nemesis import OperatorInjector
from .sim_nemesis import SimNemesis


def _longest_stalls(first: Mapping[str, int], second: Mapping[str, int]) -> dict[str, int]:
    return {point: max(first.get(point, 0), second.get(point, 0)) for point in (*first, *second)}


#: By field, how the values of two faults combine: the more severe one applies.
_COMBINERS: Final[Mapping[str, Callable[[Any, Any], object]]] = {
    "bytes_per_second": min,
    "capacity": min,
    "commit_ns": max,
    "copy_ns": max,
    "corrupt_rate": max,
    "delay": max,
    "delay_rate": max,
    "duplicate_rate": max,
    "exempt_callers": and_,
    "loss": max,
    "mtu": min,
    "rate_ppm": lambda *rates: max(rates, key=lambda rate: abs(rate - 1_000_000)),
    "record": min,  # "" means no record
    "slow_factor": max,
    "snapshot_damage_rate": max,
    "snapshot_frames": min,
    "split_rate": max,
    "stalls": _longest_stalls,
    "step_ns": max,
    "withheld": or_,
}


class _LinkRule(NamedTuple):
    """An active fault of the network."""

    select: SelectLinks
    effect: LinkEffect
    exempt_hosts: frozenset[str]  # empty for a fault of the test itself
    heals: dict[Link, Heal]  # of the links to which it has been applied


class ComposingNemesis(SimNemesis):
    """A nemesis whose heals withdraw only their own cause, and whose network faults reach later hosts."""

    def __init__(self, cluster: Cluster, operator: OperatorInjector, timeline: Timeline) -> None:
        super().__init__(cluster, operator, timeline)
        self.overrides = Overrides(_COMBINERS)
        self.sim.keeps_armed_faults = True
        self._link_rules: dict[Heal, _LinkRule] = {}
        self._heals_of_fired_faults: dict[int, Heal] = {}  # by the ``id`` of an armed fault's event
        self._own_faults: set[int] = set()  # the numbers of those that the test has injected itself
        self._is_injecting_own_fault = False
        cluster.on_registered.append(lambda _: self.apply_link_rules())

    def begin_own(self, fault: Fault) -> int | None:
        """Like ``begin``, for a fault that the test injects and heals itself."""
        self._is_injecting_own_fault = True
        try:
            number = self.begin_without_exemptions(fault)
        finally:
            self._is_injecting_own_fault = False
        if number is not None:
            self._own_faults.add(number)
        return number

    def _may_end(self, number: int) -> bool:
        """The test and the schedule each have a moving fault of their own."""
        return (number in self._own_faults) == self._is_injecting_own_fault

    def arm(self, name: str, operation: str, count: int) -> Heal | None:
        """Also let a fault of the test replace a scheduled one that waits for the same operation."""
        waiting = self._armed.get((name, operation))
        if self._is_injecting_own_fault and waiting is not None:
            if (number := self._number_if_scheduled(waiting)) is not None:
                self.end(number)
        return super().arm(name, operation, count)

    def _end_soon(self, event: FaultEvent) -> None:
        if self._number_if_scheduled(event) is not None:
            super()._end_soon(event)

    def _number_if_scheduled(self, event: FaultEvent) -> int | None:
        """Return the number of an active fault, or None if it is the test's own."""
        for number, active in self._active.items():
            if active.event is event and number not in self._own_faults:
                return number
        return None

    def add_outage(self, name: str, outage: Outage) -> Heal:
        """Keep a host in a state, even if another fault has already put it there."""
        return self.sim.add_outage(name, outage)

    def add_link_rule(self, select: SelectLinks, effect: LinkEffect) -> Heal:
        """Apply ``effect`` to the selected links, now and in each ``apply_link_rules`` until the heal."""

        def heal() -> None:
            for heal_link in self._link_rules.pop(heal).heals.values():
                heal_link()

        self._link_rules[heal] = _LinkRule(select, effect, self.exempt_hosts, heals={})
        self._apply(self._link_rules[heal])
        return heal

    def apply_link_rules(self) -> None:
        """Extend the active network faults to the links of new hosts."""
        for rule in self._link_rules.values():
            self._apply(rule)

    def _apply(self, rule: _LinkRule) -> None:
        hosts = [name for name in self.sim.hosts if name not in rule.exempt_hosts]
        all_nodes = {*self.nodes, *self.exempt_hosts, *self._cluster.names}
        nodes = [name for name in hosts if name in all_nodes]
        for link in rule.select(Topology(self.sim.network, nodes, hosts)):
            if link not in rule.heals:
                rule.heals[link] = rule.effect(link)

    def _on_armed_fault_fired(self, name: str, operation: str) -> None:
        event = self._armed.get((name, operation))
        if event is not None and operation not in DISK_FAILURES:
            outage = Outage.PAUSED if operation == "step" else Outage.POWERED_OFF
            self._heals_of_fired_faults[id(event)] = self.add_outage(name, outage)
        elif event is not None and name in self._cluster.names:  # an embedding program restarts by itself
            self._heals_of_fired_faults[id(event)] = self.add_outage(name, Outage.FAILED)
        super()._on_armed_fault_fired(name, operation)

    def _end_fired_fault(self, event: FaultEvent, name: str, operation: str) -> None:
        if id(event) in self._heals_of_fired_faults:
            self._heals_of_fired_faults.pop(id(event))()
        if operation != "step":
            self.sim.restart(name)
