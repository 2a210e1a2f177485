"""Tests for the proposal queue: batching, retry order and expiry."""

from __future__ import annotations

from tercet.core.command import HEADER
from tercet.core.machine import Command
from tercet.core.raft.types import Change, ChangeKind, ConfChange, Event, Propose, ProposeConfChange
from tercet.core.rpc_errors import TIMEOUT
from tercet.net.replica.pending import PendingProposals
from tercet.net.replica.proposal_queue import ProposalQueue

ME, OTHER = 7, 8


def data_of(sequence: int, *, member: int = ME, size: int = 0) -> bytes:
    return HEADER.pack(Command.PUT, member, sequence) + bytes(size)


def change_of(sequence: int, *, member: int = ME) -> ConfChange:
    return ConfChange((Change(ChangeKind.ADD_VOTER, 9),), context=data_of(sequence, member=member))


def waiting_for(*sequences: int, batch_bytes: int = 1000) -> tuple[ProposalQueue, PendingProposals]:
    """Return an empty queue and pending proposals for these sequence numbers."""
    pending = PendingProposals()
    added = [pending.add(lambda _: None, 10.0, 0) for _ in range(max(sequences, default=0))]
    pending.fail(set(added) - set(sequences), TIMEOUT)
    return ProposalQueue(ME, pending, batch_bytes, peer_timeout=1.0), pending


def proposed(events: list[Event]) -> list[bytes]:
    return [data for event in events if isinstance(event, Propose) for data in event.entries]


def test_writes_are_batched_in_order_within_the_size_limit() -> None:
    queue, _ = waiting_for(1, 2, 3, 4, batch_bytes=180)
    queue.entries = [data_of(1, size=80), data_of(2, size=80), data_of(3, size=500), data_of(4)]
    events = queue.take()
    assert [len(event.entries) for event in events if isinstance(event, Propose)] == [1, 1, 1, 1]
    queue.entries = [data_of(1, size=40), data_of(2, size=40), data_of(3, size=150)]
    events = queue.take()
    assert [len(event.entries) for event in events if isinstance(event, Propose)] == [2, 1]
    assert proposed(events) == [data_of(1, size=40), data_of(2, size=40), data_of(3, size=150)]
    assert queue.take() == []


def test_dropped_proposals_are_retried_first_at_the_next_tick() -> None:
    queue, _ = waiting_for(1, 2, 3)
    queue.entries = [data_of(2)]
    queue.changes = [change_of(3)]
    queue.requeue((data_of(1),), (), 0.0)
    assert not queue.ready
    queue.sweep(0.1)
    assert queue.ready
    assert queue.take() == [Propose((data_of(1), data_of(2))), ProposeConfChange(change_of(3))]
    assert not queue.ready


def test_completed_proposals_are_removed_from_the_queue() -> None:
    queue, pending = waiting_for(1, 2, 3, 4)
    queue.entries = [data_of(1), data_of(2)]
    queue.changes = [change_of(3), change_of(4)]
    pending.fail((1, 3), TIMEOUT)
    queue.sweep(0.1)
    assert queue.take() == [Propose((data_of(2),)), ProposeConfChange(change_of(4))]
    queue.requeue((data_of(1),), (change_of(3),), 0.2)
    queue.sweep(0.3)
    assert queue.take() == []


def test_forwarded_proposals_are_retried_until_they_expire() -> None:
    queue, _ = waiting_for(1)
    queue.requeue((data_of(1, member=OTHER), data_of(1)), (change_of(2, member=OTHER),), 0.0)
    queue.sweep(1.0)
    assert queue.take() == [
        Propose((data_of(1),)), Propose((data_of(1, member=OTHER),)),
        ProposeConfChange(change_of(2, member=OTHER)),
    ]  # fmt: skip
    queue.requeue((data_of(1, member=OTHER),), (), 1.0)
    queue.sweep(100.0)
    assert queue.take() == []
