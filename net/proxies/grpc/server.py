"""Run the gRPC proxy: its listeners, its cluster connection and its HTTP endpoints."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.connection import DEFAULT_KEEPALIVE, PROBE_FRACTION, KeepaliveParams
from tercet.net.client.rpc.identity import ClusterIdentity
from tercet.net.server.http.connection import make_router_handler, only_http
from tercet.net.server.limits import server_limits
from tercet.net.server.mux import ClientServer
from tercet.net.tls.verify import common_name_in

from ...config.member_config import MemberConfig
from ...connections.listeners import Listeners, with_auto_certificates
from ...tls.pem import certificates_in
from ...tls.settings import ClientTls, TlsError
from ...world import World
from .http import ProxyHandler
from .namespace import Namespace
from .register import ProxyRegistry
from .relay import CONNECT_SECONDS, Relay, RelayLimits


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyConfig:
    """The configuration of a gRPC proxy."""

    endpoints: tuple[str, ...]  # of the cluster; at least one
    tls: ClientTls | None = None  # for the cluster; None: decided by the endpoint URLs
    #: Allow a certificate in ``tls`` that names a user. Every client of the proxy can then act as that user.
    shares_identity: bool = False
    keepalive: KeepaliveParams = DEFAULT_KEEPALIVE  # for the cluster
    auto_sync_seconds: float = 0.0  # between updates of the endpoints from the member list; <= 0: never
    ordered_reads: bool = False  # this and log_messages: see ``Relay``
    log_messages: bool = False
    namespace: bytes = b""
    own: rpc.Member | None = None  # listed instead of the members; None: list the members
    resolver_prefix: bytes = b""  # key prefix for proxy registration; b"": do not register
    resolver_ttl: int = 0  # TTL of the registration in seconds
    limits: RelayLimits = field(default_factory=RelayLimits)
    #: The proxy's listener settings: client and metrics URLs, certificates and the stream limit.
    front: MemberConfig = field(default_factory=MemberConfig)


@dataclass(frozen=True, slots=True)
class RunningProxy:
    """The ``task_status`` value of ``run_proxy``. Addresses are ``host:port``."""

    address: str
    metrics_addresses: tuple[str, ...]


async def run_proxy(
    world: World,
    config: ProxyConfig,
    *,
    task_status: trio.TaskStatus[RunningProxy] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a proxy until canceled.

    Raises:
        OSError: a listen address cannot be bound.
        TlsError: a certificate is unusable. Without ``shares_identity``, the proxy's client certificate must
            have an empty common name, which the cluster would treat as the user of every forwarded request.
    """
    if not config.shares_identity:
        _check_common_name(world, config.tls)
    # The proxy listens for clients as a member does, but it has no peers.
    front_config = with_auto_certificates(world, replace(config.front, listen_peer_urls=()))
    listeners = Listeners(world)
    try:
        await listeners.open(front_config)
        address = listeners.client[0].address
        world.probe.log("info", "listening for gRPC proxy client requests", address=address)
        # The proxy's clients check only their own connections, so they would not notice another cluster.
        identity = ClusterIdentity()
        async with (
            world.probe.limiter.limiting(world.clock),
            open_client(
                world,
                config.endpoints,
                tls=config.tls,
                request_timeout=CONNECT_SECONDS,
                keepalive=replace(config.keepalive, probe=CONNECT_SECONDS * PROBE_FRACTION),
                identity=identity,
                on_unreachable=lambda causes: world.probe.log("warn", causes),
            ) as client,
            trio.open_nursery() as nursery,
        ):
            relay = Relay(
                client,
                namespace=Namespace(config.namespace) if config.namespace else None,
                limits=config.limits,
                members=_start_proxy_list(config, client, nursery),
                ordered_reads=config.ordered_reads,
                log_messages=config.log_messages,
            )
            if config.auto_sync_seconds > 0:
                client.follow_members(config.auto_sync_seconds)
            _start_serving(world, front_config, listeners, client, relay, nursery)
            world.probe.log("info", "started gRPC proxy", address=address)
            metrics_addresses = tuple(listener.address for listener in listeners.metrics)
            task_status.started(RunningProxy(address, metrics_addresses))
            await trio.sleep_forever()
    finally:
        listeners.close()


def _start_serving(
    world: World,
    front_config: MemberConfig,
    listeners: Listeners,
    client: RpcClient,
    relay: Relay,
    nursery: trio.Nursery,
) -> None:
    """Start the tasks that accept connections: gRPC and HTTP on the client ports, only HTTP for metrics."""
    http_handler = make_router_handler(ProxyHandler(client, front_config))
    server = ClientServer(world, relay, http_handler, limits=server_limits(front_config))
    nursery.start_soon(server.run)
    for listener in listeners.client:
        nursery.start_soon(listeners.client_limiter.accept_loop, listener, server.serve)
    for listener in listeners.metrics:
        nursery.start_soon(listeners.metrics_limiter.accept_loop, listener, only_http(world, http_handler))


def _start_proxy_list(
    config: ProxyConfig, client: RpcClient, nursery: trio.Nursery
) -> Callable[[], Sequence[rpc.Member]] | None:
    """Return a function that lists the proxies for MemberList, or None if the cluster lists its members.

    With a resolver prefix, a task in ``nursery`` registers this proxy and keeps the list up to date.
    Without one, the list has only this proxy.
    """
    this_proxy = config.own
    if this_proxy is None:
        return None
    if not config.resolver_prefix:
        return lambda: [this_proxy]
    registry = ProxyRegistry(
        client, config.namespace + config.resolver_prefix, this_proxy, config.resolver_ttl
    )
    nursery.start_soon(registry.run)
    return lambda: registry.members


def _check_common_name(world: World, tls: ClientTls | None) -> None:
    """Raise ``TlsError`` if the proxy's client certificate names a user, or cannot be read."""
    if tls is None or not tls.cert_file:
        return
    try:
        name = common_name_in(certificates_in(world.disk.read(tls.cert_file), tls.cert_file))
    except OSError as problem:
        raise TlsError(f"open {tls.cert_file}: {(problem.strerror or str(problem)).lower()}") from None
    except ValueError as problem:
        raise TlsError(f"{tls.cert_file} is not a valid certificate: {problem}") from None
    if name:
        raise TlsError(f"cert has non empty Common Name ({name})")
