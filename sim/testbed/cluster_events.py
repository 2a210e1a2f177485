"""Merge what the members of a simulated test have done into the timeline of its programs."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from ..common.objects import ObjectKind
from ..recording.timeline import CallEvent, CommandEvent, FaultEvent, RequestEvent, TimelineEvent
from ..story.recorder import ClusterRecorder
from .call_log import CallLog
from .program_objects import values_in

#: These go on in the background, so they belong to no call that merely overlaps them.
_BACKGROUND_PATTERNS: Final = ("LeaseKeepAlive",)


def merge_cluster_events(log: CallLog, recorder: ClusterRecorder) -> list[TimelineEvent]:
    """Return the events of ``log`` together with those of ``recorder``, in time order.

    A call of Tercet's client has a line already. It gets the objects of its requests, which are left out
    unless they have failed. An uneventful call of a state machine shares the line of its command.
    """
    events = log.merged(recorder.client_hosts())
    faults = [event for event in events if isinstance(event, FaultEvent)]
    # The events from before the start of the test have a negative time.
    recorded = [event for event in recorder.events(faults) if event.at >= 0]
    requests = [event for event in recorded if isinstance(event, RequestEvent) and not event.is_pushed]
    foreground_requests = [
        item for item in requests if item.member_api == "grpc" and item.pattern not in _BACKGROUND_PATTERNS
    ]
    duplicate_ids: set[int] = set()
    for position, event in enumerate(events):
        if isinstance(event, CallEvent):
            call_requests = _requests_during(event, foreground_requests)
            events[position] = _with_objects(event, call_requests)
            for request in call_requests:
                # The only request of a call adds nothing to the call's own error.
                if not request.has_failed or len(call_requests) == 1:
                    duplicate_ids.add(id(request))
    for event in recorded:
        if isinstance(event, CommandEvent):
            event.objects += values_in(f"{event.arguments} {event.outcome}")
    absorbed_ids: set[int] = set()
    for call, command in _calls_with_own_command(events, recorded):
        command.client = call.host
        command.line = call.line
        command.objects += tuple(item for item in call.objects if item.kind == ObjectKind.TASK)
        # The caller's texts have the options and the user's classes, which the leader does not see.
        command.client_call = call.call
        if command.outcome:
            command.outcome = call.outcome.removeprefix("-> ")
        absorbed_ids.add(id(call))
    events = [event for event in events if id(event) not in absorbed_ids]
    cluster_events = (event for event in recorded if id(event) not in duplicate_ids)
    return list(heapq.merge(events, cluster_events, key=lambda event: event.at))


def _calls_with_own_command(
    events: Sequence[TimelineEvent], recorded: Sequence[TimelineEvent]
) -> list[tuple[CallEvent, CommandEvent]]:
    """Return each uneventful call of a state machine with its command, if they must belong together."""
    candidates = _commands_during_calls(events, recorded)
    caller_counts = Counter(id(command) for _, commands in candidates for command in commands)
    pairs = []
    for call, commands in candidates:
        is_unambiguous = len(commands) == 1 and caller_counts[id(commands[0])] == 1
        if call.is_uneventful and is_unambiguous:
            pairs.append((call, commands[0]))
    return pairs


def _commands_during_calls(
    events: Sequence[TimelineEvent], recorded: Sequence[TimelineEvent]
) -> list[tuple[CallEvent, list[CommandEvent]]]:
    """Pair each call with the commands of the same text that were executed while it lasted."""
    commands_by_text: dict[str, list[CommandEvent]] = defaultdict(list)
    for event in recorded:
        if isinstance(event, CommandEvent) and not event.timer:
            commands_by_text[event.call].append(event)
    candidates = []
    for event in events:
        if isinstance(event, CallEvent) and (event.command or event.call) in commands_by_text:
            equal_commands = commands_by_text[event.command or event.call]
            end = inf if event.end is None else event.end
            first = bisect_left(equal_commands, event.at, key=lambda command: command.at)
            last = bisect_right(equal_commands, end, key=lambda command: command.at)
            candidates.append((event, equal_commands[first:last]))
    return candidates


def _requests_during(call: CallEvent, requests: Sequence[RequestEvent]) -> list[RequestEvent]:
    """Return the requests that a call's host has sent while the call lasted."""
    first = bisect_left(requests, call.at, key=lambda request: request.at)
    # The next call of the same task sends its request at the time when this one ends, or later.
    last = bisect_right(requests, inf if call.end is None else call.end, key=lambda request: request.at)
    return [item for item in requests[first:last] if item.host == call.host and item.at != call.end]


def _with_objects(call: CallEvent, call_requests: Sequence[RequestEvent]) -> CallEvent:
    """Return a copy of a call that also has the objects of its requests and of its arguments.

    The original must not change, because the plain timeline must equal that of a run without a recorder.
    """
    objects = [
        item for request in call_requests for item in request.objects if item.kind != ObjectKind.CLIENT
    ]
    objects += values_in(call.call) + call.objects
    return replace(call, objects=tuple(dict.fromkeys(objects)))
