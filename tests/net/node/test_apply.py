"""Tests that the applier keeps to its work budget, and that a partly applied entry stays invisible."""

from __future__ import annotations

from collections.abc import Generator
from itertools import count

from tercet.core.command import Command
from tercet.core.machine import Machine, encode_command
from tercet.core.raft.types import Entry
from tercet.net.node.apply import Applier
from tercet.net.work_budget import SLICE_SECONDS, WorkBudget

from ...core.statemachine.ledger import Bank, batch_of, call_request, member_with

STEPS_PER_CHUNK = 8


def with_batches(machine: Machine, *sizes: int) -> Applier:
    """Return an applier with a queued batch of deposits for each size, and a clock that makes calls slow."""
    clock = count(step=SLICE_SECONDS / STEPS_PER_CHUNK)
    applier = Applier(machine, 1, WorkBudget(clock.__next__))
    machine.take_changes()
    for index, size in enumerate(sizes, machine.applied_index + 1):
        calls = machine.custom.batch_request(batch_of(*[call_request("bank.deposit", '["ann", 1]')] * size))
        applier.enqueue(
            (Entry(1, index, encode_command(Command.MACHINE_CALL, 1, 1, calls.SerializeToString())),)
        )
    return applier


def test_chunk_of_cheap_entries_ends_when_the_budget_is_spent() -> None:
    applier = with_batches(member_with(Bank), *[1] * (STEPS_PER_CHUNK + 2))
    assert [applier.apply_chunk() for _ in range(2)] == [STEPS_PER_CHUNK, 2]


def test_slow_batch_spans_chunks_and_ends_one() -> None:
    applier = with_batches(member_with(Bank), 2 * STEPS_PER_CHUNK + 1, 1)
    assert [applier.apply_chunk() for _ in range(4)] == [0, 0, 1, 1]


def test_rows_of_a_partly_applied_batch_are_not_committed() -> None:
    """A member that restarts would otherwise apply these calls twice."""
    machine, reference = member_with(Bank), member_with(Bank)
    applier = with_batches(machine, 1, 3 * STEPS_PER_CHUNK)
    applier.apply_chunk()
    with_batches(reference, 1).apply_chunk()
    assert machine.is_mid_entry and machine.applied_index == reference.applied_index
    assert machine.take_changes() == reference.take_changes() != {}


def test_clearing_the_queue_abandons_a_partially_applied_entry() -> None:
    applier = with_batches(member_with(Bank), 2 * STEPS_PER_CHUNK)
    assert applier.apply_chunk() == 0 and applier.is_mid_entry
    applier.clear_queue()
    assert not applier.is_mid_entry and not applier.has_work
    applier.replace(Machine())
    applier.enqueue((Entry(1, 1, b""),))
    assert applier.apply_chunk() == 1


def test_batch_is_one_step_while_the_budget_lasts() -> None:
    machine = member_with(Bank)
    Applier(machine, 1, WorkBudget(lambda: 0.0))
    calls = machine.custom.batch_request(batch_of(*[call_request("bank.deposit", '["ann", 1]')] * 100))
    data = encode_command(Command.MACHINE_CALL, 1, 1, calls.SerializeToString())
    steps = machine.begin(Entry(1, machine.applied_index + 1, data))
    assert isinstance(steps, Generator) and list(steps) == []


def test_slow_calls_of_one_command_span_chunks() -> None:
    """A client sends concurrent calls of one command as one group."""
    machine = member_with(Bank)
    applier = with_batches(machine)
    request = batch_of(call_request("bank.deposit", '["ann", 1]'))
    request.calls[0].arguments.extend(['["ann", 1]'] * 3 * STEPS_PER_CHUNK)
    payload = machine.custom.batch_request(request).SerializeToString()
    data = encode_command(Command.MACHINE_CALL, 1, 1, payload)
    applier.enqueue((Entry(1, machine.applied_index + 1, data),))
    assert [applier.apply_chunk() for _ in range(2)] == [0, 0] and applier.is_mid_entry
