"""Find out whether a fault that a test inflicts can take effect, and whether it has."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..cluster import Cluster
from ..faults.catalog import KINDS, Fault, Trait
from ..recording.timeline import ElectionEvent
from .nemesis import TestbedNemesis

NEEDS_STANDALONE: Final = (
    "it needs members that the simulator administers, as with members=3. For an embedded member, stop its "
    "program, change its files or the membership, and start it again. "
    "wipe and replace also act on one that has started with peers="
)


def obstacle_to(fault: Fault, cluster: Cluster) -> str:
    """Return why a fault would have no effect although its injector may accept it, or ""."""
    kind = KINDS[fault.kind]
    if kind.acts_on == "campaign":
        return "it acts only in a campaign"
    if kind.targets == "all" and fault.targets:
        return "it takes no target"
    if not fault.amount and kind.amounts[0] and Trait.OPTIONAL_AMOUNT not in kind.traits:
        return f"it needs an amount, such as amount={kind.amounts[1]}"
    members = [item for item in cluster.registered.values() if fault.targets in ((), (item.host.name,))]
    if not members and Trait.MEMBER_ONLY in kind.traits:
        return "it needs a host on which a member has started"
    if kind.acts_on in ("member", "leadership") and not any(member.is_running for member in members):
        return "it needs a running member"
    if kind.acts_on == "leadership" and all(member.is_leader for member in members):
        return "its target is the leader already"
    if kind.acts_on == "peer messages":
        if all(member.config.listen_peer_urls[0].startswith("https") for member in members):
            return "it cannot decode the messages of members that use TLS"
    return ""


def effect_check(fault: Fault, cluster: Cluster, nemesis: TestbedNemesis) -> Callable[[], bool]:
    """Return a function that checks whether a fault, which has just been injected, has taken effect since."""
    kind = KINDS[fault.kind]
    events = nemesis.timeline.events
    event_count = len(events)
    if Trait.ARMED in kind.traits:
        fired = nemesis.fired.get(fault.kind, 0)
        return lambda: nemesis.fired.get(fault.kind, 0) > fired
    if kind.acts_on in ("file call", "message", "datagram"):
        return nemesis.queued_faults[-1].has_fired
    # The cluster may reject the operator's change.
    if kind.acts_on == "membership" and set(fault.targets) <= set(cluster.names):
        names = cluster.names
        started = len(cluster.registered)
        return lambda: cluster.names != names or len(cluster.registered) > started
    if kind.acts_on == "leadership":
        return lambda: any(isinstance(event, ElectionEvent) for event in events[event_count:])
    # A fault in the messages of a stopped member takes effect only if that member starts again.
    if kind.acts_on == "peer messages" and not cluster.sim.running(fault.targets[0]):
        replica = cluster.replicas.get(fault.targets[0])
        return lambda: cluster.replicas.get(fault.targets[0]) is not replica
    return lambda: True
