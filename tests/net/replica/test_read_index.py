"""Tests of the ReadIndex queue: which response confirms which read."""

from __future__ import annotations

from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from tercet.core import rpc_errors
from tercet.core.raft.types import ReadState
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.read_index import ROUNDS_IN_FLIGHT, ReadIndexQueue

FIRST_CONTEXT = 100
RETRY_SECONDS = 0.5


class Reads:
    """A queue, and the results of its reads by name."""

    def __init__(self) -> None:
        self.queue = ReadIndexQueue(FIRST_CONTEXT, RETRY_SECONDS)
        self.results: dict[object, RpcError | None] = {}

    def enqueue(self, name: object, deadline: float = 1e9) -> None:
        self.queue.enqueue(partial(self.results.__setitem__, name), deadline)

    def respond(self, context: int) -> None:
        self.queue.confirm((ReadState(context, read_index=1),))
        self.queue.release(applied_index=1)


def test_late_response_confirms_only_the_reads_that_arrived_before_its_round() -> None:
    reads = Reads()
    reads.enqueue("early")
    first = reads.queue.start_round(now=0.0)
    reads.enqueue("late")
    reads.queue.sweep(RETRY_SECONDS, rpc_errors.TIMEOUT)
    second = reads.queue.start_round(now=RETRY_SECONDS)
    reads.respond(first)
    assert reads.results == {"early": None}
    reads.respond(second)
    assert reads.results == {"early": None, "late": None}


def test_response_to_a_round_of_another_process_confirms_nothing() -> None:
    reads = Reads()
    reads.enqueue("read")
    context = reads.queue.start_round(now=0.0)
    reads.respond(FIRST_CONTEXT - 1)
    reads.respond(context + 1)
    assert not reads.results


def test_rounds_continue_without_reads_until_one_is_confirmed() -> None:
    reads = Reads()
    reads.enqueue("read", deadline=0.1)
    first = reads.queue.start_round(now=0.0)
    reads.queue.sweep(RETRY_SECONDS, rpc_errors.TIMEOUT)
    assert reads.queue.should_start_round
    second = reads.queue.start_round(now=RETRY_SECONDS)
    assert reads.queue.counters[1] < first
    reads.queue.leader_changed()
    assert reads.queue.should_start_round
    reads.respond(second)
    assert reads.queue.counters == (second, second)
    assert not reads.queue.should_start_round


def test_read_times_out_while_its_round_is_in_flight() -> None:
    reads = Reads()
    reads.enqueue("read", deadline=0.1)
    reads.queue.start_round(now=0.0)
    reads.queue.sweep(0.1, rpc_errors.TIMEOUT)
    assert reads.results == {"read": rpc_errors.TIMEOUT}


ACTIONS = st.sampled_from(["read", "start", "start", "respond", "drop", "tick", "leader"])


@given(st.lists(st.tuples(ACTIONS, st.integers(0, 5)), max_size=40))
def test_read_completes_exactly_when_a_later_round_is_confirmed(steps: list[tuple[str, int]]) -> None:
    reads = Reads()
    queue = reads.queue
    now = 0.0
    contexts = [FIRST_CONTEXT]
    latest_context_at_arrival: list[int] = []  # by read
    highest_confirmed = 0
    for action, age in steps:
        context = contexts[max(0, len(contexts) - 1 - age)]
        if action == "read":
            reads.enqueue(len(latest_context_at_arrival))
            latest_context_at_arrival.append(contexts[-1])
        elif action == "start" and queue.should_start_round:
            contexts.append(queue.start_round(now))
        elif action == "respond":
            reads.respond(context)
            highest_confirmed = max(highest_confirmed, context)
        elif action == "drop":
            queue.drop((context,))
        elif action == "tick":
            now += RETRY_SECONDS * 0.6
            queue.sweep(now, rpc_errors.TIMEOUT)
        elif action == "leader":
            queue.leader_changed()
        expected = {
            read for read, latest in enumerate(latest_context_at_arrival) if latest < highest_confirmed
        }
        assert reads.results.keys() == expected
        assert queue.pending_count == len(latest_context_at_arrival) - len(expected)
        assert len(queue._rounds) <= ROUNDS_IN_FLIGHT
    queue.sweep(now + RETRY_SECONDS, rpc_errors.TIMEOUT)
    assert queue.should_start_round == (queue.pending_count > 0), (
        "a read without a response gets another round"
    )
