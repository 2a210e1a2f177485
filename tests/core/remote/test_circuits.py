"""The two ends of a circuit: large values, slow links, silence, and the limits of load."""

from __future__ import annotations

from collections import Counter

import pytest

from tercet.core.remote.callee import (
    CREDIT_BYTES_MAX,
    RESERVED_TASKS,
    TASKS_MAX,
    UNSENT_BYTES_MAX,
    UNSENT_BYTES_MAX_FOR_OTHERS,
    WAITING_BYTES_MAX,
    Callee,
)
from tercet.core.remote.caller import GIVE_UP_SECONDS
from tercet.core.remote.frames import CALL_BYTES, STREAM_WINDOW_BYTES, VALUE_BYTES_MAX, Outcome
from tercet.core.remote.packets import SILENCE_SECONDS

from tests.support.core.remote.network import INSTANCE, TIMEOUT_SECONDS, Network, Process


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
    stages = Counter((attempt.is_running, bool(attempt.call.number)) for attempt in flood)
    assert stages == {(True, True): TASKS_MAX - RESERVED_TASKS, (False, False): RESERVED_TASKS}
    started = []
    for other in others:
        attempts = [other.call(callee, waits=True) for _ in range(60)]
        network.settle()
        started.append(sum(attempt.is_running for attempt in attempts))
    assert started == [50] * 10 + [0]
    assert callee.endpoint.shared.open_tasks == TASKS_MAX
    callee.finish(flood[0])
    network.run(0.25)
    assert sum(attempt.is_running for attempt in attempts) == 1


def test_calls_without_credit_are_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.core.remote.callee.TASKS_MAX", 3)
    network = opened()
    caller, callee = network.processes
    attempts = [caller.call(callee, waits=True) for _ in range(5)]
    network.settle()
    assert [attempt.is_running for attempt in attempts] == [True, True, True, False, False]
    network.run(TIMEOUT_SECONDS - 1)
    callee.finish(attempts[0])
    # The queue has moved, so the last call waits beyond its deadline.
    assert (network.wait(attempts[4], TIMEOUT_SECONDS - 1), attempts[3].is_running) == (None, True)
    assert network.wait(attempts[4], 1) is Outcome.NOT_SENT
    assert (attempts[4].call.number, attempts[4].call.value) == (0, b"its process runs too many calls")


def test_running_methods_hold_no_credit() -> None:
    network = opened()
    caller, callee = network.processes
    count = 2 * WAITING_BYTES_MAX // VALUE_BYTES_MAX
    attempts = [caller.call(callee, argument_bytes=VALUE_BYTES_MAX, waits=True) for _ in range(count)]
    network.settle()
    assert all(attempt.is_running for attempt in attempts)


class Overloaded(Process):
    """It finds no time to begin a method."""

    def start_task(self, task: object) -> None:
        pass


@pytest.mark.parametrize(("callers", "credit"), [(1, CREDIT_BYTES_MAX), (16, WAITING_BYTES_MAX // 16)])
def test_callers_share_the_credit_of_a_process(callers: int, credit: int) -> None:
    network = Network(processes=1 + callers, process_type=Overloaded)
    callee, *others = network.processes
    size = 64 << 10
    for caller in others:
        for _ in range(40):
            caller.call(callee, argument_bytes=size - CALL_BYTES)
    network.run(1)
    assert callee.endpoint.shared.open_tasks == callers * credit // size


def test_unsent_results_hold_up_only_the_calls_of_their_caller() -> None:
    network = opened(processes=3)
    caller, callee, other = network.processes
    attempts = [caller.call(callee, result_bytes=1 << 20) for _ in range(12)]
    caller.flush()
    caller.is_frozen = True
    network.settle()
    assert sum(attempt.task is not None for attempt in attempts) == UNSENT_BYTES_MAX >> 20
    assert callee.endpoint.has_unsent_results
    assert network.wait(other.call(callee, result_bytes=1 << 20)) is Outcome.RETURNED
    caller.is_frozen = False
    network.settle()
    assert {attempt.outcome for attempt in attempts} == {Outcome.RETURNED}
    assert not callee.endpoint.has_unsent_results


@pytest.mark.parametrize("megabytes", [UNSENT_BYTES_MAX >> 20, UNSENT_BYTES_MAX_FOR_OTHERS >> 20])
def test_another_method_passes_unsent_results_up_to_a_limit(megabytes: int) -> None:
    network = opened()
    caller, callee = network.processes
    attempts = [caller.call(callee, result_bytes=1 << 20, waits=True) for _ in range(megabytes + 2)]
    network.settle()
    narrow(caller, 500_000)
    for attempt in attempts:
        callee.finish(attempt)
    same = caller.call(callee)
    other = caller.call(callee, items=1)
    network.run(2)
    may_pass = megabytes << 20 < UNSENT_BYTES_MAX_FOR_OTHERS
    assert (same.outcome, other.outcome) == (None, Outcome.RETURNED if may_pass else None)


def test_callers_share_the_budget_for_results() -> None:
    network = Network(processes=7)
    callee, *callers = network.processes
    narrow(callee, 1_000_000)
    for caller in callers:
        for _ in range(20):
            caller.call(callee, result_bytes=1 << 20)
    network.run(2)
    assert UNSENT_BYTES_MAX <= callee.endpoint.shared.unsent_bytes <= UNSENT_BYTES_MAX + 7 * (1 << 20)


def test_streams_without_room_take_turns_with_new_ones() -> None:
    network = opened()
    caller, callee = network.processes
    narrow(caller, 10_000_000)
    streams = [caller.call(callee, items=1000, result_bytes=500_000) for _ in range(40)]
    for _ in range(32):
        network.run(0.25)
        assert callee.endpoint.shared.unsent_bytes < UNSENT_BYTES_MAX + 1_000_000
    assert min(stream.consumed for stream in streams) >= 1


# Narrow links.


def narrow(process: Process, bytes_per_second: int) -> None:
    [socket] = process.sockets.values()
    socket.bytes_per_second = socket.other.bytes_per_second = bytes_per_second


@pytest.mark.parametrize("large", ["argument_bytes", "result_bytes"])
def test_small_call_overtakes_large_values(large: str) -> None:
    network = opened()
    caller, callee = network.processes
    narrow(caller, 500_000)
    flood = [caller.call(callee, **{large: VALUE_BYTES_MAX}) for _ in range(4)]
    network.run(1)
    assert network.wait(caller.call(callee, items=2), 1) is Outcome.RETURNED  # its method is new
    assert network.wait(flood[-1], 15) is Outcome.RETURNED


def test_small_calls_do_not_starve_a_large_one() -> None:
    network = opened()
    caller, callee = network.processes
    narrow(caller, 500_000)
    for _ in range(400):
        caller.call(callee, argument_bytes=10_000)
    assert network.wait(caller.call(callee, argument_bytes=500_000), 3) is Outcome.RETURNED


@pytest.mark.parametrize("large", ["argument_bytes", "result_bytes"])
@pytest.mark.parametrize("hub_role", ["callee", "caller"])
def test_many_circuits_share_a_narrow_link(large: str, hub_role: str) -> None:
    network = Network(processes=62)
    hub, bystander, *others = network.processes
    narrow(hub, 500_000)
    pairs = [(other, hub) if hub_role == "callee" else (hub, other) for other in others]
    flood = [caller.call(callee, **{large: 200_000}) for caller, callee in pairs]
    for _ in range(6):
        network.run(0.5)
        assert network.wait(bystander.call(hub), 2) is Outcome.RETURNED
    assert {attempt.outcome for attempt in flood} == {None}


@pytest.mark.parametrize("items", [None, 100])
def test_cancelled_calls_send_none_of_their_queued_values(items: int | None) -> None:
    network = opened()
    caller, callee = network.processes
    narrow(caller, 500_000)
    attempts = [caller.call(callee, result_bytes=1_000_000, items=items) for _ in range(6)]
    network.run(0.5)
    for attempt in attempts[:-1]:
        caller.cancel(attempt)
    network.run(1)
    assert {attempt.outcome for attempt in attempts[:-1]} == {Outcome.INTERRUPTED}
    network.run(2.5)
    assert attempts[-1].outcome is Outcome.RETURNED or attempts[-1].consumed


@pytest.mark.parametrize("end", ["acknowledged", "closed"])
def test_results_count_as_buffered_only_beyond_the_buffer_of_a_socket(end: str) -> None:
    network = opened()
    caller, callee = network.processes
    network.wait(caller.call(callee, result_bytes=10_000))
    are_first_buffered = callee.endpoint.track_sent_results()
    network.wait(caller.call(callee, result_bytes=20_000))
    are_buffered = callee.endpoint.track_sent_results()
    assert (are_first_buffered(), are_buffered()) == (False, True)
    if end == "closed":
        callee.endpoint.close("the client was closed")
    else:
        network.wait(caller.call(callee, result_bytes=20_000))
    assert not are_buffered()


def test_results_can_be_tracked_while_another_thread_ends_a_circuit(monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint = opened().processes[1].endpoint

    def end_circuit(_: Callee) -> int:
        endpoint.close("it has ended")
        return 0

    monkeypatch.setattr(Callee, "sent_bytes", property(end_circuit))
    assert not endpoint.track_sent_results()()
