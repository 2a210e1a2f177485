"""Tests for incremental apply and chunk limits."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

from tercet.core.command import Command
from tercet.core.machine import encode_command
from tercet.core.raft.types import Entry
from tercet.net.node.apply import CHUNK_CALLS, Applier

from ...core.statemachine.ledger import Bank, batch_of, call_request, member_with


def test_clearing_the_queue_abandons_a_partially_applied_entry() -> None:
    begun: list[int] = []

    def begin(entry: Entry) -> Any:
        begun.append(entry.index)
        yield from [None] * 5

    machine: Any = SimpleNamespace(
        applied_index=0,
        begin=begin,
        v2=SimpleNamespace(unpublished=deque()),
        custom=SimpleNamespace(batched_calls=0),
    )
    applier = Applier(machine, 1)
    applier.enqueue((Entry(1, 1, b""),))
    assert applier.apply_chunk() == 0 and applier.is_mid_entry
    applier.clear_queue()
    assert not applier.is_mid_entry and not applier.has_work
    applier.enqueue((Entry(1, 2, b""),))
    applier.apply_chunk()
    assert begun == [1, 2]


def test_apply_chunk_limits_the_number_of_state_machine_calls() -> None:
    """Without the limit, 1,000 such entries would block ticks for longer than an election timeout."""
    machine = member_with(Bank)
    calls = machine.custom.batch_request(
        batch_of(*[call_request("bank.deposit", '["ann", 1]')] * 1024)
    ).SerializeToString()
    data = encode_command(Command.MACHINE_CALL, 1, 1, calls)
    applier, first = Applier(machine, 1), machine.applied_index + 1
    applier.enqueue(tuple(Entry(1, index, data) for index in range(first, first + 5)))
    assert [applier.apply_chunk() for _ in range(3)] == [CHUNK_CALLS // 1024, CHUNK_CALLS // 1024, 1]
