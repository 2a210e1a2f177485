"""The mechanisms of peer message faults, which use ``sim.world.message_proxy``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..engine.engine import SECOND
from ..world.message_proxy import Proxy
from .context import FaultContext, Heal, cut, others
from .hosts import Hosts

__all__ = ["install_proxies", "isolate_until_snapshot_needed", "withhold"]

_POLL_INTERVAL: Final = SECOND // 10  # polling interval for an isolated member


def install_proxies(
    context: FaultContext[Hosts], name: str, field: str, value: object, default: object
) -> Heal | None:
    """Install faulty proxies between a member and its peers, and reset their connections to use them."""
    sim = context.sim
    peers = others(context, (name,))
    heals: list[Heal] = []
    for link in sim.network.links([name], peers) + sim.network.links(peers, [name]):
        proxy = link.proxy
        if not isinstance(proxy, Proxy):
            proxy = Proxy(link)
            link.proxy = proxy
        heals.append(context.overrides.put(proxy, field, value, default))
    _reset(context, name, peers)

    def heal() -> None:
        for remove_override in heals:
            remove_override()

    return heal if heals else None


def _reset(context: FaultContext[Hosts], name: str, peers: list[str]) -> None:
    for other in peers:
        context.sim.network.reset_between(context.sim.host(name), context.sim.host(other))


def withhold(context: FaultContext[Hosts], name: str, *message_types: str) -> Heal | None:
    """Drop the messages of these types to and from a member."""
    return install_proxies(context, name, "withheld", frozenset(message_types), default=frozenset())


def isolate_until_snapshot_needed(
    context: FaultContext[Hosts], name: str, then: Callable[[Heal], None]
) -> Heal | None:
    """Isolate a member, and call ``then`` with the function that heals that once it needs a snapshot.

    Healing resets its connections, so that TCP does not deliver the entries that it has missed.
    """
    peers = others(context, (name,))
    links = context.sim.network.links([name], peers) + context.sim.network.links(peers, [name])
    if not links:
        return None
    restore_links = cut(links)
    is_isolated = True

    def heal() -> None:
        nonlocal is_isolated
        if is_isolated:
            _reset(context, name, peers)
            is_isolated = False
            restore_links()

    def poll(_: object) -> bool:
        if not is_isolated:
            return False
        if context.needs_snapshot(name):
            then(heal)
        else:
            context.sim.engine.after(_POLL_INTERVAL, poll)
        return False

    context.sim.engine.after(_POLL_INTERVAL, poll)
    return heal
