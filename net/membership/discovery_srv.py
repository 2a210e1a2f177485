"""Discover the initial members from the DNS SRV records of the ``--discovery-srv`` domain.

``_etcd-server-ssl._tcp.DOMAIN`` lists TLS members and ``_etcd-server._tcp.DOMAIN`` plaintext members;
``--discovery-srv-name`` adds a suffix to the service name. As in etcd, the record that resolves to one of
this member's peer URLs gets its name, and the others are numbered.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tercet.core.errors import Rejected

from ..common.address import read_url
from ..config.member_config import MemberConfig
from ..world import World

_SERVICES: Final = (("https", "etcd-server-ssl"), ("http", "etcd-server"))


class DiscoveryFailed(Rejected):
    """Discovery could not determine the members. Nothing was bound or written."""


async def discover(world: World, config: MemberConfig) -> MemberConfig:
    """Return the configuration with the initial cluster from DNS.

    The configuration is returned unchanged if ``discovery_srv`` is unset.

    Raises:
        DiscoveryFailed: There are no SRV records, or none matches this member.
    """
    if not config.discovery_srv:
        return config
    members = await members_by_dns(world, config)
    if config.name not in members:
        raise DiscoveryFailed(f'cannot find local etcd member "{config.name}" in SRV records')
    return replace(config, initial_cluster=members, initial_advertise_peer_urls=members[config.name])


async def members_by_dns(world: World, config: MemberConfig) -> dict[str, tuple[str, ...]]:
    """Return the peer URLs from DNS, keyed by our name or a number. Raises ``DiscoveryFailed``."""
    local_addresses = await _own_addresses(world, config)
    suffix = f"-{config.discovery_srv_name}" if config.discovery_srv_name else ""
    urls_by_name: dict[str, list[str]] = {}
    problems: list[str] = []
    for scheme, service in _SERVICES:
        name = f"_{service}{suffix}._tcp.{config.discovery_srv}"
        try:
            records = await world.net.lookup_services(name)
        except OSError as problem:
            problems.append(f"error querying DNS SRV records for _{service}{suffix} {problem}")
            continue
        for host, port in records:
            try:
                ips = await world.net.lookup_host(host)
            except OSError as problem:  # etcd skips such a record too
                world.probe.log(
                    "warn", "could not resolve a host of an SRV record", host=host, error=str(problem)
                )
                continue
            is_local = any((scheme, ip, port) in local_addresses for ip in ips)
            # The records have no names. Each other member is named by the number of members before it.
            label = config.name if is_local else str(len(urls_by_name))
            urls_by_name.setdefault(label, []).append(f"{scheme}://{host}:{port}")
    if not urls_by_name:
        raise DiscoveryFailed(f"error setting up DNS discovery: {'; '.join(problems)}")
    members = {label: tuple(sorted(urls)) for label, urls in urls_by_name.items()}
    members_text = ",".join(f"{name}={url}" for name, urls in members.items() for url in urls)
    world.probe.log("info", "found the members by DNS", domain=config.discovery_srv, members=members_text)
    return members


async def _own_addresses(world: World, config: MemberConfig) -> frozenset[tuple[str, str, int]]:
    """Return the (scheme, IP address, port) of each advertised peer URL."""
    addresses: list[tuple[str, str, int]] = []
    for url in config.initial_advertise_peer_urls:
        address = read_url(url)
        try:
            ips = await world.net.lookup_host(address.host)
        except OSError as problem:
            raise DiscoveryFailed(f"could not resolve our own URL {url}: {problem}") from None
        scheme = "https" if address.secure else "http"
        addresses += [(scheme, ip, address.port) for ip in ips]
    return frozenset(addresses)
