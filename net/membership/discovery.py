"""Bootstrap a cluster through a discovery service hosted by another cluster.

An operator stores the cluster size in the service. Each member registers its name and peer URLs under its ID
and waits until that many members have registered; they form the initial cluster. As in etcd, the discovery
URL or token is also the cluster token.
"""

from __future__ import annotations

from dataclasses import replace

from ..config.member_config import MemberConfig, member_id
from ..world import World
from .discovery_base import DiscoveryBackend, DiscoveryState
from .discovery_srv import DiscoveryFailed
from .discovery_v2 import V2Discovery


class ClusterFull(DiscoveryFailed):
    """The expected number of members has already registered."""

    def __init__(self) -> None:
        super().__init__("discovery: cluster is full")


async def join_discovery(world: World, config: MemberConfig) -> MemberConfig:
    """Return the configuration with the discovered initial cluster, waiting indefinitely for it.

    The configuration is returned unchanged if discovery is not configured.

    Raises:
        ClusterFull: All members have already registered.
        DiscoveryFailed: The token does not exist or its size is not a number.
    """
    if not (config.discovery or config.discovery_endpoints):
        return config
    if config.discovery:
        service = V2Discovery(world, config.discovery, config.discovery_proxy)
        return await _register_and_wait(world, config, service)
    return await _join_v3_discovery(world, config)


async def _join_v3_discovery(world: World, config: MemberConfig) -> MemberConfig:
    """Connect to the cluster at ``--discovery-endpoints``, and run ``_register_and_wait`` there."""
    # Lazy: a member needs the gRPC client only here, before its first start.
    from ..client.rpc.client import open_client
    from ..client.rpc.connection import KeepaliveParams
    from .discovery_v3 import V3Discovery

    keepalive = KeepaliveParams(wait_for_settings=True)  # so that an error names a rejected certificate
    async with open_client(
        world,
        config.discovery_endpoints,
        request_timeout=config.request_timeout,
        tls=config.discovery_tls,
        login=config.discovery_login,
        keepalive=keepalive,
    ) as client:
        service = V3Discovery(world, client, config.initial_cluster_token)
        config = await _register_and_wait(world, config, service)
    return config


async def members_at_discovery(world: World, config: MemberConfig) -> dict[str, tuple[str, ...]]:
    """Wait until all members have registered at ``discovery`` and return them, without registering."""
    service = V2Discovery(world, config.discovery, config.discovery_proxy)
    return _peer_urls(await _wait_until_complete(world, service, await service.fetch()))


async def _register_and_wait(world: World, config: MemberConfig, service: DiscoveryBackend) -> MemberConfig:
    """Register this member unless it has, wait for the rest, and return the completed configuration."""
    own_id = f"{member_id(config.own_peer_urls, config.initial_cluster_token):x}"
    state = await service.fetch()
    if own_id not in state.members:
        if len(state.members) >= state.size:
            raise ClusterFull
        await service.register(own_id, ",".join(f"{config.name}={url}" for url in config.own_peer_urls))
        state = await service.fetch()
    state = await _wait_until_complete(world, service, state)
    if own_id not in state.members:  # other members have taken the last places just before this one
        raise ClusterFull
    members = _peer_urls(state)
    world.probe.log("info", "found the members at the discovery service", members=",".join(sorted(members)))
    return replace(config, initial_cluster=members)


async def _wait_until_complete(
    world: World, service: DiscoveryBackend, state: DiscoveryState
) -> DiscoveryState:
    """Wait until the expected number of members has registered."""
    while len(state.members) < state.size:
        missing = state.size - len(state.members)
        world.probe.log("info", "waiting for other members at the discovery service", missing=missing)
        await service.wait(state)
        state = await service.fetch()
    return state


def _peer_urls(state: DiscoveryState) -> dict[str, tuple[str, ...]]:
    """Return the registered peer URLs by name. Raises ``DiscoveryFailed`` if names are not unique."""
    members: dict[str, tuple[str, ...]] = {}
    for pair in ",".join(state.members.values()).split(","):
        name, _, url = pair.partition("=")
        members[name] = (*members.get(name, ()), url)
    if len(members) != state.size:
        raise DiscoveryFailed("discovery: found members with duplicate name")
    return members
