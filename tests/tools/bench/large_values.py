"""Large-value benchmark: put latency while another client reads all values or never reads its responses.

It uses 3 members and counts leader changes, because a leader that is busy for a second loses its leadership.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.connections.dial import Dialer
from tercet.net.real.world import real_world

from .stalls import Figure, large_request, scale_client, slowest_put_during
from .targets import Target

_PREFIX = b"/large/"
_EVERYTHING = rpc.RangeRequest(key=_PREFIX, range_end=prefix_end(_PREFIX))
_VALUE_BYTES = 500_000
_READS = 10
_UNREAD = 50  # requests from the client that never reads
_UNREAD_KEYS = 80
_UNREAD_SECONDS = 5.0


def large_value_figures(
    name: str, values: int, directory: Path, progress: Callable[[str], None]
) -> Iterator[Figure]:
    """Measure a fresh cluster of 3 members that holds ``values`` values of 500 kB.

    Raises:
        TargetFailed, LoadFailed: A server died, or a request failed.
    """
    with Target(name, 3, directory) as target:
        progress(f"{name}: {values:,} values of 500 kB")
        trio.run(_fill, target.url(""), values)
        what = f"{values:,} values of 500 kB"
        term = target.term()
        read = large_request(target.url("/etcdserverpb.KV/Range"), _EVERYTHING.SerializeToString())
        began = time.monotonic()
        slowest_put = trio.run(slowest_put_during, target.url(""), lambda: [read() for _ in range(_READS)])
        yield Figure(f"{what}: read {_READS} times", "s", time.monotonic() - began)
        yield Figure(f"{what}: slowest concurrent put", "ms", slowest_put * 1e3)
        progress(f"{name}: {_UNREAD} unread responses")
        slowest_put = trio.run(
            slowest_put_during, target.url(""), lambda: trio.run(_never_read, target.url(""))
        )
        what = f"{_UNREAD} unread responses of {_UNREAD_KEYS * _VALUE_BYTES // 1_000_000} MB"
        yield Figure(f"slowest put with {what}", "ms", slowest_put * 1e3)
        yield Figure(f"memory with {what}", "MB", target.memory_bytes() / 1e6)
        yield Figure("leader changes during these tests", "", float(target.term() - term))


async def _fill(endpoint: str, values: int) -> None:
    async with scale_client(endpoint) as client:
        for number in range(values):
            await client.put(_PREFIX + b"%06d" % number, bytes(_VALUE_BYTES))


async def _never_read(endpoint: str) -> None:
    """Send requests on one connection and never read the responses."""
    world = real_world("unread", log_level="fatal", environment={})
    request = rpc.RangeRequest(key=_PREFIX, range_end=_PREFIX + b"%06d" % _UNREAD_KEYS).SerializeToString()
    transport = await Dialer(world).dial(endpoint)
    connection = GrpcConnection(world, transport, "bench")
    for _ in range(_UNREAD):
        connection.start("/etcdserverpb.KV/Range").send(request, end=True)
    await trio.sleep(_UNREAD_SECONDS)
    transport.close()
