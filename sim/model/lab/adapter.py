"""A server written in the lab, behind the face of the core: events in, a state and effects out.

So the explored world plays it, the properties of Raft are checked after every step, and the trace player
draws it, as for the core itself. Unlike that one it is no pure function: the server's object is its state, so
only the newest state of a life can go on.

What counts as a server's log, for the others and for the checks, is what it has saved.
"""

from __future__ import annotations

import io
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from copy import deepcopy
from itertools import pairwise

from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import NO_EFFECTS, Config, Effects, Event, HardState, RaftState, Transition
from tercet.core.raft.log import Log, log_of
from tercet.core.raft.state import election_timeout
from tercet.sim.checkers.invariants import Violation, voted_for

from .messages import from_message, to_entries, to_message
from .server import AppendEntries, AppendReply, Entry, Letter, RequestVote, Role, Server, ServerIo, VoteReply

__all__ = ["LabCore", "WrittenServer"]

#: A run has so many steps only when messages breed each other.
_STORM = 60_000

#: The class that somebody has written.
WrittenServer = Callable[[int, tuple[int, ...], ServerIo], Server]


class LabCore:
    """The servers of one run, as ``sim.model.random.world.Core`` wants them.

    Args:
        written: the class of the servers.
        hear: told the number of a server and what it has printed in one step; None: nobody hears it.
    """

    def __init__(self, written: WrittenServer, hear: Callable[[int, str], None] | None = None) -> None:
        self._written = written
        self._hear = hear
        self._lives: dict[int, _Life] = {}
        self._steps = 0

    def restart(
        self, config: Config, hard_state: HardState, entries: tuple[raft.Entry, ...], applied: int,
        snapshot: raft.SnapshotMeta | None, *, base_term: int,
    ) -> RaftState:  # fmt: skip
        """A life begins with what the disk holds. There are no snapshots in the lab."""
        state = RaftState(
            config, raft.configuration_of(config.voters), log_of(entries), hard_state.current_term,
            hard_state.voted_for, persisted_index=len(entries), released_index=applied, applied_index=applied,
        )  # fmt: skip
        with self._heard(config.node_id):
            self._lives[config.node_id] = _Life(state, self._written)
        return state

    def step(self, state: RaftState, event: Event) -> Transition:
        """Tell the server, and see what it makes of it.

        Raises:
            Violation: the server has raised something, or has promised what it had not saved, or the servers
                tell each other more and more.
        """
        self._steps += 1
        if self._steps > _STORM:
            raise Violation("storm", f"{_STORM} steps so far, the last one at node {state.config.node_id}")
        with self._heard(state.config.node_id):
            return self._lives[state.config.node_id].step(event)

    @contextmanager
    def _heard(self, server: int) -> Iterator[None]:
        """What a server raises is a violation; what it prints is heard by who wants to."""
        said = io.StringIO()
        try:
            with redirect_stdout(said):
                yield
        except Violation:
            raise
        except (Exception, SystemExit) as error:
            raise Violation("exception", _story(server, error)) from error
        finally:
            if self._hear is not None and said.tell():
                self._hear(server, said.getvalue())


class _Life:
    """One server from its start to its crash; ``state`` is what the core would say of it."""

    def __init__(self, state: RaftState, written: WrittenServer) -> None:
        self.state = state
        config = state.config
        others = tuple([voter for voter in config.voters if voter != config.node_id])
        self._draws = self._clock = self._timeout = 0  # in ticks
        self._restart_clock()
        post = ServerIo(self._send, self._save, self._restart_clock)
        self._server = server = written(config.node_id, others, post)
        entries = state.log.entries(1, state.log.last_index)
        server.current_term, server.voted_for = state.current_term, state.voted_for or None
        server.log = [Entry(entry.term, entry.data.decode()) for entry in entries]
        self._kept = self._saved = (server.current_term, server.voted_for, server.log.copy())
        self._sent: list[raft.Message] = []  # in this step
        self._sent_first = -1  # how many of them before anything was saved; -1: nothing was
        self._heard = (0, 0)  # the newest leader, after its term
        _part_from_others(server)
        server.on_start()

    # --- what the server does -----------------------------------------------------------------------------

    def _send(self, to: int, letter: Letter) -> None:
        if to not in self._server.others:
            raise ValueError(f"nobody else has the number {to!r}; others is {self._server.others}")
        self._sent.append(to_message(self._server.me, to, letter))

    def _save(self) -> None:
        if self._sent_first < 0:
            self._sent_first = len(self._sent)
        server = self._server
        self._saved = (server.current_term, server.voted_for, server.log.copy())

    def _restart_clock(self) -> None:
        self._clock = 0
        self._draws += 1
        self._timeout = election_timeout(self.state.config, 0, self._draws)

    # --- what it is told ----------------------------------------------------------------------------------

    def step(self, event: Event) -> Transition:
        """Let the server do its part, and note what has come of it."""
        self._tell(event)
        _check_attributes(self._server)
        kept, self._kept = self._kept, self._saved
        transition = self._outcome(event, kept)
        for message in self._sent[: max(0, self._sent_first)]:
            if not _is_kept(message, kept) and _is_kept(message, self._saved):
                what = "its vote" if voted_for(message) else "an acknowledgement"
                raise Violation("promise before disk", f"server {message.sender} sends {what}, then saves it")
        self._sent, self._sent_first = [], -1
        self.state = transition.state
        return transition

    def _tell(self, event: Event) -> None:
        server = self._server
        if isinstance(event, raft.Tick):
            self._tick()
        elif isinstance(event, raft.Propose):
            for command in event.entries if server.role == Role.LEADER else ():
                server.on_command(command.decode())
        elif isinstance(event, raft.Receive):
            self._receive(event.message.sender, from_message(event.message))

    def _tick(self) -> None:
        if self._server.role == Role.LEADER:
            self._clock = 0
            self._server.on_heartbeat_timeout()
            return
        self._clock += 1
        if self._clock >= self._timeout:
            self._restart_clock()
            self._server.on_election_timeout()

    def _receive(self, sender: int, letter: Letter) -> None:
        server = self._server
        match letter:
            case RequestVote():
                server.on_request_vote(sender, letter)
            case VoteReply():
                server.on_vote_reply(sender, letter)
            case AppendEntries():
                server.on_append_entries(sender, letter)
                if letter.term == server.current_term:
                    self._heard = (letter.term, sender)
            case AppendReply():
                server.on_append_reply(sender, letter)

    # --- what has come of it ------------------------------------------------------------------------------

    def _outcome(self, event: Event, kept: _Kept) -> Transition:
        """The new state, and the effects that lead to it."""
        server, before = self._server, self.state
        term, vote, _ = self._saved
        log = before.log
        entries: tuple[raft.Entry, ...] = ()
        persisted, applied, conflict_term = before.persisted_index, before.applied_index, before.conflict_term
        if self._saved[2] != kept[2]:
            log, entries = _rewritten(log, kept[2], self._saved[2])
            same = entries[0].index - 1 if entries else log.last_index
            if same < before.commit_index:
                raise Violation("commit undone", f"server {server.me} removes entry {same + 1} from its log")
            if same < before.log.last_index:
                persisted, conflict_term = min(persisted, same), server.current_term
        if isinstance(event, raft.Applied):
            applied = event.index
        elif isinstance(event, raft.Persisted):
            if log.term_at(event.index) == event.term and not 0 < event.under < conflict_term:
                persisted = max(persisted, event.index)
        released = max(before.released_index, min(server.commit_index, persisted))
        soft = raft.SoftState(raft.Role(server.role), self._leader(), server.current_term)
        after = replace(
            before, log=log, current_term=soft.current_term, voted_for=server.voted_for or 0,
            role=int(soft.role), leader_id=soft.leader_id, commit_index=server.commit_index,
            persisted_index=persisted, released_index=released, applied_index=applied,
            conflict_term=conflict_term, leadership=self._leadership(persisted),
        )  # fmt: skip
        was = raft.SoftState(raft.Role(before.role), before.leader_id, before.current_term)
        effects = Effects(
            hard_state=None if (term, vote) == kept[:2] else HardState(term, vote or 0),
            entries=entries,
            send_after_persist=tuple(self._sent),
            committed=log.entries(before.released_index + 1, released),
            soft_state=None if soft == was else soft,
        )
        return Transition(after, NO_EFFECTS if effects == NO_EFFECTS else effects)

    def _leader(self) -> int:
        server = self._server
        if server.role == Role.LEADER:
            return server.me
        term, leader = self._heard
        return leader if term == server.current_term else 0

    def _leadership(self, persisted: int) -> raft.Leadership | None:
        """What a leader believes of the others; the same object while nothing changes."""
        server = self._server
        if server.role != Role.LEADER:
            return None
        match = server.match_index | {server.me: persisted}
        progress = tuple([raft.Progress(member, match.get(member, 0)) for member in self.state.config.voters])
        known = self.state.leadership
        return known if known is not None and known.progress == progress else raft.Leadership(progress)


def _part_from_others(server: Server) -> None:
    """What a server changes is its own, also a list that was made in the class: programs share no memory."""
    for kind in type(server).__mro__:
        for name, value in vars(kind).items():
            if isinstance(value, list | dict | set) and not name.startswith("__"):
                vars(server).setdefault(name, deepcopy(value))


def _check_attributes(server: Server) -> None:
    """``TypeError``: an attribute of figure 2 holds what it cannot."""
    voters = (None, server.me, *server.others)
    for name, holds, what in (
        ("current_term", type(server.current_term) is int, "a number"),
        ("voted_for", server.voted_for in voters, "None or the number of a server"),
        ("role", isinstance(server.role, Role), "Role.FOLLOWER, Role.CANDIDATE or Role.LEADER"),
        ("commit_index", type(server.commit_index) is int, "a number"),
        ("match_index", isinstance(server.match_index, dict), "a dict, by the number of a server"),
    ):
        if not holds:
            raise TypeError(f"self.{name} is {what}, got {getattr(server, name)!r}")


def _rewritten(log: Log, old: list[Entry], new: list[Entry]) -> tuple[Log, tuple[raft.Entry, ...]]:
    """``log``, which holds ``old``, when it holds ``new``; and the entries from the first difference on."""
    pairs = zip(old, new, strict=False)
    same = next((place for place, (one, other) in enumerate(pairs) if one != other), min(len(old), len(new)))
    for before, entry in pairwise(new[max(0, same - 1) :]):
        if entry.term < before.term:
            raise Violation("log order", f"an entry of term {entry.term} follows one of term {before.term}")
    entries = to_entries(new[same:], same + 1)
    log = log.truncated(same)
    return (log.append(entries) if entries else log), entries


_Kept = tuple[int, int | None, list[Entry]]


def _is_kept(message: raft.Message, kept: _Kept) -> bool:
    """Whether what a message promises would survive a crash; true for whatever promises nothing."""
    term, vote, log = kept
    if given := voted_for(message):
        return term > message.term or (term, vote) == (message.term, given)
    if isinstance(message, raft.AppendReply) and message.success:
        return len(log) >= message.match_index
    return True


def _story(me: int, error: BaseException) -> str:
    """What somebody's program has raised, with the lines of it that led there."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if "/sim/model/lab/" not in frame.filename
    ]
    lines = "".join(traceback.format_list(frames)) if frames else ""
    return f"server {me} raised {type(error).__name__}: {error}\n{lines}".rstrip()
