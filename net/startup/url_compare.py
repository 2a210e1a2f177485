"""Whether two lists of peer URLs mean the same addresses, however they are spelled.

A name and its address are the same place; ``localhost`` stays what it is, as in etcd. A name that is not
known yet is asked for again for a while: where members are started together, names may come later than they.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import Final

from tercet.core.errors import Rejected

from ..address import Address, read_url
from ..world import World

__all__ = ["UnknownHost", "resolved", "same_urls"]

LOOKUP_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 1.0


class UnknownHost(Rejected):
    """A peer URL names a host that has no address; nothing was bound or written."""


async def same_urls(world: World, some: Iterable[str], others: Iterable[str]) -> bool:
    """Whether both mean the same addresses; names are only looked up when the texts differ."""
    some, others = tuple(sorted(some)), tuple(sorted(others))
    if some == others or len(some) != len(others):
        return some == others
    return await resolved(world, some) == await resolved(world, others)


async def resolved(world: World, urls: Iterable[str]) -> tuple[str, ...]:
    """The URLs with addresses in place of host names, sorted. Raises ``UnknownHost``."""
    found = []
    for url in urls:
        address = read_url(url)
        if not (address.path or address.host == "localhost" or _is_number(address.host)):
            scheme = url.partition("://")[0]
            url = f"{scheme}://{address._replace(host=await _look_up(world, address)).authority}"
        found.append(url)
    return tuple(sorted(found))


async def _look_up(world: World, address: Address) -> str:
    problem = ""
    with world.clock.timeout(LOOKUP_SECONDS):
        while True:
            try:
                return (await world.net.lookup_host(address.host))[0]
            except OSError as error:
                if not problem:
                    problem = str(error)
                    world.probe.log("warn", "failed to resolve a peer URL; trying again",
                                    host=address.host, error=problem)  # fmt: skip
            await world.clock.sleep(RETRY_SECONDS)
    raise UnknownHost(
        f"the host {address.host} of a peer URL has no address ({problem}): correct --initial-cluster or "
        f"--initial-advertise-peer-urls, or have the name known first"
    )


def _is_number(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
