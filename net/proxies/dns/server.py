"""Run the DNS server: one catalog per data center, and listeners for UDP, TCP (RFC 7766) and HTTP.

All I/O goes through the ``World``, so the same code runs in the simulator. Queries are served from memory
and never wait for a cluster.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

import trio

from tercet.net.common.user_input import split_addresses

from ...client.connect import connect
from ...common.address import read_endpoint, read_url
from ...connections.connection_limits import ConnectionLimiter, divide_descriptors
from ...server.http.connection import make_router_handler, only_http
from ...world import Connection, DatagramSocket, Listener, World
from .catalog import Catalog, DataCenters
from .http import DiscoveryHandler
from .instance import PREFIX, check_label
from .zone import KEYWORDS, QUERY_BYTES_MAX, Zone

TCP_CONNECTIONS_MAX: Final = 1024
#: The time for a TCP client to send its next query and to read the response.
TCP_IDLE_SECONDS: Final = 30.0  # Fixed: far above any round trip.
_WILDCARDS: Final = ("", "0.0.0.0", "::")


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsConfig:
    """The settings of ``tercet dns``. The constructor raises ``ValueError`` if they are inconsistent."""

    #: The comma-separated endpoints of each data center, by lowercase name. The first one is local.
    datacenters: Mapping[str, str]
    failover: tuple[str, ...] = ()
    max_stale: float = 60.0  # seconds; see ``DataCenters``
    listen: tuple[str, ...] = ("127.0.0.1:8600",)
    http_listen: tuple[str, ...] = ("127.0.0.1:8601",)  # (): no HTTP
    #: The IP address that the NS record names instead of a wildcard in ``listen``.
    default_host: str = "127.0.0.1"
    domain: str = "tercet"
    prefix: str = PREFIX
    ttl: int = 1
    #: Arguments of ``tercet.connect`` for all data centers: user, password, cacert, cert and key.
    credentials: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        """Check the data centers, the failover order and the listen addresses."""
        for name, endpoints in self.datacenters.items():
            if check_label("data center", name) in KEYWORDS:
                raise ValueError(f"{name!r} is part of the naming scheme and cannot name a data center")
            for endpoint in split_addresses(endpoints) or ("",):
                read_endpoint(endpoint)
        remote_names = list(self.datacenters)[1:]
        for name in self.failover:
            if name not in remote_names:
                raise ValueError(f"cannot fail over to {name!r}: define it with --other {name}=ENDPOINTS")
        for address in (*self.listen, *self.http_listen):
            parts = re.fullmatch(r"[^/]*:([0-9]{1,5})", address)
            if parts is None or not 0 < int(parts[1]) < 65536:
                raise ValueError(f"need HOST:PORT to listen on, with a port from 1 to 65535, got {address!r}")


async def run_dns(
    world: World, config: DnsConfig, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve until cancelled. ``task_status`` is notified when the ports are bound.

    Raises:
        OSError: An address cannot be bound.
        ValueError: The domain is invalid, or the open file limit is too low.
    """
    catalogs = {name: Catalog(world, name, config.prefix) for name in config.datacenters}
    datacenters = DataCenters(catalogs, config.failover, config.max_stale)
    addresses = _bind_addresses(config.listen)
    name_server = await _own_addresses(world, [host or config.default_host for host, _ in addresses])
    zone = Zone(datacenters, config.domain, config.ttl, world.rng.stream("dns"), name_server)
    budget = divide_descriptors(world.descriptors)
    with ExitStack() as sockets:
        tcp_listeners = await _listen_tcp(world, addresses, sockets)
        udp_sockets = [
            sockets.enter_context(closing(await world.net.listen_udp(host, port))) for host, port in addresses
        ]
        http_listeners = await _listen_tcp(world, _bind_addresses(config.http_listen), sockets)
        async with world.probe.limiter.limiting(world.clock), trio.open_nursery() as nursery:
            dns_limiter = ConnectionLimiter(world, "DNS", min(budget.clients, TCP_CONNECTIONS_MAX))
            for socket, listener in zip(udp_sockets, tcp_listeners, strict=True):
                nursery.start_soon(_serve_udp, zone, socket)
                nursery.start_soon(dns_limiter.accept_loop, listener, partial(_serve_tcp, world, zone))
            http_limiter = ConnectionLimiter(world, "HTTP", budget.scrapers)
            serve_http = only_http(world, make_router_handler(DiscoveryHandler(datacenters, zone)))
            for listener in http_listeners:
                nursery.start_soon(http_limiter.accept_loop, listener, serve_http)
            for name, endpoints in config.datacenters.items():
                open_client = partial(connect, endpoints, world=world, secret=False, **config.credentials)
                nursery.start_soon(catalogs[name].follow, open_client)
            world.probe.log(
                "info",
                "serving DNS",
                address=",".join(config.listen),
                domain=config.domain,
                http=",".join(config.http_listen),
            )
            task_status.started()


async def _listen_tcp(world: World, addresses: list[tuple[str, int]], sockets: ExitStack) -> list[Listener]:
    """Listen on each host and port. The listeners are closed when ``sockets`` exits."""
    return [sockets.enter_context(closing(await world.net.listen(host, port))) for host, port in addresses]


def _bind_addresses(texts: Sequence[str]) -> list[tuple[str, int]]:
    """Return the distinct hosts and ports. Each wildcard becomes "", since it covers both IPv4 and IPv6."""
    addresses = (read_url(text).bind_address for text in texts)
    return list(dict.fromkeys(("" if host in _WILDCARDS else host, port) for host, port in addresses))


async def _own_addresses(world: World, hosts: Sequence[str]) -> list[bytes]:
    """Return the distinct packed addresses of the hosts; the loopback ones only if there are no others."""
    addresses = []
    for host in hosts:
        try:
            addresses.append(ip_address(host))
        except ValueError:
            addresses.append(ip_address((await world.net.lookup_host(host))[0]))
    external = [ip for ip in addresses if not ip.is_loopback]
    return list(dict.fromkeys(ip.packed for ip in external or addresses))


async def _serve_udp(zone: Zone, socket: DatagramSocket) -> None:
    while True:
        message, sender = await socket.receive()
        if response := zone.respond(message, tcp=False):
            socket.send(response, sender)


async def _serve_tcp(world: World, zone: Zone, connection: Connection) -> None:
    """Serve length-prefixed queries in order, until the client disconnects, stalls or sends no query."""
    with suppress(OSError):
        while True:
            with world.clock.timeout(TCP_IDLE_SECONDS) as idle:
                length = int.from_bytes(await _receive_exactly(connection, 2))
                if length > QUERY_BYTES_MAX:
                    return
                response = zone.respond(await _receive_exactly(connection, length), tcp=True)
                if not response:
                    return
                await connection.send_all(len(response).to_bytes(2) + response)
            if idle.cancelled_caught:
                return


async def _receive_exactly(connection: Connection, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = await connection.receive(count - len(data))
        if not part:
            raise ConnectionResetError("the client closed the connection")
        data += part
    return data
