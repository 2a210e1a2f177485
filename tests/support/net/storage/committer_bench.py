"""A committer on a simulated disk, with a replica whose state the test controls."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import trio
from google.protobuf.message import Message

from tercet.core.machine import Command, Machine, encode_command
from tercet.core.raft.types import Entry, HardState
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.storage.committer import Committer, CommitterConfig
from tercet.net.storage.wal import Storage
from tercet.net.world import Backend, World
from tercet.sim.world.host import Host
from tercet.sim.world.world import SimWorld

from .entries import ME, TERM, attach_replica
from tests.support.net.idle_replica import (
    apply_entry,
    install_machine,
)


class CommitterBench:
    """A committer and its idle replica. Disk operations take about a microsecond."""

    def __init__(
        self, host: Host, world: World, storage: Storage, config: CommitterConfig, nursery: trio.Nursery
    ) -> None:
        self.committer = Committer(world, "/data", storage, config)
        self.storage = storage
        self.world = world
        self.host = host
        self.nursery = nursery
        self.sleep = world.clock.sleep
        self.replica = attach_replica(world, self.committer)
        self._mark_saved = self.replica.mark_saved = Mock(wraps=self.replica.mark_saved)

    @property
    def machine(self) -> Machine:
        return self.replica.machine

    @property
    def saved_indexes(self) -> list[int]:
        """The index that each commit has reported to the replica."""
        return [call.args[0] for call in self._mark_saved.call_args_list]

    async def apply(self, kind: Command, request: Message) -> None:
        entry = Entry(
            TERM, self.replica.applied_index + 1, encode_command(kind, 1, 1, request.SerializeToString())
        )
        await self.storage.append(HardState(TERM, 0xA1, 0), (entry,))
        apply_entry(self.replica, entry)
        for listener in self.replica.on_applied:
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
        await staged.commit([(bucket, key, bytes(value)) for bucket, key, value in view.rows()])
        view.close()
        return staged

    async def install(self, staged: Backend) -> None:
        install_machine(self.replica, await self.committer.install(staged, HardState(TERM, 0xA1, 0)))

    async def seconds_until(self, condition: Callable[[], object]) -> float:
        """Return the time until ``condition`` holds, rounded to 10 ms."""
        await self.sleep(0.005)
        polls = 0
        while not condition():
            await self.sleep(0.01)
            polls += 1
        return polls / 100


def on_bench(test: Callable[[CommitterBench], Awaitable[None]], seconds: float = 5, **config: Any) -> None:
    """Run ``test`` for at most ``seconds`` of virtual time. ``config`` is for ``CommitterConfig``."""
    sim = SimWorld(1, ("n",))
    sim.host("n").disk.sync_latency_ns = 1_000

    async def main() -> None:
        world = sim.adopt("n")
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=4096)
        async with trio.open_nursery() as nursery:
            with world.clock.timeout(seconds) as scope:
                await test(CommitterBench(sim.host("n"), world, storage, CommitterConfig(**config), nursery))
            assert not scope.cancelled_caught
            nursery.cancel_scope.cancel()

    sim.run(main)
