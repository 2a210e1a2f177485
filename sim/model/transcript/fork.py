"""Another future: a transcript that goes on from one step of a trace, of any world.

Members are replayed through the core. What a disk or a state machine was still working on is done at once.
The messages under way are those that still arrive in the trace; what is lost there is lost here, too.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Collection
from contextlib import ExitStack

import msgspec

from tercet.core.raft import (
    Applied,
    Effects,
    Message,
    Persisted,
    RaftState,
    Receive,
    step,
)
from tercet.core.trace import Note, Record, Start, Step, Trace

from .commands import Transcript, Without, no_such_rule
from .env import InteractionEnv
from .errors import BadCommand

__all__ = ["TRANSCRIPT_WORLD", "fork"]

#: The ``Header.world`` of traces that a transcript made: they note every message that is lost.
TRANSCRIPT_WORLD = "transcript"

_encode = msgspec.msgpack.Encoder().encode


def fork(
    trace: Trace,
    at: int,
    down: Collection[int] = (),
    without: Without = no_such_rule,
    *,
    watch: bool = True,
) -> Transcript:
    """A transcript that goes on after record ``at`` of ``trace``, counted from 0.

    Args:
        trace: of any world; the shipped core must repeat it.
        at: the last record that happens as it did.
        down: ids of the members that do not run then; a trace says so in words only.
        without: as ``Transcript`` takes it; rules that the trace did without are missing here, too.
        watch: as ``InteractionEnv`` takes it.

    Raises:
        BadCommand: there is no such record, or the shipped core does not repeat what led there.
    """
    if not 0 <= at < len(trace.records):
        raise BadCommand(f"the trace has {len(trace.records)} records; there is no record {at}")
    past = _Past()
    with ExitStack() as context:
        for record in trace.records[: at + 1]:
            if isinstance(record, Note) and record.kind == "rule":
                rule = record.text.partition(": ")[2]
                context.enter_context(without(rule))
                past.lacks[rule] = None
            past.add(record, trace)
    room = InteractionEnv(watch=watch)
    room.names = {trace.name_of(node): node for node in trace.nodes}
    room.now_ns = past.now_ns
    for node, life in past.lives.items():
        room.resume(node, life.state, life.sequence)
        if node in down:
            room.peers[node].state = None
    complete = trace.header.world == TRANSCRIPT_WORLD
    room.bag = past.under_way.still(None if complete else trace.records[at + 1 :])
    transcript = Transcript(room, without)
    transcript.lacks = past.lacks
    with transcript.context():
        _finish(room, {node: life for node, life in past.lives.items() if node not in down})
    return transcript


class _Life:
    """A member while its records are replayed."""

    def __init__(self, start: Start) -> None:
        self.state: RaftState = start.state()
        self.sequence = 0
        self.owed: list[tuple[Effects, int]] = []  # since the disk was last known to be done

    def step(self, record: Step) -> list[Message]:
        """Repeat one step; returns the messages that leave."""
        self.state, effects = step(self.state, record.event)
        if effects != record.effects:
            raise BadCommand("the shipped core does not repeat this trace; tercet trace verify says where")
        self.sequence = record.sequence
        leaving = list(effects.send)
        if isinstance(record.event, Persisted):
            leaving += [message for owed, _ in self.owed for message in owed.send_after_persist]
            self.owed.clear()
        if effects.entries or self.owed:
            self.owed.append((effects, self.state.current_term))
        else:
            leaving += effects.send_after_persist
        return leaving


class _UnderWay:
    """Messages that were sent, in that order, until they arrive."""

    def __init__(self) -> None:
        self._places: dict[bytes, deque[int]] = {}
        self._messages: dict[int, Message] = {}
        self._count = 0

    def send(self, message: Message) -> None:
        self._count += 1
        self._messages[self._count] = message
        self._places.setdefault(_encode(message), deque()).append(self._count)

    def arrive(self, message: Message) -> None:
        places = self._places.get(_encode(message))
        if places:
            del self._messages[places.popleft()]

    def lose(self, sender: int, to: int) -> None:
        for message in self._messages.values():
            if (message.sender, message.to) == (sender, to):
                self.arrive(message)
                return

    def still(self, future: tuple[Record, ...] | None) -> list[Message]:
        """What is under way; with a future only what arrives there."""
        if future is None:
            return list(self._messages.values())
        arrive: dict[bytes, int] = {}
        for record in future:
            if isinstance(record, Step) and isinstance(record.event, Receive):
                key = _encode(record.event.message)
                arrive[key] = arrive.get(key, 0) + 1
        return [message for message in self._messages.values() if _taken(arrive, _encode(message))]


def _taken(counts: dict[bytes, int], key: bytes) -> bool:
    left = counts.get(key, 0)
    counts[key] = left - 1
    return left > 0


class _Past:
    """All that happened up to the fork."""

    def __init__(self) -> None:
        self.lives: dict[int, _Life] = {}
        self.under_way = _UnderWay()
        self.now_ns = 0
        self.lacks: dict[str, None] = {}

    def add(self, record: Record, trace: Trace) -> None:
        self.now_ns = max(self.now_ns, record.time_ns)
        if isinstance(record, Start):
            self.lives[record.node] = _Life(record)
        elif isinstance(record, Note):
            self._note(record, trace)
        elif record.node not in self.lives:
            name = trace.name_of(record.node)
            raise BadCommand(
                f"this recording begins in the middle of the life of {name}, and the core needs its "
                "beginning: start members with --trace to ask"
            )
        else:
            if isinstance(record.event, Receive):
                self.under_way.arrive(record.event.message)
            for message in self.lives[record.node].step(record):
                self.under_way.send(message)

    def _note(self, note: Note, trace: Trace) -> None:
        way = re.match(r"lost: (\S+)->(\S+) ", note.text) if note.kind == "lost" else None
        if way:
            names = {trace.name_of(node): node for node in trace.nodes}
            self.under_way.lose(names[way[1]], names[way[2]])


def _finish(room: InteractionEnv, lives: dict[int, _Life]) -> None:
    """Disks and state machines complete what they were at."""
    for node, life in lives.items():
        for effects, term in life.owed:
            room.write(node, effects, term)
        state = room.running(node)
        if state.installing is not None:
            room.installed(node)
        state = room.running(node)
        if state.applied_index < state.released_index:
            room.step(node, Applied(state.released_index))
