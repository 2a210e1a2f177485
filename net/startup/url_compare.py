"""Compare lists of peer URLs by the addresses they resolve to.

As in etcd, ``localhost`` is not resolved. Failed lookups are retried for a while, because DNS records may
appear after the members when they are started together.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable
from typing import Final

from tercet.core.errors import Rejected

from ..common.address import Address, read_url
from ..world import World

__all__ = ["UnknownHost", "resolve_urls", "same_urls"]

LOOKUP_SECONDS: Final = 30.0  # Fixed: as in etcd. The timers say nothing about the name server.
RETRY_SECONDS: Final = 1.0  # Fixed: only a pause between attempts.


class UnknownHost(Rejected):
    """The host of a peer URL cannot be resolved. Nothing was bound or written."""


async def same_urls(world: World, some: Iterable[str], others: Iterable[str]) -> bool:
    """Return whether both lists denote the same addresses. Resolve names only if the strings differ."""
    some = tuple(sorted(some))
    others = tuple(sorted(others))
    if some == others:
        return True
    if len(some) != len(others):
        return False
    return await resolve_urls(world, some, others) == await resolve_urls(world, others, some)


async def resolve_urls(world: World, urls: Iterable[str], others: Collection[str]) -> tuple[str, ...]:
    """Return the sorted URLs with host names resolved and IP addresses in canonical form.

    ``others`` are the URLs with which the result will be compared. A URL that is among them needs no lookup,
    and stays as it is. Of several addresses of a name, the result has one that occurs in ``others``, or else
    the lowest, because name servers vary their order. Raises ``UnknownHost``.
    """
    preferred = {_canonical_ip(read_url(url).host) for url in others}
    resolved = []
    for url in urls:
        address = read_url(url)
        # A URL with a path is that of a Unix socket, which has no host.
        if not (url in others or address.path or address.host == "localhost"):
            host = _canonical_ip(address.host)
            if not host:
                addresses = await _look_up(world, address)
                # First those that the other side has, and then IPv4 before IPv6.
                host = min(addresses, key=lambda ip: (ip not in preferred, ":" in ip, ip))
            scheme, _, _ = url.partition("://")
            url = f"{scheme}://{address._replace(host=host).authority}"
        resolved.append(url)
    return tuple(sorted(resolved))


async def _look_up(world: World, address: Address) -> tuple[str, ...]:
    """Return a host's addresses, retrying for ``LOOKUP_SECONDS``. Raises ``UnknownHost``."""
    problem = ""
    with world.clock.timeout(LOOKUP_SECONDS):
        while True:
            try:
                return await world.net.lookup_host(address.host)
            except OSError as error:
                if not problem:
                    problem = str(error)
                    world.probe.log(
                        "warn", "failed to resolve a peer URL; retrying", host=address.host, error=problem
                    )
            await world.clock.sleep(RETRY_SECONDS)
    raise UnknownHost(
        f"cannot resolve the peer host {address.host} ({problem}): correct --initial-cluster or "
        "--initial-advertise-peer-urls, or add the name to DNS"
    )


def _canonical_ip(host: str) -> str:
    """Return the canonical spelling of an IP address, or "" if ``host`` is a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)
