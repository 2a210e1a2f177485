"""Adapt a lab server to the core's interface: events in, state and effects out.

The random search, the invariant checker and the trace player can then treat it like the production core.
Unlike the core, it is not pure: the server object is mutable, so only the latest state of an incarnation can
be stepped.

The checks see a server's log as of its last ``save``.
"""

from __future__ import annotations

import io
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stdout
from copy import deepcopy
from itertools import pairwise

from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import NO_EFFECTS, Config, Effects, Event, HardState, RaftState, Transition
from tercet.core.raft.log import Log, log_of
from tercet.core.raft.state import election_timeout
from tercet.sim.checkers.invariants import RuleViolation, voted_for

from .server import (
    AppendEntries,
    AppendReply,
    Entry,
    LabMessage,
    RequestVote,
    Role,
    Server,
    ServerIo,
    VoteReply,
)

__all__ = ["LabCore", "ServerClass"]

#: A run reaches this many steps only in a message storm.
_MAX_STEPS = 60_000

#: The student's server class.
ServerClass = Callable[[int, tuple[int, ...], ServerIo], Server]


class LabCore:
    """Implements ``sim.model.random.world.Core`` for the servers of one run.

    Args:
        server_class: The server class.
        on_output: Called with a server's ID and its printed output from one step. None discards the output.
    """

    def __init__(
        self, server_class: ServerClass, on_output: Callable[[int, str], None] | None = None
    ) -> None:
        self._server_class = server_class
        self._on_output = on_output
        self._incarnations: dict[int, _Incarnation] = {}
        self._steps = 0

    def restart(
        self, config: Config, hard_state: HardState, entries: tuple[raft.Entry, ...], applied: int,
        snapshot: raft.SnapshotMeta | None, *, base_term: int,
    ) -> RaftState:  # fmt: skip
        """Start a server from its durable state. The lab has no snapshots."""
        state = RaftState(
            config, raft.configuration_of(config.voters), log_of(entries), hard_state.current_term,
            hard_state.voted_for, persisted_index=len(entries), released_index=applied, applied_index=applied,
        )  # fmt: skip
        with self._capture(config.node_id):
            self._incarnations[config.node_id] = _Incarnation(state, self._server_class)
        return state

    def step(self, state: RaftState, event: Event) -> Transition:
        """Deliver an event to the server and return the transition.

        Raises:
            RuleViolation: The server raised an exception or acknowledged unsaved state, or there is a message
                storm.
        """
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise RuleViolation(
                "storm", f"{_MAX_STEPS} steps so far, the last one at node {state.config.node_id}"
            )
        with self._capture(state.config.node_id):
            return self._incarnations[state.config.node_id].step(event)

    @contextmanager
    def _capture(self, server: int) -> Iterator[None]:
        """Capture a server's printed output, and convert its exceptions to violations."""
        output = io.StringIO()
        try:
            with redirect_stdout(output):
                yield
        except RuleViolation:
            raise
        except (Exception, SystemExit) as error:
            raise RuleViolation("exception", _format_exception(server, error)) from error
        finally:
            if self._on_output is not None and output.tell():
                self._on_output(server, output.getvalue())


class _Incarnation:
    """One incarnation of a server. ``state`` is its equivalent ``RaftState``."""

    def __init__(self, state: RaftState, server_class: ServerClass) -> None:
        self.state = state
        config = state.config
        others = tuple([voter for voter in config.voters if voter != config.node_id])
        self._draws = self._clock = self._timeout = 0  # in ticks
        self._restart_clock()
        server_io = ServerIo(self._send, self._save, self._restart_clock)
        self._server = server = server_class(config.node_id, others, server_io)
        entries = state.log.entries(1, state.log.last_index)
        server.current_term, server.voted_for = state.current_term, state.voted_for or None
        server.log = [Entry(entry.term, entry.data.decode()) for entry in entries]
        self._kept = self._saved = (server.current_term, server.voted_for, server.log.copy())
        self._sent: list[raft.Message] = []  # in this step
        self._sent_first = -1  # messages sent before the first save; -1: no save
        self._known_leader = (0, 0)  # (term, ID) of the latest known leader
        _copy_class_attributes(server)
        server.on_start()

    # --- calls from the server ----------------------------------------------------------------------------

    def _send(self, to: int, rpc: LabMessage) -> None:
        if to not in self._server.others:
            raise ValueError(f"cannot send to unknown server {to!r}; others is {self._server.others}")
        self._sent.append(to_message(self._server.me, to, rpc))

    def _save(self) -> None:
        if self._sent_first < 0:
            self._sent_first = len(self._sent)
        server = self._server
        self._saved = (server.current_term, server.voted_for, server.log.copy())

    def _restart_clock(self) -> None:
        self._clock = 0
        self._draws += 1
        self._timeout = election_timeout(self.state.config, 0, self._draws)

    # --- events -------------------------------------------------------------------------------------------

    def step(self, event: Event) -> Transition:
        """Run the server's handler for an event and return the transition."""
        self._dispatch(event)
        _check_attributes(self._server)
        kept, self._kept = self._kept, self._saved
        transition = self._outcome(event, kept)
        for message in self._sent[: max(0, self._sent_first)]:
            if not _is_durable(message, kept) and _is_durable(message, self._saved):
                what = "its vote" if voted_for(message) else "an acknowledgement"
                raise RuleViolation(
                    "promise before disk", f"server {message.sender} sent {what} before saving it"
                )
        self._sent, self._sent_first = [], -1
        self.state = transition.state
        return transition

    def _dispatch(self, event: Event) -> None:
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

    def _receive(self, sender: int, rpc: LabMessage) -> None:
        server = self._server
        match rpc:
            case RequestVote():
                server.on_request_vote(sender, rpc)
            case VoteReply():
                server.on_vote_reply(sender, rpc)
            case AppendEntries():
                server.on_append_entries(sender, rpc)
                if rpc.term == server.current_term:
                    self._known_leader = (rpc.term, sender)
            case AppendReply():
                server.on_append_reply(sender, rpc)

    # --- state and effects --------------------------------------------------------------------------------

    def _outcome(self, event: Event, kept: _DurableState) -> Transition:
        """Return the new state and its effects."""
        server, before = self._server, self.state
        term, vote, _ = self._saved
        log = before.log
        entries: tuple[raft.Entry, ...] = ()
        persisted, applied, conflict_term = before.persisted_index, before.applied_index, before.conflict_term
        if self._saved[2] != kept[2]:
            log, entries = _rewritten(log, kept[2], self._saved[2])
            same = entries[0].index - 1 if entries else log.last_index
            if same < before.commit_index:
                raise RuleViolation(
                    "commit undone", f"server {server.me} removes entry {same + 1} from its log"
                )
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
        term, leader = self._known_leader
        return leader if term == server.current_term else 0

    def _leadership(self, persisted: int) -> raft.Leadership | None:
        """Return a leader's replication progress, reusing the previous object if it is unchanged."""
        server = self._server
        if server.role != Role.LEADER:
            return None
        match = server.match_index | {server.me: persisted}
        progress = tuple([raft.Progress(member, match.get(member, 0)) for member in self.state.config.voters])
        known = self.state.leadership
        return known if known is not None and known.progress == progress else raft.Leadership(progress)


def _copy_class_attributes(server: Server) -> None:
    """Copy mutable class attributes to the instance, because real servers share no memory."""
    for kind in type(server).__mro__:
        for name, value in vars(kind).items():
            if isinstance(value, list | dict | set) and not name.startswith("__"):
                vars(server).setdefault(name, deepcopy(value))


def _check_attributes(server: Server) -> None:
    """Raise ``TypeError`` if an attribute from figure 2 has an invalid value."""
    voters = (None, server.me, *server.others)
    for name, holds, what in (
        ("current_term", type(server.current_term) is int, "an int"),
        ("voted_for", server.voted_for in voters, "None or a server ID"),
        ("role", isinstance(server.role, Role), "Role.FOLLOWER, Role.CANDIDATE or Role.LEADER"),
        ("commit_index", type(server.commit_index) is int, "an int"),
        ("match_index", isinstance(server.match_index, dict), "a dict keyed by server ID"),
    ):
        if not holds:
            raise TypeError(f"self.{name} must be {what}, got {getattr(server, name)!r}")


def _rewritten(log: Log, old: list[Entry], new: list[Entry]) -> tuple[Log, tuple[raft.Entry, ...]]:
    """Update ``log`` from ``old`` to ``new``. Return it and the entries from the first difference on."""
    pairs = zip(old, new, strict=False)
    same = next(
        (position for position, (one, other) in enumerate(pairs) if one != other), min(len(old), len(new))
    )
    for before, entry in pairwise(new[max(0, same - 1) :]):
        if entry.term < before.term:
            raise RuleViolation(
                "log order", f"an entry of term {entry.term} follows one of term {before.term}"
            )
    entries = to_entries(new[same:], same + 1)
    log = log.truncated(same)
    return (log.append(entries) if entries else log), entries


_DurableState = tuple[int, int | None, list[Entry]]


def _is_durable(message: raft.Message, kept: _DurableState) -> bool:
    """Return whether the state that a message promises, if any, would survive a crash."""
    term, vote, log = kept
    if given := voted_for(message):
        return term > message.term or (term, vote) == (message.term, given)
    if isinstance(message, raft.AppendReply) and message.success:
        return len(log) >= message.match_index
    return True


def _format_exception(me: int, error: BaseException) -> str:
    """Format a server's exception with the traceback frames of the student's code."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if "/sim/model/lab/" not in frame.filename
    ]
    lines = "".join(traceback.format_list(frames)) if frames else ""
    return f"server {me} raised {type(error).__name__}: {error}\n{lines}".rstrip()


# Convert between lab and core messages. Invalid fields raise at the line that sends the message.


def to_message(sender: int, to: int, rpc: LabMessage) -> raft.Message:
    """Convert a lab message to a core message.

    Raises:
        TypeError, ValueError: A field has an invalid value.
    """
    for name, value in rpc._asdict().items():
        if name in ("vote_granted", "success"):
            if not isinstance(value, bool):
                raise TypeError(f"{type(rpc).__name__}.{name} must be True or False, got {value!r}")
        elif name != "entries" and (type(value) is not int or value < 0):
            raise TypeError(f"{type(rpc).__name__}.{name} must be an int >= 0, got {value!r}")
    match rpc:
        case RequestVote():
            return raft.VoteRequest(
                sender=sender, to=to, term=rpc.term, last_log_index=rpc.last_log_index,
                last_log_term=rpc.last_log_term,
            )  # fmt: skip
        case VoteReply():
            return raft.VoteReply(sender=sender, to=to, term=rpc.term, vote_granted=rpc.vote_granted)
        case AppendEntries():
            return raft.AppendRequest(
                sender=sender, to=to, term=rpc.term, prev_log_index=rpc.prev_log_index,
                prev_log_term=rpc.prev_log_term, leader_commit=rpc.leader_commit,
                entries=to_entries(rpc.entries, rpc.prev_log_index + 1),
            )  # fmt: skip
        case AppendReply():
            return raft.AppendReply(
                sender=sender, to=to, term=rpc.term, success=rpc.success, match_index=rpc.match_index
            )
    raise TypeError(f"not one of the lab's messages: {rpc!r}")


def from_message(message: raft.Message) -> LabMessage:
    """Convert a core message to a lab message."""
    match message:
        case raft.VoteRequest():
            return RequestVote(message.term, message.last_log_index, message.last_log_term)
        case raft.VoteReply():
            return VoteReply(message.term, message.vote_granted)
        case raft.AppendRequest():
            entries = tuple([Entry(entry.term, entry.data.decode()) for entry in message.entries])
            return AppendEntries(
                message.term, message.prev_log_index, message.prev_log_term, entries, message.leader_commit
            )
        case raft.AppendReply():
            return AppendReply(message.term, message.success, message.match_index)
    raise TypeError(f"no lab equivalent for {message!r}")


def to_entries(entries: Iterable[Entry], first: int) -> tuple[raft.Entry, ...]:
    """Convert lab entries to core entries starting at index ``first``. Raise ``TypeError`` for other
    values.
    """
    found = []
    for index, entry in enumerate(entries, first):
        if not (isinstance(entry, Entry) and type(entry.term) is int and isinstance(entry.command, str)):
            raise TypeError(f"a log entry must be Entry(term: int, command: str), got {entry!r}")
        found.append(raft.Entry(entry.term, index, entry.command.encode()))
    return tuple(found)
