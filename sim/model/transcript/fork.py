"""Fork a trace: start a transcript from any step of a recorded run.

The records up to that step are replayed through the core and the safety checks. The fork inherits the nodes,
their disks, the messages in flight and the trace's ``Conditions``. Pending writes and applies complete
immediately unless they are held.

A trace that no transcript wrote does not report lost messages or lost writes. Its fork starts with the
messages that arrive later in the trace or are pending at its end, and a crashed node has kept all its writes.
"""

from __future__ import annotations

from contextlib import ExitStack

from tercet.core.raft import Message, SnapshotInstalled, SnapshotReady, step
from tercet.core.trace import Conditions, Note, Record, Start, Step, Trace

from .commands import Transcript, Without, no_such_rule
from .env import BadCommand, Hold, InteractionEnv, Peer
from .messages import MessageTracker


def fork(trace: Trace, at: int, without: Without = no_such_rule) -> Transcript:
    """Return a transcript that continues after record ``at`` (0-based) of ``trace``.

    Args:
        trace: A trace from any world. It must replay on the core, so plant its bug first if it has one.
        at: The last record to replay.
        without: See ``Transcript``. Rules that are disabled at that record stay disabled.

    Raises:
        BadCommand: The record does not exist, or the trace does not replay up to it.
    """
    if not 0 <= at < len(trace.records):
        raise BadCommand(f"the trace has {len(trace.records)} records; there is no record {at}")
    replay = _Replay(trace)
    env = replay.env
    past = trace.records[: at + 1]
    transcript = Transcript(env, without, bounded_drift=True)
    with ExitStack() as rules:
        for record in past:
            previously_disabled = env.disabled_rules
            replay.add(record)
            # Each step replays only on a core that lacks the same rules as when it was recorded.
            if env.disabled_rules != previously_disabled:
                rules.close()
                rules.enter_context(transcript.context())
        env.now_ns = max(record.time_ns for record in past)
        replay.finish(trace.records[at + 1 :])
    return transcript


class _Replay:
    """Rebuilds an ``InteractionEnv`` from records."""

    def __init__(self, trace: Trace) -> None:
        self.env = InteractionEnv(watch=True)
        self.env.names = {trace.name_of(node): node for node in trace.nodes}
        self._conditions = Conditions()
        self._messages = MessageTracker(trace.header)

    def add(self, record: Record) -> None:
        """Replay the next record of the trace, and follow its changes to the conditions and the messages."""
        env = self.env
        # The checks add a note to ``env.records`` for a violation. The trace already reports one in an
        # earlier record, so ``finish`` needs only the note for the last record.
        env.records.clear()
        self._conditions = self._conditions.after(record)
        self._messages.add(record, self._conditions)
        if isinstance(record, Start):
            env.peers[record.node] = Peer.of(record.state())
            env.check_start(record.node)
        elif isinstance(record, Step):
            self._step(record)
        elif record.kind == "reset":
            env.clear()
        if isinstance(record, Note):
            env.disabled_rules = self._conditions.disabled_rules
            self._update_disks()

    def _step(self, record: Step) -> None:
        """Repeat a recorded step on the core, and write its effects to the node's disk unless that is held.

        Raises:
            BadCommand: The node has not started, or the core's effects differ from the recorded ones.
        """
        peer = self.env.peers.get(record.node)
        event = record.event
        if peer is None or peer.state is None:
            raise BadCommand(
                f"this trace does not include the start of {self.env.name(record.node)}, which a replay "
                "requires; start members with --trace"
            )
        # The core has raised, which has stopped the node. There are no effects to repeat.
        if record.error:
            self._update_disks()
            return
        # The event reports that the snapshot is durable. The step clears ``installing``, so save it first.
        if isinstance(event, SnapshotInstalled) and peer.state.installing is not None:
            peer.disk.persist(install=peer.state.installing.meta)
        peer.state, effects = step(peer.state, event)
        if effects != record.effects:
            raise BadCommand("this trace does not replay on the core; run tercet trace verify for details")
        peer.sequence = record.sequence
        self.env.check_step(record.node, event, effects)
        if peer.held_writes is None:
            peer.disk.persist(effects.hard_state, effects.entries)
        else:
            peer.held_writes.append((effects, peer.state.current_term))
        # The core ignores a snapshot that is outdated, so compact the disk only if it has adopted this one.
        if isinstance(event, SnapshotReady) and peer.state.snapshot == event.meta:
            peer.disk.save(event.meta, peer.state.log.base_index)

    def _update_disks(self) -> None:
        """Hold and release disks as the conditions say. A node that is down loses its held writes."""
        for node, peer in self.env.peers.items():
            if (node, "disk") in self._conditions.held:
                peer.held_writes = peer.held_writes or []
                continue
            if node not in self._conditions.down:
                for effects, _ in peer.held_writes or ():
                    peer.disk.persist(effects.hard_state, effects.entries)
            peer.held_writes = None

    def finish(self, future: tuple[Record, ...]) -> None:
        """Put the conditions and the messages in place, and complete the work that is not held.

        Args:
            future: The records after the fork. If the trace does not report losses, they show which
                messages are still in flight.
        """
        env = self.env
        env.cut = set(self._conditions.cut)
        env.rejected_changes = self._conditions.rejected_changes
        for node, peer in env.peers.items():
            self._restore_conditions(node, peer)
        has_unreported_violation = bool(env.records)  # the last record violates a property
        env.records.clear()
        if self._messages.reports_losses:
            env.in_flight = list(self._messages.in_flight.values())
        else:
            env.in_flight = self._not_lost_yet(future)
            env.note("branch", "the branch starts", with_in_flight=True)
            # The checks also fail if real members start from a snapshot, whose entries are unknown.
            has_earlier_violation = bool(env.violation) and not has_unreported_violation
            if has_earlier_violation:
                text = "safety is not checked, because the recorded steps fail a check: {0}"
                env.note("other", text, env.violation)
        if has_unreported_violation:
            env.note("broken", env.violation)
        for node, peer in env.peers.items():
            if peer.is_active:
                env.complete_pending(node)

    def _restore_conditions(self, node: int, peer: Peer) -> None:
        """Pause, hold or crash a node, as the conditions at the fork say."""
        conditions = self._conditions
        state = self.env.running(node)
        peer.paused = node in conditions.paused
        # The replay has made these writes durable. ``complete_pending`` will report them to the core.
        if peer.held_writes is None:
            peer.unreported_writes = list(self._messages.writes[node])
        if (node, "apply") in conditions.held:
            has_unapplied_entries = state.applied_index < state.released_index
            peer.apply_hold = Hold(state.released_index) if has_unapplied_entries else Hold()
        if (node, "install") in conditions.held:
            peer.install_hold = Hold() if state.installing is None else Hold(state.installing.meta.index)
        if node in conditions.down:
            peer.crash()

    def _not_lost_yet(self, future: tuple[Record, ...]) -> list[Message]:
        """Return the messages that ``future`` delivers, loses or leaves pending. Advance the tracker."""
        candidates = {number: self._messages.sent[number] for number in self._messages.in_flight}
        for record in future:
            self._conditions = self._conditions.after(record)
            self._messages.add(record, self._conditions)
        pending = self._messages.pending(self._conditions)
        return [
            sent.message
            for number, sent in candidates.items()
            if sent.has_arrived or sent.is_lost or number in pending
        ]
