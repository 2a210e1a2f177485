"""A member polls its endpoints for their open calls, and passes on only current reports."""

from __future__ import annotations

from tercet.core.auth.store import AuthStore
from tercet.core.remote.endpoint import Endpoint, SendReport
from tercet.core.remote.packets import POLL, REPORT, MethodCalls, Report, packet
from tercet.core.remote.router import EndpointCalls, Router

BUSY = Report("web1:7", (MethodCalls("Room", "listen", running=2, waiting=1),))


def test_poll_forgets_earlier_reports_and_omits_shortcuts() -> None:
    router = Router(AuthStore, lambda token, common_name: "")
    process = router.add_endpoint(1, "")
    shortcut = router.add_endpoint(2, "")
    member = router.add_member(3)
    router.poll_endpoints()
    assert [port.take() for port in (process, shortcut, member)] == [packet(POLL), packet(POLL), b""]
    router.receive(process, packet(REPORT, body=BUSY))
    router.receive(shortcut, packet(REPORT, body=Report(process="")))
    assert router.reported_calls() == [EndpointCalls(1, BUSY, is_stranger=False)]

    process.is_full = True
    router.poll_endpoints()
    assert (process.take(), router.reported_calls()) == (b"", [])


def test_endpoint_notes_a_poll_for_its_driver() -> None:
    endpoint = Endpoint(b"secret", 10.0, lambda: "")
    link = endpoint.add_link()
    endpoint.receive(link, packet(POLL) * 2, now=0.0)
    assert endpoint.take_requests() == [SendReport(link)]
    assert not endpoint.take_requests()
