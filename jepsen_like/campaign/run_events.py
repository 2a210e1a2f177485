"""Join the calls in a run's history with what the members have done, into one stream of events."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from tercet.sim.common.objects import ObjectId, ObjectKind
from tercet.sim.faults.catalog import KINDS
from tercet.sim.recording.timeline import (
    CallEvent,
    CrashEvent,
    ElectionEvent,
    FaultEvent,
    HealEvent,
    RequestEvent,
    RestartEvent,
    SnapshotEvent,
    TimelineEvent,
)

#: A history's clock runs a few nanoseconds ahead, because it gives every record a time of its own.
_SKEW_SECONDS: Final = 1e-6
#: A call that ends later than this after its response has done more than wait for it.
_RETURN_SECONDS: Final = 0.0001
_CONNECT_SECONDS: Final = 0.005  # a call may have to connect before it sends its request


def join_events(
    timeline: Sequence[TimelineEvent], calls: Sequence[TimelineEvent], recorded: Sequence[TimelineEvent]
) -> list[TimelineEvent]:
    """Return all events in time order. A call and its only request become a single event.

    Args:
        timeline: The faults, and the events of members that every run has.
        calls: Those of the history. Each has its client among its objects.
        recorded: Those of ``ClusterRecorder``; empty for real members, whose logs are in ``timeline``.
    """
    timeline = _with_outages_ended_by_restarts(timeline)
    if recorded:  # the recorded steps show these events too, and also their causes
        timeline = [
            event for event in timeline if not isinstance(event, ElectionEvent | RestartEvent | SnapshotEvent)
        ]
    requests_by_client = _requests_by_client(recorded)
    replaced_request_ids: set[int] = set()  # the ``id`` of each request whose call is shown instead
    kept_calls: list[TimelineEvent] = []
    for call in calls:
        if not isinstance(call, CallEvent):
            # This is a note. The recorded events already have the responses of watches.
            is_redundant = bool(recorded) and _is_about_watch(call)
            if call.is_suspect or not is_redundant:
                kept_calls.append(call)
            continue
        during = list(_requests_during(call, requests_by_client.get(call.objects[0], [])))
        # The other tasks of a workload may send requests meanwhile, even equal ones to several members.
        spanning = [request for request in during if _spans(call, request)]
        if spanning and not call.is_suspect:  # the request's own event shows the call
            continue
        # For a call that the checker has named, show what the client returned instead of the request.
        if len(spanning) == 1:
            replaced_request_ids.add(id(spanning[0]))
            call = replace(call, server=spanning[0].server)
        kept_calls.append(_with_objects_of(call, spanning or during[:1]))
    kept_recorded = [event for event in recorded if id(event) not in replaced_request_ids]
    return sorted([*timeline, *kept_calls, *kept_recorded], key=_time_order)


def _with_outages_ended_by_restarts(timeline: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    """End each fault that stops hosts when they have started again, and omit its later heal.

    A runbook, for example, kills a member and starts it with other flags, but never heals the kill.
    """
    crashes = [event for event in timeline if isinstance(event, CrashEvent)]
    late_heals = set()
    events: list[TimelineEvent] = []
    for event in timeline:
        if isinstance(event, FaultEvent) and event.fault in KINDS and KINDS[event.fault].family == "crash":
            restart = _last_restart(event, crashes)
            if restart < (inf if event.end is None else event.end):
                late_heals.add((event.fault, event.targets, event.end))
                events.append(replace(event, end=restart))
                continue
        if not isinstance(event, HealEvent) or (event.fault, event.targets, event.at) not in late_heals:
            events.append(event)
    return events


def _last_restart(fault: FaultEvent, crashes: Sequence[CrashEvent]) -> float:
    """Return when all hosts that a fault has stopped have started again, or infinity."""
    down_until: dict[str, float] = {}
    for crash in crashes:
        is_target = not fault.targets or crash.host in fault.targets
        # A crash also ends with the next one, as when a killed host loses power.
        if is_target and crash.at in (fault.at, down_until.get(crash.host)):
            down_until[crash.host] = inf if crash.end is None else crash.end
    return max(down_until.values(), default=inf)


def _requests_by_client(recorded: Sequence[TimelineEvent]) -> dict[ObjectId, list[RequestEvent]]:
    """Group the requests that clients have sent by their client, which is an event's first object."""
    requests: dict[ObjectId, list[RequestEvent]] = {}
    for event in recorded:
        if isinstance(event, RequestEvent) and not event.is_pushed:
            requests.setdefault(event.objects[0], []).append(event)
    return requests


def _with_objects_of(call: CallEvent, requests: Sequence[RequestEvent]) -> CallEvent:
    """Return the call with the objects of these requests after its own, without duplicates."""
    objects = list(call.objects)
    for request in requests:
        objects += request.objects
    return replace(call, objects=tuple(dict.fromkeys(objects)))


def _time_order(event: TimelineEvent) -> float:
    """Return the key that puts a call before its own requests."""
    return event.at - _SKEW_SECONDS if isinstance(event, CallEvent) else event.at


def _is_about_watch(event: TimelineEvent) -> bool:
    return any(item.kind == ObjectKind.WATCH for item in event.objects)


def _requests_during(call: CallEvent, requests: Sequence[RequestEvent]) -> Iterator[RequestEvent]:
    """Yield the requests that the client has sent during a call, except those for other keys or members."""
    keys = [item for item in call.objects if item.kind == ObjectKind.KEY]
    # The history does not record when the client gave up on a call without a response.
    end = call.at + _CONNECT_SECONDS if call.end is None else call.end - _SKEW_SECONDS
    first = bisect_left(requests, call.at - _SKEW_SECONDS, key=lambda request: request.at)
    last = bisect_left(requests, end, key=lambda request: request.at)
    for request in requests[first:last]:
        request_keys = [item for item in request.objects if item.kind == ObjectKind.KEY]
        has_same_key = any(key.overlaps(request_key) for key in keys for request_key in request_keys)
        is_for_other_keys = bool(keys and request_keys) and not has_same_key
        is_for_other_member = call.server not in ("", request.server)  # "" if the history does not name it
        if not is_for_other_keys and not is_for_other_member:
            yield request


def _spans(call: CallEvent, request: RequestEvent) -> bool:
    """Return whether a request has begun and ended with a call."""
    if request.at - call.at > _CONNECT_SECONDS:
        return False
    if call.end is None or request.end is None:
        # A call with an unknown outcome has no end. It matches a request that has failed or never ended.
        return call.end is None and (request.has_failed or request.end is None)
    return abs(call.end - request.end) <= _RETURN_SECONDS
