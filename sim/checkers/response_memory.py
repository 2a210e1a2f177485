"""Check that responses that wait for gRPC clients stay within the limits of ``net.common.response_memory``.

The checker measures the send queues themselves, and takes from the member's accounts only which of the two
limits applies to them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from tercet.core.raft.state import RaftState
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.streams import Stream
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common import response_memory
from tercet.net.member import RunningMember
from tercet.net.server.mux import ClientServer
from tercet.net.server.services import watcher

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation

_INTERVAL_SECONDS: Final = 0.1  # between two measurements
_WATCH: Final = "/etcdserverpb.Watch/Watch"
_HEADER_BYTES: Final = 200  # per stream: response headers, and responses to control requests
_PREFIX_BYTES: Final = 5  # of a gRPC message: a compression flag, and its length in 4 bytes
_SERVER: Final = ObjectId.component(Component.SERVER)
_WATCHES: Final = ObjectId.component(Component.WATCHES)


class ResponseMemoryChecker:
    """A ``cluster.StepListener``; ``violation`` is the first violation, or None.

    Args:
        now: Returns virtual seconds.
        member_of: Returns the member that started last on a host, or None before the first start.
    """

    def __init__(self, now: Callable[[], float], member_of: Callable[[str], RunningMember | None]) -> None:
        self.violation: Violation | None = None
        self._now = now
        self._member_of = member_of
        self._measured_at: dict[str, float] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        now = self._now()
        if now - self._measured_at.get(name, 0.0) < _INTERVAL_SECONDS or self.violation:
            return
        self._measured_at[name] = now
        if (member := self._member_of(name)) is not None:
            for rule, discrepancy in _excesses(member.server):
                self.violation = self.violation or discrepancy.violation(Checker.DRIVER, rule, name)


def _excesses(server: ClientServer) -> Iterator[tuple[str, Discrepancy]]:
    """Yield the property and the details of each limit that a member's unread responses exceed."""
    # The bytes of each connection under either limit of the member.
    normal_sizes = []
    slow_sizes = []
    for connection in server._connections:
        protocol = connection.protocol
        if connection._broken or not protocol.queued_bytes:
            continue
        if protocol not in server.flusher.dirty:  # the flush has yet to enforce the limit
            size = protocol.queued_bytes + connection.backlog_bytes
            slow_size = min(size, connection.account.slow)
            slow_sizes.append(slow_size)
            normal_sizes.append(size - slow_size)
        yield from _watch_excesses(protocol)
    if _sum_without_largest(normal_sizes) > response_memory.MEMBER_BYTES_MAX:
        detail = f"its connections hold {sum(normal_sizes)} bytes of unread responses"
        yield "bounded memory per member", _excess(detail, normal_sizes, response_memory.MEMBER_BYTES_MAX)
    if _sum_without_largest(slow_sizes) > response_memory.SLOW_BYTES:
        detail = f"its slow clients hold {sum(slow_sizes)} bytes of unread responses"
        yield "bounded memory per member", _excess(detail, slow_sizes, response_memory.SLOW_BYTES)


def _watch_excesses(protocol: ServerConnection) -> Iterator[tuple[str, Discrepancy]]:
    """Like ``_excesses``, for the watch streams of one connection."""
    streams = protocol.streams.values()
    watches = [stream for stream in streams if type(stream) is Stream and stream.head.path == _WATCH]
    sizes = [max(0, stream.queued - _HEADER_BYTES) for stream in watches]
    if _sum_without_largest(sizes) > response_memory.CONNECTION_BYTES:
        detail = f"the watches of one connection hold {sum(sizes)} bytes of unread responses"
        yield "bounded memory per connection", _excess(detail, sizes, response_memory.CONNECTION_BYTES)
    # Queued responses can be decoded only if no part of them has been sent. That is certain only for a client
    # that has announced a window of 0.
    if protocol._initial_send_window != 0:
        return
    for stream in watches:
        size = _largest_batch(stream)
        if size > watcher.CHUNK_BYTES:
            detail = f"a watch response has {size} bytes after its first revision"
            detail += f"; the limit is {watcher.CHUNK_BYTES}"
            yield "bounded watch responses", Discrepancy(detail, (_WATCHES,))


def _sum_without_largest(sizes: list[int]) -> int:
    """Return the bytes that count toward a limit, which admits one holder beyond it."""
    return sum(sizes) - max(sizes, default=0)


def _excess(detail: str, sizes: list[int], limit: int) -> Discrepancy:
    """Describe the holders of a limit that admits one of them beyond it. All values are in bytes."""
    holders = sum(size > 0 for size in sizes)
    return Discrepancy(
        detail,
        (_SERVER, _WATCHES),
        expected=f"at most {limit} bytes besides the largest holder",
        seen=f"{_sum_without_largest(sizes)} bytes besides the largest of {holders}, which has {max(sizes)}",
    )


def _largest_batch(stream: Stream) -> int:
    """Return the most bytes that a response has after its first revision. No data must have been sent."""
    data = b"".join(stream.chunks)
    largest = 0
    while data:
        end = _PREFIX_BYTES + int.from_bytes(data[1:_PREFIX_BYTES])
        events = rpc.WatchResponse.FromString(data[_PREFIX_BYTES:end]).events
        data = data[end:]
        later_events = [event for event in events if event.kv.mod_revision != events[0].kv.mod_revision]
        # Skip a response that lacks a previous value because of a compaction. Such a revision takes less
        # memory than was reserved for it, and later revisions fill the rest.
        has_all_previous_values = all(event.HasField("prev_kv") or event.kv.version == 1 for event in events)
        if has_all_previous_values:
            largest = max(largest, sum(event.ByteSize() for event in later_events))
    return largest
