"""Resource limits of one HTTP/2 server connection."""

from __future__ import annotations

import msgspec

from ..grpc import MAX_MESSAGE_BYTES

__all__ = ["Http2Limits"]


class Http2Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Per-connection limits. Sizes are in bytes, rates in events per second."""

    max_streams: int = 4096  # concurrent streams; each additional one is rejected
    max_message_bytes: int = MAX_MESSAGE_BYTES
    max_frame_bytes: int = 16384  # announced; 16384 .. 2**24 - 1
    stream_window: int = 1 << 20  # receive window of a stream
    connection_window: int = 16 << 20
    max_header_list_bytes: int = 64 << 10
    max_header_block_bytes: int = 64 << 10  # compressed, over all CONTINUATION frames
    max_continuations: int = 32
    max_buffered_bytes: int = 64 << 20  # received, but not yet consumed by a handler
    max_queued_bytes: int = 64 << 20  # response bytes blocked by flow control; more abort the connection
    max_unread_bytes: int = 8 << 20  # blocked bytes above which large responses are deferred
    nuisance_burst: int = 2000  # unproductive frames: empty DATA, PING, SETTINGS, PRIORITY, stray
    nuisance_rate: float = 500.0
    reset_burst: int = 500  # canceled or rejected streams (rapid reset attack)
    reset_rate: float = 200.0
    ping_min_seconds: float = 5.0  # etcd's --grpc-keepalive-min-time
    ping_idle_seconds: float = 7200.0  # the same without open streams, as in grpc-go
    ping_strikes: int = 2  # early pings that are tolerated
