"""Tests that the applier keeps to its work budget, and that a partly applied entry stays invisible."""

from __future__ import annotations

from itertools import count

import msgspec
import pytest

from tercet.core.command import Command
from tercet.core.machine import Machine, encode_command
from tercet.core.machine_rows import GroupWrites, Writes
from tercet.core.mvcc.incremental import PAGE_KEYS
from tercet.core.raft.types import Entry
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.work_budget import SLICE_SECONDS, WorkBudget
from tercet.net.replica import apply
from tercet.net.replica.apply import Applier
from tercet.net.replica.pending import PendingProposals
from tercet.sim.checkers.state_dump import dump

STEPS_PER_CHUNK = 8
#: The number of rows that one step writes.
STEP = PAGE_KEYS + 1


def with_writes(machine: Machine, *sizes: int) -> Applier:
    """Return an applier with a queued entry that writes each number of rows, and a clock that runs fast."""
    clock = count(step=SLICE_SECONDS / STEPS_PER_CHUNK)
    applier = Applier(machine, 1, PendingProposals(), WorkBudget(clock.__next__))
    for index, size in enumerate(sizes, 1):
        rows = GroupWrites(put={b"%d" % number: b"written by %d" % index for number in range(size)})
        writes = Writes((1, index), (1, index - 1) if index > 1 else (0, 0), 0, {"bank.accounts": rows})
        data = encode_command(Command.MACHINE_WRITES, 1, 1, msgspec.msgpack.encode(writes))
        applier.enqueue((Entry(1, index, data),))
    return applier


def test_chunk_of_cheap_entries_ends_when_the_budget_is_spent() -> None:
    applier = with_writes(Machine(), *[1] * (STEPS_PER_CHUNK + 2))
    assert [applier.apply_chunk() for _ in range(2)] == [STEPS_PER_CHUNK, 2]


def test_large_entry_spans_chunks_and_ends_one() -> None:
    applier = with_writes(Machine(), (2 * STEPS_PER_CHUNK + 1) * STEP, 1)
    assert [applier.apply_chunk() for _ in range(4)] == [0, 0, 1, 1]


def test_rows_of_a_partly_applied_entry_are_neither_visible_nor_committed() -> None:
    """A query, or a member that restarts, would otherwise see half of a command."""
    machine, reference = Machine(), Machine()
    applier = with_writes(machine, 1, 3 * STEPS_PER_CHUNK * STEP)
    assert [applier.apply_chunk() for _ in range(2)] == [1, 0]
    with_writes(reference, 1).apply_chunk()
    assert dump(machine) | {"._staged": None} == dump(reference)  # only the withheld rows differ
    assert machine.take_changes() == reference.take_changes() != {}


def test_clearing_the_queue_abandons_a_partially_applied_entry() -> None:
    applier = with_writes(Machine(), 2 * STEPS_PER_CHUNK * STEP)
    assert applier.apply_chunk() == 0 and applier.is_mid_entry
    applier.clear_queue()
    assert not applier.is_mid_entry and not applier.has_work
    applier.replace(Machine())
    applier.enqueue((Entry(1, 1, b""),))
    assert applier.apply_chunk() == 1 and applier.applied_index == 1 and not applier.machine.custom.groups


def test_events_of_a_large_entry_are_freed_over_several_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apply, "_FREED_EVENTS", 4)
    applier, published = with_writes(Machine()), []
    applier.subscribers.append(lambda events, _: published.append(events))
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"%d" % number)) for number in range(10)]
    payload = rpc.TxnRequest(success=puts).SerializeToString()
    applier.enqueue((Entry(1, 1, encode_command(Command.TXN, 1, 1, payload)),))
    for left in (10, 6, 2, 0):
        applier.apply_chunk()
        assert (len(published[0]), applier.has_work) == (left, left > 0)
