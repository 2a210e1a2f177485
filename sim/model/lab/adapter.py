"""Adapt a lab server to the model checker: call its handlers, and express its state as a ``RaftState``.

The invariant checker and the trace player can then treat it like the production core. A handler runs
atomically, and ``save`` is synchronous. The checks see the state in memory. A restart restores the saved one.

A lab server is a student's Raft implementation, and "the core" is Tercet's own. A step is one call of a
handler; the steps of a run are numbered across all servers. A mistake of the student is reported as a
``RuleViolation``.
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

    ``step`` is the number of the step that sent it. ``echo`` is the ``step`` of the newest message that its
    sender had received from ``to``. With that, the lab can tell whether a reply confirms a leader for a read,
    however the student's solution numbers its heartbeats.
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
        if index <= self.snapshot.last_index:
            return True
        position = index - self.snapshot.last_index - 1
        return position < len(self.log) and self.log[position].term == term

    def command_at(self, index: int) -> Command:
        """Return the command of the entry at ``index``, which must be in ``log``."""
        return self.log[index - self.snapshot.last_index - 1].command


class _KnownLeader(NamedTuple):
    """The latest leader from which a server has received a request."""

    term: int
    server: int


class Host(Protocol):
    """The run that a server is part of. Its methods may raise ``RuleViolation``."""

    steps: int  # the number of handlers that have been called so far, on all servers

    def sending(self, sender: Incarnation, to: int, message: Any) -> None:
        """Check a message before it is sent."""

    def responding(self, sender: Incarnation, request: Request, result: str) -> None:
        """Deliver a response to a client."""


class Incarnation:
    """One server from its start until it crashes.

    Attributes:
        server: The student's object.
        me: The server's ID.
        applied: The highest index that its state machine has applied.
        state: The equivalent ``RaftState``, as of the last ``observe``.
        in_memory: The persistent attributes in memory, as of the last ``observe``.
        saved: The persistent attributes on disk.
        members: The latest configuration in ``in_memory``.
        configurations: Every value that ``members`` has had, in order.
        received: The message of the current step, or None.
        outbox: The messages that were sent and not yet handed to the network.
        saves, timer_resets: The number of such calls so far.
        confirmed_steps: By peer, the ``step`` of the newest message that the peer is known to have received.
        missed_heartbeats: By peer, the heartbeat timeouts since the last message to it, while it is a member.
        idle_timeouts: The election timeouts since the last message to any peer, while it is a member itself.
        votes_received: By term, the peers whose votes have arrived.
        acknowledged: By term and peer, the highest ``match_index`` that has arrived.
        previous_next_index: The ``next_index`` for the sender of the latest AppendReply, before its handler.
        has_saved_without_prefix: The latest handler saved a log without its first entry, and no new snapshot.
        handler: The name of the handler that is running, or "".
    """

    server: Server

    def __init__(self, host: Host, config: Config, servers: tuple[int, ...], saved: Persistent) -> None:
        self.me = config.node_id
        self.saved = saved
        self.in_memory = saved
        self.members = members_in(saved.log, saved.snapshot)
        self.configurations = [self.members]
        self.applied = 0
        self.received: Envelope | None = None
        self.outbox: list[Envelope] = []
        self.saves = 0
        self.timer_resets = 0
        self.confirmed_steps = [0] * (len(servers) + 1)  # IDs start at 1
        self.missed_heartbeats = [0] * (len(servers) + 1)
        self.idle_timeouts = 0
        self.votes_received: dict[int, set[int]] = {}
        self.acknowledged: dict[tuple[int, int], int] = {}
        self.previous_next_index = 1
        self.has_saved_without_prefix = False
        self.handler = ""
        self._host = host  # checks the server's messages and responses
        self._servers = servers  # the IDs of all servers, including this one
        self._newest_received = [0] * (len(servers) + 1)  # by peer, the ``step`` of its newest message
        self._ticks = 0  # since the timer was reset or has expired
        self._election_timeouts = 0  # so far; selects the next random timeout
        self._known_leader = _KnownLeader(term=0, server=0)  # the server itself need not track its leader
        self._observed: tuple[object, ...] = ()  # a copy of the values that ``state`` was built from
        self._violation: RuleViolation | None = None  # to be raised when the running handler returns
        self.state = self._initial_state(config, saved)

    def _initial_state(self, config: Config, saved: Persistent) -> RaftState:
        """Return the ``RaftState`` of a follower that has just loaded ``saved``."""
        snapshot = saved.snapshot
        log = self._extended(empty_log(snapshot.last_index, snapshot.last_term), saved.log)
        snapshot_meta = None
        if snapshot.last_index:  # the initial snapshot at index 0 is only a placeholder
            snapshot_meta = raft.SnapshotMeta(snapshot.last_index, snapshot.last_term, snapshot.members)
        # A snapshot holds only committed and applied entries, so the commit index and the applied index start
        # at its end. ``configuration`` is the core's record of the members, for its quorums. It stays empty,
        # because the lab's rules check quorums themselves, with the members in the student's log.
        return RaftState(
            config=replace(config, voters=self.members),
            configuration=_NO_VOTERS,
            log=log,
            current_term=saved.term,
            voted_for=saved.vote or 0,  # the core uses 0 for "no vote"
            commit_index=snapshot.last_index,
            applied_index=snapshot.last_index,
            snapshot=snapshot_meta,
        )

    # --- events -------------------------------------------------------------------------------------------

    def start(self, server_class: ServerClass, max_log_entries: int) -> None:
        """Create the server from its saved state. ``max_log_entries`` is 0 if there is no limit."""
        others = tuple([peer for peer in self._servers if peer != self.me])
        server_io = ServerIo(self._send, self._respond, self._save, self._reset_timer)
        # ``_guarded`` calls the student's constructor, and reports an exception as a ``RuleViolation``.
        server = self._guarded(server_class, self.me, others, server_io)
        self.server = server
        # The constructor sets up an empty server, so overwrite its persistent attributes with those on disk.
        server.current_term = self.saved.term
        server.voted_for = self.saved.vote
        server.snapshot = self.saved.snapshot
        server.log = self.saved.log.copy()
        server.commit_index = server.snapshot.last_index  # a snapshot holds only committed entries
        # Without a limit, the server keeps its default, which is larger than the log of any run.
        server.max_log_entries = max_log_entries or server.max_log_entries
        # Real servers share no memory, so the instance gets its own copies of mutable class attributes.
        self._guarded(copy_class_attributes, server)
        self.call("on_start")

    def tick(self) -> bool:
        """Advance the server's clock by one heartbeat interval. Return whether its timer is due."""
        state = self.state
        self._ticks += 1
        # A leader's heartbeat timer is due on every tick.
        if state.role == _LEADER:
            return True
        if self._ticks < state.config.election_ticks:  # the shortest timeout; saves computing the random one
            return False
        # The timeout is a hash of the term and of the number of timeouts so far, so it is the same on every
        # tick until one of them changes.
        return self._ticks >= election_timeout(state.config, state.current_term, self._election_timeouts)

    def expire_timer(self) -> None:
        """Fire the heartbeat timer of a leader, or the election timer of any other server.

        This also counts the timeouts since the server last sent a message. The rules use these counts to
        report a leader that sends no heartbeats, and a member that never starts an election.
        """
        self._ticks = 0
        if self.state.role == _LEADER:
            # Count this heartbeat as missed for every member. ``_send`` resets the count of each receiver.
            for peer in self._servers:
                if peer != self.me and peer in self.members:
                    self.missed_heartbeats[peer] += 1
                else:
                    self.missed_heartbeats[peer] = 0
            self.call("on_heartbeat_timeout")
        else:
            self._election_timeouts += 1
            # Only a member must campaign. ``_send`` resets this count too.
            if self.me in self.members:
                self.idle_timeouts += 1
            self.call("on_election_timeout")

    def receive(self, envelope: Envelope) -> None:
        """Deliver a message to the server's handler for its class."""
        self.received = envelope
        self._record_arrival(envelope)
        sender = envelope.sender
        message = envelope.message
        handler = _HANDLERS.get(type(message))
        if handler is None:
            # The student's own messages may be mutable, and the network may deliver this one again.
            self.call("on_message", sender, self._guarded(deepcopy, message))
            return
        self.call(handler, sender, message)
        # The student's server need not track its leader, but the checks and the trace need to know it. Only a
        # leader sends these two requests. ``in_memory`` still has the term from before the handler.
        is_from_leader = handler in ("on_append_entries", "on_install_snapshot")
        if is_from_leader and message.term >= self.in_memory.term:
            if self._known_leader != (message.term, sender):
                self._known_leader = _KnownLeader(message.term, sender)

    def _record_arrival(self, envelope: Envelope) -> None:
        """Record what the server can learn from a message: a confirmation, an acknowledgment or a vote."""
        sender = envelope.sender
        message = envelope.message
        kind = type(message)
        # The lab stamps each envelope with ``step``, the step that sent it, and with ``echo``, the ``step``
        # of the newest message that its sender had received from its receiver. Record the value for the next
        # ``echo`` to this peer.
        if envelope.step > self._newest_received[sender]:
            self._newest_received[sender] = envelope.step

        # The peer's ``echo`` proves that it had received the message that this server sent in that step.
        # Unless the peer is in a later term, it still accepted this server's term then. A leader needs such
        # confirmations before it responds to a read. Only the lab's own classes of messages, the keys of
        # ``_HANDLERS``, are known to have a term.
        is_from_later_term = kind in _HANDLERS and message.term > self.in_memory.term
        if envelope.echo > self.confirmed_steps[sender] and not is_from_later_term:
            self.confirmed_steps[sender] = envelope.echo

        if kind is AppendReply:
            # After the handler, the rules use this to see whether the leader has lowered ``next_index``.
            self.previous_next_index = self.next_index(sender)
            if message.match_index > self.acknowledged.get((message.term, sender), 0):
                self.acknowledged[message.term, sender] = message.match_index
        elif kind is VoteReply and message.vote_granted:
            self.votes_received.setdefault(message.term, set()).add(sender)

    def apply_next(self) -> None:
        """Apply the entry after ``applied``, which must be committed."""
        self.applied += 1
        self.server.last_applied = self.applied
        self.call("on_apply", self.applied, self.in_memory.command_at(self.applied))

    def restore(self) -> None:
        """Load the snapshot, which must be beyond ``applied``, into the state machine."""
        self.applied = self.in_memory.snapshot.last_index
        self.server.last_applied = self.applied
        self.call("on_restore", self.in_memory.snapshot.data)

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
            # Ctrl-C is not the student's mistake, unlike other exceptions such as ``SystemExit``.
            raise
        except BaseException as error:
            if self._violation is not None:  # the handler broke a rule before it raised the exception
                raise self._violation from error
            raise self._failure(error) from error
        self.handler = ""
        # ``send``, ``respond`` and ``save`` store a violation instead of raising it, because the handler
        # might catch the exception.
        if self._violation is not None:
            raise self._violation

    def _guarded(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function that may run the student's code, and turn an exception into a ``RuleViolation``."""
        try:
            return function(*arguments)
        except Exception as error:
            raise self._failure(error) from error

    def _failure(self, error: BaseException) -> RuleViolation:
        """End the running handler, and return the violation that reports its exception."""
        handler = self.handler
        self.handler = ""
        location = format_exception(error)
        if not location and handler:  # the traceback has no line of the student's code
            location = defining_line(getattr(self.server, handler, None))
        if isinstance(error, HandlerTimeout):
            return RuleViolation("endless loop", f"{handler} of n{self.me} does not return{location}")
        summary = traceback.format_exception_only(error)[-1].strip()
        return RuleViolation("exception", f"n{self.me} raised {summary}{location}")

    # --- calls from the server ----------------------------------------------------------------------------

    def _send(self, to: int, message: object) -> None:
        """Implement ``Server.send``: check the message and put it into the outbox."""
        if type(to) is not int or to == self.me or to not in self._servers:
            raise ValueError(f"cannot send to the ID {to!r}; self.others is {self.server.others}")
        message = checked_message(message, self._servers)
        # The student may define more classes of messages, which all go to ``on_message``.
        is_own_message = type(message) not in _HANDLERS
        if is_own_message and type(self.server).on_message is Server.on_message:
            raise TypeError(f"define on_message(self, sender, message) to receive {type(message).__name__}")
        if len(self.outbox) >= _MAX_SENT:  # the handler sends in an endless loop
            raise HandlerTimeout
        try:
            self._host.sending(self, to, message)
        except RuleViolation as violation:
            # Raise it after the handler has returned, so that the student's code cannot catch it.
            self._defer(violation)
        # The server has shown that it is active, so the counts of timeouts without a message start again.
        self.missed_heartbeats[to] = 0
        self.idle_timeouts = 0
        # The envelope records the current step, and the step of the newest message from the receiver. The
        # latter proves that this server has received that message, which the check of a leader's reads needs.
        self.outbox.append(Envelope(self.me, to, message, self._host.steps, self._newest_received[to]))

    def _respond(self, request: Request, result: str) -> None:
        """Implement ``Server.respond``: pass the result to the client."""
        if type(request) is not Request or type(result) is not str:
            raise TypeError(f"respond takes the client's Request and a str, got {request!r} and {result!r}")
        try:
            self._host.responding(self, request, result)
        except RuleViolation as violation:
            # Raise it after the handler has returned, so that the student's code cannot catch it.
            self._defer(violation)

    def _save(self) -> None:
        """Implement ``Server.save``: check the persistent attributes and copy them to ``saved``."""
        server = self.server
        saved = self.saved
        # A call that changes nothing does not count as a write, so the lab injects no crash after it.
        if (server.current_term, server.voted_for, server.snapshot, server.log) == saved:
            return
        # For speed, the snapshot and the whole log are checked only if the snapshot is new. Otherwise, the
        # loop below checks only the entries that have changed.
        check_attributes(server, self._servers, deep=server.snapshot is not saved.snapshot)
        self._check_atomic_compaction()  # a new snapshot and the shortened log must be saved together
        unchanged_count = _common_length(saved.log, server.log)
        for entry in server.log[unchanged_count:]:
            check_entry(entry, self._servers)
        self.saved = Persistent(server.current_term, server.voted_for, server.snapshot, server.log.copy())
        self.saves += 1

    def _check_atomic_compaction(self) -> None:
        """During a ``save``, check that a new snapshot and the shortened log are saved together.

        A crash between two separate saves would leave a snapshot and a log that do not fit each other.
        """
        server = self.server
        before_handler = self.in_memory  # it is updated only when the running handler has returned
        has_newer_snapshot = server.snapshot.last_index > before_handler.snapshot.last_index
        # ``log`` must hold only the entries after the snapshot, so a newer snapshot has to change it.
        if has_newer_snapshot and server.log and server.log == before_handler.log:
            text = f"n{self.me} saves a new snapshot, but its log still has the entries that it covers"
            self._defer(RuleViolation("compaction", text))
        # The opposite mistake is to save the shortened log first, with the old snapshot. But a follower also
        # loses its first entry if that conflicts with the leader's log, which is correct. So only record the
        # loss here. The rules report it if the same handler goes on to set a new snapshot.
        if server.snapshot is before_handler.snapshot and before_handler.log:
            has_lost_first_entry = server.log[:1] != before_handler.log[:1]
            if has_lost_first_entry:
                self.has_saved_without_prefix = True

    def _reset_timer(self) -> None:
        """Implement ``Server.restart_election_clock``."""
        self._ticks = 0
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
        """After a handler, read the student's attributes into ``state``, ``in_memory`` and ``members``.

        Returns:
            The entries that were appended or replaced, or None if nothing has changed.

        Raises:
            RuleViolation: An attribute has the wrong type, or the log cannot be represented.
        """
        server = self.server
        previous = self.in_memory
        # These three keep their values unless the handler has changed the log or the snapshot.
        log_copy = previous.log
        core_log = self.state.log
        new_entries: tuple[raft.Entry, ...] = ()
        try:
            # Most handlers change nothing, so compare with the previous values before doing any other work.
            if self._state_inputs(server.log, server.match_index) == self._observed:
                return None
            snapshot = server.snapshot
            has_new_snapshot = snapshot is not previous.snapshot
            # For speed, the types of the snapshot and of all entries are checked only with a new snapshot.
            check_attributes(server, self._servers, deep=has_new_snapshot)
            if has_new_snapshot or server.log != previous.log:
                core_log, new_entries = self._changed_log(snapshot, server.log)
                self._update_members()
                log_copy = server.log.copy()
        except (TypeError, ValueError, AttributeError) as error:
            # The student's attributes may hold anything, or may have been deleted.
            raise RuleViolation("invalid state", f"n{self.me}: {error}") from error
        if snapshot.last_index > previous.snapshot.last_index:
            # A snapshot holds only committed entries, so the commit index is at least its last index. The lab
            # updates it here, so that the student's code need not.
            server.commit_index = max(server.commit_index, snapshot.last_index)
        # Keep copies of the mutable values, because the next handler may change them in place.
        match_index_copy = dict(server.match_index)
        self.in_memory = Persistent(server.current_term, server.voted_for, snapshot, log_copy)
        self._observed = self._state_inputs(log_copy, match_index_copy)
        self.state = self._raft_state(core_log, match_index_copy)
        return new_entries

    def _state_inputs(self, log: list[Entry], match_index: dict[int, int]) -> tuple[object, ...]:
        """Return all values that ``state`` depends on, so that ``observe`` can detect a change.

        The server changes its ``log`` and ``match_index`` in place, so they are arguments: the caller passes
        the server's own objects for a comparison, and copies for a result that it keeps.
        """
        server = self.server
        return (
            server.current_term,
            server.voted_for,
            server.snapshot,
            log,
            server.role,
            server.commit_index,
            match_index,
            self._known_leader,
        )

    def _update_members(self) -> None:
        """Take the latest configuration from the server's log and snapshot."""
        self.members = members_in(self.server.log, self.server.snapshot)
        if self.members != self.configurations[-1]:
            self.configurations.append(self.members)

    def _raft_state(self, log: Log, match_index: dict[int, int]) -> RaftState:
        """Return the ``RaftState`` that is equivalent to the server's attributes."""
        server = self.server
        leader_id = 0
        leadership = None
        if server.role == _LEADER:
            leader_id = self.me
            leadership = self._leadership(match_index)
        elif self._known_leader.term == server.current_term:
            # A leader of an earlier term does not count. The core uses 0 for "no leader" and for "no vote".
            leader_id = self._known_leader.server
        # ``_NO_VOTERS`` is an empty configuration. The core's quorums are not needed, because the lab's rules
        # check quorums themselves, with the members in the student's log.
        return RaftState(
            self.state.config,
            _NO_VOTERS,
            log,
            current_term=server.current_term,
            voted_for=server.voted_for or 0,
            role=int(server.role),
            leader_id=leader_id,
            commit_index=server.commit_index,
            leadership=leadership,
        )

    def _changed_log(self, snapshot: Snapshot, entries: list[Entry]) -> tuple[Log, tuple[raft.Entry, ...]]:
        """Bring the core's log up to date with the server's ``snapshot`` and the ``entries`` after it.

        Returns:
            The new log, and its entries from the first one that differs from the old log.
        """
        log = self.state.log  # the old log, in the core's format
        old_entries = self.in_memory.log  # the same entries, in the student's format
        base_index = snapshot.last_index  # the log starts after this index
        if base_index < log.base_index:
            text = f"n{self.me} replaces its snapshot at index {log.base_index} with one at {base_index}"
            raise RuleViolation("old snapshot", text)
        if log.term_at(base_index) != snapshot.last_term:  # ``term_at`` is -1 beyond the end of the log
            # The old log lacks the snapshot's last entry, so the snapshot replaces all of it.
            log = empty_log(base_index, snapshot.last_term)
            old_entries = []
        elif base_index > log.base_index:
            # The snapshot is new, and replaces a prefix of the old log.
            old_entries = old_entries[base_index - log.base_index :]
            log = log.compacted(base_index)
        # No correct server appends this many entries. The lab calls such runaway activity a storm.
        if len(entries) > _MAX_LOG:
            raise RuleViolation("storm", f"the log of n{self.me} has grown to {len(entries)} entries")
        # Keep the common prefix of the old and the new entries, and convert only the rest.
        unchanged_count = _common_length(old_entries, entries)
        new_entries = entries[unchanged_count:]
        for entry in new_entries:
            check_entry(entry, self._servers)
        last_unchanged = base_index + unchanged_count
        log = self._extended(log.truncated(last_unchanged), new_entries)
        return log, log.entries(last_unchanged + 1, log.last_index)

    def _extended(self, log: Log, entries: Sequence[Entry]) -> Log:
        """Return ``log`` with ``entries`` appended. Raise ``RuleViolation`` if their terms decrease."""
        term = log.last_term
        for entry in entries:
            if entry.term < term:
                text = f"n{self.me} has an entry of term {entry.term} after one of term {term}"
                raise RuleViolation("log order", text)
            term = entry.term
        if not entries:
            return log
        # The core treats all the lab's commands as opaque bytes, even the lab's membership changes.
        # ``plain=True`` declares that none of the entries is a membership change of its own.
        return log.append(to_entries(entries, log.last_index + 1), plain=True)

    def _leadership(self, match_index: dict[int, int]) -> raft.Leadership:
        """Express a leader's ``match_index`` as the core's progress. A missing or negative index is 0."""
        progress = []
        for peer in self._servers:
            if peer != self.me:
                progress.append(raft.Progress(peer, max(0, match_index.get(peer, 0))))
        return raft.Leadership(tuple(progress))


def _common_length(old: list[Entry], new: list[Entry]) -> int:
    """Return the length of the common prefix of two logs."""
    length = min(len(old), len(new))
    if old[:length] == new[:length]:  # the usual case, and faster than a loop
        return length
    return next(position for position in range(length) if old[position] != new[position])


def members_in(log: Sequence[Entry], snapshot: Snapshot) -> tuple[int, ...]:
    """Return the latest configuration in a log that follows ``snapshot``."""
    for _, command in reversed(log):
        if type(command) is Configuration:
            return command.members
    return snapshot.members


def is_majority(servers: Collection[int], members: Sequence[int]) -> bool:
    """Return whether ``servers`` include more than half of ``members``."""
    included = [member for member in members if member in servers]
    return 2 * len(included) > len(members)


def names(servers: Iterable[int]) -> str:
    """Return a set of servers as reports show it, such as ``{n1, n3}``."""
    return "{" + ", ".join([f"n{server}" for server in sorted(servers)]) + "}"


def label(command: Command) -> bytes:
    """Return the data of a command's entry in a trace, such as ``c2#1 x+=7;`` or ``{n1,n3}``."""
    if isinstance(command, Request):
        text = f"c{command.client}#{command.sequence} {_operation_label(command)}"
    elif isinstance(command, Configuration):
        text = names(command.members).replace(" ", "")
    else:
        text = command
    return text.encode(errors="replace")


def _operation_label(request: Request) -> str:
    if request.operation == "get":
        return f"get {request.key}"
    if request.operation == "put":
        return f"{request.key}={request.value}"
    return f"{request.key}+={request.value}"


def to_entries(entries: Iterable[Entry], first: int) -> tuple[raft.Entry, ...]:
    """Convert lab entries to core entries that start at index ``first``."""
    numbered = enumerate(entries, first)
    return tuple([raft.Entry(term, index, label(command)) for index, (term, command) in numbered])
