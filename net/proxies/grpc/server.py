"""A proxy as it runs: its port, its connection to the cluster, its pages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.server.http.connection import make_site_handler, only_http
from tercet.net.server.limits import front_limits
from tercet.net.server.mux import ClientServer
from tercet.net.tls.verify import common_name_in

from ...config import MemberConfig
from ...listeners import Listeners, with_own_certificates
from ...tls.settings import ClientTls, TlsError
from ...world import World
from .http import ProxyHandler
from .namespace import Namespace
from .register import ProxyRegistry
from .relay import Relay, RelayLimits

__all__ = ["ProxyConfig", "RunningProxy", "run_proxy"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyConfig:
    """What one proxy needs to know."""

    endpoints: tuple[str, ...]  # of the cluster; at least one
    tls: ClientTls | None = None  # towards the cluster; None: as the endpoints say
    namespace: bytes = b""
    own: rpc.Member | None = None  # what clients are told instead of the members; None: they are told those
    resolver_prefix: bytes = b""  # of the entries of proxies that tell of each other; b"": this one is alone
    resolver_ttl: int = 0  # seconds until the others forget this one when it dies
    limits: RelayLimits = field(default_factory=RelayLimits)
    #: The proxy's own port: client and metrics URLs, certificates, the bound of streams.
    front: MemberConfig = field(default_factory=MemberConfig)


@dataclass(frozen=True, slots=True)
class RunningProxy:
    """A proxy that runs, as ``run_proxy`` tells its starter; addresses are ``host:port``."""

    address: str
    metrics_addresses: tuple[str, ...]


async def run_proxy(
    world: World,
    config: ProxyConfig,
    *,
    task_status: trio.TaskStatus[RunningProxy] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a proxy until cancelled.

    Raises:
        OSError: an address cannot be listened on.
        TlsError: certificates cannot be used. The cluster takes the common name of the proxy's for a user,
            whoever the proxy asks for, so it must be empty.
    """
    _check_common_name(world, config.tls)
    front_config = with_own_certificates(world, replace(config.front, listen_peer_urls=()))
    listeners = Listeners(world)
    try:
        await listeners.open(front_config)
        world.probe.log(
            "info", "listening for gRPC proxy client requests", address=listeners.client[0].address
        )
        async with (
            open_client(world, config.endpoints, tls=config.tls) as client,
            trio.open_nursery() as nursery,
        ):
            relay = Relay(
                client,
                namespace=Namespace(config.namespace) if config.namespace else None,
                limits=config.limits,
                members=_members(config, client, nursery),
            )
            pages = make_site_handler(ProxyHandler(client, front_config))
            front = ClientServer(world, relay, pages, limits=front_limits(front_config))
            nursery.start_soon(front.run)
            for listener in listeners.client:
                nursery.start_soon(listeners.client_places.fill, listener, front.serve)
            for listener in listeners.metrics:
                nursery.start_soon(listeners.metrics_places.fill, listener, only_http(world, pages))
            world.probe.log("info", "started gRPC proxy", address=listeners.client[0].address)
            metrics = tuple(listener.address for listener in listeners.metrics)
            task_status.started(RunningProxy(listeners.client[0].address, metrics))
            await trio.sleep_forever()
    finally:
        listeners.close()


def _members(
    config: ProxyConfig, client: RpcClient, nursery: trio.Nursery
) -> Callable[[], Sequence[rpc.Member]] | None:
    """See ``Relay``; ``nursery`` keeps this proxy among its neighbours, if it shall have any."""
    own = config.own
    if own is None:
        return None
    if not config.resolver_prefix:
        return lambda: [own]
    neighbours = ProxyRegistry(client, config.namespace + config.resolver_prefix, own, config.resolver_ttl)
    nursery.start_soon(neighbours.run)
    return lambda: neighbours.members


def _check_common_name(world: World, tls: ClientTls | None) -> None:
    if tls is None or not tls.cert_file:
        return
    try:
        name = common_name_in(world.disk.read(tls.cert_file))
    except OSError as problem:
        raise TlsError(f"open {tls.cert_file}: {(problem.strerror or str(problem)).lower()}") from None
    except ValueError as problem:
        raise TlsError(f"{tls.cert_file} is no certificate: {problem}") from None
    if name:
        raise TlsError(f"cert has non empty Common Name ({name})")
