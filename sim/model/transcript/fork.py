"""Fork a trace: start a transcript from any step of a recorded run.

The nodes are replayed through the core, and pending writes and applies complete immediately. The in-flight
messages are those that arrive later in the trace, so a message lost in the trace is also lost in the fork.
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
from .env import BadCommand, InteractionEnv

__all__ = ["TRANSCRIPT_WORLD", "fork"]

#: The ``Header.world`` of traces produced by transcripts, which record every lost message.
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
    """Return a transcript that continues after record ``at`` (0-based) of ``trace``.

    Args:
        trace: A trace from any world. It must replay on the production core.
        at: The last record to replay.
        down: IDs of the nodes that are down at that point, which a trace records only in free text.
        without: See ``Transcript``. Rules disabled in the trace stay disabled.
        watch: See ``InteractionEnv``.

    Raises:
        BadCommand: The record does not exist, or the trace does not replay up to it.
    """
    if not 0 <= at < len(trace.records):
        raise BadCommand(f"the trace has {len(trace.records)} records; there is no record {at}")
    replay = _Replay()
    with ExitStack() as context:
        for record in trace.records[: at + 1]:
            if isinstance(record, Note) and record.kind == "rule":
                rule = record.text.partition(": ")[2]
                context.enter_context(without(rule))
                replay.disabled_rules[rule] = None
            replay.add(record, trace)
    env = InteractionEnv(watch=watch)
    env.names = {trace.name_of(node): node for node in trace.nodes}
    env.now_ns = replay.now_ns
    for node, incarnation in replay.incarnations.items():
        env.resume(node, incarnation.state, incarnation.sequence)
        if node in down:
            env.peers[node].state = None
    complete = trace.header.world == TRANSCRIPT_WORLD
    env.in_flight = replay.in_flight.remaining(None if complete else trace.records[at + 1 :])
    transcript = Transcript(env, without)
    transcript.disabled_rules = replay.disabled_rules
    with transcript.context():
        _finish(
            env, {node: incarnation for node, incarnation in replay.incarnations.items() if node not in down}
        )
    return transcript


class _Incarnation:
    """One incarnation of a node during replay."""

    def __init__(self, start: Start) -> None:
        self.state: RaftState = start.state()
        self.sequence = 0
        self.pending: list[tuple[Effects, int]] = []  # effects not yet known to be persisted

    def step(self, record: Step) -> list[Message]:
        """Replay one step and return the messages sent."""
        self.state, effects = step(self.state, record.event)
        if effects != record.effects:
            raise BadCommand("this trace does not replay on the core; run tercet trace verify for details")
        self.sequence = record.sequence
        leaving = list(effects.send)
        if isinstance(record.event, Persisted):
            leaving += [message for pending, _ in self.pending for message in pending.send_after_persist]
            self.pending.clear()
        if effects.entries or self.pending:
            self.pending.append((effects, self.state.current_term))
        else:
            leaving += effects.send_after_persist
        return leaving


class _InFlight:
    """The in-flight messages, in send order."""

    def __init__(self) -> None:
        self._positions: dict[bytes, deque[int]] = {}
        self._messages: dict[int, Message] = {}
        self._count = 0

    def send(self, message: Message) -> None:
        self._count += 1
        self._messages[self._count] = message
        self._positions.setdefault(_encode(message), deque()).append(self._count)

    def arrive(self, message: Message) -> None:
        positions = self._positions.get(_encode(message))
        if positions:
            del self._messages[positions.popleft()]

    def lose(self, sender: int, to: int) -> None:
        for message in self._messages.values():
            if (message.sender, message.to) == (sender, to):
                self.arrive(message)
                return

    def remaining(self, future: tuple[Record, ...] | None) -> list[Message]:
        """Return the in-flight messages. If ``future`` is given, return only those that arrive in it."""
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


class _Replay:
    """The state replayed up to the fork point."""

    def __init__(self) -> None:
        self.incarnations: dict[int, _Incarnation] = {}
        self.in_flight = _InFlight()
        self.now_ns = 0
        self.disabled_rules: dict[str, None] = {}

    def add(self, record: Record, trace: Trace) -> None:
        self.now_ns = max(self.now_ns, record.time_ns)
        if isinstance(record, Start):
            self.incarnations[record.node] = _Incarnation(record)
        elif isinstance(record, Note):
            self._note(record, trace)
        elif record.node not in self.incarnations:
            name = trace.name_of(record.node)
            raise BadCommand(
                f"this trace does not include the start of {name}, which a replay requires; "
                "start members with --trace"
            )
        else:
            if isinstance(record.event, Receive):
                self.in_flight.arrive(record.event.message)
            for message in self.incarnations[record.node].step(record):
                self.in_flight.send(message)

    def _note(self, note: Note, trace: Trace) -> None:
        link = re.match(r"lost: (\S+)->(\S+) ", note.text) if note.kind == "lost" else None
        if link:
            names = {trace.name_of(node): node for node in trace.nodes}
            self.in_flight.lose(names[link[1]], names[link[2]])


def _finish(env: InteractionEnv, incarnations: dict[int, _Incarnation]) -> None:
    """Complete all pending writes, snapshot installations and applies."""
    for node, incarnation in incarnations.items():
        for effects, term in incarnation.pending:
            env.write(node, effects, term)
        state = env.running(node)
        if state.installing is not None:
            env.installed(node)
        state = env.running(node)
        if state.applied_index < state.released_index:
            env.step(node, Applied(state.released_index))
