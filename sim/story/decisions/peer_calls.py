"""Describe the calls that a member forwards to its leader."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.server.machines.router import decode_outcomes, decode_requests
from tercet.net.statemachine.calls.requests import Calls

from ...common.objects import Component, ObjectId
from ...recording.timeline import RequestEvent
from .describers import Area, DecisionLog, Description, Outcome, listed

_PEERS: Final = Area(Component.PEERS)
AREAS: Final = (_PEERS,)
#: The protobuf messages of the calls that use them, by method.
_REQUEST_TYPES: Final[dict[str, Any]] = {
    "lease/renew": rpc.LeaseKeepAliveRequest,
    "lease/time-to-live": rpc.LeaseTimeToLiveRequest,
}
_RESPONSE_TYPES: Final[dict[str, Any]] = {
    "lease/renew": rpc.LeaseKeepAliveResponse,
    "lease/time-to-live": rpc.LeaseTimeToLiveResponse,
}


def _describe_calls(groups: Iterable[Calls]) -> str:
    """Return text such as "Bank.pay (call 3 of session 17)"."""
    texts = []
    for calls in groups:
        text = f"{calls.machine}.{calls.method}"
        if calls.session:
            text += f" (call {listed(calls.sequences)} of session {calls.session})"
        texts.append(text)
    return listed(texts)


def objects_of_calls(groups: Iterable[Calls]) -> Iterator[ObjectId]:
    """Yield the session of each group of calls or, if it has none, its state machine."""
    for calls in groups:
        yield ObjectId.session(calls.session) if calls.session else ObjectId.machine(calls.machine)


def _read_request(log: DecisionLog, method: str, payload: bytes) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the text and the objects of a call."""
    if method in _REQUEST_TYPES:
        request = _REQUEST_TYPES[method].FromString(payload)
        return f"{method} {log.run.reader.describe(request)}", log.run.reader.objects(request)
    if method == "lease/renew-batch":
        leases = tuple(map(ObjectId.lease, msgspec.msgpack.decode(payload)))
        return f"{method} {listed(leases)}", leases
    if method == "machine_calls":
        groups = [calls for request, _seconds in decode_requests(payload) for calls in request.groups]
        return _describe_calls(groups), tuple(objects_of_calls(groups))
    if method.startswith("member/"):
        return method, (ObjectId.component(Component.MEMBERSHIP, log.host),)
    return method, ()


def _describe_outcome(log: DecisionLog, method: str, outcome: Outcome) -> str:
    """Return the error of a forwarded call or its decoded response; "ok" for an unknown ``method``."""
    if outcome.error:
        return f"error: {outcome.error}"
    if method in _RESPONSE_TYPES:
        return log.run.reader.describe(_RESPONSE_TYPES[method].FromString(outcome.value))
    if method == "lease/renew-batch":
        ttls = msgspec.msgpack.decode(outcome.value)
        return listed("renew it singly" if ttl is None else f"TTL {ttl}" for ttl in ttls)
    if method == "machine_calls":
        errors = (error for _response, error in decode_outcomes(outcome.value).outcomes)
        return listed("ok" if error is None else f"error: {error.message}" for error in errors)
    return "ok"


@_PEERS.describes(PeerCalls, "forward")
def _sender(
    log: DecisionLog, calls: PeerCalls, leader_id: int, method: str, payload: bytes, timeout: float
) -> Description:
    """Record a call to the leader as a request. It counts as failed until a response arrives."""
    text, objects = _read_request(log, method, payload)
    event = RequestEvent(
        at=log.run.now(),
        began=log.run.now(),
        member_api="peer",
        host=log.host,
        server=log.member(leader_id),
        call=f"forwards {text}",
        outcome="no response",
        has_failed=True,
        pattern=method,
        objects=(*objects, ObjectId.component(Component.PEERS, log.host)),
    )
    log.run.events.append(event)
    outcome = yield
    event.end = log.run.now()
    event.outcome = _describe_outcome(log, method, outcome)
    event.has_failed = bool(outcome.error)
    event.pattern = f"{method} {outcome.error}".rstrip()
