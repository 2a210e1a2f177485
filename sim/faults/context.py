"""The interface between fault injectors and the nemesis."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

from ..world.host import Outage
from ..world.link import Link
from ..world.overrides import Overrides
from .hosts import Hosts, Links
from .kind import Fault
from .operator import Job

Heal: TypeAlias = Callable[[], None]
HostsT_co = TypeVar("HostsT_co", bound=Hosts, covariant=True)


class Topology(NamedTuple):
    """The hosts whose links a fault may affect."""

    network: Links
    nodes: Sequence[str]  # those that a partition separates
    hosts: Sequence[str]  # also the clients

    def outbound(self, group: Sequence[str]) -> list[Link]:
        """Return the links from a group to the other nodes."""
        return self.network.links(group, self.nodes_except(group))

    def inbound(self, group: Sequence[str]) -> list[Link]:
        """Return the links from the other nodes to a group."""
        return self.network.links(self.nodes_except(group), group)

    def around(self, group: Sequence[str]) -> list[Link]:
        """Return the links between a group and the other nodes, in both directions."""
        return self.outbound(group) + self.inbound(group)

    def links_of(self, name: str) -> list[Link]:
        """Return all links to and from a host, including those of clients."""
        return self.network.links([name], self.hosts) + self.network.links(self.hosts, [name])

    def between_nodes(self) -> list[Link]:
        return self.network.links(self.nodes, self.nodes)

    def between_hosts(self) -> list[Link]:
        return self.network.links(self.hosts, self.hosts)

    def nodes_except(self, group: Sequence[str]) -> list[str]:
        return [name for name in self.nodes if name not in group]


SelectLinks: TypeAlias = Callable[[Topology], list[Link]]
LinkEffect: TypeAlias = Callable[[Link], Heal]


class FaultContext(Protocol[HostsT_co]):
    """The environment in which a fault injector runs.

    An injector that also works on real processes (``Trait.REAL``) takes a ``FaultContext[Hosts]``. One that
    needs the simulator takes a ``FaultContext[SimWorld]``.
    """

    @property
    def sim(self) -> HostsT_co: ...

    @property
    def nodes(self) -> tuple[str, ...]:
        """The hosts that faults may target."""

    @property
    def exempt_hosts(self) -> frozenset[str]:
        """A fault affects these hosts, their links and their lookups only if it has them as targets."""

    @property
    def overrides(self) -> Overrides:
        """The field overrides set by active faults."""

    @property
    def topology(self) -> Topology: ...

    def add_link_rule(self, select: SelectLinks, effect: LinkEffect) -> Heal:
        """Apply ``effect`` to the selected links. In a simulated test, it also applies to later hosts."""

    def add_outage(self, name: str, outage: Outage) -> Heal | None:
        """Put a host into a state. Return None if the fault does not apply."""

    def arm(self, name: str, operation: str, count: int) -> Heal | None:
        """Arm a crash, pause or disk error at the host's ``count``-th operation of a kind (``Host.arm``).

        The returned function disarms it, or restarts or resumes the host if it has fired. Return None if this
        operation is already armed.
        """

    def needs_snapshot(self, name: str) -> bool:
        """Return whether a member is so far behind that it needs a snapshot."""

    def end_early(self, heal: Heal) -> None:
        """End the fault that ``heal`` heals ahead of schedule."""

    def operate(self, job: Job, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
        """Have the operator run a job. Return None if there is no operator or nothing to do."""


def nodes_except(context: FaultContext[Hosts], names: tuple[str, ...]) -> list[str]:
    """Return the hosts that faults may target, excluding ``names``."""
    return [name for name in context.nodes if name not in names]


def affected_hosts(context: FaultContext[Hosts]) -> list[str]:
    """Return all hosts, including clients, except the exempt ones."""
    return [name for name in context.sim.hosts if name not in context.exempt_hosts]


def cut(links: list[Link]) -> Heal:
    """Cut the links and return a function that restores them."""
    for link in links:
        link.cut += 1

    def heal() -> None:
        for link in links:
            link.cut -= 1

    return heal


def cut_selected(context: FaultContext[Hosts], select: SelectLinks) -> Heal | None:
    """Add a rule that cuts the selected links. Return its heal, or None if there are no such links."""
    return context.add_link_rule(select, lambda link: cut([link])) if select(context.topology) else None


def combine_heals(*heals: Heal) -> Heal:
    """Return one function that calls all of these."""

    def heal() -> None:
        for part in heals:
            part()

    return heal
