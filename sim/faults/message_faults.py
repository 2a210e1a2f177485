"""Injectors for peer message faults, implemented with ``sim.world.message_proxy``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from ..engine.engine import SECOND
from ..world.message_proxy import Proxy
from .catalog import Fault
from .context import FaultContext, Heal, Injector, cut, others

__all__ = ["MESSAGE_INJECTORS"]

_POLL_INTERVAL: Final = SECOND // 10  # polling interval for an isolated member
#: The message types that each filter drops.
_DROPPED_TYPES: Final[Mapping[str, frozenset[str]]] = MappingProxyType({
    "no-appends": frozenset({"AppendRequest"}),
    "no-responses": frozenset({"AppendReply"}),
    "no-heartbeats": frozenset({"HeartbeatRequest", "HeartbeatReply"}),
    "no-votes": frozenset({"VoteRequest", "VoteReply", "TimeoutNow"}),
    "no-reads": frozenset({"ReadIndexRequest", "ReadIndexReply"}),
})  # fmt: skip


def _install_proxies(
    context: FaultContext, name: str, field: str, value: object, default: object
) -> Heal | None:
    """Install faulty proxies between a member and its peers, and reset their connections to use them."""
    sim, peers = context.sim, others(context, (name,))
    heals: list[Heal] = []
    for link in sim.network.links([name], peers) + sim.network.links(peers, [name]):
        proxy = link.proxy
        if not isinstance(proxy, Proxy):
            proxy = link.proxy = Proxy(link)
        heals.append(context.overrides.put(proxy, field, value, default))
    _reset(context, name, peers)

    def heal() -> None:
        for one in heals:
            one()

    return heal if heals else None


def _reset(context: FaultContext, name: str, peers: list[str]) -> None:
    for other in peers:
        context.sim.network.reset_between(context.sim.host(name), context.sim.host(other))


def _duplicate(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    return _install_proxies(context, targets[0], "duplicate_rate", fault.amount / 100, 0.0)


def _reorder(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    return _install_proxies(context, targets[0], "delay_rate", fault.amount / 100, 0.0)


def _corrupt(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    return _install_proxies(context, targets[0], "corrupt_rate", fault.amount / 100, 0.0)


def _filter(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    return _install_proxies(context, targets[0], "withheld", _DROPPED_TYPES[fault.kind], frozenset())


def _black_hole(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    """Isolate a member until it needs a snapshot or the fault ends."""
    return _isolate_until_snapshot_needed(context, targets[0], lambda heal: context.end_early(heal))


def _cut_snapshot(context: FaultContext, fault: Fault, targets: tuple[str, ...]) -> Heal | None:
    """Isolate a member until it needs a snapshot, then abort every snapshot transfer until the fault ends."""
    allow_snapshots = _install_proxies(context, targets[0], "snapshot_frames", fault.amount, 0)
    reconnect = _isolate_until_snapshot_needed(context, targets[0], lambda heal: heal())
    if allow_snapshots is None or reconnect is None:
        return None

    def heal() -> None:
        reconnect()
        allow_snapshots()

    return heal


def _isolate_until_snapshot_needed(
    context: FaultContext, name: str, then: Callable[[Heal], None]
) -> Heal | None:
    """Isolate a member and call ``then`` once it needs a snapshot. Healing resets connections, losing their
    data.
    """
    peers = others(context, (name,))
    links = context.sim.network.links([name], peers) + context.sim.network.links(peers, [name])
    if not links:
        return None
    heals = [cut(links)]

    def heal() -> None:
        if heals:
            _reset(context, name, peers)
            heals.pop()()

    def poll(_: object) -> bool:
        if heals and context.needs_snapshot(name):
            then(heal)
        elif heals:
            context.sim.engine.after(_POLL_INTERVAL, poll)
        return False

    context.sim.engine.after(_POLL_INTERVAL, poll)
    return heal


MESSAGE_INJECTORS: Final[Mapping[str, Injector]] = MappingProxyType({
    "duplicate": _duplicate,
    "reorder": _reorder,
    "corrupt": _corrupt,
    "black-hole": _black_hole,
    "cut-snapshot": _cut_snapshot,
    **dict.fromkeys(_DROPPED_TYPES, _filter),
})  # fmt: skip
