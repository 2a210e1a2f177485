"""Resolve flag values into a ``MemberConfig``: apply defaults and validate with etcd's error messages.

This module does no disk or network I/O, so an invalid command line fails immediately.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from dataclasses import fields, replace
from typing import Any, Final

from tercet.core.apply_version import BASELINE
from tercet.net.common.address import read_url
from tercet.net.common.compatibility import behavior_of
from tercet.net.common.user_input import displayable, mask_password
from tercet.net.config.member_config import MemberConfig, ProxyMode
from tercet.net.telemetry.log import LEVELS
from tercet.net.telemetry.log_rotation import Rotation, read_rotation
from tercet.net.tls.secret import Secret
from tercet.net.tls.settings import ClientTls, TlsError, TlsSettings, check_settings

from .feature_gates import gate_flags, gate_states
from .flag_table import FLAGS, TABLE, Effect, Kind
from .flag_values import read_value
from .goflags.go_format import duration_text, parse_duration
from .goflags.parser import FlagError, Value
from .peers import expand_peers
from .secret import reject_certificates, with_secret
from .suspicious import suspicious_values
from .tls_dir import check_encrypted, expand_tls_dir
from .urls import parse_cluster

ELECTION_MS_MAX: Final = 50_000  # Fixed: the range of a flag.
#: A request must fit into one peer frame (``core.wire.peer.FRAME_BYTES_MAX``).
REQUEST_BYTES_MAX: Final = 64 << 20
#: Lower bound for ``--proxy-refresh-interval``.
REFRESH_SECONDS_MIN: Final = 0.1  # Fixed: the range of a flag.
#: ``--max-learners`` is stored in log entries as a 32-bit number.
LEARNERS_MAX: Final = (1 << 31) - 1
_HOUR: Final = 3600.0
#: Maps each ``MemberConfig`` field to the flag of the same name.
_PLAIN: Final = {
    field.name: flag for field in fields(MemberConfig) if (flag := field.name.replace("_", "-")) in FLAGS
}
_TIMES: Final = frozenset(
    flag.name for flag in TABLE if flag.kind is Kind.DURATION or flag.name == "auth-token-ttl"
)
#: An empty value, or a number <= 0, selects the default of these flags and of all URL flags.
_DEFAULT_IF_EMPTY: Final = frozenset({
    "auth-token-ttl", "auto-compaction-mode", "auto-compaction-retention", "compaction-batch-limit",
    "compaction-sleep-interval", "downgrade-check-time", "log-format", "log-level", "log-outputs",
    "self-signed-cert-validity", "snapshot-catchup-entries", "snapshot-count",
    "warning-unary-request-duration", "watch-progress-notify-interval",
})  # fmt: skip
#: The flags of the ports that use the client's TLS settings.
_LISTEN_CLIENT: Final = ("listen-client-urls", "listen-metrics-urls", "listen-client-http-urls")
_LISTEN: Final = ("listen-peer-urls", *_LISTEN_CLIENT)
#: Maps each listen flag whose URLs are advertised to the flag that advertises them.
_ADVERTISED_BY: Final = {
    "listen-peer-urls": "initial-advertise-peer-urls",
    "listen-client-urls": "advertise-client-urls",
}


def _merge_aliases(given: Mapping[str, Value]) -> dict[str, Value]:
    """Return the explicit values by flag name. Of the three ways to set a flag, each overrides the last."""
    # 1. The flag with the prefix "experimental-".
    merged = {name.removeprefix("experimental-"): value for name, value in given.items()}
    # 2. The flag itself.
    merged.update(given)
    # 3. Its feature gate.
    gates = given.get("feature-gates", ())
    assert isinstance(gates, tuple)
    merged.update(gate_flags(gates))
    return merged


class _Values:
    """Typed access to flag values, with defaults filled in."""

    def __init__(self, given: Mapping[str, Value]) -> None:
        """Merge the aliases of each flag, and use the default for every flag that is not given."""
        self.given = _merge_aliases(given)
        self.has_client_port = not given.get("peers") or bool(given.get("listen-client-urls"))
        self._values: dict[str, Value] = {flag.name: read_value(flag, flag.default) for flag in TABLE}
        for name, value in self.given.items():
            is_empty = value <= 0 if isinstance(value, (int, float)) else not value
            selects_default = is_empty and (name in _DEFAULT_IF_EMPTY or FLAGS[name].kind is Kind.URLS)
            if not selects_default:
                self._values[name] = value

    def advertise(self, host: str) -> None:
        """Advertise ``host`` instead of the default ``localhost`` when listening on 0.0.0.0, as etcd does."""
        for listen, advertise in _ADVERTISED_BY.items():
            url = read_url(self.texts(listen)[0])
            default = read_value(FLAGS[advertise], FLAGS[advertise].default)
            if url.host == "0.0.0.0" and self._values[advertise] == default:
                self._values[advertise] = (f"http://{host}:{url.port}",)

    def plain(self, name: str) -> Any:
        """Return the value in the form that ``MemberConfig`` uses (durations in seconds)."""
        value = self._values[name]
        return float(value) if name in _TIMES and isinstance(value, int) else value

    def text(self, name: str) -> str:
        return str(self._values[name])

    def flag(self, name: str) -> bool:
        return bool(self._values[name])

    def number(self, name: str) -> int:
        value = self._values[name]
        assert isinstance(value, int), name
        return value

    def seconds(self, name: str) -> float:
        value = self._values[name]
        assert isinstance(value, (int, float)), name
        return float(value)

    def texts(self, name: str) -> tuple[str, ...]:
        value = self._values[name]
        assert isinstance(value, tuple), name
        return value


def resolve(
    given: Mapping[str, Value], warnings: list[str], default_host: str = "", secret: Secret | None = None
) -> MemberConfig:
    """Apply defaults, validate and build the configuration. Raises ``FlagError`` with etcd's wording.

    Args:
        given: The explicitly set values, by flag name.
        warnings: Startup warnings are appended to this list.
        default_host: This host's externally reachable address, or "" if unknown.
        secret: The cluster's secret, or None.
    """
    if secret is not None:
        reject_certificates(given)
    if given.get("tls-dir"):
        given = expand_tls_dir(given)
    peers: dict[str, str] = {}
    if given.get("peers"):
        peers, given = expand_peers(given, has_secret=secret is not None)
    values = _Values(given)
    if default_host and not peers:
        values.advertise(default_host)
    _check_effects(given, values, warnings)
    _check_deprecated(values, warnings)
    _check_log(values)
    _check_addresses(values)
    _check_discovery(values)
    _check_timing(values.number("heartbeat-interval"), values.number("election-timeout"))
    _check_features(values)
    lacks_advertised_urls = "listen-client-urls" in given and "advertise-client-urls" not in given
    if lacks_advertised_urls and not _may_be_proxy(values):
        raise FlagError("--advertise-client-urls is required when --listen-client-urls is set explicitly")
    if values.text("auto-compaction-mode") not in ("periodic", "revision"):
        raise FlagError(f'unknown auto-compaction-mode "{values.text("auto-compaction-mode")}"')
    client_tls = _client_tls(values)
    peer_tls = _peer_tls(values)
    _check_tls(values, client_tls, peer_tls, warnings, has_secret=secret is not None)
    config = replace(_configure(values, client_tls, peer_tls, warnings), peers=peers)
    warnings += suspicious_values(given, config)
    if peers:
        config = with_compaction_by_size(config, given)
    if "reject-cross-origin" in given:
        config = replace(config, checks_host_on_all_ports=config.reject_cross_origin)
    elif peers or secret:  # a default must not fail the probes that reach the metrics port by any address
        config = replace(config, reject_cross_origin=True)
    if not values.has_client_port:
        config = replace(config, listen_client_urls=(), advertise_client_urls=())
    if config.tls_dir:
        check_encrypted(config)
    return config if secret is None else with_secret(config, secret)


def _check_effects(given: Mapping[str, Value], values: _Values, warnings: list[str]) -> None:
    """Warn about each flag that an alias overrides, and each unsupported one that is not at its default."""
    for name, value in given.items():
        if values.given[name.removeprefix("experimental-")] != value:
            warnings.append(f"--{name} is ignored, because its newer flag or its feature gate is also set")
    for flag in TABLE:
        changed = flag.name in given and given[flag.name] != read_value(flag, flag.default)
        if changed and flag.effect is Effect.WARNED:
            warnings.append(f"--{flag.name} has no effect in this version of Tercet")


def _check_deprecated(values: _Values, warnings: list[str]) -> None:
    """Append etcd's warnings about deprecated logging flags, which are still accepted."""
    if values.flag("debug"):
        warnings.append("[WARNING] Deprecated '--debug' flag is set to true (use '--log-level=debug' instead")
    packages = values.text("log-package-levels")
    if packages:
        warnings.append(
            f"[WARNING] Deprecated '--log-package-levels={packages}' flag is set;"
            " use '--logger=zap' flag instead"
        )
    if values.text("logger") == "capnslog":
        warnings.append(
            "[WARNING] Deprecated '--logger=capnslog' flag is set; use '--logger=zap' flag instead"
        )


def _check_log(values: _Values) -> None:
    logger = values.text("logger")
    if logger not in ("zap", "capnslog"):
        raise FlagError(f'unknown logger option "{logger}"')
    if values.text("log-format") not in ("json", "console"):
        raise FlagError(f"unknown log format: {values.text('log-format')}, supported values json, console")
    outputs = set(values.texts("log-outputs"))
    if len(outputs) > 1 and "default" in outputs:
        raise FlagError('multi logoutput for "default" is not supported yet')


def _log_level(values: _Values) -> str:
    level = values.text("log-level").lower().replace("warning", "warn")
    if level not in LEVELS:
        raise FlagError(f'unknown level "{values.text("log-level")}"')
    return "debug" if values.flag("debug") else level


def _log_rotation(values: _Values) -> Rotation | None:
    """Return the rotation of the log file, or None if it is disabled. It needs exactly one file."""
    if not values.flag("enable-log-rotation"):
        return None
    files = set(values.texts("log-outputs")) - {"default", "stderr", "stdout"}
    if len(files) != 1:
        raise FlagError("--log-outputs requires a single file path when --log-rotate-config-json is defined")
    return _read_rotation(values)


def _audit_log_rotation(values: _Values, default: Rotation) -> Rotation:
    is_given = values.text("audit-log") and values.text("log-rotation-config-json")
    return _read_rotation(values) if is_given else default


def _read_rotation(values: _Values) -> Rotation:
    try:
        return read_rotation(values.text("log-rotation-config-json"))
    except ValueError as problem:
        raise FlagError(str(problem)) from None


def _check_addresses(values: _Values) -> None:
    """Raise ``FlagError`` if a listen URL needs a DNS lookup, or an advertised URL has no host."""
    for name in _LISTEN:
        for url in values.texts(name):
            address = read_url(url)
            if address.host not in ("", "localhost") and address.ip is None:
                raise FlagError(f"expected IP in URL for binding ({url})")
    for name in _ADVERTISED_BY.values():
        for url in values.texts(name):
            address = read_url(url)
            if not address.host and not address.path:
                raise FlagError(f"unexpected empty host ({url})")


def _check_discovery(values: _Values) -> None:
    if bool(values.text("discovery-token")) != bool(values.texts("discovery-endpoints")):
        raise FlagError("--discovery-token and --discovery-endpoints need each other")
    methods = ("initial-cluster", "discovery", "discovery-srv", "discovery-token")
    if sum(values.flag(name) for name in methods) > 1:
        raise FlagError(
            'multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery" or'
            ' "discovery-srv"'
        )


def _check_timing(heartbeat_ms: int, election_ms: int) -> None:
    """Raise ``FlagError`` unless etcd accepts this heartbeat interval and this election timeout."""
    if heartbeat_ms <= 0:
        raise FlagError(f"--heartbeat-interval must be >0 (set to {heartbeat_ms}ms)")
    if election_ms <= 0:
        raise FlagError(f"--election-timeout must be >0 (set to {election_ms}ms)")
    if 5 * heartbeat_ms > election_ms:
        raise FlagError(
            f"--election-timeout[{election_ms}ms] should be at least as 5 times as"
            f" --heartbeat-interval[{heartbeat_ms}ms]"
        )
    if election_ms > ELECTION_MS_MAX:
        raise FlagError(
            f"--election-timeout[{election_ms}ms] is too long, and should be set less than"
            f" {ELECTION_MS_MAX}ms"
        )


def _request_bytes(size: int, warnings: list[str]) -> int:
    if size == 0:
        raise FlagError("--max-request-bytes must be >0: 0 would reject every write")
    if size > REQUEST_BYTES_MAX:
        warnings.append(f"--max-request-bytes={size} is reduced to Tercet's maximum of {REQUEST_BYTES_MAX}")
    return min(size, REQUEST_BYTES_MAX)


def _check_features(values: _Values) -> None:
    """Raise ``FlagError`` for an invalid or unsupported setting of an optional feature."""
    try:
        behavior_of(values.text("reported-version"))
    except ValueError as problem:
        raise FlagError(f"--reported-version: {problem}") from None
    if (learners := values.number("max-learners")) < 0:
        raise FlagError(f"--max-learners must be >=0, got {learners}")
    if 0 < (version := values.number("max-apply-version")) < BASELINE:
        raise FlagError(
            f"--max-apply-version must be 0 or at least {BASELINE}, got {version}: this build cannot share "
            "a cluster with one that lacks that version, so remove the flag"
        )
    if (limit := values.seconds("machine-call-timeout")) <= 0:
        raise FlagError(f"--machine-call-timeout must be >0, got {duration_text(limit)}")
    if values.text("enable-v2v3") and values.flag("enable-v2"):  # clients would see other keys than with etcd
        raise FlagError("--enable-v2v3 is not supported by this version of Tercet")
    interval = values.seconds("compact-hash-check-time")
    if interval <= 0:
        raise FlagError(f"--experimental-compact-hash-check-time must be >0 (set to {interval:g}s)")
    if values.flag("enable-lease-checkpoint-persist") and not values.flag("enable-lease-checkpoint"):
        raise FlagError(
            "setting experimental-enable-lease-checkpoint-persist requires"
            " experimental-enable-lease-checkpoint"
        )


# TLS.


def _client_tls(values: _Values) -> TlsSettings:
    """Return the TLS settings of the client port, which are not validated yet."""
    return TlsSettings(
        cert_file=values.text("cert-file"),
        key_file=values.text("key-file"),
        client_cert_file=values.text("client-cert-file"),
        client_key_file=values.text("client-key-file"),
        trusted_ca_file=values.text("trusted-ca-file"),
        client_cert_auth=values.flag("client-cert-auth"),
        crl_file=values.text("client-crl-file"),
        allowed_cn=values.texts("client-cert-allowed-cn"),
        allowed_hostname=values.texts("client-cert-allowed-hostname"),
        auto=values.flag("auto-tls"),
        cipher_suites=values.texts("cipher-suites"),
        min_version=values.text("tls-min-version"),
        max_version=values.text("tls-max-version"),
        skip_san_check=True,  # only peer certificates are tied to their source address
        self_signed_years=values.number("self-signed-cert-validity"),
    )


def _peer_tls(values: _Values) -> TlsSettings:
    """Return the TLS settings for accepting and dialing peers, which are not validated yet."""
    return TlsSettings(
        cert_file=values.text("peer-cert-file"),
        key_file=values.text("peer-key-file"),
        client_cert_file=values.text("peer-client-cert-file"),
        client_key_file=values.text("peer-client-key-file"),
        trusted_ca_file=values.text("peer-trusted-ca-file"),
        client_cert_auth=values.flag("peer-client-cert-auth"),
        crl_file=values.text("peer-crl-file"),
        allowed_cn=values.texts("peer-cert-allowed-cn"),
        allowed_hostname=values.texts("peer-cert-allowed-hostname"),
        auto=values.flag("peer-auto-tls"),
        cipher_suites=values.texts("cipher-suites"),
        min_version=values.text("tls-min-version"),
        max_version=values.text("tls-max-version"),
        skip_san_check=values.flag("peer-skip-client-san-verification"),
        self_signed_years=values.number("self-signed-cert-validity"),
        server_name="" if values.text("peer-trusted-ca-file") else values.text("discovery-srv"),  # as in etcd
    )


def _check_tls(
    values: _Values, client: TlsSettings, peer: TlsSettings, warnings: list[str], *, has_secret: bool
) -> None:
    """Require certificates for TLS URLs, and warn about TLS settings that have no effect."""
    client_urls = [url for name in _LISTEN_CLIENT for url in values.texts(name)]
    peer_urls = values.texts("listen-peer-urls")
    try:
        check_settings(client, in_use=any(map(_is_secure, client_urls)))
        # The peer settings also serve for dialing, so they may be in use without a TLS listener.
        check_settings(peer, in_use=not peer.empty or any(map(_is_secure, peer_urls)))
    except TlsError as problem:
        raise FlagError(str(problem)) from None
    if has_secret:  # it gives every port a certificate
        return
    for url in client_urls:
        if _is_secure(url) and not client.usable:
            missing = "TLS key/cert (--cert-file, --key-file) must be provided for"
            if url in values.texts("listen-metrics-urls"):
                raise FlagError(f"client {missing} metrics secure url {url}")
            raise FlagError(f"{missing} client url {url} with HTTPS scheme")
    for url in peer_urls:
        if _is_secure(url) and not peer.usable:
            address = url.partition("://")[2]
            raise FlagError(f"cannot listen on TLS for {address}: KeyFile and CertFile are not presented")
    if values.has_client_port:
        warnings += _plaintext_warnings(values.texts("listen-client-urls"), client, "client-cert-auth")
    warnings += _plaintext_warnings(peer_urls, peer, "peer-client-cert-auth")


def _plaintext_warnings(urls: tuple[str, ...], settings: TlsSettings, cert_auth_flag: str) -> list[str]:
    """Return etcd's warnings about the TLS settings that a plaintext URL among ``urls`` ignores."""
    if all(map(_is_secure, urls)):
        return []
    warnings = []
    if not settings.empty:
        warnings.append("scheme is HTTP while key and cert files are present; ignoring key and cert files")
    if settings.client_cert_auth:
        warnings.append(
            f"scheme is HTTP while --{cert_auth_flag} is enabled; ignoring client cert auth for this URL"
        )
    return warnings


def _is_secure(url: str) -> bool:
    return url.startswith(("https://", "unixs://"))


# Other settings.


def _initial_cluster(items: tuple[str, ...], name: str) -> tuple[dict[str, tuple[str, ...]], str]:
    """Parse ``n1=url,n2=url`` (names may repeat) and return the members and an error message or "".

    The error is not raised because it only matters if the member has no WAL, which is not known yet.
    """
    text = ",".join(items)
    try:
        cluster = parse_cluster(items)
    except ValueError as problem:
        return {}, f"error setting up initial cluster: {problem} (--initial-cluster={mask_password(text)})"
    if name not in cluster:
        return cluster, f'couldn\'t find local name "{name}" in the initial cluster configuration ({text})'
    all_urls = [url for urls in cluster.values() for url in urls]
    if len(set(all_urls)) != len(all_urls):
        return cluster, f"initial cluster {text} has duplicate url"
    return cluster, ""


def with_compaction_by_size(config: MemberConfig, given: Container[str]) -> MemberConfig:
    """Let a node compact near its quota, unless the flags that are ``given`` include a retention of 0."""
    keeps_all_history = "auto-compaction-retention" in given and config.auto_compaction_retention <= 0
    return replace(config, compacts_near_quota=not keeps_all_history)


def _retention(text: str, mode: str) -> float:
    """Return the retention in seconds (periodic mode) or revisions (revision mode).

    A bare number means hours or revisions. As in etcd, a duration in revision mode counts one revision per
    nanosecond.
    """
    if text.removeprefix("+").isdecimal():
        return float(int(text)) if mode == "revision" else int(text) * _HOUR
    try:
        seconds = parse_duration(text)
    except ValueError as problem:
        raise FlagError(f"error parsing CompactionRetention: {problem}") from None
    return seconds * 1e9 if mode == "revision" else seconds


def _discovery_tls(values: _Values) -> ClientTls | None:
    """Return the TLS settings for ``--discovery-endpoints``, or None for plaintext."""
    authorities, cert, key = (values.text(f"discovery-{name}") for name in ("cacert", "cert", "key"))
    if not (authorities or cert or key) and values.flag("discovery-insecure-transport"):
        return None
    skip_verify = values.flag("discovery-insecure-skip-tls-verify")
    return ClientTls(ca_file=authorities, cert_file=cert, key_file=key, insecure_skip_verify=skip_verify)


def _discovery_login(values: _Values) -> tuple[str, str] | None:
    name, _, password = values.text("discovery-user").partition(":")
    return (name, values.text("discovery-password") or password) if name else None


def _local_address(peer_urls: tuple[str, ...], warnings: list[str]) -> str:
    """Return the first advertised IP address that is neither loopback nor a wildcard, or ""."""
    for url in peer_urls:
        address = read_url(url)
        has_zone = "%" in address.host  # such as fe80::1%eth0, which is valid on only one link
        if address.ip and not (address.ip.is_loopback or address.ip.is_unspecified or has_zone):
            return str(address.ip)
    warnings.append(
        "SetMemberLocalAddr has no effect: --initial-advertise-peer-urls has no routable IP address"
    )
    return ""


def _may_be_proxy(values: _Values) -> bool:
    """Return whether the process may run as a proxy, which needs no advertised client URLs."""
    falls_back = bool(values.text("discovery")) and values.text("discovery-fallback") == "proxy"
    return falls_back or values.text("proxy") != "off"


def _proxy_mode(values: _Values) -> ProxyMode:
    """Return the settings of the v2 proxy in seconds. A dial or write timeout of 0 means no limit."""

    def seconds(name: str) -> float:
        return values.number(f"proxy-{name}") / 1000

    return ProxyMode(
        mode=values.text("proxy"),
        failure_wait=seconds("failure-wait"),
        refresh_interval=max(seconds("refresh-interval"), REFRESH_SECONDS_MIN),
        dial_timeout=seconds("dial-timeout") or math.inf,
        write_timeout=seconds("write-timeout") or math.inf,
        read_timeout=seconds("read-timeout"),
    )


def _check_telemetry(config: MemberConfig) -> None:
    """Raise ``FlagError`` for invalid settings of tracing or of the audit log."""
    if config.enable_distributed_tracing and config.distributed_tracing_sampling_rate < 0:
        raise FlagError(
            "distributed tracing configuration is not valid: tracing sampling rate is less than 0"
        )
    if config.audit_log and config.audit_log in config.log_outputs:
        raise FlagError(f"--audit-log {config.audit_log} is also in --log-outputs: give it a file of its own")


def _configure(
    values: _Values, client_tls: TlsSettings, peer_tls: TlsSettings, warnings: list[str]
) -> MemberConfig:
    """Build the configuration. Fields not listed here come from the flag of the same name."""
    name = values.text("name")
    domain = values.text("discovery-srv")
    peer_urls = values.texts("initial-advertise-peer-urls")
    discovery_token = values.text("discovery") or values.text("discovery-token")
    initial_cluster = values.texts("initial-cluster") or tuple(f"{name}={url}" for url in peer_urls)
    # With DNS discovery, the members are looked up later.
    members, problem = ({}, "") if domain else _initial_cluster(initial_cluster, name)
    compaction_mode = values.text("auto-compaction-mode")
    # Copy the flags that have a field of the same name. Those that need a conversion are replaced below.
    plain = MemberConfig(**{field: values.plain(flag) for field, flag in _PLAIN.items()})
    _check_telemetry(plain)
    return replace(
        plain,
        data_dir=values.text("data-dir") or f"{name}.etcd",
        initial_cluster=members,
        initial_cluster_problem=displayable(problem),
        # As in etcd, a discovery URL or token replaces the cluster token.
        initial_cluster_token=discovery_token or values.text("initial-cluster-token"),
        proxy=_proxy_mode(values),
        discovery_tls=_discovery_tls(values),
        discovery_login=_discovery_login(values),
        heartbeat_interval_ms=values.number("heartbeat-interval"),
        election_timeout_ms=values.number("election-timeout"),
        max_request_bytes=_request_bytes(values.number("max-request-bytes"), warnings),
        corrupt_check_time=plain.corrupt_check_time if "corrupt-check-time" in values.given else None,
        feature_gates=gate_states(values.texts("feature-gates"), values.flag),
        local_address=_local_address(peer_urls, warnings) if values.flag("set-member-localaddr") else "",
        auto_compaction_retention=_retention(values.text("auto-compaction-retention"), compaction_mode),
        client_tls=client_tls,
        peer_tls=peer_tls,
        max_learners=min(plain.max_learners, LEARNERS_MAX),
        log_outputs=tuple(dict.fromkeys(plain.log_outputs)),
        log_level=_log_level(values),
        log_rotation=_log_rotation(values),
        audit_log_rotation=_audit_log_rotation(values, plain.audit_log_rotation),
        trace_file=values.text("trace"),
    )
