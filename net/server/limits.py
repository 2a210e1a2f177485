"""Resource limits for client connections: defaults and their mapping from flags."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec import structs

from tercet.core.wire.http2.limits import Http2Limits

from ..config.member_config import UNBOUNDED_STREAMS, MemberConfig

_KEEPALIVE_SECONDS_MIN = 1.0  # Fixed: gRPC raises lower intervals to this.
_GRPC_PING_MIN_SECONDS = 300.0  # Fixed: gRPC's default.
#: etcd's allowance for a gRPC message on top of --max-request-bytes.
_GRPC_OVERHEAD_BYTES = 512 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """Resource limits for client connections, in bytes and seconds."""

    http2: Http2Limits = field(default_factory=Http2Limits)
    # Fixed: far above any round trip.
    first_bytes_seconds: float = 30.0  # close a connection that sends nothing for this long
    stream_queue_bytes: int = 256 * 1024  # a stream's sender blocks above this
    pause_bytes: int = 1024 * 1024  # stop reading while this much output is buffered
    max_backlog_bytes: int = 512 * 1024 * 1024  # close a connection that buffers more output
    # Fixed: it limits the time without progress.
    stall_seconds: float = 60.0  # close a connection whose output makes no progress for this long
    # Fixed: the connection is ending, and the kernel still sends what it has accepted.
    linger_seconds: float = 1.0  # time to flush output before closing
    keepalive_seconds: float = 7200.0  # idle time before a keepalive ping. Fixed: gRPC's value for a flag.
    # Fixed: gRPC's value for a flag.
    keepalive_timeout: float = 20.0  # time to acknowledge it; 0 or less disables pings
    extensive_metrics: bool = False  # export a duration histogram for every method


def server_limits(config: MemberConfig) -> ServerLimits:
    """Return the limits for a member's flags, substituting defaults where gRPC does.

    etcd treats the default or 0 for ``--max-concurrent-streams`` as unlimited. Tercet uses the default of
    ``Http2Limits`` instead, because it always bounds the resources of one client.
    """
    defaults = ServerLimits()
    max_streams = config.max_concurrent_streams
    if not 0 < max_streams < UNBOUNDED_STREAMS:
        max_streams = defaults.http2.max_streams
    ping_min_seconds = config.grpc_keepalive_min_time
    if ping_min_seconds <= 0:
        ping_min_seconds = _GRPC_PING_MIN_SECONDS
    keepalive_seconds = config.grpc_keepalive_interval
    keepalive_timeout = config.grpc_keepalive_timeout
    if keepalive_seconds <= 0 or keepalive_timeout <= 0:
        keepalive_seconds = defaults.keepalive_seconds
        keepalive_timeout = defaults.keepalive_timeout
    return ServerLimits(
        http2=structs.replace(
            defaults.http2,
            max_message_bytes=config.max_request_bytes + _GRPC_OVERHEAD_BYTES,
            max_buffered_bytes=max(defaults.http2.max_buffered_bytes, 2 * config.max_request_bytes),
            max_streams=max_streams,
            ping_min_seconds=ping_min_seconds,
            **config.limits_of(Http2Limits),
        ),
        keepalive_seconds=max(keepalive_seconds, _KEEPALIVE_SECONDS_MIN),
        keepalive_timeout=keepalive_timeout,
        extensive_metrics=config.metrics == "extensive",
        **config.limits_of(ServerLimits),
    )
