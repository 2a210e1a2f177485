"""Merge what the members of a simulated test have done into the timeline of its programs."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import Any, Final

from msgspec.structs import replace

from tercet.net.client.rpc.batcher import ClientSession

from ..common.objects import ObjectKind
from ..recording.timeline import CallEvent, CommandEvent, FaultEvent, RequestEvent, TimelineEvent
from ..story.recorder import ClusterRecorder
from ..story.wrapping import wrapped
from .call_log import CallLog
from .client_calls import CURRENT_CALL
from .program_objects import values_in

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: These go on in the background, so they belong to no call that merely overlaps them.
_BACKGROUND_PATTERNS: Final = ("LeaseKeepAlive",)


class Callers:
    """Records to which call of a program each session and sequence number belongs."""

    def __init__(self) -> None:
        self._by_sequence: dict[tuple[ClientSession, int], CallEvent] = {}
        #: By ``CommandEvent.call_id``. The ID of a session is random, so it differs between clusters too.
        self.by_id: dict[tuple[int, int], CallEvent] = {}

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Record the calls of all clients while the body runs."""
        with wrapped(ClientSession, "begin", self._begin), wrapped(ClientSession, "identify", self._identify):
            yield

    def _begin(self, original: Callable[..., int], session: ClientSession, *args: Any) -> int:
        sequence = original(session, *args)
        call = CURRENT_CALL.get(None)
        # A background task, such as that of a worker, inherits a call that is not its own.
        if call is not None and call.is_of_machine and call.end is None:
            self._by_sequence[session, sequence] = call
        return sequence

    def _identify(
        self,
        original: Callable[..., None],
        session: ClientSession,
        message: object,
        session_id: int,
        sequences: list[int],
    ) -> None:
        """Stand in for ``ClientSession.identify``. One task may send the calls of several others."""
        original(session, message, session_id, sequences)
        for sequence in sequences:
            call = self._by_sequence.get((session, sequence))
            if call is not None:
                self.by_id[session_id, sequence] = call


def merge_cluster_events(log: CallLog, recorder: ClusterRecorder, callers: Callers) -> list[TimelineEvent]:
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
    commands_by_call = _commands_by_call(recorded, callers)
    pairs: list[tuple[CallEvent, CommandEvent]] = []
    for position, event in enumerate(events):
        if isinstance(event, CallEvent):
            # A call between processes makes no request, however many overlap it.
            call_requests = [] if event.remote_number else _requests_during(event, foreground_requests)
            call = events[position] = _with_objects(event, call_requests)
            commands = commands_by_call[id(event)]
            if call.is_uneventful and len(commands) == 1:  # a new leader may have run it again
                pairs.append((call, commands[0]))
            for request in call_requests:
                # The only request of a call adds nothing to the call's own error.
                if not request.has_failed or len(call_requests) == 1:
                    duplicate_ids.add(id(request))
    for event in recorded:
        if isinstance(event, CommandEvent):
            event.objects += values_in(f"{event.arguments} {event.outcome}")
    absorbed_ids: set[int] = set()
    for call, command in pairs:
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


def _commands_by_call(recorded: Sequence[TimelineEvent], callers: Callers) -> dict[int, list[CommandEvent]]:
    """Return the commands that leaders have run for each call, by the ``id`` of its event."""
    commands: dict[int, list[CommandEvent]] = defaultdict(list)
    for event in recorded:
        if isinstance(event, CommandEvent) and event.call_id is not None:
            call = callers.by_id.get(event.call_id)
            if call is not None:
                commands[id(call)].append(event)
    return commands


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
