"""A call of the history gets the member of a request only if no other request can be its own."""

from __future__ import annotations

from tercet.jepsen_like.campaign.run_events import join_events
from tercet.sim.common.objects import ObjectId
from tercet.sim.recording.timeline import CallEvent, RequestEvent

CLIENT = ObjectId.client("c1")


def request(server: str, end: float | None) -> RequestEvent:
    return RequestEvent(at=1.0, began=1.0, end=end, host="c1", server=server, call="Range", objects=(CLIENT,))


def call(end: float | None, *, is_suspect: bool = True) -> CallEvent:
    return CallEvent(at=1.0, end=end, host="c1", call="get", objects=(CLIENT,), is_suspect=is_suspect)


def servers_of_calls(named: CallEvent, *requests: RequestEvent) -> list[str]:
    events = join_events([], [named], requests)
    return [event.server for event in events if isinstance(event, CallEvent)]


def test_call_takes_the_member_of_the_request_that_ends_with_it() -> None:
    assert servers_of_calls(call(1.2), request("n1", 1.1), request("n2", 1.2), request("n3", None)) == ["n2"]
    assert servers_of_calls(call(None), request("n1", 1.1), request("n2", None)) == ["n2"]


def test_call_names_no_member_if_several_requests_fit_or_none() -> None:
    assert servers_of_calls(call(None), request("n1", None), request("n2", None)) == [""]
    assert servers_of_calls(call(None), request("n1", 1.1)) == [""]


def test_call_that_is_only_its_request_takes_no_second_line() -> None:
    assert servers_of_calls(call(1.2, is_suspect=False), request("n1", 1.2)) == []
    assert servers_of_calls(call(1.5, is_suspect=False), request("n1", 1.2)) == [""]
