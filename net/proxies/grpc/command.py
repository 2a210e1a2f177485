"""``tercet grpc-proxy start``: the standalone gRPC proxy, with etcd's flags."""

from __future__ import annotations

import os
import platform
import signal
import sys
from dataclasses import replace
from typing import Any

import click
import trio
from prometheus_client import ProcessCollector

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.portable import raise_open_files_limit
from tercet.net.membership.recovery_hints import explain

from ...client.rpc.connection import DEFAULT_KEEPALIVE, KeepaliveParams
from ...common.address import Address, read_endpoint
from ...common.exception_groups import only_leaf
from ...config.member_config import MemberConfig
from ...real.world import real_world
from ...telemetry.metrics import Metrics
from ...telemetry.runtime_metrics import GcPauses, runtime_samples
from ...tls.settings import ClientTls, TlsSettings, check_settings
from ...world import World
from ..commands import discover_members
from ..options import ProxyCommand, duration, flag, number, text, texts
from .relay import RelayLimits
from .server import ProxyConfig, run_proxy

_DEFAULT_ADDRESS = "127.0.0.1:23790"
_OPTIONS: list[click.Parameter] = [
    text("listen-addr", _DEFAULT_ADDRESS, "listen address"),
    texts("endpoints", "127.0.0.1:2379", "comma-separated member endpoints"),
    text("namespace", "", "prefix added to all keys; clients see only the keys under it"),
    text(
        "advertise-client-url",
        _DEFAULT_ADDRESS,
        "URL to return in the member list; empty: the cluster's members",
    ),
    text("metrics-addr", "", "additional URL that serves /metrics and /health"),
    text("cert", "", "client certificate for the members; its common name must be empty"),
    text("key", "", "private key for --cert"),
    text("cacert", "", "CA file for verifying the members"),
    flag("insecure-skip-tls-verify", "skip verification of the members' certificates (insecure)"),
    text("cert-file", "", "server certificate presented to clients"),
    text("key-file", "", "private key for --cert-file"),
    text("trusted-ca-file", "", "CA file for verifying client certificates"),
    text("client-crl-file", "", "revocation list for client certificates"),
    texts("listen-cipher-suites", "", "TLS cipher suites for client connections (Go names)"),
    flag("auto-tls", "serve TLS with a self-signed certificate, which clients cannot verify"),
    text("data-dir", "default.proxy", "directory for the --auto-tls certificate"),
    number("max-send-bytes", "1572864", "maximum size of a message sent to a member"),
    number("max-recv-bytes", "2147483647", "maximum size of a message received from a member"),
    number("max-concurrent-streams", "4294967295", "maximum concurrent streams per client"),
    text("discovery-srv", "", "DNS domain for SRV discovery"),
    text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    flag("insecure-discovery", "accept discovered endpoints without TLS verification (insecure)"),
    flag("debug", "enable debug logging"),
    flag("enable-pprof", "accepted for compatibility; has no effect"),
    text(
        "resolver-prefix", "", "key prefix under which proxies register, so that clients discover all of them"
    ),
    number("resolver-ttl", "0", "TTL of this proxy's registration, in seconds"),
    text("tls-min-version", "TLS1.2", "minimum TLS version for client connections"),
    text("tls-max-version", "", "maximum TLS version for client connections"),
    number("self-signed-cert-validity", "1", "validity of the --auto-tls certificate in years"),
    duration("grpc-keepalive-min-time", "5s", "minimum interval between client pings"),
    duration("grpc-keepalive-interval", "2h", "interval of pings to idle clients"),
    duration("grpc-keepalive-timeout", "20s", "time to wait for a client's ping response"),
    duration("dial-keepalive-time", "0s", "silence after which the proxy pings a member; at least 10s"),
    duration("dial-keepalive-timeout", "20s", "time to wait for a member's ping response"),
    flag("permit-without-stream", "ping the member even while no call is open"),
    duration("endpoints-auto-sync-interval", "0s", "interval of updating the endpoints from the member list"),
    flag("experimental-enable-grpc-logging", "log the method and size of every request and response"),
    flag(
        "experimental-serializable-ordering",
        "serve serializable reads linearizably, so revisions never decrease",
    ),
    text("experimental-leasing-prefix", "", "accepted for compatibility; the proxy has no cache"),
]


@click.command(cls=ProxyCommand, params=_OPTIONS, no_args_is_help=True)
@click.argument("action", type=click.Choice(["start"]))
def grpc_proxy(action: str, **flags: Any) -> None:
    """Forward gRPC calls to a cluster.

    Flags may come before or after "start".

    The proxy forwards each call with the client's token, and fails over between the endpoints. It stays with
    the cluster of its first response until it is restarted. It has no cache, and does not offer RangeStream.
    Do not share keys with etcd's leasing proxies, whose caches would become stale.

    With --namespace, reads, writes, watches, locks and elections use only the keys under that prefix. That is
    no access control: other calls, such as Snapshot and those of state machines, cover the whole cluster.

    The certificate of --cert must have no common name, or the cluster would authenticate every client as
    that user.
    """
    raise_open_files_limit()
    world = real_world("grpc-proxy", environment=os.environ, log_level="debug" if flags["debug"] else "info")
    try:
        config = _configure(flags)
        trio.run(_serve, world, config, flags, strict_exception_groups=True)
    except (OSError, ValueError) as problem:
        sys.stderr.write(f"{explain(problem)}\n")
        sys.exit(1)


def _configure(flags: dict[str, Any]) -> ProxyConfig:
    """Build the configuration. Raises ``ValueError`` for an invalid address, certificate or cipher suite."""
    server_tls = _server_tls(flags)
    listen_address = read_endpoint(flags["listen_addr"])
    for endpoint in flags["endpoints"]:
        read_endpoint(endpoint)
    _check_registration(flags)
    advertised_url = flags["advertise_client_url"]
    limits = _relay_limits(flags)
    return ProxyConfig(
        endpoints=flags["endpoints"],
        auto_sync_seconds=flags["endpoints_auto_sync_interval"],
        keepalive=_member_keepalive(flags),
        ordered_reads=flags["experimental_serializable_ordering"],
        log_messages=flags["experimental_enable_grpc_logging"],
        tls=_member_tls(flags),
        namespace=flags["namespace"].encode(),
        own=rpc.Member(name=platform.node(), clientURLs=[advertised_url]) if advertised_url else None,
        resolver_prefix=flags["resolver_prefix"].encode(),
        resolver_ttl=flags["resolver_ttl"],
        limits=limits,
        front=_listener_config(flags, listen_address, server_tls, limits),
    )


def _check_registration(flags: dict[str, Any]) -> None:
    """Raise ``ValueError`` if the proxy is to register itself, but lacks a prefix, a TTL or a URL."""
    prefix = flags["resolver_prefix"]
    ttl = flags["resolver_ttl"]
    if prefix and ttl < 1:
        raise ValueError(f"invalid resolver-ttl {ttl}")
    if ttl > 0 and not prefix:
        raise ValueError('invalid resolver-prefix ""')
    if prefix and not flags["advertise_client_url"]:
        raise ValueError('invalid advertise-client-url ""')


def _relay_limits(flags: dict[str, Any]) -> RelayLimits:
    """Return the limits on the size of messages. A flag of 0 or less selects the default."""
    sizes = {"send_bytes": flags["max_send_bytes"], "receive_bytes": flags["max_recv_bytes"]}
    return RelayLimits(**{name: size for name, size in sizes.items() if size > 0})


def _member_keepalive(flags: dict[str, Any]) -> KeepaliveParams:
    """Return when the proxy pings a member. As in gRPC, the default interval is also the minimum."""
    interval = flags["dial_keepalive_time"]
    timeout = flags["dial_keepalive_timeout"]
    return replace(
        DEFAULT_KEEPALIVE,
        ping_after=max(interval, DEFAULT_KEEPALIVE.ping_after),
        ping_timeout=timeout if timeout > 0 else DEFAULT_KEEPALIVE.ping_timeout,
        while_idle=flags["permit_without_stream"] and interval > 0,
        wait_for_settings=True,
    )


def _member_tls(flags: dict[str, Any]) -> ClientTls | None:
    """Return the TLS settings toward the members, or None if none of their flags is set."""
    tls = ClientTls(
        ca_file=flags["cacert"],
        cert_file=flags["cert"],
        key_file=flags["key"],
        insecure_skip_verify=flags["insecure_skip_tls_verify"],
    )
    return None if tls == ClientTls() else tls


def _listener_config(
    flags: dict[str, Any], address: Address, tls: TlsSettings, limits: RelayLimits
) -> MemberConfig:
    """Return the settings of the proxy's listeners. They are those of a member, whose server it reuses."""
    scheme = "https" if tls.usable else "http"
    metrics_url = flags["metrics_addr"]
    return MemberConfig(
        name="grpc-proxy",
        data_dir=flags["data_dir"],
        listen_client_urls=(f"{scheme}://{address.authority}",),
        listen_metrics_urls=(metrics_url,) if metrics_url else (),
        max_concurrent_streams=flags["max_concurrent_streams"],
        max_request_bytes=max(limits.send_bytes, RelayLimits().send_bytes),
        grpc_keepalive_min_time=flags["grpc_keepalive_min_time"],
        grpc_keepalive_interval=flags["grpc_keepalive_interval"],
        grpc_keepalive_timeout=flags["grpc_keepalive_timeout"],
        client_tls=tls,
    )


def _server_tls(flags: dict[str, Any]) -> TlsSettings:
    """Return the TLS settings toward the proxy's clients. Raises ``ValueError`` if they are inconsistent."""
    if flags["auto_tls"] and flags["self_signed_cert_validity"] <= 0:
        raise ValueError("--self-signed-cert-validity must be greater than 0")
    settings = TlsSettings(
        cert_file=flags["cert_file"],
        key_file=flags["key_file"],
        trusted_ca_file=flags["trusted_ca_file"],
        crl_file=flags["client_crl_file"],
        cipher_suites=flags["listen_cipher_suites"],
        min_version=flags["tls_min_version"],
        max_version=flags["tls_max_version"],
        self_signed_years=flags["self_signed_cert_validity"],
        auto=flags["auto_tls"],
        skip_san_check=True,
    )
    check_settings(settings)
    return settings


async def _serve(world: World, config: ProxyConfig, flags: dict[str, Any]) -> None:
    """Run the proxy until SIGTERM or SIGINT."""
    _add_process_metrics(world)
    if flags["experimental_leasing_prefix"]:
        world.probe.log(
            "warn", "--experimental-leasing-prefix has no effect: this proxy forwards every read, and its "
            "writes do not invalidate the caches of etcd's leasing proxies",
        )  # fmt: skip
    if flags["discovery_srv"]:
        config = replace(config, endpoints=await _discover_endpoints(world, flags))
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_proxy, world, config)
                async for received in signals:
                    name = signal.Signals(received).name
                    world.probe.log("info", "received signal; shutting down", signal=name)
                    nursery.cancel_scope.cancel()
                    break
        except BaseExceptionGroup as group:
            raise only_leaf(group) from None


def _add_process_metrics(world: World) -> None:
    """Export the metrics of the process and of the Python runtime, if the world has a registry."""
    metrics = getattr(world.probe, "metrics", None)
    if isinstance(metrics, Metrics):
        ProcessCollector(registry=metrics.registry)
        metrics.registry.register(GcPauses())
        metrics.add_source(runtime_samples)


async def _discover_endpoints(world: World, flags: dict[str, Any]) -> tuple[str, ...]:
    """Return the members' URLs from the SRV records of ``--discovery-srv``. Raises ``ValueError``."""
    domain = flags["discovery_srv"]
    tls = None if flags["insecure_discovery"] else ClientTls(ca_file=flags["cacert"], server_name=domain)
    members = await discover_members(world, domain, flags["discovery_srv_name"], tls)
    return tuple(f"{'https' if member.secure else 'http'}://{member.authority}" for member in members)
