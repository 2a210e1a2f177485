"""Benchmark of many watchers and many leases on one member: latency, memory and restart time.

The watchers share one prefix and one connection, with 200 per stream. Each of several sequential puts
produces an event for every watcher. Its latency lasts until the last watcher receives the event, so it
includes the client's work; the CPU time per event isolates the server's part. The leases are granted by
h2load and survive a restart. ``stream_costs`` adds watchers that resume, and renewals.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.real.world import real_world

from .h2load import Load, run_h2load
from .payloads import VALUE_BYTES, grpc_frame
from .stalls import Figure
from .stream_costs import renewal_figures, resuming_figures
from .targets import Target

_PREFIX = b"/crowd/"
_WATCHERS_PER_STREAM = 200
_EVENTS = 10
_LEASE_SECONDS = 36_000
_RESTART_SECONDS = 120.0


def watcher_figures(
    name: str, watchers: int, directory: Path, progress: Callable[[str], None]
) -> Iterator[Figure]:
    """Measure a fresh member with ``watchers`` watchers on one prefix.

    Raises:
        TargetFailed: The server died.
    """
    with Target(name, 1, directory) as target:
        progress(f"{name}: {watchers:,} watchers")
        memory_before = target.memory_bytes()
        watcher_set = _WatcherSet(watchers)
        trio.run(watcher_set.watch, target)
        what = f"{watchers:,} watchers of one prefix"
        yield Figure(f"{what}: all created", "s", watcher_set.created_seconds)
        yield Figure(f"{what}: memory", "MB", (watcher_set.memory_bytes - memory_before) / 1e6)
        yield Figure(
            f"{what}: put to last delivery, median", "ms", statistics.median(watcher_set.delays) * 1e3
        )
        yield Figure(f"{what}: CPU per event", "µs", watcher_set.cpu_seconds / (_EVENTS * watchers) * 1e6)
        yield from trio.run(resuming_figures, target, watchers)


class _WatcherSet:
    """The watchers and their measurements."""

    def __init__(self, watchers: int) -> None:
        self._watchers = watchers
        self._responses = 0  # messages received so far
        self._expected_responses = 0
        self._all_arrived = trio.Event()
        self.created_seconds = self.cpu_seconds = 0.0
        self.memory_bytes = 0
        self.delays: list[float] = []

    async def watch(self, target: Target) -> None:
        """Create the watchers, send sequential puts, and store the measurements in the attributes."""
        world = real_world("crowd", log_level="fatal", environment={})
        async with (
            open_client(world, [target.url("")], request_timeout=60.0) as watching,
            open_client(world, [target.url("")], request_timeout=60.0) as putting,
            trio.open_nursery() as nursery,
        ):
            began = time.monotonic()
            await self._create(watching, nursery)
            self.created_seconds = time.monotonic() - began
            self.memory_bytes = target.memory_bytes()
            cpu_before = target.cpu_seconds()
            for number in range(_EVENTS):
                began = time.monotonic()
                self._expect_responses(self._watchers)
                await putting.put(_PREFIX + b"%d" % number, b"v" * VALUE_BYTES)
                await self._all_arrived.wait()
                self.delays.append(time.monotonic() - began)
            self.cpu_seconds = target.cpu_seconds() - cpu_before
            nursery.cancel_scope.cancel()

    async def _create(self, client: RpcClient, nursery: trio.Nursery) -> None:
        """Create all watchers, and wait until the server has confirmed each."""
        create = rpc.WatchCreateRequest(key=_PREFIX, range_end=prefix_end(_PREFIX))
        request = rpc.WatchRequest(create_request=create).SerializeToString()
        self._expect_responses(self._watchers)
        connection = await client.connection()
        for first in range(0, self._watchers, _WATCHERS_PER_STREAM):
            call = connection.start("/etcdserverpb.Watch/Watch")
            nursery.start_soon(self._count, call)
            for _ in range(min(_WATCHERS_PER_STREAM, self._watchers - first)):
                call.send(request)
            await trio.lowlevel.checkpoint()
        await self._all_arrived.wait()

    def _expect_responses(self, responses: int) -> None:
        """Replace ``_all_arrived`` by an event that is set after this many further responses."""
        self._expected_responses = self._responses + responses
        self._all_arrived = trio.Event()

    async def _count(self, call: Call) -> None:
        while await call.receive() is not None:
            self._responses += 1
            if self._responses == self._expected_responses:
                self._all_arrived.set()


def lease_figures(
    name: str, leases: int, directory: Path, progress: Callable[[str], None]
) -> Iterator[Figure]:
    """Measure a fresh member with ``leases`` leases.

    Raises:
        TargetFailed, LoadFailed: The server died, or a request failed.
    """
    with Target(name, 1, directory) as target:
        progress(f"{name}: {leases:,} leases")
        memory_before = target.memory_bytes()
        body = grpc_frame(rpc.LeaseGrantRequest(TTL=_LEASE_SECONDS).SerializeToString())
        granted = run_h2load(target.url("/etcdserverpb.Lease/LeaseGrant"), body, Load(16, 16), leases)
        yield Figure(f"{leases:,} leases: granted in", "s", granted.seconds)
        yield Figure(f"{leases:,} leases: memory", "MB", (target.memory_bytes() - memory_before) / 1e6)
        listed = run_h2load(target.url("/etcdserverpb.Lease/LeaseLeases"), grpc_frame(b""), Load(1, 1), 1)
        yield Figure(f"{leases:,} leases: listed in", "ms", listed.seconds * 1e3)
        yield from trio.run(renewal_figures, target)
        progress(f"{name}: restarting with {leases:,} leases")
        began = time.monotonic()
        target.restart(_RESTART_SECONDS)
        yield Figure(f"{leases:,} leases: restart, until healthy", "s", time.monotonic() - began)
        yield Figure(f"{leases:,} leases: memory after the restart", "MB", target.memory_bytes() / 1e6)
