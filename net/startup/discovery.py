"""Find the first members of a cluster at a meeting place, on members of another cluster.

Somebody has put the cluster's size there. Each member puts its name and peer URLs there, under its id, and
waits until there are as many as that: those are the first members. The place is the cluster's token, as in
etcd.
"""

from __future__ import annotations

from dataclasses import replace

from ..client.rpc import open_client
from ..config import MemberConfig, member_id
from ..world import World
from .discovery_base import DiscoveryBackend, DiscoveryState
from .discovery_srv import DiscoveryFailed, has_log
from .discovery_v2 import V2Discovery
from .discovery_v3 import V3Discovery

__all__ = ["ClusterFull", "meet", "members_at_discovery"]


class ClusterFull(DiscoveryFailed):
    """As many members as there should be have come already."""

    def __init__(self) -> None:
        super().__init__("discovery: cluster is full")


async def meet(world: World, config: MemberConfig) -> MemberConfig:
    """The configuration with the members that came to the same place; unchanged without one.

    Waits for the others however long. A member that has a log knows its cluster, and asks nobody.

    Raises:
        ClusterFull: all members have come already.
        DiscoveryFailed: there is no such token, or its size is no number.
    """
    if not (config.discovery or config.discovery_endpoints) or has_log(world, config.log_folder):
        return config
    if config.discovery:
        return await _meet(world, config, V2Discovery(world, config.discovery, config.discovery_proxy))
    login, tls = config.discovery_login, config.discovery_tls
    async with open_client(world, config.discovery_endpoints, tls=tls, login=login) as client:
        config = await _meet(world, config, V3Discovery(world, client, config.initial_cluster_token))
    return config


async def members_at_discovery(world: World, config: MemberConfig) -> dict[str, tuple[str, ...]]:
    """The members that meet at ``discovery``, for one who is none; waits until they are complete."""
    service = V2Discovery(world, config.discovery, config.discovery_proxy)
    return _peer_urls(await _complete(world, service, await service.look()))


async def _meet(world: World, config: MemberConfig, service: DiscoveryBackend) -> MemberConfig:
    own_id = f"{member_id(config.own_peer_urls, config.initial_cluster_token):x}"
    place = await service.look()
    if own_id not in place.members:
        if len(place.members) >= place.size:
            raise ClusterFull
        await service.enter(own_id, ",".join(f"{config.name}={url}" for url in config.own_peer_urls))
        place = await service.look()
    place = await _complete(world, service, place)
    if own_id not in place.members:
        raise ClusterFull
    members = _peer_urls(place)
    world.probe.log("info", "found the members at the discovery service", members=",".join(sorted(members)))
    return replace(config, initial_cluster=members)


async def _complete(world: World, service: DiscoveryBackend, place: DiscoveryState) -> DiscoveryState:
    """The place when as many have come as there should be."""
    while len(place.members) < place.size:
        missing = place.size - len(place.members)
        world.probe.log("info", "waiting for other members at the discovery service", missing=missing)
        await service.wait(place)
        place = await service.look()
    return place


def _peer_urls(place: DiscoveryState) -> dict[str, tuple[str, ...]]:
    members: dict[str, tuple[str, ...]] = {}
    for pair in ",".join(place.members.values()).split(","):
        name, _, url = pair.partition("=")
        members[name] = (*members.get(name, ()), url)
    if len(members) != place.size:
        raise DiscoveryFailed("discovery: found members with duplicate name")
    return members
