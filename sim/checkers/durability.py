"""Promises compared with the disk: what a member has told others must survive a power cut at that moment.

Two things make a promise. A member's drivers tell its core that entries are durable (``Persisted``): from
then on it counts itself, applies them and answers clients. And it tells others that it has voted, or stands
itself, or that it holds entries; that is overheard where it leaves the member, as bytes on a connection to a
peer port. At that moment the durable part of its disk must bear it out, and whenever it starts again it must
remember.

What belongs together is done in steps: a snapshot takes the place of log and database, segments of the log
begin and go. So whenever files come, go or change their names for good, the disk must still hold all that the
member has said, and what it has committed, and a start must be able to go on from there.

So drivers are judged, not only the core: a forgotten sync, an answer that leaves before it, a database ahead
of its log, files made durable in the wrong order. No member has to fall in the very moment.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from tercet.core.errors import TercetError
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import AppendReply, Effects, Message, Persisted, ReadIndex, VoteReply, VoteRequest
from tercet.core.wire.peer import FRAME_BYTES_MAX, MAGIC, Batch, FrameDecoder, PeerProtocolError

from ..engine.seeds import stream
from ..world.host import Process
from ..world.world import SimWorld
from .crash_image import CrashImage, imagine_a_fall
from .durable_state import DurableMember

__all__ = ["PEER_PORTS", "DurabilityChecker"]

#: Where members listen for each other: at the first, and after a move at the second.
PEER_PORTS: Final = (2380, 2381)
_FALLS: Final = 0.01  # of all syncs: in so many a fall is imagined


class _Promise(NamedTuple):
    """Made in ``term``: a vote for ``vote``, or to hold ``entry``, which is of ``entry_term``."""

    story: str
    term: int
    vote: int = 0
    entry: int = 0
    entry_term: int = 0

    def is_kept_by(self, disk: DurableMember | CrashImage) -> bool:
        """A start after a power cut would remember it."""
        if not self.vote:
            return disk.holds(self.entry, self.entry_term)
        term, vote = disk.hard_state.current_term, disk.hard_state.voted_for
        return term > self.term or (term, vote) == (self.term, self.vote)


class DurabilityChecker:
    """Listens to the members of one cluster, of whom ``data_dir`` is the data directory; the first broken
    promise counts (``broken``)."""

    def __init__(self, sim: SimWorld, data_dir: str = "/data") -> None:
        self.broken = ""
        self._sim = sim
        self._data_dir = data_dir
        self._disks: dict[str, DurableMember] = {}
        self._states: dict[str, RaftState] = {}
        self._votes: dict[str, _Promise] = {}  # the newest by host
        self._held: dict[str, _Promise] = {}
        self._committed: dict[str, _Promise] = {}  # what a member has on its disk and knows to be committed
        self._starts: dict[str, int] = {}  # the number that the present life has, once it has used it
        self._earlier: dict[str, int] = {}  # the highest of those before
        self._liars: dict[str, None] = {}  # hosts whose disks have lied: members are not to blame
        sim.network.overhear = self._overhear

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """A ``cluster.StepListener``."""
        before, self._states[name] = self._states.get(name), state
        if event is None:
            if before is not None and before.config.node_id != state.config.node_id:
                self._forget(name)
            self._disks.pop(name, None)
            self._earlier[name] = self._starts.pop(name, 0) or self._earlier.get(name, 0)
            self._check_memory(name, state)
        elif type(event) is ReadIndex:
            if name not in self._starts:
                self._at_its_time(name, partial(self._check_start, name, event.context >> 40))
        elif type(event) is Persisted and event.index and state.log.term_at(event.index) == event.term:
            story = f"its core was told that entry {event.index} of term {event.term} is durable"
            self._promise(name, _Promise(story, state.current_term, 0, event.index, event.term))
            self._note_committed(name, state)
        if isinstance(effects, Effects) and effects.committed:
            last = effects.committed[-1]
            story = f"it was given entry {last.index} of term {last.term} to apply"
            self._promise(name, _Promise(story, state.current_term, 0, last.index, last.term))

    def _note_committed(self, name: str, state: RaftState) -> None:
        index = min(state.commit_index, state.persisted_index)
        term, known = state.log.term_at(index), self._committed.get(name)
        if term > 0 and (known is None or known.entry < index):
            story = f"it has committed entry {index} of term {term}"
            promise = _Promise(story, state.current_term, 0, index, term)
            self._at_its_time(name, partial(self._committed.__setitem__, name, promise))

    def _check_start(self, name: str, number: int) -> None:
        """A member numbers what it asks by its starts: a number that comes again gets old answers."""
        last, self._starts[name] = self._earlier[name], number
        file = self._sim.hosts[name].disk.durable_file(f"{self._data_dir}/member/incarnation")
        kept = 0 if file is None else int(file.durable_bytes() or b"0")
        if self._counts(name) and not last < number <= kept:
            self._break(name, f"it calls this its start {number}, after {last}, and its disk has {kept}")

    def _forget(self, name: str) -> None:
        """Another member lives on this host, which has promised nothing yet."""
        for known in (self._votes, self._held, self._committed, self._starts, self._earlier, self._liars):
            known.pop(name, None)

    def _check_memory(self, name: str, state: RaftState) -> None:
        """A member lives again: it must remember what others know."""
        vote, held, log = self._votes.get(name), self._held.get(name), state.log
        if self.broken or name in self._liars:
            return
        if vote and (state.current_term, state.voted_for) != (vote.term, vote.vote):
            if state.current_term <= vote.term:
                now = f"with a vote for {state.voted_for} in term {state.current_term}"
                self._break(name, f"{vote.story}, and it starts again {now}")
        if held and held.term == state.current_term and held.entry > log.base_index:
            if log.term_at(held.entry) != held.entry_term:
                self._break(name, f"{held.story}, and it starts again with a log up to {log.last_index}")

    def _overhear(self, process: Process, port: int) -> Callable[[bytes], None] | None:
        """Who dials a peer port is listened to from its first byte on; None: nobody cares."""
        return _Ear(partial(self._hear, process.host.name)) if port in PEER_PORTS else None

    def _hear(self, name: str, message: Message) -> None:
        state = self._states[name]
        if type(message) is AppendReply:
            index, term = message.match_index, message.term
            entry_term = state.log.term_at(index) if message.success and state.current_term == term else 0
            if index and entry_term > 0:
                story = f"it confirmed entry {index} of term {entry_term} to {message.to:x} in term {term}"
                self._promise(name, _Promise(story, term, 0, index, entry_term))
        elif type(message) is VoteRequest and not message.pre_vote:
            story = f"it stands for election in term {message.term}"
            self._promise(name, _Promise(story, message.term, message.sender))
        elif type(message) is VoteReply and message.vote_granted and not message.pre_vote:
            story = f"it voted for {message.to:x} in term {message.term}"
            self._promise(name, _Promise(story, message.term, message.to))

    def _promise(self, name: str, promise: _Promise) -> None:
        self._at_its_time(name, partial(self._compare, name, promise))

    def _at_its_time(self, name: str, act: Callable[[], None]) -> None:
        """Act at the moment at which the member does something, which may be simulated ahead of time."""
        host = self._sim.hosts[name]
        if host.stalled_until <= self._sim.engine.now:
            act()
            return
        process, due = host.process, host.stalled_until

        def later(_: object) -> bool:
            if process is not None and (process.ended is None or process.ended >= due):
                act()
            return False

        self._sim.engine.at(due, later)

    def _compare(self, name: str, promise: _Promise) -> None:
        kept = self._votes if promise.vote else self._held
        kept[name] = promise
        if self._sim.hosts[name].disk.lying:
            self._liars[name] = None
        if self.broken or name in self._liars:
            return
        disk = self._disks.get(name)
        if disk is None:
            platter = self._sim.hosts[name].disk
            disk = self._disks[name] = DurableMember(platter, self._data_dir)
            platter.on_names = partial(self._look_again, name)
            platter.on_sync = partial(self._let_fall, name, stream(self._sim.seed, "falls", name))
        elif promise.is_kept_by(disk):
            return  # what is durable stays so
        self._look(name, disk, promise)

    def _look_again(self, name: str) -> None:
        """Files have come or gone for good: a member does that in steps, and may fall between any two."""
        disk = self._disks.get(name)
        if disk is not None and self._counts(name):
            self._look(name, disk, *self._said(name))

    def _let_fall(self, name: str, rng: random.Random) -> None:
        """A sync begins: now and then, see what a power cut in it would leave."""
        if rng.random() >= _FALLS or not self._counts(name):
            return
        host = self._sim.hosts[name]
        if host.stalled_until > self._sim.engine.now:
            return  # simulated ahead of time: what was synced before is not durable yet
        try:
            start = imagine_a_fall(host.disk, self._data_dir, rng)
        except TercetError as error:
            self._break(name, f"it cannot start after a power cut in a sync: {error}")
            return
        for promise in self._said(name):
            if not promise.is_kept_by(start):
                self._break(name, f"{promise.story}, and after a power cut in a sync it would have {start}")

    def _counts(self, name: str) -> bool:
        """Whether what is on this member's disk is its own doing."""
        host = self._sim.hosts[name]
        if host.disk.lying:
            self._liars[name] = None
        return not self.broken and name not in self._liars and host.in_service

    def _said(self, name: str) -> list[_Promise]:
        """What must hold whatever came later."""
        return [known[name] for known in (self._votes, self._committed) if name in known]

    def _look(self, name: str, disk: DurableMember, *promises: _Promise) -> None:
        """Judge what a power cut would leave now."""
        try:
            disk.look()
        except TercetError as error:
            self._break(name, f"it cannot start after a power cut: {error}")
            return
        if problem := disk.problem():
            self._break(name, f"it cannot start after a power cut: {problem}")
            return
        for promise in promises:
            if not promise.is_kept_by(disk):
                self._break(name, f"{promise.story}, but its disk has {disk}")
                return

    def _break(self, name: str, story: str) -> None:
        self.broken = self.broken or f"promise of {name} at {self._sim.now:.3f} s not durable: {story}"


class _Ear:
    """Takes the bytes of one connection and tells the Raft messages in them."""

    def __init__(self, tell: Callable[[Message], None]) -> None:
        self._tell = tell
        self._skip = len(MAGIC)
        self._decoder: FrameDecoder | None = FrameDecoder(FRAME_BYTES_MAX)

    def __call__(self, data: bytes) -> None:
        skipped = min(self._skip, len(data))
        self._skip -= skipped
        try:
            frames = self._decoder.feed(data[skipped:]) if self._decoder is not None else []
        except PeerProtocolError:  # the other side will say what it thinks of that
            self._decoder = None
            return
        for frame in frames:
            if type(frame) is Batch:
                for message in frame.messages:
                    self._tell(message)
