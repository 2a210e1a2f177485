"""The member of each end of a circuit checks that end's permissions, also after a change."""

from __future__ import annotations

import pytest

from tercet.core.auth.values import READ, READWRITE, WRITE
from tercet.core.remote.frames import Outcome
from tercet.core.remote.keys import call_prefix, key_prefix, service_prefix
from tercet.core.remote.packets import HANG_UP, OPEN, RESET, RETIRE, Cause, Close, Open, packet
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.remote.network import SERVICE, Attempt, Network
from tests.support.core.remote.packets import packets_in
from tests.support.core.remote.users import FUTURE_TOKEN

CALLS = call_prefix(SERVICE)
KEYS = service_prefix(SERVICE)
#: Each leaves a user with all but one of the permissions that it needs.
TOO_FEW_FOR_A_CALLER = [(CALLS, READ), (KEYS, WRITE)]
TOO_FEW_FOR_A_CALLEE = [(KEYS, READ), (KEYS, WRITE)]


@pytest.fixture(params=[1, 2], ids=["one member", "two members"])
def network(request: pytest.FixtureRequest) -> Network:
    return Network(members=request.param)


def call(network: Network, *, waits: bool = False) -> Attempt:
    """Call from the user p0 to the user p1, and deliver all packets."""
    caller, callee = network.processes
    attempt = caller.call(callee, waits=waits)
    network.settle()
    return attempt


def may_read(attempt: Attempt) -> bool:
    assert attempt.task is not None
    return attempt.task.circuit.may_read


def test_documented_permissions_suffice(network: Network) -> None:
    network.users.grant("p0", CALLS, WRITE)
    network.users.grant("p0", KEYS, READ)
    network.users.grant("p1", CALLS, READ)
    assert call(network).outcome is Outcome.RETURNED


@pytest.mark.parametrize(("prefix", "kind"), TOO_FEW_FOR_A_CALLER)
def test_caller_without_a_permission_is_denied(network: Network, prefix: bytes, kind: int) -> None:
    network.users.grant("p0", prefix, kind)
    received: list[bytes] = []
    network.processes[1].on_read = lambda link, data: received.append(data)
    attempt = call(network)
    assert attempt.outcome is Outcome.DENIED
    assert (
        b"write permission on remote/Room/, and read permission on tercet/serve/Room/" in attempt.call.value
    )
    assert received == []


def test_permission_covers_only_its_class(network: Network) -> None:
    caller, callee = network.processes
    assert network.wait(caller.call(callee, service="Rooms")) is Outcome.DENIED


def test_permission_on_one_key_does_not_suffice(network: Network) -> None:
    network.users.grant("p1", KEYS, READ)
    network.users.grant("p1", key_prefix(SERVICE, "lobby"), READWRITE)
    assert call(network).outcome is Outcome.NOT_SENT


@pytest.mark.parametrize(("prefix", "kind"), TOO_FEW_FOR_A_CALLEE)
def test_callee_without_a_permission_gets_no_call(network: Network, prefix: bytes, kind: int) -> None:
    network.users.grant("p1", prefix, kind)
    attempt = call(network)
    assert attempt.outcome is Outcome.NOT_SENT
    assert b"its process needs read and write permission on tercet/serve/Room/" in attempt.call.value
    assert not any(member.router.paths for member in network.members)


@pytest.mark.parametrize(("end", "token", "outcome", "needs_token"), [
    (0, "", Outcome.UNAUTHENTICATED, [True, False]),
    (0, "expired", Outcome.UNAUTHENTICATED, [True, False]),
    (0, FUTURE_TOKEN, Outcome.NOT_SENT, [False, False]),
    (1, "expired", Outcome.NOT_SENT, [False, True]),
    (1, FUTURE_TOKEN, Outcome.NOT_SENT, [False, False]),
])  # fmt: skip
def test_end_without_a_user_is_refused(
    network: Network, end: int, token: str, outcome: Outcome, needs_token: list[bool]
) -> None:
    network.processes[end].user = token
    assert call(network).outcome is outcome
    assert [process.needs_token for process in network.processes] == needs_token


def test_certificates_identify_both_ends(network: Network) -> None:
    for process in network.processes:
        [socket] = process.sockets.values()
        vars(socket.other.link)["common_name"] = process.user
        process.user = ""
    assert call(network).outcome is Outcome.RETURNED


@pytest.mark.parametrize(
    ("user", "prefix", "kind"),
    [
        *[("p0", *grant) for grant in TOO_FEW_FOR_A_CALLER],
        *[("p1", *grant) for grant in TOO_FEW_FOR_A_CALLEE],
    ],
)
def test_lost_permission_ends_the_open_calls(network: Network, user: str, prefix: bytes, kind: int) -> None:
    running = call(network, waits=True)
    network.users.grant(user, prefix, kind)
    late = call(network)  # on the same circuit, and before any tick
    assert late.task is None
    assert late.outcome is (Outcome.DENIED if user == "p0" else Outcome.NOT_SENT)
    assert (running.outcome, running.is_task_cancelled) == (Outcome.LOST, True)


def test_member_checks_a_change_without_any_packet(network: Network) -> None:
    call(network, waits=True)
    network.users.apply("UserDelete", rpc.AuthUserDeleteRequest(name="p0"))
    network.members[0].router.tick()
    assert not network.members[0].router.paths


@pytest.mark.parametrize(("user", "outcome"), [("p0", Outcome.UNAUTHENTICATED), ("p1", Outcome.NOT_SENT)])
def test_only_open_calls_outlive_a_token(network: Network, user: str, outcome: Outcome) -> None:
    running = call(network, waits=True)
    network.users.tokens.remove(user)  # as at a logout, which changes no permission
    network.run(2)
    assert call(network).outcome is outcome
    network.users.tokens.add(user)
    assert call(network).outcome is Outcome.RETURNED
    assert (running.outcome, running.is_running) == (None, True)


def test_valid_login_keeps_its_circuit(network: Network) -> None:
    first = call(network)
    network.users.grant("p1", b"other/", READ)
    network.run(2)
    assert call(network).call.circuit is first.call.circuit


def test_disabling_authentication_keeps_a_circuit(network: Network) -> None:
    first = call(network)
    network.users.apply("AuthDisable", rpc.AuthDisableRequest())
    network.users.tokens.clear()
    network.run(2)
    assert call(network).call.circuit is first.call.circuit


def test_certificate_keeps_its_circuit(network: Network) -> None:
    [socket] = network.processes[0].sockets.values()
    vars(socket.other.link)["common_name"] = "p0"
    network.processes[0].user = ""
    first = call(network)
    network.run(2)
    assert call(network).call.circuit is first.call.circuit


@pytest.mark.parametrize("token", ["p1", FUTURE_TOKEN])
def test_another_token_does_not_prolong_a_login(network: Network, token: str) -> None:
    caller, callee = network.processes
    running = call(network, waits=True)
    [link] = caller.sockets
    caller.write(link, packet(OPEN, 7, Open(callee.endpoint.id, "Other", token)))
    network.users.tokens.remove("p0")
    network.run(2)
    assert running.call.circuit.is_retired


def test_ended_login_retires_a_circuit_once(network: Network) -> None:
    call(network, waits=True)
    received: list[bytes] = []
    network.processes[0].on_read = lambda link, data: received.append(data)
    network.users.tokens.remove("p0")
    network.run(4)
    assert [packet.kind for packet in packets_in(b"".join(received))].count(RETIRE) == 1


def test_ended_login_closes_a_circuit_that_is_not_open_yet(network: Network) -> None:
    caller, callee = network.processes
    network.stall(callee, network.members[-1])
    attempt = caller.call(callee)
    network.settle()
    network.users.tokens.remove("p0")
    network.run(2)
    assert (attempt.outcome, attempt.call.value) == (Outcome.NOT_SENT, b"its login has ended")


def test_only_a_member_retires_a_circuit_at_its_callee(network: Network) -> None:
    caller = network.processes[0]
    [link] = caller.sockets
    caller.write(link, packet(RETIRE, call(network).call.circuit.id))
    assert call(network).outcome is Outcome.RETURNED


def test_enabling_authentication_ends_an_anonymous_circuit(network: Network) -> None:
    network.users.apply("AuthDisable", rpc.AuthDisableRequest())
    network.processes[0].user = ""
    running = call(network, waits=True)
    assert may_read(running)
    network.users.apply("AuthEnable", rpc.AuthEnableRequest())
    assert call(network).outcome is Outcome.UNAUTHENTICATED
    assert running.is_task_cancelled


def test_details_of_errors_follow_the_read_permission(network: Network) -> None:
    first = call(network, waits=True)
    assert may_read(first)
    network.users.grant("p0", CALLS, WRITE)
    network.run(1)
    assert (may_read(first), first.outcome) == (False, None)
    network.users.grant("p0", CALLS, READWRITE)
    network.run(1)
    assert may_read(call(network))
    assert first.outcome is None


@pytest.mark.parametrize("steps", range(6))
def test_read_permission_may_be_lost_while_the_circuit_opens(network: Network, steps: int) -> None:
    caller, callee = network.processes
    attempt = caller.call(callee, waits=True)
    for _ in range(steps):
        network.step()
    network.users.grant("p0", CALLS, WRITE)
    network.run(1)
    assert not may_read(attempt)


def test_callee_cannot_tell_its_caller_to_log_in_again(network: Network) -> None:
    caller, callee = network.processes
    running = call(network, waits=True)
    [link] = callee.sockets
    callee.write(link, packet(RESET, running.call.circuit.id, Close(Cause.UNAUTHENTICATED, "", 99)))
    assert network.wait(running) is Outcome.LOST
    assert not caller.needs_token


def test_caller_cannot_tell_its_callee_to_log_in_again(network: Network) -> None:
    caller, callee = network.processes
    running = call(network, waits=True)
    [link] = caller.sockets
    caller.write(link, packet(HANG_UP, running.call.circuit.id, Close(Cause.UNAUTHENTICATED)))
    network.settle()
    assert running.is_task_cancelled
    assert not callee.needs_token


def test_reused_id_gets_no_circuit_that_is_checked_as_another_class(network: Network) -> None:
    """The callee would run the methods of the first class, even after the loss of its permission."""
    caller, callee = network.processes
    for user in ("p0", "p1"):
        network.users.grant_all(user, "Other")
    opens = [packet(OPEN, 7, Open(callee.endpoint.id, service, "p0")) for service in (SERVICE, "Other")]
    received: list[bytes] = []
    caller.on_read = lambda link, data: received.append(data)
    [link] = caller.sockets
    caller.write(link, packet(HANG_UP, 7, Close()).join(opens))
    network.settle()
    assert [packet.kind for packet in packets_in(b"".join(received))] == []  # no ping


def test_callee_refuses_a_caller_that_ignores_the_end_of_its_login(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = call(network, waits=True)
    monkeypatch.setattr(type(running.call.circuit), "retire", lambda _: None)
    network.users.tokens.remove("p0")
    network.users.grant("p1", b"other/", READ)
    attempt = call(network)
    assert (attempt.outcome, attempt.task) == (Outcome.ABSENT, None)
    assert running.is_running
