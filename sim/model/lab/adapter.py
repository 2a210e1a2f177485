"""Adapt a lab server to the model checker: call its handlers, and express its state as a ``RaftState``.

The invariant checker and the trace player can then treat it like the production core. A handler runs
atomically, and ``save`` is synchronous. The checks see the state in memory. A restart restores the saved one.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Collection, Iterable, Sequence
from copy import deepcopy
from typing import Any, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import Config, RaftState
from tercet.core.raft.log import Log, empty_log
from tercet.core.raft.state import election_timeout
from tercet.sim.checkers.invariants import RuleViolation

from .server import (
    AppendEntries,
    AppendReply,
    Command,
    Configuration,
    Entry,
    InstallSnapshot,
    Request,
    RequestVote,
    Role,
    Server,
    ServerClass,
    ServerIo,
    Snapshot,
    VoteReply,
)
from .student_code import HandlerTimeout, calling_line, copy_class_attributes, defining_line, format_exception
from .validation import check_attributes, check_entry, check_returned, checked_message

__all__ = [
    "Envelope",
    "Host",
    "Incarnation",
    "Persistent",
    "is_majority",
    "label",
    "members_in",
    "names",
    "to_entries",
]

_MAX_SENT = 10_000  # messages per step
_MAX_LOG = 10_000  # entries; a run has a few hundred commands at most
_LEADER = Role.LEADER
_NO_VOTERS = raft.configuration_of(())  # ``rules`` checks quorums against the servers' disks instead
_HANDLERS = {
    AppendEntries: "on_append_entries",
    AppendReply: "on_append_reply",
    RequestVote: "on_request_vote",
    VoteReply: "on_vote_reply",
    InstallSnapshot: "on_install_snapshot",
}


class Envelope(msgspec.Struct, gc=False):
    """A message in flight.

    ``step`` is the step that sent it. ``echo`` is the ``step`` of the newest message that its sender had
    received from ``to``.
    """

    sender: int
    to: int
    message: Any
    step: int
    echo: int


class Persistent(NamedTuple):
    """The persistent state of a server."""

    term: int
    vote: int | None
    snapshot: Snapshot
    log: list[Entry]

    def holds(self, index: int, term: int) -> bool:
        """Return whether this state has the given entry, or a snapshot that covers its index."""
        position = index - self.snapshot.last_index
        return position <= 0 or (position <= len(self.log) and self.log[position - 1].term == term)


class Host(Protocol):
    """The run that a server is part of. Its methods may raise ``RuleViolation``."""

    steps: int

    def sending(self, sender: Incarnation, to: int, message: Any) -> None:
        """Check a message before it is sent."""

    def responding(self, sender: Incarnation, request: Request, result: str) -> None:
        """Deliver a response to a client."""


class Incarnation:
    """One server from its start until it crashes.

    Attributes:
        state: The equivalent ``RaftState``, as of the last ``observe``.
        seen: The persistent attributes in memory, as of the last ``observe``.
        saved: The persistent attributes on disk.
        members: The latest configuration in ``seen``.
        configurations: Every value that ``members`` has had, in order.
        received: The message of the current step, or None.
        outbox: The messages that were sent and not yet handed to the network.
        saves, timer_resets: The number of such calls so far.
        echoes: By peer, the ``step`` of the newest message that the peer is known to have received.
        silence: By peer, the heartbeat timeouts since the last message to it, while it is a member.
        idle_timeouts: The election timeouts since the last message to any peer, while it is a member itself.
        voters: By term, the peers whose votes have arrived.
        acknowledged: By term and peer, the highest ``match_index`` that has arrived.
        previous_next_index: The ``next_index`` for the sender of the latest AppendReply, before its handler.
        has_saved_without_prefix: The latest handler saved a log without its first entry, and no new snapshot.
        handler: The name of the handler that is running, or "".
    """

    server: Server

    def __init__(self, host: Host, config: Config, servers: tuple[int, ...], saved: Persistent) -> None:
        self.me = config.node_id
        self.saved = self.seen = saved
        self.members = members_in(saved.log, saved.snapshot)
        self.configurations = [self.members]
        self.applied = 0
        self.received: Envelope | None = None
        self.outbox: list[Envelope] = []
        self.saves = self.timer_resets = 0
        self.echoes = [0] * (len(servers) + 1)
        self.silence = [0] * (len(servers) + 1)
        self.idle_timeouts = 0
        self.voters: dict[int, set[int]] = {}
        self.acknowledged: dict[tuple[int, int], int] = {}
        self.previous_next_index = 1
        self.has_saved_without_prefix = False
        self.handler = ""
        self._host, self._servers = host, servers
        self._heard = [0] * (len(servers) + 1)  # by peer, the ``step`` of its newest message
        self._clock = self._timeouts = 0  # ticks since the timer was reset; how often it has expired
        self._known_leader = (0, 0)  # its term and ID
        self._observed: tuple[object, ...] = ()
        self._violation: RuleViolation | None = None
        index, term, members, _ = saved.snapshot
        log = self._extended(empty_log(index, term), saved.log)
        self.state = RaftState(
            replace(config, voters=self.members), _NO_VOTERS, log,
            saved.term, saved.vote or 0, commit_index=index, applied_index=index,
            snapshot=raft.SnapshotMeta(index, term, members) if index else None,
        )  # fmt: skip

    # --- events -------------------------------------------------------------------------------------------

    def start(self, server_class: ServerClass, max_log_entries: int) -> None:
        """Create the server from its saved state. ``max_log_entries`` is 0 if there is no limit."""
        others = tuple([each for each in self._servers if each != self.me])
        server_io = ServerIo(self._send, self._respond, self._save, self._reset_timer)
        self.server = server = self._guarded(server_class, self.me, others, server_io)
        server.current_term, server.voted_for, server.snapshot, log = self.saved
        server.log = log.copy()
        server.commit_index = server.snapshot.last_index
        server.max_log_entries = max_log_entries or server.max_log_entries
        self._guarded(copy_class_attributes, server)
        self.call("on_start")

    def tick(self) -> bool:
        """Advance the server's clock by one heartbeat interval. Return whether its timer is due."""
        state = self.state
        self._clock += 1
        return state.role == _LEADER or (
            self._clock >= state.config.election_ticks
            and self._clock >= election_timeout(state.config, state.current_term, self._timeouts)
        )

    def expire_timer(self) -> None:
        """Fire the heartbeat timer of a leader, or the election timer of any other server."""
        self._clock = 0
        if self.state.role == _LEADER:
            for peer in self._servers:
                self.silence[peer] = self.silence[peer] + 1 if peer != self.me and peer in self.members else 0
            self.call("on_heartbeat_timeout")
        else:
            self._timeouts += 1
            self.idle_timeouts += self.me in self.members
            self.call("on_election_timeout")

    def receive(self, envelope: Envelope) -> None:
        """Deliver a message."""
        self.received = envelope
        sender, message = envelope.sender, envelope.message
        if envelope.step > self._heard[sender]:
            self._heard[sender] = envelope.step
        kind = type(message)
        handler = _HANDLERS.get(kind)
        # A message from a later term refutes the server's leadership, so it must not count as a confirmation.
        if envelope.echo > self.echoes[sender] and (handler is None or message.term <= self.seen.term):
            self.echoes[sender] = envelope.echo
        if kind is AppendReply:
            self.previous_next_index = self.next_index(sender)
            if message.match_index > self.acknowledged.get((message.term, sender), 0):
                self.acknowledged[message.term, sender] = message.match_index
        elif kind is VoteReply and message.vote_granted:
            self.voters.setdefault(message.term, set()).add(sender)
        if handler is None:  # the receiver may change its copy, and the network may deliver another
            self.call("on_message", sender, self._guarded(deepcopy, message))
            return
        self.call(handler, sender, message)
        if handler in ("on_append_entries", "on_install_snapshot") and message.term >= self.seen.term:
            self._known_leader = (message.term, sender)

    def apply_next(self) -> None:
        """Apply the entry after ``applied``, which must be committed."""
        self.server.last_applied = self.applied = index = self.applied + 1
        self.call("on_apply", index, self.seen.log[index - self.seen.snapshot.last_index - 1].command)

    def restore(self) -> None:
        """Load the snapshot, which must be beyond ``applied``, into the state machine."""
        self.server.last_applied = self.applied = self.seen.snapshot.last_index
        self.call("on_restore", self.seen.snapshot.data)

    def call(self, name: str, *arguments: object) -> None:
        """Call a handler.

        Raises:
            RuleViolation: It raised an exception, did not return, or broke a rule in a call to the lab.
        """
        self.handler = name
        self.has_saved_without_prefix = False
        try:
            returned = getattr(self.server, name)(*arguments)
            if returned is not None:
                check_returned(name, returned)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            raise self._violation or self._failure(error) from error
        self.handler = ""
        if self._violation is not None:
            raise self._violation

    def _guarded(self, function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return function(*arguments)
        except Exception as error:
            raise self._failure(error) from error

    def _failure(self, error: BaseException) -> RuleViolation:
        name, self.handler = self.handler, ""
        where = format_exception(error) or (name and defining_line(getattr(self.server, name, None)))
        if isinstance(error, HandlerTimeout):
            return RuleViolation("endless loop", f"{name} of n{self.me} does not return{where}")
        what = traceback.format_exception_only(error)[-1].strip()
        return RuleViolation("exception", f"n{self.me} raised {what}{where}")

    # --- calls from the server ----------------------------------------------------------------------------

    def _send(self, to: int, message: object) -> None:
        if type(to) is not int or to == self.me or to not in self._servers:
            raise ValueError(f"cannot send to the ID {to!r}; self.others is {self.server.others}")
        message = checked_message(message, self._servers)
        if type(message) not in _HANDLERS and type(self.server).on_message is Server.on_message:
            raise TypeError(f"define on_message(self, sender, message) to receive {type(message).__name__}")
        if len(self.outbox) >= _MAX_SENT:
            raise HandlerTimeout
        try:
            self._host.sending(self, to, message)
        except RuleViolation as violation:
            self._defer(violation)
        self.silence[to] = self.idle_timeouts = 0
        self.outbox.append(Envelope(self.me, to, message, self._host.steps, self._heard[to]))

    def _respond(self, request: Request, result: str) -> None:
        if type(request) is not Request or type(result) is not str:
            raise TypeError(f"respond takes the client's Request and a str, got {request!r} and {result!r}")
        try:
            self._host.responding(self, request, result)
        except RuleViolation as violation:
            self._defer(violation)

    def _save(self) -> None:
        server, saved = self.server, self.saved
        now = (server.current_term, server.voted_for, server.snapshot, server.log)
        if now == saved:
            return
        check_attributes(server, self._servers, deep=server.snapshot is not saved.snapshot)
        if server.snapshot[:1] > self.seen.snapshot[:1] and server.log and server.log == self.seen.log:
            text = f"n{self.me} saves a new snapshot, but its log still has the entries that it covers"
            self._defer(RuleViolation("compaction", text))
        if server.snapshot is self.seen.snapshot and self.seen.log and server.log[:1] != self.seen.log[:1]:
            self.has_saved_without_prefix = True
        for entry in server.log[_common_length(saved.log, server.log) :]:
            check_entry(entry, self._servers)
        self.saved = Persistent(*now[:3], server.log.copy())
        self.saves += 1

    def _reset_timer(self) -> None:
        self._clock = 0
        self.timer_resets += 1

    def _defer(self, violation: RuleViolation) -> None:
        """Report a violation after the handler, whose ``except`` clauses must not see it."""
        if self._violation is None:
            self._violation = RuleViolation(violation.rule, violation.text + calling_line())

    # --- state --------------------------------------------------------------------------------------------

    def sent(self, kind: type) -> list[Any]:
        """Return the messages of one class that the server has sent in the current step."""
        return [envelope.message for envelope in self.outbox if type(envelope.message) is kind]

    def next_index(self, peer: int) -> int:
        """Return the server's ``next_index`` for a peer, or 1 if it keeps that number elsewhere."""
        indexes = getattr(self.server, "next_index", None)
        index = indexes.get(peer) if isinstance(indexes, dict) else None
        return index if type(index) is int else 1

    def is_valid(self) -> bool:
        """Return whether all attributes that the lab reads have the right types."""
        try:
            check_attributes(self.server, self._servers, deep=True)
        except (TypeError, AttributeError):
            return False
        return True

    def observe(self) -> tuple[raft.Entry, ...] | None:
        """Update ``state``, ``seen`` and ``members`` after a handler.

        Returns:
            The entries that were appended or replaced, or None if nothing has changed.

        Raises:
            RuleViolation: An attribute has the wrong type, or the log cannot be represented.
        """
        server, seen = self.server, self.seen
        try:
            term, vote, snapshot, log = server.current_term, server.voted_for, server.snapshot, server.log
            now = (term, vote, snapshot, log, server.role, server.commit_index, server.match_index)
            if (now, self._known_leader) == self._observed:
                return None
            check_attributes(server, self._servers, deep=snapshot is not seen.snapshot)
            core_log, entries = self.state.log, ()
            if snapshot is not seen.snapshot or log != seen.log:
                core_log, entries = self._changed_log(snapshot, log)
                self.members = members_in(log, snapshot)
                if self.members != self.configurations[-1]:
                    self.configurations.append(self.members)
                log = log.copy()
            else:
                log = seen.log
        except (TypeError, ValueError, AttributeError) as error:
            raise RuleViolation("invalid state", f"n{self.me}: {error}") from error
        if snapshot.last_index > seen.snapshot.last_index:  # a snapshot holds only committed entries
            server.commit_index = max(server.commit_index, snapshot.last_index)
        role, commit, matches = server.role, server.commit_index, dict(server.match_index)
        self.seen = Persistent(term, vote, snapshot, log)
        self._observed = ((*self.seen, role, commit, matches), self._known_leader)
        leader = self._known_leader[1] if self._known_leader[0] == term else 0
        self.state = RaftState(
            self.state.config, _NO_VOTERS, core_log, term, vote or 0, int(role),
            self.me if role == _LEADER else leader, commit,
            leadership=self._leadership(matches) if role == _LEADER else None,
        )  # fmt: skip
        return entries

    def _changed_log(self, snapshot: Snapshot, new: list[Entry]) -> tuple[Log, Any]:
        """Return the core's log for the new attributes, and its entries from the first difference on."""
        log, old = self.state.log, self.seen.log
        index, term = snapshot.last_index, snapshot.last_term
        if index < log.base_index:
            text = f"n{self.me} replaces its snapshot at index {log.base_index} with one at {index}"
            raise RuleViolation("old snapshot", text)
        if log.term_at(index) != term:
            log, old = empty_log(index, term), []
        elif index > log.base_index:
            log, old = log.compacted(index), old[index - log.base_index :]
        if len(new) > _MAX_LOG:
            raise RuleViolation("storm", f"the log of n{self.me} has grown to {len(new)} entries")
        same = _common_length(old, new)
        for entry in new[same:]:
            check_entry(entry, self._servers)
        log = self._extended(log.truncated(index + same), new[same:])
        return log, log.entries(index + same + 1, log.last_index)

    def _extended(self, log: Log, entries: Sequence[Entry]) -> Log:
        term = log.last_term
        for entry in entries:
            if entry.term < term:
                text = f"n{self.me} has an entry of term {entry.term} after one of term {term}"
                raise RuleViolation("log order", text)
            term = entry.term
        return log.append(to_entries(entries, log.last_index + 1), plain=True) if entries else log

    def _leadership(self, matches: dict[int, int]) -> raft.Leadership:
        me = self.me
        progress = [raft.Progress(each, max(0, matches.get(each, 0))) for each in self._servers if each != me]
        return raft.Leadership(tuple(progress))


def _common_length(one: list[Entry], other: list[Entry]) -> int:
    length = min(len(one), len(other))
    if one[:length] == other[:length]:
        return length
    return next(position for position in range(length) if one[position] != other[position])


def members_in(log: Sequence[Entry], snapshot: Snapshot) -> tuple[int, ...]:
    """Return the latest configuration in a log that follows ``snapshot``."""
    for _, command in reversed(log):
        if type(command) is Configuration:
            return command.members
    return snapshot.members


def is_majority(servers: Collection[int], members: Sequence[int]) -> bool:
    """Return whether ``servers`` include more than half of ``members``."""
    return 2 * sum([member in servers for member in members]) > len(members)


def names(servers: Iterable[int]) -> str:
    """Return a set of servers as reports show it, such as ``{n1, n3}``."""
    return "{" + ", ".join([f"n{server}" for server in sorted(servers)]) + "}"


def label(command: Command) -> bytes:
    """Return the data of a command's entry in a trace."""
    if isinstance(command, Request):
        client, sequence, operation, key, value = command
        action = f"get {key}" if operation == "get" else f"{key}{'=' if operation == 'put' else '+='}{value}"
        command = f"c{client}#{sequence} {action}"
    elif isinstance(command, Configuration):
        command = names(command.members).replace(" ", "")
    return command.encode(errors="replace")


def to_entries(entries: Iterable[Entry], first: int) -> tuple[raft.Entry, ...]:
    """Convert lab entries to core entries that start at index ``first``."""
    return tuple([raft.Entry(term, at, label(command)) for at, (term, command) in enumerate(entries, first)])
