"""The environment of a transcript: nodes, their disks and the messages in flight.

Every event is also recorded in a trace, so a transcript can be verified, shown in the player and forked.
Writes complete immediately unless the disk is held, and messages are delivered only on command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from tercet.core.raft import (
    Applied,
    Config,
    Effects,
    Entry,
    Event,
    HardState,
    Message,
    Persisted,
    RaftState,
    ReadIndex,
    ReadState,
    Receive,
    SnapshotInstalled,
    state_digest,
    step,
)
from tercet.core.trace import Component, Conditions, Note, Raised, Record, start_of, step_of
from tercet.sim.checkers.invariants import Invariants, RuleViolation

from ..disk import Disk
from .format import effect_lines, message_text

__all__ = ["BadCommand", "InteractionEnv", "Peer"]

#: Virtual time between two records, in nanoseconds.
_RECORD_INTERVAL_NS = 1_000_000


class Peer:
    """One node: its Raft state (None while down), its disk and its held effects."""

    def __init__(self, config: Config, entries: tuple[Entry, ...] = ()) -> None:
        """Create a node whose disk has the given committed entries, one per term."""
        self.config = config
        self.disk = Disk(HardState(current_term=len(entries), commit_index=len(entries)), entries)
        self.state: RaftState | None = self.disk.restart(config, len(entries))
        self.sequence = 0  # steps in this incarnation
        # The work that waits for a component. Each is None unless that component is held.
        self.held: list[tuple[Effects, int]] | None = None  # the writes, each with its term
        self.held_applied: int | None = None  # the index to apply up to; 0 if none
        self.held_install: int | None = None  # the index of the snapshot to install; 0 if none
        self.paused = False
        self.unacknowledged: list[tuple[Effects, int]] = []  # durable writes that a fork has yet to report

    @property
    def is_active(self) -> bool:
        """Whether the node is neither down nor paused."""
        return self.state is not None and not self.paused

    def held_components(self) -> list[Component]:
        """Return the components that are held, sorted."""
        held: dict[Component, object] = {
            "apply": self.held_applied,
            "disk": self.held,
            "install": self.held_install,
        }
        return [component for component, work in held.items() if work is not None]

    def crash(self) -> None:
        """Discard everything but the disk."""
        self.state = None
        self.held = None
        self.held_applied = None
        self.held_install = None
        self.paused = False
        self.unacknowledged = []

    @classmethod
    def of(cls, state: RaftState) -> Peer:
        """Return a running node whose disk is up to date with ``state``."""
        peer = cls(state.config)
        log = state.log
        hard_state = HardState(state.current_term, state.voted_for, state.commit_index)
        disk = peer.disk = Disk(hard_state, log.entries(log.base_index + 1, log.last_index))
        disk.base_index = log.base_index
        disk.base_term = log.base_term
        disk.snapshot = state.snapshot
        peer.state = state
        return peer


class InteractionEnv:
    """Steps nodes and collects their output (``lines``) and trace records (``records``).

    Args:
        watch: Check Raft's safety properties and record the first violation.
    """

    def __init__(self, *, watch: bool = False) -> None:
        self.records: list[Record] = []
        self.now_ns = 0
        self.lines: list[str] = []
        self.names: dict[str, int] = {}
        self._watch = watch
        self.clear()

    def clear(self) -> None:
        """Remove all nodes, messages and faults. The records are preserved."""
        self.peers: dict[int, Peer] = {}
        self.in_flight: list[Message] = []
        self.cut: set[tuple[int, int]] = set()  # (sender, receiver)
        self.disabled_rules: tuple[str, ...] = ()
        self.rejected_changes: tuple[int, ...] = ()
        self.violation = ""  # description of the first violation
        self._reads: dict[tuple[int, int], int] = {}
        self._invariants = Invariants() if self._watch else None

    def conditions(self) -> Conditions:
        """Return the faults that are in effect."""
        peers = sorted(self.peers.items())
        return Conditions(
            down=tuple(node for node, peer in peers if peer.state is None),
            paused=tuple(node for node, peer in peers if peer.paused),
            cut=tuple(sorted(self.cut)),
            held=tuple((node, component) for node, peer in peers for component in peer.held_components()),
            disabled_rules=self.disabled_rules,
            rejected_changes=self.rejected_changes,
        )

    def reset(self) -> None:
        """Record that all nodes stop and that all messages and faults disappear, and then ``clear``."""
        if self.peers:
            conditions = Conditions(down=tuple(sorted(self.peers)))
            now_ns = self.next_timestamp()
            self.records.append(
                Note(0, now_ns, "reset", "a new cluster starts", (), conditions, in_flight=())
            )
        self.clear()

    # --- members --------------------------------------------------------------------------------------

    def node(self, word: str) -> int:
        """Return the ID of an existing node, given its name or number."""
        node_id = self.number(word)
        if node_id not in self.peers:
            members = " ".join(map(self.name, self.peers))
            raise BadCommand(f"there is no member {word!r}; use one of {members}, or add one with `join`")
        return node_id

    def number(self, word: str) -> int:
        """Parse a name or number as a node ID, whether or not the node exists. Return 0 if it is neither."""
        bare = word.removeprefix("n")
        return self.names.get(word) or (int(bare) if bare.isdigit() else 0)

    def name(self, node_id: int) -> str:
        """Return a node's name."""
        return next((name for name, node in self.names.items() if node == node_id), f"n{node_id}")

    def running(self, node_id: int) -> RaftState:
        """Return the state of a running node. Raise ``BadCommand`` if it is down."""
        state = self.peers[node_id].state
        if state is None:
            raise BadCommand(f"{self.name(node_id)} is down: restart it first")
        return state

    def begin(self, node_id: int) -> None:
        """Record the start of a node's incarnation with its current state."""
        peer = self.peers[node_id]
        state = self.running(node_id)
        peer.sequence = 0
        self.records.append(start_of(state, self.next_timestamp()))
        self.check_start(node_id)

    def crash(self, node_id: int, text: str) -> None:
        """Crash a node and record it. The node's name is the argument of the template ``text``."""
        self.peers[node_id].crash()
        self.note("crash", text, self.name(node_id), node_id=node_id)

    def note(
        self,
        kind: str,
        text: str,
        *arguments: str,
        node_id: int = 0,
        lost: Message | None = None,
        with_in_flight: bool = False,
    ) -> None:
        """Record a ``Note`` with the current conditions. Call this after the event has taken effect."""
        in_flight = tuple(self.in_flight) if with_in_flight else None
        self.records.append(
            Note(node_id, self.next_timestamp(), kind, text, arguments, self.conditions(), lost, in_flight)
        )

    def next_timestamp(self) -> int:
        """Advance the clock and return the timestamp for the next record."""
        self.now_ns += _RECORD_INTERVAL_NS
        return self.now_ns

    # --- messages -------------------------------------------------------------------------------------

    def take(self, sender: int, to: int, position: int = 1) -> Message:
        """Remove and return the oldest in-flight message on a link, or the ``position``-th oldest."""
        on_link = [
            index
            for index, message in enumerate(self.in_flight)
            if (message.sender, message.to) == (sender, to)
        ]
        if 0 < position <= len(on_link):
            return self.in_flight.pop(on_link[position - 1])
        links = dict.fromkeys(
            f"{self.name(message.sender)}->{self.name(message.to)}" for message in self.in_flight
        )
        link = f"{self.name(sender)}->{self.name(to)}"
        if on_link:
            raise BadCommand(f"there is no message #{position} on {link}; use #1 to #{len(on_link)}")
        remedy = "all links are empty, so first make a member send one, as with `tick` or `campaign`"
        if links:
            remedy = f"use a link that has one: {' '.join(links)}"
        raise BadCommand(f"no message {link} is in flight; {remedy}")

    def deliver(self, message: Message) -> None:
        """Deliver a message. It is lost if the receiver is down or the link is cut."""
        is_down = message.to not in self.peers or self.peers[message.to].state is None
        if is_down or (message.sender, message.to) in self.cut:
            self.lose([message])
            self.lines.append(f"   {message_text(message)} is lost")
            return
        self.step(message.to, Receive(message))

    def deliver_next(self) -> bool:
        """Deliver the oldest message whose receiver is not paused. Return False if there is none."""
        for position, message in enumerate(self.in_flight):
            if message.to not in self.peers or not self.peers[message.to].paused:
                self.deliver(self.in_flight.pop(position))
                return True
        return False

    def lose(self, messages: Iterable[Message]) -> None:
        """Record that messages were lost."""
        for message in messages:
            ends = self.name(message.sender), self.name(message.to)
            self.note(
                "lost", "a message from {0} to {1} is lost", *ends, node_id=message.sender, lost=message
            )

    # --- steps and effects ----------------------------------------------------------------------------

    def step(self, node_id: int, event: Event) -> None:
        """Apply an event to a node, and execute or hold the effects. If the core raises, crash the node.

        Raises:
            BadCommand: The node is down or paused.
        """
        peer = self.peers[node_id]
        state = self.running(node_id)
        if peer.paused:
            raise BadCommand(f"{self.name(node_id)} is paused: resume it first")
        if isinstance(event, Receive):
            self.lines.append(f"{event.message.sender}->{node_id} {_without_link(event.message)}")
        try:
            peer.state, effects = step(state, event)
        except Exception as error:  # as in a driver; a core without one of its rules can raise anything
            raised = Raised.of(error)
            self.lines.append(f"   {node_id}: stops: {raised.error}")
            self._record(peer, event, raised)
            peer.crash()
            return
        self._record(peer, event, effects)
        self.check_step(node_id, event, effects)
        self.lines += effect_lines(node_id, effects)
        self.in_flight += effects.send
        # The write, the apply and the installation each complete now, which may step the node again, unless
        # the transcript holds that component.
        if peer.held is not None:
            peer.held.append((effects, peer.state.current_term))
        else:
            self.write(node_id, effects, peer.state.current_term)
        if effects.committed:
            if peer.held_applied is None:
                self.step(node_id, Applied(effects.committed[-1].index, self.rejected_changes))
            else:
                peer.held_applied = effects.committed[-1].index
        if effects.install is not None:
            if peer.held_install is None:
                self.installed(node_id)
            else:
                peer.held_install = effects.install.index

    def write(self, node_id: int, effects: Effects, term: int) -> None:
        """Persist a step's effects and release the messages that waited for them."""
        self.peers[node_id].disk.persist(effects.hard_state, effects.entries)
        self._acknowledge(node_id, effects, term)

    def _acknowledge(self, node_id: int, effects: Effects, term: int) -> None:
        """Send the messages that waited for a durable write, and report the write to the core."""
        self.in_flight += effects.send_after_persist
        if effects.entries:
            last = effects.entries[-1]
            self.step(node_id, Persisted(last.index, last.term, term))

    def installed(self, node_id: int) -> None:
        """Complete a snapshot installation, which replaces the log on disk."""
        peer = self.peers[node_id]
        state = self.running(node_id)
        assert state.installing is not None
        peer.disk.persist(install=state.installing.meta)
        self.step(node_id, SnapshotInstalled(state.installing.meta.index))

    def complete_pending(self, node_id: int) -> None:
        """Complete the work that a node had started when its trace was forked, unless that work is held."""
        peer = self.peers[node_id]
        while peer.unacknowledged:
            self._acknowledge(node_id, *peer.unacknowledged.pop(0))
        if self.running(node_id).installing is not None and peer.held_install is None:
            self.installed(node_id)
        state = self.running(node_id)
        if state.applied_index < state.released_index and peer.held_applied is None:
            self.step(node_id, Applied(state.released_index, self.rejected_changes))

    def _record(self, peer: Peer, event: Event, effects: Effects) -> None:
        state = peer.state
        node_id = peer.config.node_id
        assert state is not None
        peer.sequence += 1
        self.records.append(
            step_of(node_id, peer.sequence, self.next_timestamp(), event, effects, state_digest(state))
        )

    def check_start(self, node_id: int) -> None:
        """Check the state that a node starts with, and record the first violation."""
        state = self.running(node_id)
        self._check(lambda invariants: invariants.restarted(node_id, state))

    def check_step(self, node_id: int, event: Event, effects: Effects) -> None:
        """Check the step that a node has just taken, and record the first violation."""
        state = self.running(node_id)
        self._check(lambda invariants: invariants.observe(node_id, state, effects))
        if isinstance(event, ReadIndex):
            self._check(
                lambda invariants: invariants.read_requested(
                    node_id, self._read_number(node_id, event.context)
                )
            )
        for read in effects.reads:
            self._check(partial(self._check_read, node_id, read))

    def _check_read(self, node_id: int, read: ReadState, invariants: Invariants) -> None:
        invariants.read_confirmed(node_id, self._read_number(node_id, read.context), read.read_index)

    def _read_number(self, node_id: int, context: int) -> int:
        """Return a number that is unique in the cluster. Different members may use the same context."""
        return self._reads.setdefault((node_id, context), len(self._reads) + 1)

    def _check(self, check: Callable[[Invariants], None]) -> None:
        """Run a safety check, if checks are enabled. Record the first violation, and disable them."""
        if self._invariants is None:
            return
        try:
            check(self._invariants)
        except RuleViolation as violation:
            self._invariants = None  # later violations would be consequences of this one
            self.violation = str(violation)
            self.note("broken", self.violation)


def _without_link(message: Message) -> str:
    return message_text(message).split(" ", 1)[1]


class BadCommand(ValueError):
    """A command failed. The message gives the reason and alternatives. Earlier commands remain in effect."""
