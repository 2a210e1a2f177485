"""Join the calls in a run's history with what the members have done, into one stream of events."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from tercet.sim.objects import ObjectId, ObjectKind
from tercet.sim.timeline import (
    CallEvent,
    ElectionEvent,
    RestartEvent,
    RpcEvent,
    SnapshotEvent,
    TimelineEvent,
)

__all__ = ["join_events"]

#: A history's clock runs a few nanoseconds ahead, because it gives every record a time of its own.
_SKEW_SECONDS: Final = 1e-6
#: A call that ends later than this after its response has done more than wait for it.
_RETURN_SECONDS: Final = 0.0001
_CONNECT_SECONDS: Final = 0.005  # a call may have to connect before it sends its request


def join_events(
    timeline: Sequence[TimelineEvent], calls: Sequence[TimelineEvent], recorded: Sequence[TimelineEvent]
) -> list[TimelineEvent]:
    """Return all events in time order. A call that consists of one request takes one event.

    Args:
        timeline: The faults, and the events of members that every run has.
        calls: Those of the history. Each has its client among its objects.
        recorded: Those of ``ClusterRecorder``; empty for real members, whose logs are in ``timeline``.
    """
    if recorded:  # its steps show the same, with their causes
        timeline = [
            event for event in timeline if not isinstance(event, ElectionEvent | RestartEvent | SnapshotEvent)
        ]
    requests_by_client: dict[ObjectId, list[RpcEvent]] = {}  # the client is an event's first object
    for event in recorded:
        if isinstance(event, RpcEvent) and not event.is_pushed:
            requests_by_client.setdefault(event.objects[0], []).append(event)
    replaced: set[int] = set()  # the ``id`` of each request whose call is shown instead
    kept_calls: list[TimelineEvent] = []
    for call in calls:
        if not isinstance(call, CallEvent):
            # This is a note. Unless it is a suspect, one about a watch would repeat a recorded event.
            if call.is_suspect or not recorded or not _is_about_watch(call):
                kept_calls.append(call)
            continue
        during = list(_requests_during(call, requests_by_client.get(call.objects[0], [])))
        # The other tasks of a workload may send requests meanwhile, even equal ones to several members.
        spanning = [request for request in during if _spans(call, request)]
        if spanning and not call.is_suspect:  # the request's own event shows the call
            continue
        if len(spanning) == 1:  # the checker has checked what the client returned, so the story shows that
            replaced.add(id(spanning[0]))
            call = replace(call, server=spanning[0].server)
        objects = (item for request in spanning or during[:1] for item in request.objects)
        kept_calls.append(replace(call, objects=tuple(dict.fromkeys((*call.objects, *objects)))))
    events = [*timeline, *kept_calls, *(event for event in recorded if id(event) not in replaced)]
    return sorted(events, key=_position)


def _position(event: TimelineEvent) -> float:
    """Return the key that puts a call before its own requests."""
    return event.at - _SKEW_SECONDS if isinstance(event, CallEvent) else event.at


def _is_about_watch(event: TimelineEvent) -> bool:
    return any(item.kind == ObjectKind.WATCH for item in event.objects)


def _requests_during(call: CallEvent, requests: Sequence[RpcEvent]) -> Iterator[RpcEvent]:
    """Yield the requests that the client has sent during a call, except those for other keys or members."""
    keys = [item for item in call.objects if item.kind == ObjectKind.KEY]
    # The history does not record when the client gave up on a call without a response.
    end = call.at + _CONNECT_SECONDS if call.end is None else call.end - _SKEW_SECONDS
    first = bisect_left(requests, call.at - _SKEW_SECONDS, key=lambda request: request.at)
    last = bisect_left(requests, end, key=lambda request: request.at)
    for request in requests[first:last]:
        other_keys = [item for item in request.objects if item.kind == ObjectKind.KEY]
        has_same_key = any(key.overlaps(other) for key in keys for other in other_keys)
        if call.server in ("", request.server) and (has_same_key or not keys or not other_keys):
            yield request


def _spans(call: CallEvent, request: RpcEvent) -> bool:
    """Return whether a request has begun and ended with a call."""
    if request.at - call.at > _CONNECT_SECONDS:
        return False
    if call.end is None or request.end is None:
        # A call with an unknown outcome has no end. It matches a request that has failed or never ended.
        return call.end is None and (request.has_failed or request.end is None)
    return abs(call.end - request.end) <= _RETURN_SECONDS
