"""``--proxy on``: a process that serves the v2 API like a member but stores no data."""

from __future__ import annotations

import posixpath
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import trio

from tercet.net.connections.connection_limits import ConnectionLimiter, divide_descriptors
from tercet.net.membership.discovery import members_at_discovery
from tercet.net.membership.discovery_srv import members_by_dns
from tercet.net.server.http.connection import make_router_handler, only_http

from ...config.member_config import MemberConfig
from ...connections.dial import Dialer
from ...connections.listeners import Listeners, with_auto_certificates
from ...tls.context import peer_client_tls
from ...world import Connection, World
from .endpoints import Endpoints, known_peers
from .handler import V2ProxyHandler, V2ProxyMetricsHandler
from .upstream import Upstreams


@dataclass(frozen=True, slots=True)
class RunningProxy:
    """The ``task_status`` value of ``run_proxy``. Addresses are ``host:port``."""

    client_addresses: tuple[str, ...]


async def run_proxy(
    world: World,
    config: MemberConfig,
    *,
    task_status: trio.TaskStatus[RunningProxy] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a v2 proxy until canceled.

    Raises:
        OSError: a listen address cannot be bound.
        DiscoveryFailed: discovery did not find the cluster.
        ValueError: the flags or the data directory are invalid.
    """
    listeners = Listeners(world)
    try:
        config = with_auto_certificates(world, replace(config, listen_peer_urls=()))
        await listeners.open(config)
        world.probe.log("warn", "this proxy supports only the v2 API")
        async with world.probe.limiter.limiting(world.clock):
            endpoints = Endpoints(world, config, await _initial_peers(world, config))
            await endpoints.refresh()
            # As in etcd, a proxy without a client certificate dials the members with its peer settings.
            client_tls = config.peer_tls if config.client_tls.empty else config.client_tls
            # The revocation list of a port is about its callers, and not about the client ports of members.
            dialer = Dialer(world, peer_client_tls(client_tls)._replace(crl_file=""))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(endpoints.run)
                upstreams = Upstreams(world, config.proxy, dialer, nursery)
                router = V2ProxyHandler(config, endpoints, upstreams)
                # Only the members know the users, so all callers of a proxy share the large pool for uploads.
                serve = only_http(world, make_router_handler(router, is_authenticated=lambda *_: True))
                _start_accepting(world, listeners, serve, nursery)
                metrics_router = V2ProxyMetricsHandler(config, endpoints, upstreams)
                serve_metrics = only_http(world, make_router_handler(metrics_router))
                for listener in listeners.metrics:
                    nursery.start_soon(listeners.metrics_limiter.accept_loop, listener, serve_metrics)
                addresses = tuple(listener.address for listener in listeners.client)
                world.probe.log("info", "v2 proxy started listening on client requests", addresses=addresses)
                task_status.started(RunningProxy(addresses))
                await trio.sleep_forever()
    finally:
        listeners.close()


def _start_accepting(
    world: World, listeners: Listeners, serve: Callable[[Connection], Awaitable[None]], nursery: trio.Nursery
) -> None:
    """Start a task for each client port. They share one limit on connections."""
    client_limiter = ConnectionLimiter(world, "client", divide_descriptors(world.descriptors).relayed)
    for listener in (*listeners.client, *listeners.http):
        nursery.start_soon(client_limiter.accept_loop, listener, serve)


async def _initial_peers(world: World, config: MemberConfig) -> tuple[str, ...]:
    """Return the initial peer URLs: the stored ones, or else those from the flags."""
    stored = known_peers(world, config.data_dir)
    if stored:
        log = world.probe.log
        path = posixpath.join(config.data_dir, "proxy", "cluster")
        log("info", "proxy using peer URLs from cluster file", **{"cluster-file": path, "peer-urls": stored})
        return stored
    if config.discovery:
        members = await members_at_discovery(world, config)
    elif config.discovery_srv:
        members = await members_by_dns(world, config)
    elif config.initial_cluster:
        members = dict(config.initial_cluster)
    else:
        raise ValueError(config.initial_cluster_problem or "--proxy needs --initial-cluster or --discovery")
    return tuple(sorted(url for urls in members.values() for url in urls))
