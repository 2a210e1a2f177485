"""Paths through members: finding a callee, planned changes, full ports, and packets that must not pass."""

from __future__ import annotations

import tracemalloc

import pytest

from tercet.core.auth.store import AuthStore
from tercet.core.remote import router as router_module
from tercet.core.remote.frames import Outcome
from tercet.core.remote.packets import (
    ACCEPT,
    ALIVE,
    CONTROL_BYTES_MAX,
    HANG_UP,
    HEADER,
    HEADER_BYTES,
    LEAVE,
    OPEN,
    PACKET_BYTES_MAX,
    REDACT,
    RESET,
    RETIRE,
    TO_CALLEE,
    TO_CALLER,
    Accept,
    Close,
    Open,
    ProtocolError,
    body_of,
    packet,
)
from tercet.core.remote.router import Port, Router

from tests.support.core.remote.network import SERVICE, Network
from tests.support.core.remote.packets import packets_in, raw_packet
from tests.support.core.remote.users import Users

CIRCUIT = 7
CALLEE = 2  # its endpoint
OPENING = packet(OPEN, CIRCUIT, Open(CALLEE, SERVICE, "ann"))
ACCEPTANCE = packet(ACCEPT, CIRCUIT, Accept(SERVICE, "ben"))


class Ports:
    """One router with a caller, a callee, a third endpoint and another member."""

    def __init__(self) -> None:
        users = Users(SERVICE, "ann", "ben")
        self.router = Router(lambda: users.store, users.identify)
        self.caller = self.router.add_endpoint(1, "")
        self.callee = self.router.add_endpoint(CALLEE, "")
        self.stranger = self.router.add_endpoint(3, "")
        self.member = self.router.add_member(9)

    def send(self, port: Port, data: bytes) -> dict[Port, list[int]]:
        """Return the kinds of the packets that the router writes in response."""
        self.router.receive(port, data)
        written = {other: packets_in(other.take()) for other in self.router.ports if other.outbox}
        return {other: [packet.kind for packet in packets] for other, packets in written.items()}

    def open(self) -> None:
        assert self.send(self.caller, OPENING) == {self.callee: [OPEN]}
        assert self.send(self.callee, ACCEPTANCE) == {self.caller: [ACCEPT]}


@pytest.fixture
def ports() -> Ports:
    return Ports()


# Packets that must not pass.


def test_only_the_wanted_endpoint_can_accept(ports: Ports) -> None:
    ports.send(ports.caller, OPENING)
    for forger in (ports.stranger, ports.caller):
        assert ports.send(forger, ACCEPTANCE) == {forger: [HANG_UP]}
    assert ports.send(ports.caller, packet(TO_CALLEE, CIRCUIT)) == {}
    ports.send(ports.callee, ACCEPTANCE)
    assert ports.send(ports.member, ACCEPTANCE) == {ports.member: [HANG_UP]}
    assert ports.send(ports.caller, packet(TO_CALLEE, CIRCUIT)) == {ports.callee: [TO_CALLEE]}


def test_caller_cannot_accept_its_own_circuit(ports: Ports) -> None:
    ports.send(ports.callee, OPENING)
    assert ports.send(ports.callee, ACCEPTANCE) == {ports.callee: [HANG_UP]}


@pytest.mark.parametrize("is_accepted", [False, True])
@pytest.mark.parametrize("kind", [OPEN, TO_CALLEE, TO_CALLER, HANG_UP, RESET, RETIRE, REDACT, 200])
def test_port_that_is_not_on_a_path_cannot_affect_it(ports: Ports, kind: int, is_accepted: bool) -> None:
    forged = OPENING if kind == OPEN else packet(kind, CIRCUIT, Close())
    ports.send(ports.caller, OPENING)
    if not is_accepted:
        assert ports.send(ports.stranger, forged) == {}
    assert ports.send(ports.callee, ACCEPTANCE) == {ports.caller: [ACCEPT]}
    assert ports.send(ports.stranger, forged) == ports.send(ports.member, forged) == {}
    assert ports.send(ports.callee, packet(TO_CALLER, CIRCUIT)) == {ports.caller: [TO_CALLER]}


def test_end_cannot_send_the_packets_of_the_other_end(ports: Ports) -> None:
    ports.open()
    for kind in (TO_CALLER, RESET, RETIRE):
        assert ports.send(ports.caller, packet(kind, CIRCUIT, Close())) == {}
    for kind in (TO_CALLEE, HANG_UP, REDACT):
        assert ports.send(ports.callee, packet(kind, CIRCUIT, Close())) == {}
    assert list(ports.router.paths) == [CIRCUIT]


def test_only_its_member_decides_whether_a_caller_may_read(ports: Ports) -> None:
    ports.router.receive(ports.caller, packet(OPEN, CIRCUIT, Open(CALLEE, SERVICE, "ann", may_read=False)))
    assert body_of(ports.callee.take(), Open).may_read


def test_tokens_go_no_further_than_their_member(ports: Ports) -> None:
    ports.router.receive(ports.caller, OPENING * 2)
    ports.router.receive(ports.member, packet(OPEN, CIRCUIT + 1, Open(CALLEE, SERVICE)))
    ports.router.receive(ports.callee, packet(ACCEPT, CIRCUIT + 1, Accept(SERVICE, "ben")))
    to_member = ports.member.take()
    assert [packet.kind for packet in packets_in(to_member)] == [OPEN, ACCEPT]
    for token in (b"ann", b"ben"):
        assert token not in to_member + b"".join(ports.callee.outbox)


@pytest.mark.parametrize("service", ["", "Room/x", "x" * 256])
def test_name_that_no_class_has_ends_the_link(ports: Ports, service: str) -> None:
    with pytest.raises(ProtocolError, match="no class has the name"):
        ports.send(ports.caller, packet(OPEN, CIRCUIT, Open(CALLEE, service, "ann")))


@pytest.mark.parametrize("token", ["ann", "expired"])
def test_endpoint_without_a_circuit_may_send_only_small_packets(ports: Ports, token: str) -> None:
    ports.send(ports.stranger, packet(OPEN, CIRCUIT, Open(CALLEE, SERVICE, token)))
    assert ports.stranger.is_stranger
    ports.send(ports.stranger, raw_packet(ALIVE, 0, bytes(CONTROL_BYTES_MAX - HEADER_BYTES)))
    with pytest.raises(ProtocolError, match="the limit is 16,384"):
        ports.send(ports.stranger, HEADER.pack(CONTROL_BYTES_MAX + 1, TO_CALLEE, CIRCUIT))


def test_refused_callee_may_send_only_small_packets(ports: Ports) -> None:
    ports.send(ports.caller, OPENING)
    ports.send(ports.callee, packet(ACCEPT, CIRCUIT, Accept(SERVICE, "expired")))
    with pytest.raises(ProtocolError, match="the limit is 16,384"):
        ports.send(ports.callee, HEADER.pack(CONTROL_BYTES_MAX + 1, TO_CALLER, CIRCUIT))


@pytest.mark.parametrize("size", [0, HEADER_BYTES - 1, PACKET_BYTES_MAX + 1])
def test_packet_of_an_impossible_size_ends_the_link(ports: Ports, size: int) -> None:
    ports.open()
    assert not any(port.is_stranger for port in (ports.caller, ports.callee, ports.member))
    largest = raw_packet(TO_CALLEE, CIRCUIT, bytes(PACKET_BYTES_MAX - HEADER_BYTES))
    assert ports.send(ports.caller, largest) == {ports.callee: [TO_CALLEE]}
    with pytest.raises(ProtocolError, match="the limit is 262,144"):
        ports.send(ports.caller, HEADER.pack(size, TO_CALLEE, CIRCUIT))


def test_longest_reset_does_not_end_a_link_between_members(ports: Ports) -> None:
    """Its sender omits the last field, which the member adds."""
    ports.send(ports.member, packet(OPEN, CIRCUIT, Open(CALLEE, SERVICE)))
    ports.send(ports.callee, ACCEPTANCE)
    length = CONTROL_BYTES_MAX - HEADER_BYTES - 5
    body = b"\x92\x00\xda" + length.to_bytes(2) + b"x" * length
    ports.router.receive(ports.callee, raw_packet(RESET, CIRCUIT, body))
    assert body_of(ports.member.take(), Close).reason.startswith("xxx")


def test_endpoint_has_a_limited_number_of_circuits(ports: Ports, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router_module, "CIRCUITS_MAX", 3)
    opens = b"".join(packet(OPEN, circuit, Open(CALLEE, SERVICE, "ann")) for circuit in range(4))
    assert ports.send(ports.caller, opens) == {ports.caller: [RESET], ports.callee: [OPEN] * 3}


def test_member_remembers_a_limited_number_of_searches_of_others(
    ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller that hangs up after each repeated ``Open`` stays below its own limit of circuits."""
    monkeypatch.setattr(router_module, "SEARCHES_MAX", 3)
    for circuit in range(10, 20):
        ports.send(ports.member, packet(OPEN, circuit, Open(404, SERVICE, hops=1)))
    assert len(ports.router.paths) == 3
    ports.open()  # its own endpoints are not affected
    for _ in range(6):
        ports.router.tick()
    assert list(ports.router.paths) == [CIRCUIT]
    ports.send(ports.member, packet(OPEN, 20, Open(404, SERVICE, hops=1)))
    assert list(ports.router.paths) == [CIRCUIT, 20]


def test_member_keeps_one_token_for_all_circuits_of_a_link() -> None:
    """Without authentication, nothing rejects a long one."""
    auth = AuthStore()
    router = Router(lambda: auth, lambda token, common_name: "")
    port = router.add_endpoint(1, "")
    tracemalloc.start()
    try:
        for circuit in range(100):
            router.receive(port, packet(OPEN, circuit, Open(CALLEE, SERVICE, "x" * 16_000)))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(router.paths) == 100
    assert kept_bytes < 200_000


def test_repeated_leave_costs_nothing(ports: Ports) -> None:
    ports.open()
    assert ports.send(ports.callee, packet(LEAVE) * 3) == {ports.caller: [RETIRE]}


# Full ports.


@pytest.mark.parametrize(
    ("sender", "kind"), [("caller", TO_CALLEE), ("caller", REDACT), ("callee", TO_CALLER), ("callee", RETIRE)]
)
def test_packet_for_a_full_port_closes_its_path(ports: Ports, sender: str, kind: int) -> None:
    ports.open()
    ports.caller.is_full = sender == "callee"
    ports.callee.is_full = sender == "caller"
    written = ports.send(getattr(ports, sender), packet(kind, CIRCUIT))
    assert written == {ports.caller: [RESET], ports.callee: [HANG_UP]}
    assert (ports.router.overflows, ports.router.paths) == (1, {})


def test_full_port_gets_no_response_and_no_new_circuit(ports: Ports) -> None:
    ports.callee.is_full = ports.member.is_full = True
    assert ports.send(ports.callee, ACCEPTANCE + packet(OPEN, 8, Open(1, SERVICE, "expired"))) == {}
    assert ports.send(ports.caller, OPENING * 2) == {}


def test_overflow_loses_only_the_calls_that_were_passed_on() -> None:
    network = Network(processes=3)
    caller, callee, other = network.processes
    running = caller.call(callee, waits=True)
    unrelated = caller.call(other, waits=True)
    network.settle()
    network.members[1].router.endpoints[callee.endpoint.id].is_full = True
    assert network.wait(caller.call(callee)) is Outcome.NOT_SENT
    assert (running.outcome, running.is_task_cancelled) == (Outcome.LOST, True)
    assert (unrelated.outcome, unrelated.is_running) == (None, True)


# Finding a callee.


def test_third_member_relays_between_two_that_are_cut_off() -> None:
    network = Network(members=3)
    network.stall(network.members[0], network.members[1])
    caller, callee = network.processes
    assert network.wait(caller.call(callee, result_bytes=1 << 20), seconds=0.5) is Outcome.RETURNED
    assert network.members[2].router.forwarded_bytes > 1 << 20


def test_callee_is_found_before_its_former_link_times_out() -> None:
    network = Network(members=2, processes=3)
    caller, _, callee = network.processes
    network.stall(callee, network.members[0])
    callee.attach(network.members[1])
    assert network.wait(caller.call(callee), seconds=0.5) is Outcome.RETURNED


def test_endpoint_stays_reachable_if_an_abandoned_link_is_greeted_last() -> None:
    """A member that resumes finds two connections of a process, which has given up the first."""
    network = Network()
    caller, callee = network.processes
    router = network.members[1].router
    router.remove(router.add_endpoint(callee.endpoint.id, ""))
    assert network.wait(caller.call(callee)) is Outcome.RETURNED


def test_link_that_an_endpoint_has_left_gets_no_circuit(ports: Ports) -> None:
    newer = ports.router.add_endpoint(CALLEE, "")
    ports.send(ports.callee, packet(LEAVE))
    ports.router.remove(newer)
    assert ports.send(ports.caller, OPENING) == {ports.member: [OPEN]}


# Planned changes.


@pytest.mark.parametrize("member", [0, 1, 2])
@pytest.mark.parametrize("mover", [0, 1])
def test_move_keeps_the_open_calls_and_frees_the_former_link(mover: int, member: int) -> None:
    network = Network(members=3)
    caller, callee = network.processes
    running = caller.call(callee, waits=True)
    network.settle()
    network.processes[mover].attach(network.members[member])
    network.run(7)
    assert network.wait(caller.call(callee)) is Outcome.RETURNED
    callee.finish(running)
    assert network.wait(running) is Outcome.RETURNED
    network.run(0.5)
    assert len(network.processes[mover].sockets) == 1


@pytest.mark.parametrize("end", [0, 1])
def test_stopping_member_relays_only_the_open_calls(end: int) -> None:
    network = Network(members=3)
    caller, callee = network.processes
    running = caller.call(callee, waits=True)
    network.settle()
    network.members[end].stop()
    assert network.wait(callee.call(caller)) is (Outcome.NOT_SENT if end == 1 else None)
    assert network.processes[end].endpoint.link is None
    network.processes[end].attach(network.members[2])
    assert network.wait(caller.call(callee)) is Outcome.RETURNED
    callee.finish(running)
    assert network.wait(running) is Outcome.RETURNED
    network.run(0.25)
    assert not network.members[end].router.paths
