"""Faults in which computing takes virtual time, and in which a client stops reading.

In the simulator, applying an entry and reading a range are instantaneous. On a real member they can take
seconds, during which the event loop keeps running: renewals arrive, permissions change and timers fire.
These jobs of the operator delay the work without blocking the loop, unlike the ``stall`` family.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from random import Random
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from tercet.core.errors import TercetError
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.http2.frames import Setting, settings_frame
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.framing import ClientFraming
from tercet.net.common.address import read_url
from tercet.net.common.call import Client
from tercet.net.replica.apply import Applier
from tercet.net.server.read_scheduler import ReadScheduler
from tercet.net.world import Connection, World

from .operator import SimOperator, Task, with_login

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient

#: Knobs with which the few kilobytes of a simulated run reach the limits of ``net.common.response_memory``.
SMALL_RESPONSE_MEMORY: Final[Mapping[str, int]] = MappingProxyType({
    "range.page_bytes": 500,
    "limits.max_unread_bytes": 4_000,
    "response_memory.connection_bytes": 12_000,
    "response_memory.member_bytes": 24_000,
    "response_memory.member_bytes_max": 48_000,
    "response_memory.slow_bytes": 24_000,
    "response_memory.small_bytes": 500,
    "watch.chunk_bytes": 1_000,
})  # fmt: skip

_POLL_SECONDS: Final = 0.05
_SLOW_STEPS: Final = 2  # of each read, so that the delay does not depend on the page size
_CONNECTIONS: Final = 8
_STREAMS: Final = 12
_WATCH: Final = "/etcdserverpb.Watch/Watch"


class _SlowApplier(Applier):
    """Applies a chunk of entries only once it is due. The Raft task looks again at its next tick."""

    is_due: Callable[[], bool]

    @property
    def has_work(self) -> bool:
        return super().has_work and self.is_due()


async def apply_slowly(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Make the target wait ``amount`` ms before it applies the entries that have been committed."""
    replica = operator.cluster.replicas.get(task.target)
    applier: Any = None if replica is None else replica.applier
    if type(applier) is not Applier:  # the member has never started, or another such fault is active
        return
    batch_end = 0  # the index of the last entry of the current batch
    due_at = 0.0  # when that batch may be applied

    def is_due() -> bool:
        nonlocal batch_end, due_at
        assert replica is not None
        # The previous batch is applied. The entries that are committed now are the next one.
        if replica.applied_index >= batch_end:
            batch_end = replica.commit_index
            due_at = operator.sim.now + task.fault.amount / 1000
        return task.ending or operator.sim.now >= due_at

    # Change the class in place, so that every existing reference to the applier sees the delay.
    vars(applier)["is_due"] = is_due
    applier.__class__ = _SlowApplier
    try:
        while not task.ending:
            await client.world.clock.sleep(_POLL_SECONDS)
    finally:
        applier.__class__ = Applier


class _SlowReads:
    """Queues every read of a scheduler, and holds each of its first steps until ``release``."""

    def __init__(self, scheduler: ReadScheduler) -> None:
        self._scheduler = scheduler
        self._held_clients: dict[Client, None] = {}
        self._released_clients: dict[Client, None] = {}
        self._held_steps: Counter[object] = Counter()  # by job
        vars(scheduler).update(is_full=lambda _: True, _serve=partial(self._serve, scheduler._serve))

    @staticmethod
    def is_applied_to(scheduler: ReadScheduler) -> bool:
        return "_serve" in vars(scheduler)

    def _serve(self, serve: Callable[[Client], None], client: Client) -> None:
        """Run the next step of a client's read with ``serve``, or hold it until ``release``."""
        oldest_read = self._scheduler._queues[client][0]
        job = oldest_read.steps  # identifies the read
        if client in self._released_clients or self._held_steps[job] >= _SLOW_STEPS:
            self._released_clients.pop(client, None)
            serve(client)
        else:
            self._held_steps[job] += 1
            self._held_clients[client] = None

    def release(self) -> None:
        """Let each client that is held run one step."""
        held = self._held_clients
        self._held_clients = {}
        self._released_clients |= held
        for client in held:
            self._scheduler._schedule(client)

    def close(self) -> None:
        """Restore the scheduler's own methods, and release all clients."""
        del vars(self._scheduler)["is_full"]
        del vars(self._scheduler)["_serve"]
        self.release()


async def read_slowly(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Make each of the first two steps of a read take up to ``amount`` ms, on every member."""
    slow: dict[ReadScheduler, _SlowReads] = {}
    with ExitStack() as healing:
        while not task.ending:
            for name, services in operator.cluster.services.items():
                scheduler = services.read_scheduler
                # A restarted member has a new scheduler. If another fault of this kind has wrapped a
                # scheduler, it is not in ``slow``, and that fault releases its reads.
                if not _SlowReads.is_applied_to(scheduler):
                    slow[scheduler] = _SlowReads(scheduler)
                    healing.callback(slow[scheduler].close)
                elif scheduler in slow and not operator.sim.host(name).blocked:
                    slow[scheduler].release()
            await client.world.clock.sleep(max(1, task.fault.amount) / 1000)


async def dial(world: World, url: str) -> Connection:
    """Connect to a member's client URL. Raises ``OSError``."""
    address = read_url(url)
    return await world.net.connect(address.host, address.port)


def grpc_without_window(calls: Iterable[tuple[str, bytes]], metadata: tuple[tuple[str, str], ...]) -> bytes:
    """Return what a client sends that makes these calls (path, request) and accepts no response data."""
    framing = ClientFraming("member")
    opening = framing.take_output() + settings_frame(((Setting.INITIAL_WINDOW_SIZE, 0),))
    for path, request in calls:
        stream_id = framing.open(path, metadata)
        framing.send(stream_id, frame_message(request), end=path != _WATCH)
    return opening + framing.take_output()


async def stop_reading(operator: SimOperator, client: RpcClient, task: Task) -> None:
    """Watch and read all keys on several connections to the target, and read no response."""
    world = client.world
    rng = world.rng.stream("stalled readers")
    try:
        response = await with_login(client, partial(client.get, b"\0"))
    except TercetError:
        return
    revision = response.header.revision

    with ExitStack() as connections:
        with suppress(OSError), world.clock.timeout(task.fault.duration / 1000):
            for number in range(_CONNECTIONS):
                connection = await dial(world, client.endpoints[0])
                connections.callback(connection.close)
                # The first connection has many watches, so that it reaches the memory limit per connection.
                if number == 0:
                    calls = [_random_watch(rng, revision) for _ in range(5 * _STREAMS)]
                else:
                    calls = [_random_read_or_watch(rng, revision) for _ in range(_STREAMS)]
                await connection.send_all(grpc_without_window(calls, client.metadata))
        while not task.ending:
            await world.clock.sleep(_POLL_SECONDS)


def _random_read_or_watch(rng: Random, revision: int) -> tuple[str, bytes]:
    """Return the path and the request of a call that reads or watches all keys."""
    if rng.random() >= 0.5:
        return _random_watch(rng, revision)
    path = rng.choice(("/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"))
    return path, rpc.RangeRequest(key=b"\0", range_end=b"\0", serializable=True).SerializeToString()


def _random_watch(rng: Random, revision: int) -> tuple[str, bytes]:
    """Return the path and the request of a watch on all keys. ``revision`` is the latest one."""
    # A watch from an old revision has events to send immediately. 0 means the current revision.
    start = rng.choice((0, rng.randint(1, revision), rng.randint(1, revision)))
    create = rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start, prev_kv=True)
    return _WATCH, rpc.WatchRequest(create_request=create).SerializeToString()
