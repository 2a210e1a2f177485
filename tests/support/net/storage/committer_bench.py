"""A committer on a simulated disk, with a node whose state the test controls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import trio
from google.protobuf.message import Message

from tercet.core.machine import Command, encode_command
from tercet.core.raft.types import Entry, HardState
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.storage.committer import Committer, CommitterConfig
from tercet.net.storage.wal import Storage
from tercet.net.world import Backend, World
from tercet.sim.world.host import Host
from tercet.sim.world.world import SimWorld

from .fake_node import ME, TERM, FakeNode


class CommitterBench(FakeNode):
    """The node of ``committer``. Disk operations take about a microsecond."""

    def __init__(
        self, host: Host, world: World, storage: Storage, config: CommitterConfig, nursery: trio.Nursery
    ) -> None:
        self.committer = Committer(world, "/data", storage, config)
        super().__init__(self.committer.machine, storage)
        self.world = world
        self.host = host
        self.nursery = nursery
        self.sleep = world.clock.sleep
        self.raft: dict[str, object] = {}  # overrides fields of ``state``
        self.saved_indexes: list[int] = []  # one for each commit
        self.disk_rooms: list[float] = []
        self.committer.attach(self)  # type: ignore[arg-type]  # has what the committer reads

    @property
    def state(self) -> SimpleNamespace:
        return SimpleNamespace(**(vars(super().state) | self.raft))

    @property
    def applied_index(self) -> int:
        return self.machine.applied_index

    def mark_saved(self, index: int) -> None:
        self.saved_indexes.append(index)

    def set_disk_room(self, room_bytes: float, cleanup_room_bytes: float, reserve_room_bytes: float) -> None:
        self.disk_rooms.append(room_bytes)

    async def apply(self, kind: Command, request: Message) -> None:
        entry = Entry(TERM, self.applied_index + 1, encode_command(kind, 1, 1, request.SerializeToString()))
        await self.storage.append(HardState(TERM, 0xA1, 0), (entry,))
        self.persisted = entry.index
        self.machine.apply(entry)
        for listener in self.on_applied:
            listener()

    async def put(self, key: bytes = b"key", size: int = 100) -> None:
        await self.apply(Command.PUT, rpc.PutRequest(key=key, value=bytes(size)))

    async def compact(self) -> None:
        await self.apply(Command.COMPACTION, rpc.CompactionRequest(revision=self.machine.revision))

    async def stage_snapshot(self) -> Backend:
        """Commit, and receive a copy of the backend as a snapshot."""
        await self.committer.commit()
        staged = await self.committer.receive()
        _, view = self.committer.view()
        await staged.commit([(name, key, value) for name in view.buckets() for key, value in view.scan(name)])
        view.close()
        return staged

    async def install(self, staged: Backend) -> None:
        self.machine = await self.committer.install(staged, HardState(TERM, 0xA1, 0))

    async def seconds_until(self, condition: Callable[[], object]) -> float:
        """Return the time until ``condition`` holds, rounded to 10 ms."""
        await self.sleep(0.005)
        polls = 0
        while not condition():
            await self.sleep(0.01)
            polls += 1
        return polls / 100


def on_bench(test: Callable[[CommitterBench], Awaitable[None]], **config: Any) -> None:
    """Run ``test`` for at most 5 simulated seconds. The keywords are fields of ``CommitterConfig``."""
    sim = SimWorld(1, ("n",))
    sim.host("n").disk.sync_latency_ns = 1_000

    async def main() -> None:
        world = sim.adopt("n")
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=4096)
        async with trio.open_nursery() as nursery:
            with world.clock.timeout(5) as scope:
                await test(CommitterBench(sim.host("n"), world, storage, CommitterConfig(**config), nursery))
            assert not scope.cancelled_caught
            nursery.cancel_scope.cancel()

    sim.run(main)
