"""The room in which a transcript plays: members with their disks, and the messages under way.

Everything that happens is a record of a trace, too, so whatever was played can be verified, shown in the
player and gone on from. Disks are instant unless held; a message moves when somebody delivers it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from tercet.core.errors import Corruption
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
    SnapshotMeta,
    restart,
    state_digest,
    step,
)
from tercet.core.trace import Note, Record, Step, start_of
from tercet.sim.checkers.invariants import Invariants, Violation

from .errors import BadCommand
from .format import effect_lines, message_text

__all__ = ["InteractionEnv", "Peer"]

#: Virtual time between two records, in nanoseconds.
_MOMENT = 1_000_000


class Peer:
    """One member: its core (None while down), its disk, and effects that wait for it."""

    def __init__(self, config: Config, entries: tuple[Entry, ...] = ()) -> None:
        """A new member whose disk holds committed entries, one in each term."""
        self.config = config
        self.hard_state = HardState(current_term=len(entries), commit_index=len(entries))
        self.entries = list(entries)
        self.base = (0, 0)  # index and term of the entry before them
        self.snapshot: SnapshotMeta | None = None
        self.state: RaftState | None = restart(config, self.hard_state, entries, len(entries))
        self.sequence = 0  # steps in this life
        self.held: list[tuple[Effects, int]] | None = None  # each with the term it was owed in
        self.held_applied: int | None = None  # None: the state machine is not held
        self.held_install: int | None = None

    @classmethod
    def of(cls, state: RaftState, sequence: int) -> Peer:
        """A running member whose disk holds all that ``state`` does."""
        peer = cls(state.config)
        log = state.log
        peer.hard_state = HardState(state.current_term, state.voted_for, state.commit_index)
        peer.entries = list(log.entries(log.base_index + 1, log.last_index))
        peer.base, peer.snapshot = (log.base_index, log.base_term), state.snapshot
        peer.state, peer.sequence = state, sequence
        return peer


class InteractionEnv:
    """Steps members and gathers what that prints (``lines``) and records (``records``).

    Args:
        watch: look after Raft's properties, and note the first one that breaks.
    """

    def __init__(self, *, watch: bool = False) -> None:
        self.records: list[Record] = []
        self.now_ns = 0
        self.lines: list[str] = []
        self.names: dict[str, int] = {}
        self._watch = watch
        self.clear()

    def clear(self) -> None:
        """Nobody is there, and nothing has happened yet; what was recorded stays."""
        self.peers: dict[int, Peer] = {}
        self.bag: list[Message] = []
        self.cut: tuple[int, ...] = ()  # what goes to or from them is lost
        self.sides: tuple[tuple[int, ...], ...] = ()  # what goes from one to another is lost
        self.machine_refuses: tuple[int, ...] = ()
        self.broken = ""  # the property that broke, in words
        self._invariants = Invariants() if self._watch else None

    # --- members --------------------------------------------------------------------------------------

    def node(self, word: str) -> int:
        """The member of that name or number."""
        found = self.number(word)
        if found not in self.peers:
            raise BadCommand(f"there is no member {word!r}; there are {' '.join(map(self.name, self.peers))}")
        return found

    def number(self, word: str) -> int:
        """The id that a word stands for, whether or not somebody has it; 0 when it is none."""
        bare = word.removeprefix("n")
        return self.names.get(word) or (int(bare) if bare.isdigit() else 0)

    def name(self, node_id: int) -> str:
        """What a member is called."""
        return next((name for name, node in self.names.items() if node == node_id), f"n{node_id}")

    def running(self, node_id: int) -> RaftState:
        """The state of a member that is up."""
        state = self.peers[node_id].state
        if state is None:
            raise BadCommand(f"{self.name(node_id)} is down: restart it first")
        return state

    def begin(self, node_id: int) -> None:
        """A member begins a life with its present state."""
        peer = self.peers[node_id]
        state = self.running(node_id)
        peer.sequence = 0
        self.records.append(start_of(state, self.moment()))
        self._watched(lambda seen: seen.restarted(node_id, state))

    def resume(self, node_id: int, state: RaftState, sequence: int) -> None:
        """A member goes on from ``state``, after ``sequence`` steps of its life."""
        self.peers[node_id] = Peer.of(state, sequence)
        self._watched(lambda seen: seen.restarted(node_id, state))

    def note(self, kind: str, text: str, node_id: int = 0) -> None:
        """Something that happens around the members."""
        self.records.append(Note(node_id, self.moment(), kind, text))

    def moment(self) -> int:
        """The time of the next record."""
        self.now_ns += _MOMENT
        return self.now_ns

    # --- messages -------------------------------------------------------------------------------------

    def take(self, sender: int, to: int, place: int = 1) -> Message:
        """Take the oldest message on that way out of the bag, or the one in that ``place`` behind it."""
        on_the_way = [at for at, each in enumerate(self.bag) if (each.sender, each.to) == (sender, to)]
        if 0 < place <= len(on_the_way):
            return self.bag.pop(on_the_way[place - 1])
        ways = dict.fromkeys(f"{self.name(each.sender)}->{self.name(each.to)}" for each in self.bag)
        there = f"; there is {' '.join(ways)}" if ways else "; nothing is"
        raise BadCommand(f"no message {self.name(sender)}->{self.name(to)} is under way{there}")

    def give(self, message: Message) -> None:
        """Deliver a message; it is lost when its receiver is down or one of both is cut off."""
        gone = message.to not in self.peers or self.peers[message.to].state is None
        if gone or self.parted(message.sender, message.to):
            self.lose([message])
            self.lines.append(f"   {message_text(message)} is lost")
            return
        self.step(message.to, Receive(message))

    def parted(self, one: int, other: int) -> bool:
        """Whether no message passes between two members."""
        here = {node: at for at, side in enumerate(self.sides) for node in side}
        apart = one in here and other in here and here[one] != here[other]
        return apart or one in self.cut or other in self.cut

    def lose(self, messages: Iterable[Message]) -> None:
        """Note that messages are lost."""
        for message in messages:
            text = f"lost: {self.name(message.sender)}->{self.name(message.to)} {type(message).__name__}"
            self.note("lost", text, message.sender)

    # --- a step and what it owes ----------------------------------------------------------------------

    def step(self, node_id: int, event: Event) -> None:
        """Let one event happen to a member, and do what comes of it."""
        peer, state = self.peers[node_id], self.running(node_id)
        if isinstance(event, Receive):
            self.lines.append(f"{event.message.sender}->{node_id} {_without_way(event.message)}")
        try:
            peer.state, effects = step(state, event)
        except Corruption as proof:
            self.lines.append(f"   {node_id}: stops: {proof}")
            self.note("crash", f"{self.name(node_id)} stops: {proof}", node_id)
            peer.state = None
            return
        self._record(peer, event, effects)
        self.lines += effect_lines(node_id, effects)
        self.bag += effects.send
        if peer.held is not None:
            peer.held.append((effects, peer.state.current_term))
        else:
            self.write(node_id, effects, peer.state.current_term)
        if effects.committed:
            if peer.held_applied is None:
                self.step(node_id, Applied(effects.committed[-1].index, self.machine_refuses))
            else:
                peer.held_applied = effects.committed[-1].index
        if effects.install is not None:
            if peer.held_install is None:
                self.installed(node_id)
            else:
                peer.held_install = effects.install.index

    def write(self, node_id: int, effects: Effects, term: int) -> None:
        """The disk has done what a step owed it."""
        peer = self.peers[node_id]
        if effects.hard_state is not None:
            peer.hard_state = effects.hard_state
        if effects.entries:
            del peer.entries[effects.entries[0].index - 1 - peer.base[0] :]
            peer.entries += effects.entries
        self.bag += effects.send_after_persist
        if effects.entries:
            last = effects.entries[-1]
            self.step(node_id, Persisted(last.index, last.term, term))

    def installed(self, node_id: int) -> None:
        """The snapshot is loaded and takes the place of the log on disk."""
        peer, state = self.peers[node_id], self.running(node_id)
        assert state.installing is not None
        peer.snapshot = meta = state.installing.meta
        peer.entries, peer.base = [], (meta.index, meta.term)
        self.step(node_id, SnapshotInstalled(meta.index))

    def _record(self, peer: Peer, event: Event, effects: Effects) -> None:
        state, node_id = peer.state, peer.config.node_id
        assert state is not None
        peer.sequence += 1
        self.records.append(Step(node_id, peer.sequence, self.moment(), event, effects, state_digest(state)))
        self._watched(lambda seen: seen.observe(node_id, state, effects))
        if isinstance(event, ReadIndex):
            self._watched(lambda seen: seen.read_asked(node_id, event.context))
        for read in effects.reads:
            self._watched(partial(_confirmed, node_id, read))

    def _watched(self, look: Callable[[Invariants], None]) -> None:
        if self._invariants is None:
            return
        try:
            look(self._invariants)
        except Violation as violation:
            self._invariants = None  # after the first breach everything else follows from it
            self.broken = str(violation)
            self.note("broken", self.broken)


def _confirmed(node_id: int, read: ReadState, seen: Invariants) -> None:
    seen.read_confirmed(node_id, read.context, read.read_index)


def _without_way(message: Message) -> str:
    return message_text(message).split(" ", 1)[1]
