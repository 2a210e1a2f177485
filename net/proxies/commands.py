"""``tercet gateway start``: a standalone TCP proxy with the flags of ``etcd gateway start``.

Endpoints come from a flag or from DNS discovery. Unless ``--insecure-discovery`` is set, a discovered
endpoint must present a certificate for the domain before it is used.
"""

from __future__ import annotations

import os
import signal
import sys

import click
import trio

from ..common.address import Address, read_endpoint
from ..common.portable import raise_open_files_limit
from ..connections.connection_limits import divide_descriptors
from ..connections.dial import Dialer, listen
from ..membership.recovery_hints import explain
from ..real.world import real_world
from ..tls.settings import ClientTls, TlsError
from ..world import World
from .options import ProxyCommand, duration, flag, text, texts
from .tcp import TcpProxy

_OPTIONS: list[click.Parameter] = [
    texts("endpoints", "127.0.0.1:2379", "comma-separated member endpoints"),
    text("listen-addr", "127.0.0.1:23790", "listen address"),
    duration("retry-delay", "1m0s", "delay before retrying failed endpoints"),
    text("discovery-srv", "", "DNS domain for SRV discovery"),
    text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    flag("insecure-discovery", "accept discovered endpoints without TLS verification (insecure)"),
    text("trusted-ca-file", "", "CA file for verifying discovered endpoints"),
]


@click.command(cls=ProxyCommand, params=_OPTIONS, no_args_is_help=True)
@click.argument("action", type=click.Choice(["start"]))
def gateway(
    action: str,
    endpoints: tuple[str, ...],
    listen_addr: str,
    retry_delay: float,
    discovery_srv: str,
    discovery_srv_name: str,
    insecure_discovery: bool,
    trusted_ca_file: str,
) -> None:
    """Forward client connections to any reachable member.

    As in etcd, flags may come before or after "start".
    """
    try:
        listen_address = read_endpoint(listen_addr)
        given_members = [read_endpoint(endpoint) for endpoint in endpoints]
    except ValueError as problem:
        raise click.ClickException(str(problem)) from None
    raise_open_files_limit()
    world = real_world("gateway", environment=os.environ)
    tls = None if insecure_discovery else ClientTls(ca_file=trusted_ca_file, server_name=discovery_srv)

    async def main() -> None:
        """Find the members, and proxy connections to them until SIGTERM or SIGINT."""
        members = given_members
        if discovery_srv:
            members = await discover_members(world, discovery_srv, discovery_srv_name, tls)
        proxy = TcpProxy(
            world,
            members,
            retry_seconds=retry_delay,
            max_clients=divide_descriptors(world.descriptors).relayed,
        )
        listener = await listen(world, listen_address)
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(proxy.run, listener)
                async for _ in signals:
                    nursery.cancel_scope.cancel()
                    break

    try:
        trio.run(main)
    except (OSError, ValueError) as problem:
        sys.stderr.write(f"{explain(problem)}\n")
        sys.exit(1)


async def discover_members(world: World, domain: str, srv_name: str, tls: ClientTls | None) -> list[Address]:
    """Return the members found through DNS; with ``tls``, only those with a certificate for the domain.

    Raises:
        ValueError: no member was found.
    """
    members = await _look_up_members(world, domain, srv_name)
    if tls is not None:
        members = [address for address in members if await _verify_endpoint(world, address, tls)]
    if not members:
        raise ValueError(f"no endpoints discovered in {domain}")
    return members


async def _look_up_members(world: World, domain: str, srv_name: str) -> list[Address]:
    """Return the addresses in the domain's SRV records for clients, those with TLS first."""
    suffix = f"-{srv_name}" if srv_name else ""
    members = []
    for scheme, service in (("https", "etcd-client-ssl"), ("http", "etcd-client")):
        try:
            records = await world.net.lookup_services(f"_{service}{suffix}._tcp.{domain}")
        except OSError:  # a domain may have only one of the two services
            continue
        members += [Address(secure=scheme == "https", host=host, port=port) for host, port in records]
    return members


async def _verify_endpoint(world: World, address: Address, tls: ClientTls) -> bool:
    """Return whether a TLS handshake with the endpoint succeeds. Log the reason if it does not."""
    if not address.secure:
        world.probe.log("warn", "ignored an insecure endpoint", address=address.authority)
        return False
    try:
        (await Dialer(world, tls).dial(f"https://{address.authority}")).close()
    except (OSError, TlsError) as problem:
        world.probe.log(
            "warn",
            "ignored an endpoint that failed verification",
            address=address.authority,
            error=str(problem),
        )
        return False
    return True
