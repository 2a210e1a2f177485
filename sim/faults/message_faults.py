"""The mechanisms of peer message faults, which use ``sim.world.message_proxy``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..engine.engine import SECOND
from ..world.link import Link
from ..world.message_proxy import Proxy
from .context import FaultContext, Heal, cut_selected, nodes_except
from .hosts import Hosts

_POLL_INTERVAL: Final = SECOND // 10  # polling interval for an isolated member


def install_proxies(
    context: FaultContext[Hosts], name: str, field: str, value: object, default: object
) -> Heal | None:
    """Put a ``Proxy`` on each link between a member and its peers, and set its ``field`` to ``value``.

    Reset the open connections, so that the members reconnect through the proxies. Return a function that
    restores the field to ``default``, or None if the member has no peers.
    """
    peers = nodes_except(context, (name,))
    if not peers:
        return None

    def install(link: Link) -> Heal:
        proxy = link.proxy
        if not isinstance(proxy, Proxy):
            proxy = Proxy(link)
            link.proxy = proxy
        return context.overrides.put(proxy, field, value, default)

    heal = context.add_link_rule(lambda topology: topology.around([name]), install)
    _reset_connections(context, name, peers)
    return heal


def _reset_connections(context: FaultContext[Hosts], name: str, peers: list[str]) -> None:
    for other in peers:
        context.sim.network.reset_between(context.sim.host(name), context.sim.host(other))


def withhold(context: FaultContext[Hosts], name: str, *message_types: str) -> Heal | None:
    """Drop the messages of these types to and from a member."""
    return install_proxies(context, name, "withheld", frozenset(message_types), default=frozenset())


def isolate_until_snapshot_needed(
    context: FaultContext[Hosts], name: str, then: Callable[[Heal], None]
) -> Heal | None:
    """Isolate a member, and return the function that reconnects it, or None if it has no peers.

    As soon as the member needs a snapshot, call ``then`` with that function. Reconnecting resets the member's
    connections, so that TCP does not deliver the entries that it has missed.
    """
    peers = nodes_except(context, (name,))
    restore_links = cut_selected(context, lambda topology: topology.around([name]))
    if restore_links is None:
        return None
    is_isolated = True

    def heal() -> None:
        nonlocal is_isolated
        if is_isolated:
            _reset_connections(context, name, peers)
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
