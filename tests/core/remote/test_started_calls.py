"""A call that has started never ends as not sent, and none runs after its caller may have given up."""

from __future__ import annotations

import pytest

from tercet.core.remote.callee import Task
from tercet.core.remote.caller import GIVE_UP_SECONDS
from tercet.core.remote.frames import Outcome
from tercet.core.remote.packets import HANG_UP, PING_SECONDS, RESET, SILENCE_SECONDS, Cause, Close, packet

from tests.support.core.remote.network import Attempt, Network, Process


def running_call(network: Network, items: int | None = None) -> Attempt:
    attempt = network.processes[0].call(network.processes[1], waits=True, items=items)
    network.settle()
    assert attempt.is_running
    return attempt


def test_call_is_lost_if_its_callee_closes_the_circuit() -> None:
    network = Network()
    attempt = running_call(network)
    [socket] = attempt.caller.sockets.values()
    socket.other.is_stalled = True  # the callee gets no pong, but its reset arrives
    assert network.wait(attempt, SILENCE_SECONDS) is Outcome.LOST


def test_call_on_a_shortcut_is_lost_with_its_callee(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.core.remote.endpoint.SHORTCUT_CALLS", 1)
    network = Network()
    caller, callee = network.processes
    caller.opens_shortcuts = True
    running_call(network)
    network.run(1)
    attempt = running_call(network)
    assert attempt.call.circuit.link is not caller.endpoint.link
    callee.close(*callee.sockets)
    assert network.wait(attempt) is Outcome.LOST


def test_started_stream_is_lost_even_if_a_reset_says_that_nothing_has_arrived() -> None:
    network = Network()
    stream = running_call(network, items=1)
    [link] = stream.caller.sockets
    stream.caller.receive(link, packet(RESET, stream.call.circuit.id, Close(Cause.LOST, "", delivered=0)))
    assert stream.outcome is Outcome.LOST


def test_callee_ignores_a_packet_that_arrives_on_another_link_than_its_circuit() -> None:
    network = Network()
    attempt = running_call(network)
    socket = attempt.callee.attach(network.members[0])
    attempt.callee.receive(socket.link, packet(HANG_UP, attempt.call.circuit.id, Close()))
    attempt.callee.finish(attempt)
    assert network.wait(attempt) is Outcome.RETURNED


def test_late_pong_counts_from_its_own_ping() -> None:
    network = Network()
    attempt = running_call(network)
    [socket] = attempt.callee.sockets.values()
    socket.is_stalled = True
    network.run(PING_SECONDS)  # the caller answers one ping, and then gets no further one
    socket.other.is_stalled = True
    network.run(2 * PING_SECONDS)
    socket.is_stalled = False
    network.run(SILENCE_SECONDS - 2 * PING_SECONDS)
    assert (attempt.is_task_cancelled, attempt.outcome) == (True, None)


class SlowProcess(Process):
    """Its event loop takes calls, but begins their tasks only in ``begin_tasks``."""

    def __init__(self, network: Network, user: str) -> None:
        super().__init__(network, user)
        self.taken: list[Task] = []

    def start_task(self, task: Task) -> None:
        self.taken.append(task)

    def begin_tasks(self) -> None:
        for task in self.taken:
            super().start_task(task)


def test_task_that_was_taken_before_a_freeze_does_not_begin_after_it() -> None:
    network = Network(process_type=SlowProcess)
    caller, callee = network.processes
    assert isinstance(callee, SlowProcess)
    attempt = caller.call(callee)
    network.settle()
    assert callee.taken
    callee.is_frozen = True
    assert network.wait(attempt, GIVE_UP_SECONDS) is Outcome.LOST
    callee.begin_tasks()
    assert attempt.task is None
