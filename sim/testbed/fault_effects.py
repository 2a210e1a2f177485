"""Find out whether a fault that a test inflicts can take effect, and whether it has."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..cluster import Cluster
from ..faults.catalog import KINDS, Fault, Trait
from ..faults.kind import CALL_FAULTS
from ..timeline import ElectionEvent
from .nemesis import TestbedNemesis

NEEDS_STANDALONE: Final = (
    "it needs members that the simulator administers, as with members=3. For an embedded member, stop its "
    "program, change its files or the membership, and start it again. "
    "wipe and replace also act on one that has started with peers="
)
_FOR_CAMPAIGNS: Final = ("client-retry", "harmful-calls", "expire-tokens", "revoke-permission", "leave")
#: The amount 0 selects a default of these kinds.
_WITH_DEFAULT_AMOUNT: Final = ("kill-process", "terminate", "rolling-restart")
#: The kinds and families that decode the messages between members.
_DECODING: Final = frozenset({"repeat", "damage", "filter", "chunks", "cut-snapshot"})
#: Those that act on a member's process, so that it must be running.
_ON_RUNNING: Final = frozenset(
    {"shutdown", "move-leader", "defragment", "overload", "stall", "copy", "peers"}
)


def obstacle_to(fault: Fault, cluster: Cluster) -> str:
    """Return why a fault would have no effect although its injector may accept it, or ""."""
    kind = KINDS[fault.kind]
    if fault.kind in _FOR_CAMPAIGNS:
        return "it acts only in a campaign"
    if kind.targets == "all" and fault.targets:
        return "it takes no target"
    if not fault.amount and kind.amounts[0] and fault.kind not in _WITH_DEFAULT_AMOUNT:
        return f"it needs an amount, such as amount={kind.amounts[1]}"
    members = [item for item in cluster.registered.values() if fault.targets in ((), (item.host.name,))]
    if not members and (Trait.MEMBER_ONLY in kind.traits or kind.family in ("chunks", "copy", "peers")):
        return "it needs a host on which a member has started"
    if _ON_RUNNING & {fault.kind, kind.family} and not any(member.is_running for member in members):
        return "it needs a running member"
    if fault.kind == "move-leader" and all(member.is_leader for member in members):
        return "its target is the leader already"
    if _DECODING & {fault.kind, kind.family}:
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
    if fault.kind in CALL_FAULTS:
        call_faults = cluster.sim.hosts[fault.targets[0]].disk.call_faults
        return lambda: fault.kind not in call_faults
    if kind.family == "message":
        [link] = cluster.sim.network.links(fault.targets[:1], fault.targets[1:])
        message_faults = link.message_faults
        return lambda: not message_faults
    # The cluster may reject the operator's change.
    if fault.kind in ("grow", "replace") and set(fault.targets) <= set(cluster.names):
        names = cluster.names
        started = len(cluster.registered)
        return lambda: cluster.names != names or len(cluster.registered) > started
    if fault.kind == "move-leader":
        return lambda: any(isinstance(event, ElectionEvent) for event in events[event_count:])
    # A fault in the messages of a stopped member takes effect only if that member starts again.
    if _DECODING & {fault.kind, kind.family} and not cluster.sim.running(fault.targets[0]):
        node = cluster.nodes.get(fault.targets[0])
        return lambda: cluster.nodes.get(fault.targets[0]) is not node
    return lambda: True
