"""A busy caller links to the member of its callee, and returns to its own member if that fails."""

from __future__ import annotations

import pytest

from tercet.core.auth.values import READ
from tercet.core.remote.caller import IDLE_SECONDS
from tercet.core.remote.frames import Outcome
from tercet.core.remote.keys import call_prefix
from tercet.core.remote.shortcuts import SHORTCUT_CALLS, SHORTCUT_IDLE_SECONDS

from tests.support.core.remote.network import SERVICE, Network
from tests.support.core.remote.users import Users


@pytest.fixture
def network() -> Network:
    """Three members. The first process has a shortcut to the second member, and no circuit."""
    network = Network(members=3)
    caller, callee = network.processes
    caller.opens_shortcuts = True
    for _ in range(SHORTCUT_CALLS):
        caller.call(callee)
    network.run(1)
    assert len(caller.sockets) == 2
    return network


def test_calls_pass_one_member_until_the_shortcut_is_idle(network: Network) -> None:
    caller, callee = network.processes
    assert network.wait(caller.call(callee)) is Outcome.RETURNED
    assert [len(member.router.paths) for member in network.members] == [0, 1, 0]
    network.run(IDLE_SECONDS + SHORTCUT_IDLE_SECONDS)
    assert len(caller.sockets) == 1


def test_silent_shortcut_is_abandoned(network: Network) -> None:
    caller, callee = network.processes
    network.stall(caller, network.members[1])
    assert network.wait(caller.call(callee), seconds=0.25) is Outcome.NOT_SENT
    assert network.wait(caller.call(callee)) is Outcome.RETURNED


def test_shortcut_that_refuses_a_circuit_is_abandoned(network: Network) -> None:
    """Its member has not applied the caller's permission. Only the caller's own member may deny a call."""
    caller, callee = network.processes
    outdated = network.members[1].users = Users(SERVICE, "p0", "p1")
    outdated.grant("p0", call_prefix(SERVICE), READ)
    assert network.wait(caller.call(callee)) is Outcome.NOT_SENT
    assert network.wait(caller.call(callee)) is Outcome.RETURNED


def test_call_does_not_wait_at_a_shortcut_whose_member_stops(network: Network) -> None:
    caller, callee = network.processes
    crossing = caller.call(callee)
    network.members[1].stop()
    assert network.wait(crossing) is Outcome.NOT_SENT
    callee.attach(network.members[2])
    assert network.wait(caller.call(callee)) is Outcome.RETURNED
