"""Choose the messages and changes of state that have led to the failure of a test.

The whole causal past of a failure would include every heartbeat. So a story has only what followed from the
calls that the check has named. Without such calls, it has the events that mention a value in the error, or
else the causes of the last changes and reads. Every story also has the messages that faults have disturbed,
and the states with which programs have restarted.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from typing import Final, TypeAlias

from ..recording.timeline import CallEvent, FaultEvent, MessageEvent, StateEvent, TimelineEvent

_Step: TypeAlias = MessageEvent | StateEvent

_CHAIN_MAX: Final = 6  # messages, from one event backward to its causes, or forward after the end of a call
_LAST_MESSAGES: Final = 3
_LAST_CHANGES: Final = 2  # of each host
_LAST_RESTARTS: Final = 2  # of each host
_DELAYS_MAX: Final = 4  # messages on each link, for each fault
_MENTIONS_MAX: Final = 60  # a value in more events identifies nothing
_WORD: Final = re.compile(r"[\w-]+")
#: A word in quotes, or one of at least two characters with a digit.
_VALUE: Final = re.compile(r"[\w-]*\d[\w-]+|[\w-]+\d|(?<=')[\w-]+(?=')")


def protocol_distances(events: Sequence[TimelineEvent], headline: str) -> dict[int, int]:
    """Return by ``id`` the distance, from 0 to 2, of each message and change that is worth a line."""
    run = _Run(events)
    suspects = [event for event in events if isinstance(event, CallEvent) and event.is_suspect]
    ranked: list[tuple[int, _Step]] = [*run.disturbed_messages(), *run.restarts()]
    if suspects:
        ranked += (pair for call in suspects for pair in run.effects_of(call))
        until = max(inf if call.end is None else call.end for call in suspects)
        # The first state of a process explains no call.
        changes = [change for change in run.changes if change.at <= until and not change.is_first]
        ranked += ((1, change) for latest in _latest_changes(changes) for change in latest)
    elif mentions := run.mentions_of(headline):
        ranked += ((0, event) for event in (*mentions, *run.changes[-1:]))
    else:
        ranked += run.causes_of_the_end()
    return {id(event): distance for distance, event in sorted(ranked, key=lambda pair: -pair[0])}


class _Run:
    """The messages and changes of one run, in the order of time."""

    def __init__(self, events: Sequence[TimelineEvent]) -> None:
        self._events = events
        self._messages = {event.number: event for event in events if isinstance(event, MessageEvent)}
        self.changes = [event for event in events if isinstance(event, StateEvent) and event.changes]
        self._steps: list[_Step] = [*self._messages.values(), *self.changes]
        self._effects: dict[int, list[_Step]] = defaultdict(list)
        for step in self._steps:
            self._effects[step.cause].append(step)

    def effects_of(self, call: CallEvent) -> Iterator[tuple[int, _Step]]:
        """Yield what a call has sent, and what has followed from that, each with its distance."""
        end = inf if call.end is None else call.end
        of_host = (message for message in self._messages.values() if message.host == call.host)
        sent = [message for message in of_host if call.at <= message.at < end]
        # Other tasks of the host may send heartbeats meanwhile. But a client may also leave all sends to one.
        own = [message for message in sent if message.is_for_suspect] or sent
        pending: list[tuple[_Step, int]] = [(message, 0) for message in own]
        while pending:
            step, hops_after_end = pending.pop()
            yield (1 if hops_after_end else 0), step
            if isinstance(step, StateEvent) or hops_after_end == _CHAIN_MAX:
                continue
            for effect in self._effects[step.number]:
                # The caller's own sends are in ``own``, or belong to its next call.
                if effect.host != call.host or (isinstance(effect, StateEvent) and effect.at <= end):
                    pending.append((effect, hops_after_end + (effect.at > end)))

    def mentions_of(self, headline: str) -> list[_Step]:
        """Return the events that mention a value in the error, such as a transaction, if they are few."""
        values = set(_VALUE.findall(headline)) - {event.host for event in self._events}
        mentions = [step for step in self._steps if values.intersection(_WORD.findall(step.content))]
        return mentions if len(mentions) <= _MENTIONS_MAX else []

    def causes_of_the_end(self) -> Iterator[tuple[int, _Step]]:
        """Yield the last changes of each host and the last reads, with the messages that have led to them."""
        for latest in _latest_changes(self.changes):
            distance = 0 if latest[0] is self.changes[-1] else 1
            yield distance, latest[0]
            yield from ((distance, message) for message in self._causes_of(latest[0]))
            yield from ((1, change) for change in latest[1:] if not change.is_first)
        read = [message for message in self._messages.values() if message.read_at is not None]
        for last in sorted(read, key=lambda message: message.read_at or 0)[-_LAST_MESSAGES:]:
            yield from ((2 if self.changes else 0, step) for step in (last, *self._causes_of(last)))

    def _causes_of(self, step: _Step) -> Iterator[MessageEvent]:
        for _ in range(_CHAIN_MAX):
            if step.cause not in self._messages:
                return
            step = self._messages[step.cause]
            yield step

    def disturbed_messages(self) -> Iterator[tuple[int, _Step]]:
        """Yield the messages that faults have hit, and the first disturbed ones of each link and fault."""
        yield from ((1, message) for message in self._messages.values() if message.is_hit)
        disturbed = [message for message in self._messages.values() if message.is_disturbed]
        for fault in (event for event in self._events if isinstance(event, FaultEvent)):
            end = inf if fault.end is None else fault.end
            by_link: dict[tuple[str, str], list[MessageEvent]] = defaultdict(list)
            for message in disturbed:
                is_near = (
                    not fault.targets or message.host in fault.targets or message.target in fault.targets
                )
                if is_near and fault.at <= message.at <= end:
                    by_link[message.host, message.target].append(message)
            for messages in by_link.values():
                yield 1, messages[0]
                yield from ((2, message) for message in messages[1:_DELAYS_MAX] if message.is_delayed)

    def restarts(self) -> Iterator[tuple[int, _Step]]:
        """Yield the first state after the last crashes of each host, and the change that follows it.

        A program may expose its state before it reads that from its disk.
        """
        by_host: dict[str, list[StateEvent]] = defaultdict(list)
        for change in self.changes:
            by_host[change.host].append(change)
        for changes in by_host.values():
            positions = [position for position, change in enumerate(changes) if change.is_restart]
            for position in positions[-_LAST_RESTARTS:]:
                yield 0, changes[position]
                yield from ((1, change) for change in changes[position + 1 : position + 2])


def _latest_changes(changes: Sequence[StateEvent]) -> Iterable[list[StateEvent]]:
    """Return for each host the latest changes that are the last one of some path, the very last one first."""
    by_host: dict[str, list[StateEvent]] = defaultdict(list)
    seen: set[tuple[str, str]] = set()
    for change in reversed(changes):
        paths = {(change.host, part.path) for part in change.changes}
        if not paths <= seen:
            seen |= paths
            by_host[change.host].append(change)
    return [list(islice(latest, _LAST_CHANGES)) for latest in by_host.values()]
