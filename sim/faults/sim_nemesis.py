"""The nemesis of a simulated run, which also starts faults at events (``sim.faults.triggers``)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from ..cluster import Cluster
from ..recording.timeline import FaultEvent, Timeline
from ..world.host import CURRENT_PROCESS, Process
from ..world.link import MessageFault
from ..world.world import SimWorld
from .catalog import KINDS, Fault, Trait, has_trait
from .nemesis import Nemesis, OperatorInjector
from .triggers import OTHER, SELF, peers_by_placeholder

_ACTIONS: Final = {
    "send": "sends to {peer}",
    "receive": "receives from {peer}",
    "write": "writes to its disk",
    "sync": "begins an fsync",
    "change": "changes {peer}",
    "message": 'sends "{peer}"',
}
_MS: Final = 1_000_000


class SimNemesis(Nemesis):
    """A ``Nemesis`` that observes the messages, disk operations and coverage marks of all hosts."""

    sim: SimWorld

    def __init__(self, cluster: Cluster, operator: OperatorInjector, timeline: Timeline) -> None:
        super().__init__(
            cluster.sim, cluster.names, cluster.leader, operator, cluster.needs_snapshot, timeline
        )
        self._cluster = cluster
        #: Describes the trigger of the fault that is being injected, or is "".
        self._cause = ""
        #: How many faults cut each link before that fault.
        self._cuts_before_fault: dict[tuple[str, str], int] = {}
        self.sim.observe(self.on_io, self.on_event)

    def on_io(self, host: str, event: str, peer: str) -> None:
        """Handle a message, or a disk operation through ``World``. See ``Host.on_io``."""
        self.on_event(host, "send" if event == "datagram" else event, peer)

    def on_event(self, host: str, event: str, peer: str = "") -> None:
        """Start the faults that an event triggers. ``peer`` is the other end of a message."""
        if event not in self._triggers.events:
            return
        for fault in self._take_due(host, event, peer):
            action = _ACTIONS[event].format(peer=peer) if event in _ACTIONS else f'reaches "{event}"'
            if fault.is_before and event == "send":
                self._fire_before_send(fault, peer)
            elif has_trait(fault, Trait.ON_SEND) and event in ("send", "message") and not fault.lag:
                # Start now, so that the fault applies to the triggering message.
                cause = f"as {host} {action}" if len(fault.targets) == 1 else ""
                self._begin_triggered(fault, cause, caller=None)
            else:
                self._fire(fault, f"{host} {action}{self._describe_caller(event)}")

    def _take_due(self, host: str, event: str, peer: str) -> list[Fault]:
        """Count an event. Return the faults that it triggers, with their host and targets resolved."""
        members = self._cluster.hosts
        due = self._triggers.take_due(host, event, peer, self.sim.engine.now, members)
        if not due:
            return due
        # ``OTHER`` stands for the member after ``host``, or for the first member if ``host`` is no member.
        next_position = members.index(host) + 1 if host in members else 0
        host_by_placeholder = {SELF: host}
        if members:
            host_by_placeholder[OTHER] = members[next_position % len(members)]
        resolved = []
        for fault in due:
            hosts = host_by_placeholder | peers_by_placeholder(fault, host)
            targets = tuple(hosts.get(name, name) for name in fault.targets)
            resolved.append(replace(fault, host=host, targets=targets))
            self._positions[resolved[-1]] = self._positions[fault]
        return resolved

    def _fire_before_send(self, fault: Fault, peer: str) -> None:
        """Pause a host that is sending a message, which then leaves only when the pause ends.

        The sender cannot always be suspended here, because a Trio task sends between two ``await``. So the
        link holds the message for the duration of the pause.
        """
        fired_before = len(self.events)
        cause = f"right before {fault.host} sends to {peer}{self._describe_caller('send')}"
        self._begin_triggered(fault, cause, caller=None)
        has_paused = len(self.events) > fired_before
        if has_paused:
            [link] = self.sim.network.links([fault.host], [peer])
            link.message_faults.insert(0, MessageFault("hold", fault.duration * _MS))

    def _describe_caller(self, event: str) -> str:
        """Return where the program that causes an event is in its code, or ""."""
        return ""

    def _fire(self, fault: Fault, action: str) -> None:
        """Start a fault ``fault.lag`` ms after the current action of ``fault.host``."""
        caller = CURRENT_PROCESS.get(None)
        lag = f"{fault.lag} ms" if fault.lag else "right"
        is_started = False

        def start(_: object = None) -> bool:
            nonlocal is_started
            if is_started:
                return False
            is_started = True
            return self._begin_triggered(fault, f"{lag} after {action}", caller)

        now = self.sim.host(fault.host).disk.program_now()  # ahead of the engine after a blocking sync
        self._schedule(fault, now + fault.lag * _MS, start)

    def _schedule(self, fault: Fault, when: int, start: Callable[..., bool]) -> None:
        """Call ``start`` at ``when``, in virtual ns. Only its first call has an effect."""
        self.sim.engine.at(when, start)

    def _begin_triggered(self, fault: Fault, cause: str, caller: Process | None) -> bool:
        """Start a fault now. ``caller`` is the process that has caused the event, or None."""
        self._cause = cause
        try:
            return self._begin_scheduled(fault)
        finally:
            self._cause = ""

    def begin(self, fault: Fault) -> int | None:
        """Inject a fault now. See ``Nemesis.begin``."""
        if has_trait(fault, Trait.MOVES):
            for number, active in list(self._active.items()):
                if active.event.fault == fault.kind and self._may_end(number):
                    self.end(number)
        self._cuts_before_fault = self.sim.network.cuts()
        return super().begin(fault)

    def _may_end(self, number: int) -> bool:
        """Return whether the moving fault that is being injected may end an active one of its kind."""
        return True

    def _add_details(self, event: FaultEvent) -> None:
        """Also name the fault's trigger, and the links that it has cut."""
        super()._add_details(event)
        cut: list[tuple[str, str]] = []
        if Trait.ARMED not in KINDS[event.fault].traits:  # an armed fault fires long after ``begin``
            cuts = self.sim.network.cuts()
            cut = [link for link, count in cuts.items() if count > self._cuts_before_fault.get(link, 0)]
        if self._cause:
            event.details += (self._cause,)
        if cut:
            event.is_directed = False  # the list shows the directions
            event.details += (_describe_cut(cut),)


def _describe_cut(links: list[tuple[str, str]]) -> str:
    """Return text such as "cuts a<->b a->c"."""
    both = [
        f"{source}<->{target}" for source, target in links if source < target and (target, source) in links
    ]
    single = [f"{source}->{target}" for source, target in links if (target, source) not in links]
    return f"cuts {' '.join([*sorted(both), *sorted(single)])}"
