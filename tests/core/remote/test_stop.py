"""The checks of a member, and what it waits for when it stops."""

from __future__ import annotations

import pytest

from tercet.core.auth.store import AuthStore
from tercet.core.remote.caller import STREAM_IDLE_SECONDS
from tercet.core.remote.endpoint import ConfirmMember, Endpoint
from tercet.core.remote.frames import VALUE_BYTES_MAX
from tercet.core.remote.packets import ACCEPT, CHECK, CHECKED, IDLE, OPEN, RETIRE, Accept, Open, packet
from tercet.core.remote.router import Port, Router

from tests.support.core.remote.network import Network


def router_with_a_path() -> tuple[Router, Port, Port]:
    """Return a router, the port of a caller, and that of the next member on the path 7."""
    router = Router(AuthStore, lambda token, common_name: "")
    caller = router.add_endpoint(1, "")
    member = router.add_member(2)
    router.receive(caller, packet(OPEN, 7, Open(3, "Feed")))
    router.receive(member, packet(ACCEPT, 7, Accept("Feed")))
    caller.take()
    member.take()
    return router, caller, member


def test_only_a_report_of_the_caller_after_the_stop_makes_a_path_idle() -> None:
    router, caller, member = router_with_a_path()
    router.receive(caller, packet(IDLE, 7))
    assert member.take() == packet(IDLE, 7)
    router.stop()
    router.receive(member, packet(IDLE, 7))
    assert router.has_busy_paths
    caller.take()
    router.poll_busy_paths()
    assert caller.take() == packet(RETIRE, 7)
    router.receive(caller, packet(IDLE, 7))
    router.poll_busy_paths()
    assert (router.has_busy_paths, caller.take()) == (False, b"")


def test_full_port_gets_no_poll_report_or_confirmation() -> None:
    router, caller, member = router_with_a_path()
    caller.is_full = member.is_full = True
    router.poll_busy_paths()
    router.confirm(caller)
    router.receive(caller, packet(IDLE, 7))
    assert (caller.take(), member.take()) == (b"", b"")


def test_checks_of_an_endpoint_share_one_response_and_end_with_its_link() -> None:
    router, caller, member = router_with_a_path()
    router.receive(caller, packet(CHECK) * 3)
    router.receive(member, packet(CHECK))
    assert list(router.checks) == [caller]
    router.confirm(caller)
    assert caller.take() == packet(CHECKED)
    router.remove(caller)
    caller.take()
    router.confirm(caller)
    assert (router.checks, caller.take()) == ({}, b"")


def test_only_the_member_of_the_newest_link_is_confirmed() -> None:
    endpoint = Endpoint(b"secret", 5, lambda: "")
    for link, requests in [(endpoint.add_link(), []), (endpoint.add_link(), [ConfirmMember()])]:
        endpoint.receive(link, packet(CHECKED), 0)
        assert list(endpoint.take_requests()) == requests


@pytest.mark.parametrize("work", ["cancellation", "call in parts"])
def test_idle_stream_does_not_hide_other_work(work: str) -> None:
    network = Network()
    caller, callee = network.processes
    stream = caller.call(callee, items=1, waits=True)
    network.run(STREAM_IDLE_SECONDS + 0.5)
    circuit = stream.call.circuit
    assert circuit.has_only_idle_streams(network.now)
    if work == "cancellation":
        caller.cancel(stream)
    else:
        caller.call(callee, argument_bytes=VALUE_BYTES_MAX)
    circuit.retire()
    assert not circuit.has_only_idle_streams(network.now)
