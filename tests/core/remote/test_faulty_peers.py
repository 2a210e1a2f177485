"""An endpoint whose peer breaks the protocol closes that circuit, and keeps its memory bounded."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tercet.core.remote import callee as callee_module
from tercet.core.remote.callee import UNSENT_BYTES_MAX, Task
from tercet.core.remote.circuit import TICK_SECONDS
from tercet.core.remote.endpoint import Endpoint
from tercet.core.remote.frames import (
    CALL_BYTES,
    STREAM_WINDOW_BYTES,
    Cancel,
    Credit,
    Describe,
    End,
    Items,
    Outcome,
    Part,
    Ping,
    Pong,
    Start,
)
from tercet.core.remote.packets import OPEN, RESET, TO_CALLEE, TO_CALLER, Close, Open, body_of, packet

from tests.support.core.remote.packets import frames_packet, packets_in

LARGE = bytes(200_000)


class Peer:
    """Sends any frames to a real endpoint, on one circuit.

    Attributes:
        frames: Those of the endpoint.
        reason: Why the endpoint has reset the circuit, or "".
    """

    def __init__(self, kind: int) -> None:
        self.endpoint = Endpoint(b"secret", 10.0, lambda: "")
        self.link = self.endpoint.add_link()
        self.kind = kind
        self.circuit = 7
        self.now = 0.0
        self.frames: list[object] = []
        self.received_packets = 0
        self.reason = ""

    def send(self, frames: Sequence[object], *, acknowledged: int = 0, wants: bool = False) -> None:
        data = frames_packet(self.kind, self.circuit, frames, acknowledged=acknowledged, wants=wants)
        self.endpoint.receive(self.link, data, self.now)
        self.read()

    def read(self) -> None:
        for _, data in self.endpoint.flush(self.now):
            for received in packets_in(data):
                if received.kind in (TO_CALLEE, TO_CALLER):
                    self.frames += received.batch().frames
                    self.received_packets += 1
                elif received.kind == RESET:
                    self.reason = body_of(received.data, Close).reason

    def tick(self) -> None:
        self.now += TICK_SECONDS
        self.endpoint.tick(self.now)
        self.read()

    def pongs(self) -> list[Pong]:
        """Return the answers to the new pings."""
        pongs = [Pong(frame.serial) for frame in self.frames if isinstance(frame, Ping)]
        self.frames.clear()
        return pongs

    def start_task(self) -> Task:
        self.send([*self.pongs(), Describe(b"method"), Start(1, 1, 0, b"")])
        task = self.endpoint.next_task()
        assert task is not None
        return task


@pytest.fixture
def caller() -> Peer:
    peer = Peer(TO_CALLEE)
    peer.endpoint.receive(peer.link, packet(OPEN, peer.circuit, Open(peer.endpoint.id, "Room")), 0.0)
    peer.read()
    return peer


@pytest.mark.parametrize(("packets", "reason"), [
    ([[Start(1, 1, 0, b"")]], "is a repeat"),
    ([[Start(2, 1, 1, b"")]], "has no types"),
    ([[Start(2, 1, -1, b"")]], "has no types"),
    ([[Pong(0)]], "answers no ping"),
    ([[Ping(0)]], "malformed frames"),
    ([[Part(LARGE)]] * 17, "a value has more than"),
    ([[Part(b"")] * 50_000] * 3, "a value has more than"),
    ([[Describe(LARGE)]] * 42, "the types of its methods"),
])  # fmt: skip
def test_callee_resets_a_faulty_caller(caller: Peer, packets: list[list[object]], reason: str) -> None:
    task = caller.start_task()
    for frames in packets:
        assert not caller.reason
        caller.send(frames)
    assert reason in caller.reason
    assert task.is_cancelled
    assert caller.endpoint.next_task() is None


def test_call_before_the_first_pong_does_not_start(caller: Peer) -> None:
    caller.send([Describe(b"method"), Start(1, 1, 0, b""), *caller.pongs()])
    assert "precedes the first pong" in caller.reason
    assert caller.endpoint.next_task() is None


@pytest.mark.parametrize("acknowledged", [-1, 2])
def test_impossible_acknowledgment_resets_the_circuit(caller: Peer, acknowledged: int) -> None:
    caller.send([], acknowledged=acknowledged)
    assert "of 1 packets were acknowledged" in caller.reason


def test_arguments_of_waiting_calls_are_limited(caller: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callee_module, "_UNCREDITED_BYTES_MAX", 1500 + 2 * CALL_BYTES)
    task = caller.start_task()
    task.circuit.begin(task)
    caller.send([Start(number, 1, 0, bytes(1000)) for number in (2, 3, 4)])
    assert caller.frames == [End(4, Outcome.BUSY, b"")]


def test_credit_for_unsent_items_does_not_fill_the_memory(caller: Peer) -> None:
    task = caller.start_task()
    for _ in range(100):
        while task.credit > 0 and task.circuit.ask_for_room(task):
            task.circuit.put(task, LARGE)
        caller.send([Credit(task.number, STREAM_WINDOW_BYTES)])
    endpoint = caller.endpoint
    assert UNSENT_BYTES_MAX <= endpoint.shared.unsent_bytes < UNSENT_BYTES_MAX + 2 * len(LARGE)
    endpoint.take_changed()
    while endpoint.has_unsent_results:
        caller.send([], acknowledged=caller.received_packets)
    assert set(endpoint.take_changed()) == {task}
    assert task.circuit.ask_for_room(task)


def test_no_frame_overtakes_for_a_caller_of_the_previous_release(caller: Peer) -> None:
    """It would take the parts before that frame for the beginning of its value."""
    large = caller.start_task()
    caller.send([Start(2, 1, 0, b"")])
    small = caller.endpoint.next_task()
    assert small is not None
    large.circuit.end(large, Outcome.RETURNED, LARGE)
    small.circuit.end(small, Outcome.RETURNED, b"small")
    while caller.endpoint.next_work() or caller.endpoint.has_unsent_results:
        caller.endpoint.next_task()
        caller.send([], acknowledged=caller.received_packets)
    assert [frame.call for frame in caller.frames if isinstance(frame, End)] == [1, 2]


def test_parts_of_a_cancelled_stream_do_not_join_the_next_value(caller: Peer) -> None:
    task = caller.start_task()
    task.circuit.put(task, LARGE)
    caller.read()
    assert isinstance(caller.frames[-1], Part)
    caller.send([Cancel(task.number)])
    assert caller.frames[-1] == Items(task.number, 0, b"")


def test_caller_that_answers_pings_but_acknowledges_nothing_is_reset(caller: Peer) -> None:
    """The callee keeps a record of each unacknowledged packet."""
    task = caller.start_task()
    while not task.is_cancelled and caller.now < 60:
        caller.send(caller.pongs(), wants=True)
        caller.tick()
    assert "acknowledge" in caller.reason


def test_callee_that_pings_but_acknowledges_nothing_is_given_up() -> None:
    callee = Peer(TO_CALLER)
    circuit = callee.endpoint.caller(2, "Room", 0.0)
    callee.circuit = circuit.id
    call = circuit.start(1, b"method", b"", 10.0)
    while call.outcome is None and callee.now < 60:
        callee.send([Ping(0)])
        callee.tick()
    assert call.outcome is Outcome.LOST
    assert b"acknowledge" in call.value


@pytest.mark.parametrize(("packets", "reason"), [
    ([[End(1, Outcome.NOT_SENT, b"")]], b"the outcome NOT_SENT"),
    ([[Items(1, 2, b"x")]], b"count of items"),
    ([[Items(1, -1, b"x")]], b"count of items"),
    ([[Items(1, 1, LARGE)]] * 84, b"exceeded its window"),
    ([[Part(LARGE)]] * 17, b"a value has more than"),
    ([[Pong(0)]], b"malformed frames"),
])  # fmt: skip
def test_caller_gives_up_a_faulty_callee(packets: list[list[object]], reason: bytes) -> None:
    callee = Peer(TO_CALLER)
    circuit = callee.endpoint.caller(2, "Room", 0.0)
    callee.circuit = circuit.id
    call = circuit.start(1, b"method", b"", 10.0)
    for frames in [[Ping(0)], *packets]:
        assert call.outcome is None
        callee.send(frames)
    assert call.outcome is Outcome.LOST
    assert reason in call.value
