"""The node's loop and its disk: what is written when, and who hears of it before it is durable."""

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
from tercet.net.node.persist import Persister, WalBatch
from tercet.net.world import World
from tercet.sim.contract_runner import run_in_world

from .node_bench import Bench, HeldStorage, on_bench


def test_what_arrives_during_a_sync_goes_into_one_next_record_and_is_answered_after_its_own() -> None:
    async def test(bench: Bench) -> None:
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


def test_proposals_are_refused_while_too_many_bytes_of_them_are_under_way() -> None:
    async def test(bench: Bench) -> None:
        bench.storage.hold()
        bench.node.limits.waiting_bytes = 2000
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


def test_a_follower_acknowledges_entries_only_once_they_are_durable() -> None:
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


def test_a_leader_sends_before_its_own_disk_has_synced() -> None:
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


def test_a_failing_disk_stops_the_node_and_answers_who_waits() -> None:
    outcomes: list[Any] = []

    async def main(world: World) -> None:
        bench = Bench(world)
        outcomes.append(bench.outcomes)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.node.run)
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
        node = bench.node
        before = node.state.persisted_index
        bench.storage.hold()
        bench.put(b"a")
        await bench.world.clock.sleep(1.0)
        assert (node.state.persisted_index, node.machine.revision, bench.outcomes) == (before, 1, [])
        bench.storage.gate.set()
        await bench.settle()
        assert (node.state.persisted_index, node.machine.revision, len(bench.outcomes)) == (before + 1, 2, 1)

    on_bench(test)


def test_entries_owed_for_the_disk_replace_the_tail_they_conflict_with() -> None:
    batch = WalBatch()
    batch.add_entries((Entry(1, 5), Entry(1, 6), Entry(1, 7)))
    batch.add_entries((Entry(2, 6),))
    assert batch.entries == [Entry(1, 5), Entry(2, 6)]
    batch.add_entries((Entry(3, 2), Entry(3, 3)))
    assert batch.entries == [Entry(3, 2), Entry(3, 3)]
    with pytest.raises(AssertionError, match="gap"):
        batch.add_entries((Entry(3, 5),))


def test_messages_wait_for_the_newest_batch_that_was_owed_before_them() -> None:
    async def main(world: World) -> None:
        storage = HeldStorage()
        finished: list[WalBatch] = []
        persister = Persister(storage, finished.append)
        reply = HeartbeatReply(sender=1, to=2, term=1)
        assert not persister.after((reply,))
        storage.hold()
        persister.owe(HardState(1, 2, 0), (), 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(persister.run)
            await world.clock.sleep(0.001)
            assert persister.after((reply,))
            persister.owe(None, (Entry(1, 1),), 1)
            assert persister.after((reply, reply))
            storage.gate.set()
            await world.clock.sleep(0.001)
            assert [len(batch.messages) for batch in finished] == [1, 2]
            assert persister.idle
            nursery.cancel_scope.cancel()

    run_in_world(main)
