"""``tercet dns``: the command line of the DNS server."""

from __future__ import annotations

import signal
from typing import Any

import click
import trio

from ...client.connect import connect
from ...common.tasks import in_background
from ...membership.recovery_hints import explain
from ...real.world import default_host, real_world
from ...tls.settings import TlsError
from ...world import World
from ..options import list_callback
from .instance import PREFIX
from .server import DnsConfig, run_dns


@click.command(context_settings={"show_default": True})
@click.option(
    "--endpoints",
    default=["127.0.0.1:2379"],
    multiple=True,
    envvar="ETCDCTL_ENDPOINTS",
    callback=list_callback,
    show_envvar=True,
    help="Comma-separated members of the local cluster: Tercet or etcd.",
)
@click.option(
    "--listen",
    default=["127.0.0.1:8600"],
    multiple=True,
    metavar="HOST:PORT",
    callback=list_callback,
    help="Address for DNS over UDP and TCP; may be repeated.",
)
@click.option(
    "--http-listen",
    default=["127.0.0.1:8601"],
    multiple=True,
    metavar="HOST:PORT",
    callback=list_callback,
    help="Address for /sd/prometheus, /metrics and /health; may be repeated. Empty: no HTTP.",
)
@click.option("--domain", default="tercet", help="Domain to serve; 'consul' keeps Consul's names.")
@click.option("--prefix", default=PREFIX, help="Key prefix of the registry.")
@click.option("--ttl", default=1, type=click.IntRange(0, 86400), help="TTL of the records in seconds.")
@click.option("--datacenter", default="dc1", help="Name of the local data center.")
@click.option(
    "--other",
    multiple=True,
    metavar="NAME=ENDPOINTS",
    help="Another data center and the members of its cluster; may be repeated.",
)
@click.option(
    "--failover",
    multiple=True,
    metavar="NAME,...",
    callback=list_callback,
    help="Data centers to try, in order, for a service without local instances.",
)
@click.option(
    "--max-stale",
    default=60,
    type=click.IntRange(10),
    metavar="SECONDS",
    help="Stop using another data center that has been unreachable for this long.",
)
@click.option(
    "--user",
    default="",
    envvar="ETCDCTL_USER",
    show_envvar=True,
    metavar="NAME[:PASSWORD]",
    help="User with read permission for the prefix, if auth is enabled.",
)
@click.option(
    "--password", default="", envvar="ETCDCTL_PASSWORD", show_envvar=True, help="The user's password."
)
@click.option("--cacert", default="", metavar="FILE", help="CA certificates for verifying the members.")
@click.option("--cert", default="", metavar="FILE", help="Client certificate for the members.")
@click.option("--key", default="", metavar="FILE", help="Private key for --cert.")  # fmt: skip
def dns(
    endpoints: tuple[str, ...],
    datacenter: str,
    other: tuple[str, ...],
    failover: tuple[str, ...],
    **given: Any,
) -> None:
    """Serve the service registry over DNS and Prometheus HTTP service discovery.

    \b
    Register an instance and look it up:
      tercetctl register web 10.0.0.1:8080 --check http://10.0.0.1:8080/health
      dig @127.0.0.1 -p 8600 web.service.tercet SRV

    Responses come from memory, and continue while the cluster has no quorum. A watch delivers changes, and
    a read of the whole registry every 5 s confirms the copy.

    A service name is a DNS label of at most 62 characters. Names and tags are case-insensitive. An entry's
    value has at most 4,096 bytes. A malformed entry is skipped with one warning.

    \b
    Further names:
      _web._udp.service.tercet    the tag udp; only _tcp means any tag
      web.service.east.dc.tercet  the same as web.service.east.tercet
      10-0-0-1-8080.addr.tercet   the address of an SRV target
      tercet                      SOA, and NS with the --listen addresses

    If a service has only host names, request its SRV records as _web._tcp, because a resolver may apply the
    cached CNAME to the plain name.

    \b
    Responses:
      NXDOMAIN  no instance, or an unknown data center; cacheable for 1 s
      NOERROR   also without records, if the name has none of that type
      SERVFAIL  the registry has not been read since the start
      REFUSED   another domain or class, or a zone transfer; no recursion
      FORMERR   a malformed query, or one above 1,024 bytes; may be dropped

    A UDP response has at most 512 bytes, or with EDNS up to 8,192. A TCP response holds about 800 SRV
    records. A larger one gets the TC flag, and a random selection of the records. The server accepts 1,024
    TCP connections, and closes those that stall for 30 s.

    0.0.0.0 and [::] both cover IPv4 and IPv6. Except on Linux, a UDP response may then come from an address
    that the client did not query. On such a host with several addresses, repeat --listen instead.

    \b
    /health passes once the local registry has been read. /metrics has:
      tercet_dns_state_age_seconds  since the last confirmation; normally < 6
      tercet_dns_instances          by data center
      tercet_dns_malformed_entries  by data center
      tercet_dns_responses_total    by response code
    """
    datacenters = _endpoints_by_datacenter(datacenter, endpoints, other)
    given["listen"] = given["listen"] or ("",)  # ``DnsConfig`` rejects the empty address
    given["default_host"] = default_host() or "127.0.0.1"
    credentials = {name: given.pop(name) for name in ("user", "password", "cacert", "cert", "key")}
    if not credentials["password"]:  # it may be part of --user
        credentials["user"], _, credentials["password"] = credentials["user"].partition(":")
    order = tuple(name.lower() for name in failover)
    world = real_world("dns")
    try:
        config = DnsConfig(datacenters=datacenters, failover=order, credentials=credentials, **given)
        for members in datacenters.values():
            # This does not dial, but validates the TLS files.
            connect(members, world=world, secret=False, **credentials)
        trio.run(_serve, world, config)
    except (OSError, TlsError, ValueError) as problem:
        raise click.ClickException(explain(problem)) from None


def _endpoints_by_datacenter(
    local_name: str, local_endpoints: tuple[str, ...], other_flags: tuple[str, ...]
) -> dict[str, str]:
    """Return the comma-separated endpoints of each data center by lowercase name, the local one first."""
    datacenters = {local_name.lower(): ",".join(local_endpoints)}
    for text in other_flags:
        name, _, members = text.partition("=")
        if not members or name.lower() in datacenters:
            raise click.UsageError(f"--other needs NAME=ENDPOINTS with a name that is not yet used: {name!r}")
        datacenters[name.lower()] = members
    return datacenters


async def _serve(world: World, config: DnsConfig) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with in_background(lambda: run_dns(world, config)):
            await anext(signals)
