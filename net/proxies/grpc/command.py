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
from tercet.net.real.fd_limit import raise_open_files_limit
from tercet.net.startup.recovery_hints import explain

from ...address import read_url
from ...config import MemberConfig
from ...exception_groups import only_leaf
from ...real.world import real_world
from ...telemetry.metrics import Metrics
from ...telemetry.runtime_metrics import GcPauses, runtime_samples
from ...tls.settings import ClientTls, TlsSettings, check_settings
from ...world import World
from ..commands import discover_members
from .relay import RelayLimits
from .server import ProxyConfig, run_proxy

__all__ = ["grpc_proxy"]

_DEFAULT_ADDRESS = "127.0.0.1:23790"
#: etcd flags that are rejected because their guarantees are not implemented.
_UNSUPPORTED_FLAGS = ("experimental_leasing_prefix", "experimental_serializable_ordering")


def _text(name: str, default: str, help_text: str) -> Any:
    return click.option(f"--{name}", default=default, show_default=bool(default), help=help_text)


def _flag(name: str, help_text: str) -> Any:
    return click.option(f"--{name}", is_flag=True, help=help_text)


def _number(name: str, default: int, help_text: str) -> Any:
    return click.option(f"--{name}", type=int, default=default, show_default=True, help=help_text)


_OPTIONS = (
    _text("listen-addr", _DEFAULT_ADDRESS, "listen address"),
    _text("endpoints", "127.0.0.1:2379", "comma-separated member endpoints"),
    _text("namespace", "", "prefix added to all keys; clients see only the keys under it"),
    _text(
        "advertise-client-url",
        _DEFAULT_ADDRESS,
        "URL to return in the member list; empty: the cluster's members",
    ),
    _text("metrics-addr", "", "additional URL that serves /metrics and /health"),
    _text("cert", "", "client certificate for the members; its common name must be empty"),
    _text("key", "", "private key for --cert"),
    _text("cacert", "", "CA file for verifying the members"),
    _flag("insecure-skip-tls-verify", "skip verification of the members' certificates (insecure)"),
    _text("cert-file", "", "server certificate presented to clients"),
    _text("key-file", "", "private key for --cert-file"),
    _text("trusted-ca-file", "", "CA file for verifying client certificates"),
    _text("client-crl-file", "", "revocation list for client certificates"),
    _text("listen-cipher-suites", "", "TLS cipher suites for client connections (Go names)"),
    _flag("auto-tls", "serve TLS with a self-signed certificate, which clients cannot verify"),
    _text("data-dir", "default.proxy", "directory for the --auto-tls certificate"),
    _number("max-send-bytes", 1_572_864, "maximum size of a message sent to a member"),
    _number("max-recv-bytes", 2**31 - 1, "maximum size of a message received from a member"),
    _number("max-concurrent-streams", 2**32 - 1, "maximum concurrent streams per client"),
    _text("discovery-srv", "", "DNS domain for SRV discovery"),
    _text("discovery-srv-name", "", "service name to query when using DNS discovery"),
    _flag("insecure-discovery", "accept discovered endpoints without TLS verification (insecure)"),
    _flag("debug", "enable debug logging"),
    _flag("enable-pprof", "accepted for compatibility; has no effect"),
    _text(
        "resolver-prefix", "", "key prefix under which proxies register, so that clients discover all of them"
    ),
    _number("resolver-ttl", 0, "TTL of this proxy's registration, in seconds"),
    _text("experimental-leasing-prefix", "", "not supported"),
    _flag("experimental-serializable-ordering", "not supported"),
)


@click.command(no_args_is_help=True)
@click.argument("action", type=click.Choice(["start"]))
def grpc_proxy(action: str, **given: Any) -> None:
    """Forward gRPC calls to a cluster.

    Flags may come before or after "start".
    """
    for name in _UNSUPPORTED_FLAGS:
        if given[name]:
            flag = name.replace("_", "-")
            raise click.ClickException(f"--{flag} is not supported by this version of Tercet")
    raise_open_files_limit()
    world = real_world("grpc-proxy", environment=os.environ, log_level="debug" if given["debug"] else "info")
    try:
        config = _configure(given)
        trio.run(_serve, world, config, given, strict_exception_groups=True)
    except (OSError, ValueError) as problem:
        sys.stderr.write(f"{explain(problem)}\n")
        sys.exit(1)


for _option in _OPTIONS:
    grpc_proxy = _option(grpc_proxy)


def _configure(given: dict[str, Any]) -> ProxyConfig:
    """Build the configuration. Raises ``ValueError`` for an invalid address, certificate or cipher suite."""
    suites = given["listen_cipher_suites"]
    server = TlsSettings(
        cert_file=given["cert_file"],
        key_file=given["key_file"],
        trusted_ca_file=given["trusted_ca_file"],
        crl_file=given["client_crl_file"],
        cipher_suites=tuple(suites.split(",")) if suites else (),
        auto=given["auto_tls"],
        skip_san_check=True,
    )
    check_settings(server)
    listen_address = read_url(given["listen_addr"])
    metrics = given["metrics_addr"]
    files = ClientTls(
        ca_file=given["cacert"], cert_file=given["cert"], key_file=given["key"],
        insecure_skip_verify=given["insecure_skip_tls_verify"],
    )  # fmt: skip
    advertised, prefix, ttl = given["advertise_client_url"], given["resolver_prefix"], given["resolver_ttl"]
    if prefix and ttl < 1:
        raise ValueError(f"invalid resolver-ttl {ttl}")
    if ttl > 0 and not prefix:
        raise ValueError('invalid resolver-prefix ""')
    if prefix and not advertised:
        raise ValueError('invalid advertise-client-url ""')
    return ProxyConfig(
        endpoints=tuple(part.strip() for part in given["endpoints"].split(",")),
        tls=None if files == ClientTls() else files,
        namespace=given["namespace"].encode(),
        own=rpc.Member(name=platform.node(), clientURLs=[advertised]) if advertised else None,
        resolver_prefix=prefix.encode(),
        resolver_ttl=ttl,
        limits=RelayLimits(send_bytes=given["max_send_bytes"], receive_bytes=given["max_recv_bytes"]),
        front=MemberConfig(
            name="grpc-proxy",
            data_dir=given["data_dir"],
            listen_client_urls=(f"{'https' if server.usable else 'http'}://{listen_address.authority}",),
            listen_metrics_urls=(metrics,) if metrics else (),
            max_concurrent_streams=given["max_concurrent_streams"],
            client_tls=server,
        ),
    )


async def _serve(world: World, config: ProxyConfig, given: dict[str, Any]) -> None:
    """Run the proxy until SIGTERM or SIGINT."""
    metrics = getattr(world.probe, "metrics", None)
    if isinstance(metrics, Metrics):
        ProcessCollector(registry=metrics.registry)
        metrics.registry.register(GcPauses())
        metrics.add_source(runtime_samples)
    domain = given["discovery_srv"]
    if domain:
        verified_tls = ClientTls(ca_file=given["cacert"], server_name=domain)
        tls = None if given["insecure_discovery"] else verified_tls
        found = await discover_members(world, domain, given["discovery_srv_name"], tls)
        urls = tuple(f"{'https' if one.secure else 'http'}://{one.authority}" for one in found)
        config = replace(config, endpoints=urls)
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_proxy, world, config)
                async for number in signals:
                    name = signal.Signals(number).name
                    world.probe.log("info", "received signal; shutting down", signal=name)
                    nursery.cancel_scope.cancel()
                    break
        except BaseExceptionGroup as group:
            raise only_leaf(group) from None
