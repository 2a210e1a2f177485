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

LOOKUP_SECONDS: Final = 30.0  # Fixed: as in etcd. The timers say nothing about the name server.
RETRY_SECONDS: Final = 1.0


class UnknownHost(Rejected):
    """The host of a peer URL cannot be resolved. Nothing was bound or written."""


async def same_urls(world: World, first: Iterable[str], second: Iterable[str]) -> bool:
    """Return whether both lists denote the same addresses. Resolve names only if the strings differ."""
    first = tuple(sorted(first))
    second = tuple(sorted(second))
    if first == second:
        return True
    if len(first) != len(second):
        return False
    return await resolve_urls(world, first, second) == await resolve_urls(world, second, first)


async def resolve_urls(world: World, urls: Iterable[str], others: Collection[str]) -> tuple[str, ...]:
    """Return the sorted URLs with host names resolved and IP addresses in canonical form.

    ``others`` are the URLs with which the result will be compared. A URL that is among them needs no lookup,
    and stays as it is. Of several addresses of a name, the result has one that occurs in ``others``, or else
    the lowest, because name servers vary their order. Raises ``UnknownHost``.
    """
    preferred_ips = {_canonical_ip(read_url(url).host) for url in others}
    resolved = []
    for url in urls:
        address = read_url(url)
        is_unix_socket = bool(address.path)
        if url in others or is_unix_socket or address.host == "localhost":
            resolved.append(url)
            continue
        ip = await _ip_of(world, address, preferred_ips)
        scheme, _, _ = url.partition("://")
        resolved.append(f"{scheme}://{address._replace(host=ip).authority}")
    return tuple(sorted(resolved))


async def _ip_of(world: World, address: Address, preferred_ips: Collection[str]) -> str:
    """Return one IP address of a host: a preferred one if it has any, and IPv4 before IPv6."""
    literal_ip = _canonical_ip(address.host)
    if literal_ip:
        return literal_ip
    ips = await _look_up(world, address)
    return min(ips, key=lambda ip: (ip not in preferred_ips, ":" in ip, ip))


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
