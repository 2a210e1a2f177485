"""The nemesis of a simulated cluster, which also starts faults at the events of its members."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from ..cluster import Cluster
from ..timeline import Timeline
from ..world.world import SimWorld
from .catalog import Trait, has_trait
from .nemesis import Nemesis, OperatorInjector
from .triggers import OTHER, SELF

__all__ = ["SimNemesis"]

_MS: Final = 1_000_000


class SimNemesis(Nemesis):
    """A ``Nemesis`` that observes the I/O and the coverage marks of all current and later members."""

    sim: SimWorld

    def __init__(self, cluster: Cluster, operator: OperatorInjector, timeline: Timeline) -> None:
        super().__init__(cluster.sim, cluster.names, cluster.leader, operator, cluster.needs_snapshot)
        self._cluster = cluster
        self._timeline = timeline

    def attach(self, name: str) -> None:
        """Observe a member's host."""
        host = self.sim.host(name)
        host.on_io = host.on_mark = self.on_event

    def on_event(self, host: str, event: str, peer: str = "") -> None:
        """Start the faults that an event triggers. ``peer`` is the other end of a message."""
        members = self._cluster.names
        if host not in members:
            return  # it has been removed
        for waiting in self._triggers.take_due(host, event, peer, self.sim.engine.now):
            names = {SELF: host, OTHER: members[(members.index(host) + 1) % len(members)]}
            fault = replace(waiting, targets=tuple(names.get(one, one) for one in waiting.targets))
            if has_trait(fault, Trait.ON_SEND) and event == "send" and not fault.lag:
                self._begin(fault)
            else:
                now = self.sim.host(host).disk.program_now()  # ahead of the engine after a blocking sync
                self.sim.engine.at(now + fault.lag * _MS, self._begin, fault)
