"""The running cluster of the course's first page: five members on the Raft core, one tick per request.

It takes the commands of a what-if branch. A branch replays its whole trace, which would make each tick slower
than the one before. Here, each ``Frame`` has a checkpoint instead, which the page sends back to get the next
frame. The server keeps nothing, and the page can continue from any frame that it has kept.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import msgspec
from msgspec.structs import replace

from tercet.core.raft import Message, Propose, RaftState, Role, SnapshotRequest, SnapshotSent, Tick
from tercet.core.trace import Conditions, Note, Record, Start, Step
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript
from tercet.sim.model.transcript.env import Peer

from ..i18n import Phrase
from ..trace.describe import message_text
from ..trace.entry_labels import entry_label
from ..trace.notes import change_text
from ..trace.view import MESSAGE_KINDS, facts_of

#: Basic Raft, as in the first lessons. The last setting bounds the log of a leader without a majority.
_CLUSTER = (
    "cluster 1 2 3 4 5 pre_vote=no check_quorum=no election_ticks=25 heartbeat_ticks=12 seed=22 "
    "max_uncommitted_bytes=100"
)
_COMMANDS = ("propose", "crash", "restart", "cut", "heal")
#: The time that every message takes. ``frames.js`` has the same constant.
_LATENCY_TICKS = 4
#: A member compacts its log to this many applied entries when it has twice as many.
_KEPT_ENTRIES = 12
#: The ticks of the opening. At the first, the timers are partly full, so the election comes soon.
_OPENING_TICKS = range(12, 112)
_OPENING_WRITE_TICK = 55


class _Write(msgspec.Struct, frozen=True):
    """The client's newest write. ``status`` is as in ``StepView.client``."""

    node: int
    term: int
    index: int
    label: str
    status: str


class _Checkpoint(msgspec.Struct):
    """All that the next tick depends on."""

    states: dict[int, RaftState]  # for a member that is down, the state on its disk
    down: tuple[int, ...] = ()
    cut: tuple[tuple[int, int], ...] = ()
    in_flight: list[tuple[Message, int]] = []  # each with its age in ticks
    write: _Write | None = None
    write_count: int = 0


class Frame(msgspec.Struct, frozen=True):
    """The cluster after one tick. A member is given by its index, which is its ID minus 1."""

    checkpoint: bytes
    members: list[dict[str, Any]]  # as in ``StepView.change``; "entries" has each one's term and label
    cuts: list[tuple[int, int]]  # sender and receiver
    flights: list[dict[str, Any]]  # as in ``InFlightMessage``, with "age" in ticks
    client: tuple[int, str, str] | None  # as in ``StepView``
    write_count: int
    events: list[Phrase]


@cache
def opening() -> tuple[Frame, ...]:
    """Return the first election and a write. A page embeds them, and plays them while its core loads."""
    transcript = Transcript()
    transcript.run([_CLUSTER])
    checkpoint = _Checkpoint({node: transcript.env.running(node) for node in transcript.env.peers})
    frames = []
    for tick in range(_OPENING_TICKS.stop):
        commands = [f"propose {checkpoint.states[1].leader_id} x=1"] if tick == _OPENING_WRITE_TICK else []
        frames.append(_advance(checkpoint, commands))
    return tuple(frames[_OPENING_TICKS.start :])


def next_frame(checkpoint: bytes, commands: Sequence[str] = ()) -> Frame:
    """Run ``commands`` on the cluster of a ``Frame.checkpoint``, and then one tick.

    Raises:
        BadCommand: The checkpoint is damaged, or a command is invalid.
    """
    if any(command.partition(" ")[0] not in _COMMANDS for command in commands):
        raise BadCommand(f"the running cluster takes only these commands: {', '.join(_COMMANDS)}")
    try:
        decoded = msgspec.msgpack.decode(zlib.decompress(checkpoint), type=_Checkpoint)
    except (zlib.error, msgspec.DecodeError) as problem:
        raise BadCommand(f"invalid checkpoint ({problem}); reload the page") from None
    return _advance(decoded, commands)


def _advance(checkpoint: _Checkpoint, commands: Sequence[str]) -> Frame:
    """Change ``checkpoint`` by the commands and one tick, and return its frame."""
    transcript = Transcript()
    env = transcript.env
    env.peers = {node: Peer.of(state) for node, state in checkpoint.states.items()}
    env.cut = set(checkpoint.cut)
    for node in checkpoint.down:
        env.peers[node].crash()

    transcript.run(commands)
    still_in_flight = _move_messages(env, checkpoint)
    for node, peer in env.peers.items():
        if peer.state is None:
            continue
        if peer.state.applied_index - peer.state.log.base_index >= 2 * _KEPT_ENTRIES:
            transcript.run([f"compact {node} {_KEPT_ENTRIES}"])
        env.step(node, Tick())

    events = [event for record in env.records for event in _events_of(record, checkpoint)]
    for node, peer in env.peers.items():
        checkpoint.states[node] = peer.state or peer.disk.restart(peer.config)
    checkpoint.down = env.conditions().down
    checkpoint.cut = env.conditions().cut
    checkpoint.in_flight = still_in_flight + [(message, 0) for message in env.in_flight]
    _follow_write(checkpoint, env.records)
    return _frame_of(checkpoint, events)


def _move_messages(env: InteractionEnv, checkpoint: _Checkpoint) -> list[tuple[Message, int]]:
    """Deliver or lose the messages that are due. Return the others, one tick older."""
    remaining = []
    for message, age in checkpoint.in_flight:
        # The page has drawn this message as lost, so it must not arrive even if the link is restored now.
        is_lost = (message.sender, message.to) in checkpoint.cut and age >= _LATENCY_TICKS // 2
        if not is_lost and age + 1 < _LATENCY_TICKS:
            remaining.append((message, age + 1))
            continue
        if not is_lost:
            env.deliver(message)
        # Without this report, a leader whose snapshot is lost would never send that follower another.
        if isinstance(message, SnapshotRequest) and env.peers[message.sender].is_active:
            env.step(message.sender, SnapshotSent(message.to, ok=not is_lost))
    return remaining


def _follow_write(checkpoint: _Checkpoint, records: list[Record]) -> None:
    """Update the client's newest write. A response is shown for as long as its sender is the leader."""
    for record in records:
        if isinstance(record, Step) and isinstance(record.event, Propose) and record.effects.entries:
            entry = record.effects.entries[-1]
            checkpoint.write = _Write(record.node, entry.term, entry.index, entry_label(entry), "waiting")
            checkpoint.write_count += 1
    write = checkpoint.write
    if write is None:
        return
    state = checkpoint.states[write.node]
    if write.node in checkpoint.down or state.current_term != write.term:
        checkpoint.write = None if write.status == "ok" else replace(write, status="failed")
    elif write.status == "waiting" and state.applied_index >= write.index:
        checkpoint.write = replace(write, status="ok")


def _events_of(record: Record, checkpoint: _Checkpoint) -> Iterator[Phrase]:
    """Describe a record of the tick after ``checkpoint`` for a new student. Most records yield nothing."""
    name = f"n{record.node}"
    if isinstance(record, Start):
        yield "{0} restarts with the log on its disk", name
        return
    if isinstance(record, Note):
        if record.kind != "lost":
            conditions = Conditions(down=checkpoint.down, cut=checkpoint.cut)
            yield change_text(conditions, conditions.after(record), "n{}".format)
        return
    before = checkpoint.states[record.node]
    effects = record.effects
    if (soft := effects.soft_state) is not None:
        if soft.role == Role.CANDIDATE:
            yield "{0} times out, and requests votes in term {1}", name, soft.current_term
        elif soft.role == Role.LEADER:
            yield "{0} has a majority of the votes, and becomes the leader", name
        elif before.role == Role.LEADER:
            yield "{0} learns of a newer term, and stops leading", name
    if effects.dropped:
        yield "{0} rejects the write, because too many are waiting", name
    if effects.entries and effects.entries[0].index <= before.log.last_index:
        yield "{0} replaces uncommitted entries with those of the leader", name
    for entry in effects.committed:
        if entry.data and before.role == Role.LEADER:
            yield "{0} is committed: a majority has stored it", entry_label(entry)


def _frame_of(checkpoint: _Checkpoint, events: list[Phrase]) -> Frame:
    write = checkpoint.write
    return Frame(
        checkpoint=zlib.compress(msgspec.msgpack.encode(checkpoint)),
        members=[_member_of(node, checkpoint) for node in checkpoint.states],
        cuts=[(sender - 1, to - 1) for sender, to in checkpoint.cut],
        flights=[_flight_of(message, age) for message, age in checkpoint.in_flight],
        client=None if write is None else (write.node - 1, write.label, write.status),
        write_count=checkpoint.write_count,
        events=events,
    )


def _member_of(node: int, checkpoint: _Checkpoint) -> dict[str, Any]:
    state = checkpoint.states[node]
    entries = state.log.entries(state.log.base_index + 1, state.log.last_index)
    return {
        **facts_of(node, state),
        "up": node not in checkpoint.down,
        "vote": state.voted_for - 1,
        "leader": state.leader_id - 1,
        "clock": (state.election_elapsed, state.election_timeout),
        "last": state.log.last_index,
        "entries": [(entry.term, entry_label(entry)) for entry in entries],
    }


def _flight_of(message: Message, age: int) -> dict[str, Any]:
    kind = MESSAGE_KINDS[type(message).__name__]
    text = message_text(message)
    return {"sender": message.sender - 1, "to": message.to - 1, "kind": kind, "text": text, "age": age}
