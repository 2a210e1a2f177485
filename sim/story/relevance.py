"""How closely each event concerns the subjects of a story.

A relevance lies between 0 and 1. It is 1 for an event that touches a subject, and lower for one that touches
a related object, such as the lease of a key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from ..objects import Component, ObjectId, ObjectKind
from ..timeline import (
    CallEvent,
    EntryEvent,
    EntryStage,
    Importance,
    RpcEvent,
    StepEvent,
    TimelineEvent,
    ViolationEvent,
)

__all__ = ["DIRECT", "Relevance", "slow_entries", "subjects_of"]

#: The lowest relevance of an event that touches a subject.
DIRECT: Final = 0.8
_RELATED: Final = 0.6
_CLIENT: Final = 0.5  # for the other calls of the client whose check has failed
_REMOTE: Final = 0.45
#: For an event that shares only its component with the story, and is about another key, lease or watch.
_OTHER_OBJECT: Final = 0.5
_FURTHER_SUBJECT: Final = DIRECT  # a violation names its most specific object first
_OTHER_CLIENT: Final = 0.8  # the factor for its calls, if the check of one client has failed
_SAME_STEP: Final = 0.75
_IN_RANGE: Final = 0.65  # the factor for a key within a range, as opposed to the same key
#: An entry that takes longer from its leader's log to the state machine has met a fault.
_SLOW_ENTRY_SECONDS: Final = 0.1
_SAME_STEP_SECONDS: Final = 0.0001
_LAST_REQUESTS: Final = 2
_LAST_STEP_OBJECTS: Final = 3
#: An event with more objects, such as the response to a large range, does not make them related.
_RELATING_OBJECTS_MAX: Final = 12
#: Every request has some of these, so they are subjects only if a violation names them.
_INCIDENTAL_KINDS: Final = (ObjectKind.CLIENT, ObjectKind.TOKEN, ObjectKind.REVISION, ObjectKind.COMPONENT)
_GENERAL_KINDS: Final = (ObjectKind.CLIENT, ObjectKind.COMPONENT)
#: A component handles many objects of these kinds, independently of each other.
_OWN_KINDS: Final = (ObjectKind.KEY, ObjectKind.LEASE, ObjectKind.WATCH, ObjectKind.TOKEN, ObjectKind.SESSION)
#: The kinds of object that are related to a subject if an event touches both.
_RELATED_KINDS: Final = {
    ObjectKind.KEY: (ObjectKind.LEASE,),
    ObjectKind.LEASE: (ObjectKind.KEY,),
    ObjectKind.TOKEN: (ObjectKind.USER,),
    ObjectKind.USER: (ObjectKind.ROLE, ObjectKind.TOKEN),
    ObjectKind.ROW: (ObjectKind.MACHINE,),
    ObjectKind.SESSION: (ObjectKind.MACHINE,),
    ObjectKind.REVISION: (ObjectKind.ENTRY,),
}
#: The components that can change what a client sees of an object, without an event that touches it.
_COMPONENTS_OF_KINDS: Final = {
    ObjectKind.KEY: (Component.COMPACTION,),
    ObjectKind.REVISION: (Component.COMPACTION,),
    ObjectKind.WATCH: (Component.COMPACTION, Component.WATCHES),
    ObjectKind.LEASE: (Component.LEASES,),
    ObjectKind.TOKEN: (Component.AUTH,),
    ObjectKind.USER: (Component.AUTH,),
    ObjectKind.ROLE: (Component.AUTH,),
    ObjectKind.MACHINE: (Component.MACHINES,),
}
#: The components that give another one its work.
_NEIGHBORS: Final = {
    Component.STORAGE: (Component.REPLICATION, Component.SNAPSHOTS, Component.ALARMS),
    Component.REPLICATION: (Component.ELECTION, Component.SNAPSHOTS, Component.STORAGE),
    Component.READS: (Component.ELECTION,),
    Component.PROPOSALS: (Component.REPLICATION,),
    Component.MEMBERSHIP: (Component.ELECTION,),
    Component.SERVER: (Component.READS, Component.WATCHES),
}
_READS: Final = ObjectId.component(Component.READS)
_SNAPSHOTS: Final = ObjectId.component(Component.SNAPSHOTS)


def subjects_of(violation: ViolationEvent, events: Sequence[TimelineEvent]) -> tuple[ObjectId, ...]:
    """Return the objects of a violation and of earlier ones, or else those of the calls that it names.

    If that is only a client, add the objects of its last requests, whose responses its check has just read.
    If there are none at all, take those that the violation's member has touched in its last step.
    """
    subjects = list(violation.objects)
    if all(subject.kind in _INCIDENTAL_KINDS for subject in subjects):
        subjects += _specific_objects(event for event in events if event.is_suspect)
    subjects += (item for event in events if isinstance(event, ViolationEvent) for item in event.objects)
    clients = [subject for subject in subjects if subject.kind == ObjectKind.CLIENT]
    if len(clients) == len(subjects):
        subjects += _specific_objects(_last_requests(clients, events))
    if not subjects:
        for event in _last_step(violation, events)[-1:]:
            subjects += event.objects[:_LAST_STEP_OBJECTS]
    return tuple(dict.fromkeys(subjects))


def _specific_objects(events: Iterable[TimelineEvent]) -> Iterator[ObjectId]:
    for event in events:
        own = [item for item in event.objects if item.kind not in _INCIDENTAL_KINDS]
        yield from own if len(own) <= _RELATING_OBJECTS_MAX else own[:1]


def _last_requests(clients: Sequence[ObjectId], events: Sequence[TimelineEvent]) -> list[RpcEvent]:
    """Return the last requests of these clients, by the time of their responses."""
    requests = [
        event
        for event in events
        if isinstance(event, RpcEvent) and any(client in event.objects for client in clients)
    ]
    requests.sort(key=lambda request: request.end or request.at)
    return requests[-_LAST_REQUESTS:]


def _last_step(violation: ViolationEvent, events: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    """Return what the violation's member has done at the time of the violation."""
    return [
        event
        for event in events
        if event.kind == "member"
        and violation.host in ("", event.host)
        and abs(violation.at - event.at) <= _SAME_STEP_SECONDS
    ]


def slow_entries(events: Sequence[TimelineEvent]) -> set[tuple[int, int]]:
    """Return the index and term of each entry that its leader has applied late or never."""
    pending: dict[tuple[str, int, int], float] = {}
    for event in events:
        if isinstance(event, EntryEvent):
            key = (event.host, event.index, event.term)
            # Only a leader has this stage. Its entry stays pending unless that host applies it in time.
            if event.stage == EntryStage.APPENDED:
                pending[key] = event.at
            elif event.stage == EntryStage.APPLIED and event.at - pending.get(key, 0) <= _SLOW_ENTRY_SECONDS:
                pending.pop(key, None)
    return {(index, term) for _, index, term in pending}


class Relevance:
    """The relevance of the events of one run to some subjects.

    Args:
        violation: The violation that the story leads to, or None for the story of any other object.
    """

    def __init__(
        self, subjects: Sequence[ObjectId], events: Sequence[TimelineEvent], violation: ViolationEvent | None
    ) -> None:
        """Weigh the subjects, the objects related to them, and the events close to ``violation`` in time."""
        has_non_client_subject = any(subject.kind != ObjectKind.CLIENT for subject in subjects)
        #: Whether the story is about more than whole components and clients.
        self._is_specific = any(subject.kind not in _GENERAL_KINDS for subject in subjects)
        self._clients = {subject for subject in subjects if subject.kind == ObjectKind.CLIENT}
        self._weights: dict[ObjectId, float] = {}
        for position, subject in enumerate(subjects):
            if subject.kind == ObjectKind.CLIENT and has_non_client_subject:
                self._weights[subject] = _CLIENT
            else:
                self._weights[subject] = 1.0 if position == 0 else _FURTHER_SUBJECT
        self._cache: dict[ObjectId, float] = {}
        direct = [event for event in events if self._of_objects(event) >= DIRECT]
        suspects = [event for event in events if event.is_suspect and violation is not None]
        objects_of_suspects = [(item, _RELATED) for item in _specific_objects(suspects) if not item.end]
        for related, weight in (*self._related_objects(subjects, direct), *objects_of_suspects):
            self._weights[related] = max(weight, self._weights.get(related, 0))
        # The cached values are from before the related objects had weights.
        self._cache.clear()
        #: The events that are relevant because of their time, by ``id``.
        self._by_time: dict[int, float] = {}
        if violation is not None:
            self._by_time = dict(self._events_during_calls(subjects, events, violation))
            for other in (violation, *(event for event in events if isinstance(event, ViolationEvent))):
                self._by_time |= {id(event): _SAME_STEP for event in _last_step(other, events)}

    def __call__(self, event: TimelineEvent) -> float:
        """Return the relevance of one of the run's events."""
        return max(self._of_objects(event), self._by_time.get(id(event), 0))

    def is_by_component(self, event: TimelineEvent) -> bool:
        """Return whether an event concerns the story only through its component."""
        specific = (item for item in event.objects if item.kind != ObjectKind.COMPONENT)
        return id(event) not in self._by_time and not any(map(self._of_object, specific))

    def _of_objects(self, event: TimelineEvent) -> float:
        """Return the highest weight among an event's objects, lowered if it is about other ones.

        A component counts less if the event is about an unrelated key, lease or watch, and the whole event
        counts less if it belongs to another client than the story does.
        """
        specific = [self._of_object(item) for item in event.objects if item.kind != ObjectKind.COMPONENT]
        general = [self._of_object(item) for item in event.objects if item.kind == ObjectKind.COMPONENT]
        is_about_others = self._is_specific and any(item.kind in _OWN_KINDS for item in event.objects)
        factor = _OTHER_OBJECT if is_about_others else 1
        relevance = max([0.0, *specific, *(factor * weight for weight in general)])
        clients = [item for item in event.objects if item.kind == ObjectKind.CLIENT]
        is_of_other_client = bool(self._clients and clients) and self._clients.isdisjoint(clients)
        return relevance * _OTHER_CLIENT if is_of_other_client else relevance

    def _of_object(self, item: ObjectId) -> float:
        if item not in self._cache:
            weights = (
                weight * (_IN_RANGE if item.end and item.end != subject.end else 1)
                for subject, weight in self._weights.items()
                if subject.overlaps(item)
            )
            self._cache[item] = max(weights, default=0.0)
        return self._cache[item]

    def _related_objects(
        self, subjects: Sequence[ObjectId], direct: Sequence[TimelineEvent]
    ) -> Iterator[tuple[ObjectId, float]]:
        """Yield the objects that the subjects and their ``direct`` events lead to, each with its weight."""
        for subject in subjects:
            for component in _COMPONENTS_OF_KINDS.get(subject.kind, ()):
                yield ObjectId.component(component), _RELATED
            if subject.kind == ObjectKind.COMPONENT:
                for neighbor in _NEIGHBORS.get(Component(subject.name), ()):
                    yield ObjectId.component(neighbor, subject.host), _RELATED
            if subject.kind == ObjectKind.WATCH:
                yield ObjectId.key(subject.name, subject.end), _RELATED
        kinds = {kind for subject in subjects for kind in _RELATED_KINDS.get(subject.kind, ())}
        slow = slow_entries(direct)
        for event in direct:
            if len(event.objects) > _RELATING_OBJECTS_MAX:
                continue
            yield from ((item, _RELATED) for item in event.objects if item.kind in kinds)
            if isinstance(event, RpcEvent):  # an error points to a component, such as compaction
                components = (item for item in event.objects if item.kind == ObjectKind.COMPONENT)
                yield from ((item, _RELATED) for item in components if not _READS.overlaps(item))
            elif isinstance(event, StepEvent) and any(map(_SNAPSHOTS.overlaps, event.objects)):
                if event.importance != Importance.ROUTINE:  # its sender has chosen the content
                    yield _SNAPSHOTS, _RELATED
            elif isinstance(event, EntryEvent):
                is_removed = event.stage in (EntryStage.DELETED, EntryStage.LOST)
                if is_removed or (event.index, event.term) in slow:
                    yield ObjectId.entry(event.index), DIRECT if is_removed else _RELATED

    def _events_during_calls(
        self, subjects: Sequence[ObjectId], events: Sequence[TimelineEvent], violation: ViolationEvent
    ) -> Iterator[tuple[int, float]]:
        """Yield the ``id`` and the relevance of each event during the calls that show the violation.

        Only these events count: the members' work on reads if the call is a read, the call's own requests,
        and all else on the member that serves it.
        """
        suspects = [event for event in events if event.is_suspect and isinstance(event, CallEvent | RpcEvent)]
        suspects.sort(key=lambda call: call.end or violation.at)
        clients = [subject for subject in subjects if subject.kind == ObjectKind.CLIENT]
        calls = suspects[-_LAST_REQUESTS:] or _last_requests(clients, events)
        for event in events:
            for call in calls:
                if event is call or not call.at <= event.at <= (call.end or violation.at):
                    continue
                is_read = any(map(_READS.overlaps, call.objects))
                if is_read and event.kind == "member" and any(map(_READS.overlaps, event.objects)):
                    yield id(event), _SAME_STEP if event.host == call.server else _RELATED
                elif event.host == call.host and call.objects and call.objects[0] in event.objects:
                    yield id(event), _SAME_STEP  # a request that the call consists of, or its retry
                elif event.host == call.server:
                    yield id(event), _RELATED if isinstance(event, RpcEvent) else _REMOTE
