"""The two ends of a circuit: large values, slow links, silence, and the limits of load."""

from __future__ import annotations

from collections import Counter

import pytest

from tercet.core.remote import caller as caller_module
from tercet.core.remote.callee import BACKLOG_BYTES_MAX, RESERVED_TASKS, TASKS_MAX
from tercet.core.remote.caller import GIVE_UP_SECONDS
from tercet.core.remote.frames import STREAM_WINDOW_BYTES, VALUE_BYTES_MAX, Outcome
from tercet.core.remote.packets import SILENCE_SECONDS

from tests.support.core.remote.network import INSTANCE, TIMEOUT_SECONDS, Network


def opened(processes: int = 2) -> Network:
    """Return a network with a circuit from the first process to the second."""
    network = Network(processes=processes)
    assert network.wait(network.processes[0].call(network.processes[1])) is Outcome.RETURNED
    return network


# Large values.


@pytest.mark.parametrize("items", [None, 1])
def test_refusal_between_the_parts_of_a_value_leaves_it_intact(items: int | None) -> None:
    network = opened()
    caller, callee = network.processes
    large = caller.call(callee, result_bytes=VALUE_BYTES_MAX, items=items)
    refused = caller.call(callee, instance=INSTANCE + 1)
    assert (network.wait(large), refused.outcome) == (Outcome.RETURNED, Outcome.ABSENT)


def test_call_that_is_cancelled_between_its_parts_never_starts() -> None:
    network = opened()
    caller, callee = network.processes
    large = caller.call(callee, argument_bytes=VALUE_BYTES_MAX)
    network.step()
    caller.cancel(large)
    assert network.wait(caller.call(callee), seconds=0.25) is Outcome.RETURNED
    assert large.outcome is Outcome.NOT_SENT


@pytest.mark.parametrize("direction", ["arguments", "result", "both", "items"])
@pytest.mark.parametrize("slow_end", [0, 1])
def test_largest_value_crosses_a_slow_link(slow_end: int, direction: str) -> None:
    network = opened()
    caller, callee = network.processes
    [socket] = network.processes[slow_end].sockets.values()
    socket.bytes_per_second = socket.other.bytes_per_second = 100_000
    bystander = caller.call(callee, waits=True)
    attempts = []
    if direction != "arguments":
        items = 1 if direction == "items" else None
        attempts.append(caller.call(callee, result_bytes=VALUE_BYTES_MAX, items=items))
    if direction in ("arguments", "both"):
        attempts.append(caller.call(callee, argument_bytes=VALUE_BYTES_MAX))
    network.run(1.1 * len(attempts) * VALUE_BYTES_MAX / 100_000)
    assert {attempt.outcome for attempt in attempts} == {Outcome.RETURNED}
    assert (bystander.outcome, bystander.is_task_cancelled) == (None, False)
    assert not bystander.call.circuit.is_retired


def test_unread_stream_stops_its_generator_and_no_other_call() -> None:
    network = opened()
    caller, callee = network.processes
    stream = caller.call(callee, items=1000, result_bytes=992, is_reading=False)
    network.run(7)
    assert stream.produced == STREAM_WINDOW_BYTES // 1024
    assert network.wait(caller.call(callee, result_bytes=VALUE_BYTES_MAX)) is Outcome.RETURNED
    stream.is_reading = True
    caller.read(stream)
    assert (network.wait(stream), stream.consumed) == (Outcome.RETURNED, 1000)


# Silence.


def test_task_is_cancelled_before_its_silent_caller_gives_up() -> None:
    network = opened()
    caller, callee = network.processes
    attempt = caller.call(callee, waits=True)
    network.run(3)  # ends with a ping
    network.stall(*network.members)
    network.run(SILENCE_SECONDS)
    assert (attempt.is_task_cancelled, attempt.outcome) == (True, None)
    assert network.wait(attempt, GIVE_UP_SECONDS - SILENCE_SECONDS) is Outcome.LOST


def test_callee_that_resumes_starts_no_stale_call() -> None:
    network = opened()
    caller, callee = network.processes
    callee.is_frozen = True
    attempt = caller.call(callee)
    assert network.wait(attempt, GIVE_UP_SECONDS) is Outcome.LOST
    callee.is_frozen = False
    network.run(1)
    assert attempt.task is None


def test_cancellation_waits_for_a_shielded_task_only_for_a_while() -> None:
    network = opened()
    caller, callee = network.processes
    attempt = caller.call(callee, waits=True, is_shielded=True)
    network.settle()
    caller.cancel(attempt)
    assert (network.wait(attempt, SILENCE_SECONDS), attempt.is_task_cancelled) == (None, True)
    assert network.wait(attempt, GIVE_UP_SECONDS - SILENCE_SECONDS) is Outcome.LOST


def test_call_without_a_link_waits_for_one_until_its_deadline() -> None:
    network = Network()
    caller, callee = network.processes
    caller.close(*caller.sockets)
    early = caller.call(callee)
    network.run(1)
    late = caller.call(callee)
    assert network.wait(early, TIMEOUT_SECONDS - 1) is Outcome.NOT_SENT
    caller.attach(network.members[0])
    assert network.wait(late) is Outcome.RETURNED


def test_repeated_open_starts_no_call_that_was_reported_as_not_sent() -> None:
    """A member closes the path after the first ping. The second ``Open`` then precedes the call."""
    network = Network(members=1)
    caller, callee = network.processes
    [at_caller] = caller.sockets.values()
    [at_callee] = callee.sockets.values()
    attempt = caller.call(callee)
    caller.flush()
    for socket in (at_caller.other, at_callee, at_callee.other):
        assert network.deliver(socket)
    network.tick()
    repeat_bytes = len(at_caller.other.unread)
    assert network.deliver(at_caller)
    network.members[0].close(at_callee.other.link)
    assert network.deliver(at_callee)
    at_callee = callee.attach(network.members[0])
    assert network.deliver(at_caller.other, repeat_bytes)
    for socket in (at_callee, at_callee.other, at_caller.other, at_callee):
        assert network.deliver(socket)
    assert (network.wait(attempt), attempt.task) == (Outcome.NOT_SENT, None)


# Load.


@pytest.mark.costly
def test_process_runs_a_limited_number_of_calls_and_reserves_some_for_other_callers() -> None:
    network = Network(processes=13)
    callee, flooder, *others = network.processes
    flood = [flooder.call(callee, waits=True) for _ in range(TASKS_MAX)]
    network.settle()
    outcomes = Counter(attempt.outcome for attempt in flood)
    assert outcomes == {None: TASKS_MAX - RESERVED_TASKS, Outcome.BUSY: RESERVED_TASKS}
    started = []
    for other in others:
        attempts = [other.call(callee, waits=True) for _ in range(60)]
        network.settle()
        started.append(sum(attempt.is_running for attempt in attempts))
    assert started == [50] * 10 + [0]
    assert callee.endpoint.shared.open_tasks == TASKS_MAX
    callee.finish(flood[0])
    assert network.wait(others[-1].call(callee)) is Outcome.RETURNED


def test_unsent_results_hold_up_only_the_calls_of_their_caller() -> None:
    network = opened(processes=3)
    caller, callee, other = network.processes
    attempts = [caller.call(callee, result_bytes=1 << 20) for _ in range(12)]
    caller.flush()
    caller.is_frozen = True
    network.settle()
    assert sum(attempt.task is not None for attempt in attempts) == BACKLOG_BYTES_MAX >> 20
    assert callee.endpoint.has_unsent_results
    assert network.wait(other.call(callee)) is Outcome.RETURNED
    caller.is_frozen = False
    network.settle()
    assert {attempt.outcome for attempt in attempts} == {Outcome.RETURNED}
    assert not callee.endpoint.has_unsent_results


def test_arguments_of_open_calls_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caller_module, "ARGUMENT_BYTES_MAX", 3000)
    network = opened()
    caller, callee = network.processes
    stream = caller.call(callee, argument_bytes=3000, items=0, waits=True)  # it counts only until it starts
    attempts = [caller.call(callee, argument_bytes=1000, waits=True) for _ in range(5)]
    network.settle()
    assert stream.is_running
    assert [attempt.is_running for attempt in attempts] == [True, True, True, False, False]
    network.run(TIMEOUT_SECONDS - 1)
    callee.finish(attempts[0])
    # The queue has moved, so the last call waits beyond its deadline.
    assert (network.wait(attempts[4], TIMEOUT_SECONDS - 1), attempts[3].is_running) == (None, True)
    assert network.wait(attempts[4], 1) is Outcome.NOT_SENT
    assert attempts[4].call.value == b"earlier calls leave no room"
