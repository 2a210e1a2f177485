"""Tests of the Raft loop's WAL batching and of what it sends before and after an fsync."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.machine import ApplyResult
from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    Entry,
    HardState,
    HeartbeatReply,
)
from tercet.net.replica.persist import Persister, WalBatch
from tercet.net.world import World

from tests.support.net.replica_bench import Bench, HeldStorage, on_bench
from tests.support.simulated_host import run_in_world


@pytest.mark.parametrize("needs_segment", [False, True])
def test_proposals_during_fsync_share_next_record_and_wait_for_it(needs_segment: bool) -> None:
    async def test(bench: Bench) -> None:
        bench.storage.needs_segment = needs_segment
        bench.storage.hold()
        bench.storage.written.clear()
        for key in (b"a", b"b"):
            bench.put(key)
        await bench.settle()
        for number in range(5):
            bench.put(b"%d" % number)
            await bench.settle()
        assert [len(entries) for _, entries in bench.storage.written] == [2]
        assert bench.outcomes == []
        bench.storage.gate.set()
        await bench.settle()
        assert [len(entries) for _, entries in bench.storage.written] == [2, 5]
        assert len(bench.outcomes) == 7

    on_bench(test)


def test_proposals_are_rejected_above_pending_bytes_limit() -> None:
    async def test(bench: Bench) -> None:
        bench.storage.hold()
        bench.replica.limits.waiting_bytes = 2000
        for _ in range(3):
            bench.put(b"a", bytes(800))
        await bench.settle()
        assert bench.outcomes == [rpc_errors.TOO_MANY_REQUESTS]
        bench.storage.gate.set()
        await bench.settle()
        bench.put(b"a", bytes(800))
        await bench.settle()
        assert len(bench.outcomes) == 4 and isinstance(bench.outcomes[-1], ApplyResult)

    on_bench(test)


def test_follower_acknowledges_entries_only_after_fsync() -> None:
    async def test(bench: Bench) -> None:
        bench.storage.hold()
        entries = (Entry(1, 1, b""), Entry(1, 2, b""))
        bench.receive(
            AppendRequest(
                sender=2, to=1, term=1, prev_log_index=0, prev_log_term=0, entries=entries, leader_commit=0
            )
        )
        await bench.settle()
        assert bench.storage.written and bench.sent.take(AppendReply) == []
        bench.storage.gate.set()
        await bench.settle()
        [reply] = bench.sent.take(AppendReply)
        assert (reply.success, reply.match_index) == (True, 2)

    on_bench(test, members=3)


def test_leader_replicates_before_its_own_fsync() -> None:
    async def test(bench: Bench) -> None:
        await bench.lead()
        bench.sent.messages.clear()
        bench.storage.hold()
        bench.put(b"a")
        bench.put(b"b")
        await bench.settle()
        assert [len(m.entries) for m in bench.sent.take(AppendRequest) if m.to == 2] == [2]
        assert bench.outcomes == []

    on_bench(test, members=3)


def test_disk_failure_stops_node_and_fails_pending_proposals() -> None:
    outcomes: list[Any] = []

    async def main(world: World) -> None:
        bench = Bench(world)
        outcomes.append(bench.outcomes)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.loop.run)
            await bench.settle()
            bench.storage.failure = OSError(5, "Input/output error")
            bench.put(b"a")
            bench.put(b"b")

    with pytest.raises(BaseExceptionGroup) as group:
        run_in_world(main)
    assert group.group_contains(OSError, match="Input/output error")
    assert outcomes == [[rpc_errors.STOPPED, rpc_errors.STOPPED]]


def test_a_single_member_applies_an_entry_only_after_its_fsync_returns() -> None:
    async def test(bench: Bench) -> None:
        replica = bench.replica
        before = replica.state.persisted_index
        bench.storage.hold()
        bench.put(b"a")
        await bench.world.clock.sleep(1.0)
        assert (replica.state.persisted_index, replica.machine.revision, bench.outcomes) == (before, 1, [])
        bench.storage.gate.set()
        await bench.settle()
        assert (replica.state.persisted_index, replica.machine.revision, len(bench.outcomes)) == (
            before + 1,
            2,
            1,
        )

    on_bench(test)


def test_wal_batch_replaces_conflicting_tail() -> None:
    batch = WalBatch()
    batch.add_entries((Entry(1, 5), Entry(1, 6), Entry(1, 7)))
    batch.add_entries((Entry(2, 6),))
    assert batch.entries == [Entry(1, 5), Entry(2, 6)]
    batch.add_entries((Entry(3, 2), Entry(3, 3)))
    assert batch.entries == [Entry(3, 2), Entry(3, 3)]
    with pytest.raises(AssertionError, match="gap"):
        batch.add_entries((Entry(3, 5),))


def test_messages_wait_for_newest_pending_wal_batch() -> None:
    async def main(world: World) -> None:
        storage = HeldStorage()
        finished: list[WalBatch] = []
        waker = world.new_waker()
        persister = Persister(storage, waker, finished.append)
        reply = HeartbeatReply(sender=1, to=2, term=1)

        async def loop() -> None:
            assert not persister.hold_until_durable((reply,))
            storage.hold()
            persister.enqueue(HardState(1, 2, 0), (), 1)
            persister.start()
            assert persister.hold_until_durable((reply,))
            persister.enqueue(None, (Entry(1, 1),), 1)
            assert persister.hold_until_durable((reply, reply))
            storage.gate.set()
            while not persister.idle:
                persister.start()
                await waker.checkpoint()

        await waker.run(loop)
        assert [len(batch.messages) for batch in finished] == [1, 2]

    run_in_world(main)
