"""Find the events of a simulated test that only implement what another line reports in the user's terms."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from tercet.net.client.rpc.member_check import MEMBER_CHECK_KEY

from ..common.objects import ObjectId, ObjectKind
from ..protocols.grpc import INTERNAL_PREFIXES
from ..recording.timeline import (
    CallEvent,
    EntryEvent,
    RemoteCallEvent,
    RequestEvent,
    TaskLogEvent,
    TimelineEvent,
)

_NAMED_KINDS: Final = (ObjectKind.KEY, ObjectKind.WATCH, ObjectKind.MACHINE)
_STORED_KINDS: Final = (*_NAMED_KINDS, ObjectKind.LEASE)
#: Tercet's client sends these by itself. If a program requests a status, that call has a line.
_OWN_REQUESTS: Final = ("Incarnation", "Status", "TableKeys")
#: The lines of the leader and of the attempts report what these requests of a worker achieve.
_WORKER_CALL: Final = re.compile(r"(Call|OpenSession) [\w-]+\.\w+\.(join|fetch|report)\(")


def has_only_internal_keys(event: TimelineEvent, lock_prefixes: Sequence[str] = ()) -> bool:
    """Return whether an event has keys of ``spread``, ``serve`` or these locks, and no other data."""
    prefixes = (*map(bytes.decode, INTERNAL_PREFIXES), *lock_prefixes)
    names = [item.name for item in event.objects if item.kind in _NAMED_KINDS]
    return bool(names) and all(name.startswith(prefixes) for name in names)


def internal_objects(events: Sequence[TimelineEvent]) -> set[ObjectId]:
    """Return the keys, watches and leases that implement ``spread``, ``serve`` and locks."""
    locks = {event.lock_use.lock for event in events if isinstance(event, CallEvent) and event.lock_use}
    prefixes = [f"{lock.name}/" for lock in locks]
    objects = (item for event in events if has_only_internal_keys(event, prefixes) for item in event.objects)
    return {item for item in objects if item.kind in _STORED_KINDS}


def without_bookkeeping(events: Sequence[TimelineEvent], internal: set[ObjectId]) -> list[TimelineEvent]:
    """Leave out the events about ``internal`` objects, steps of uneventful calls, and moves of buckets."""
    uneventful_calls = [event for event in events if isinstance(event, CallEvent) and event.is_uneventful]
    uneventful_numbers = {call.remote_number for call in uneventful_calls}
    reported = {call.revision for call in uneventful_calls if call.revision}
    tasks = {item for event in events if isinstance(event, TaskLogEvent) for item in event.objects}

    def is_bookkeeping(event: TimelineEvent) -> bool:
        """Return whether the line of a call or of a task replaces the event."""
        match event:
            case TaskLogEvent(task=task) if task.kind == "move":  # a bucket has no task: only its rows do
                return ObjectId.task(task.block, task.key) not in tasks
            case RemoteCallEvent():
                return event.number in uneventful_numbers
            case EntryEvent(command="lease expire"):  # no other line reports when a lock was lost
                return has_only_internal_keys(event)
            case EntryEvent() if event.revision in reported:
                return True
            case RequestEvent(member_api="grpc", has_failed=False) if event.call.startswith(_OWN_REQUESTS):
                return True
            case RequestEvent(member_api="grpc", has_failed=False) if _WORKER_CALL.match(event.call):
                return True
            case RequestEvent(member_api="grpc") if event.call.startswith("Attempts"):
                return True  # also without a response: a worker always cancels its last poll
            case RequestEvent() if ObjectId.key(MEMBER_CHECK_KEY) in event.objects:
                return True  # the client's later calls show to which member it has moved
            case EntryEvent() | RequestEvent():
                objects = {item for item in event.objects if item.kind in _STORED_KINDS}
                return bool(objects) and objects <= internal
        return False

    return [event for event in events if not is_bookkeeping(event)]
