"""What clients may cost a server, by default and by a member's flags."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec import structs

from tercet.core.wire.http2.limits import Http2Limits

from ..config import UNBOUNDED_STREAMS, MemberConfig

__all__ = ["ServerLimits", "front_limits"]

_KEEPALIVE_SECONDS_MIN = 1.0  # gRPC raises lower intervals to this
_GRPC_PING_MIN_SECONDS = 300.0  # gRPC's default
#: What etcd allows a gRPC message beyond --max-request-bytes.
_GRPC_OVERHEAD_BYTES = 512 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLimits:
    """What clients may cost the server. Bytes and seconds."""

    http2: Http2Limits = field(default_factory=Http2Limits)
    first_bytes_seconds: float = 30.0  # a connection that says nothing for so long is closed
    stream_queue_bytes: int = 256 * 1024  # a stream's sender waits above this
    pause_bytes: int = 1024 * 1024  # a connection's reader pauses while so much is unwritten
    max_backlog_bytes: int = 512 * 1024 * 1024  # a connection with more unwritten is cut
    stall_seconds: float = 60.0  # ... and one whose backlog does not move for so long
    linger_seconds: float = 1.0  # for the last bytes of a connection that we end
    keepalive_seconds: float = 7200.0  # silence after which a client is asked for a sign of life
    keepalive_timeout: float = 20.0  # ... and how long it may take; 0 or less: never asked


def front_limits(config: MemberConfig) -> ServerLimits:
    """The limits that a member's flags ask for; what gRPC replaces by its own defaults is replaced here, too.

    ``--max-concurrent-streams`` at its default (or 0) means "no bound" to etcd; here it means the default of
    ``Http2Limits``, since what one client may cost is always bounded.
    """
    usual = ServerLimits()
    streams = config.max_concurrent_streams
    keepalive, timeout = config.grpc_keepalive_interval, config.grpc_keepalive_timeout
    if keepalive <= 0 or timeout <= 0:
        keepalive, timeout = usual.keepalive_seconds, usual.keepalive_timeout
    return ServerLimits(
        http2=structs.replace(
            usual.http2,
            max_message_bytes=config.max_request_bytes + _GRPC_OVERHEAD_BYTES,
            max_streams=streams if 0 < streams < UNBOUNDED_STREAMS else usual.http2.max_streams,
            ping_min_seconds=(
                config.grpc_keepalive_min_time
                if config.grpc_keepalive_min_time > 0
                else _GRPC_PING_MIN_SECONDS
            ),
            **config.limits_of(Http2Limits),
        ),
        keepalive_seconds=max(keepalive, _KEEPALIVE_SECONDS_MIN),
        keepalive_timeout=timeout,
        **config.limits_of(ServerLimits),
    )
