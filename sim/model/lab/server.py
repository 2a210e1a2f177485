"""The base class for lab servers: the state, messages and event handlers of figure 2.

This module implements none of Raft's rules; the subclass does. Names follow the paper.

Source: Ongaro and Ousterhout 2014, figure 2.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

__all__ = [
    "AppendEntries",
    "AppendReply",
    "Entry",
    "LabMessage",
    "RequestVote",
    "Role",
    "Server",
    "VoteReply",
]


class Role(IntEnum):
    """A server's current role."""

    FOLLOWER = 0
    CANDIDATE = 2
    LEADER = 3


class Entry(NamedTuple):
    """A log entry: the term in which a leader received it, and the client's command."""

    term: int
    command: str


class RequestVote(NamedTuple):
    """A candidate's request for a vote."""

    term: int
    last_log_index: int
    last_log_term: int


class VoteReply(NamedTuple):
    """The response to RequestVote."""

    term: int
    vote_granted: bool


class AppendEntries(NamedTuple):
    """A leader's request to append entries after ``prev_log_index``. Without entries, it is a heartbeat."""

    term: int
    prev_log_index: int
    prev_log_term: int
    entries: tuple[Entry, ...]
    leader_commit: int


class AppendReply(NamedTuple):
    """The response to AppendEntries. ``match_index`` is the last index known to match the leader, or 0."""

    term: int
    success: bool
    match_index: int = 0


#: Any lab message.
LabMessage = RequestVote | VoteReply | AppendEntries | AppendReply


class Server:
    """One server of a cluster. Subclass it and implement the rules of the paper.

    ``current_term``, ``voted_for`` and ``log`` survive a crash as of the last call to ``save``. All other
    attributes are reset on restart.

    Attributes:
        me: This server's ID.
        others: The IDs of the other servers.
        current_term: The latest term that this server has seen.
        voted_for: The candidate that received its vote in that term, or None.
        log: The log entries. ``log[0]`` has index 1.
        role: Follower, candidate or leader.
        commit_index: The highest index known to be committed. Committed entries are applied immediately.
        next_index: On a leader, the index of the next entry to send to each server.
        match_index: On a leader, the highest index known to be replicated on each server.
    """

    def __init__(self, me: int, others: tuple[int, ...], server_io: ServerIo) -> None:
        self.me = me
        self.others = others
        self.current_term = 0
        self.voted_for: int | None = None
        self.log: list[Entry] = []
        self.role = Role.FOLLOWER
        self.commit_index = 0
        self.next_index: dict[int, int] = {}
        self.match_index: dict[int, int] = {}
        self._io = server_io

    # --- event handlers: override these ---------------------------------------------------------------------

    def on_start(self) -> None:
        """Handle a start or restart. Initialize your own attributes here."""

    def on_election_timeout(self) -> None:
        """Handle an election timeout. Not called while ``role`` is LEADER."""

    def on_heartbeat_timeout(self) -> None:
        """Handle the heartbeat timer. Called only while ``role`` is LEADER."""

    def on_command(self, command: str) -> None:
        """Handle a client's command. Called only while ``role`` is LEADER."""

    def on_request_vote(self, sender: int, request: RequestVote) -> None:
        """Handle a RequestVote request."""

    def on_vote_reply(self, sender: int, reply: VoteReply) -> None:
        """Handle a RequestVote response."""

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        """Handle an AppendEntries request or heartbeat."""

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        """Handle an AppendEntries response."""

    # --- actions --------------------------------------------------------------------------------------------

    def send(self, to: int, message: LabMessage) -> None:
        """Send a message. It may be lost, delayed or duplicated."""
        self._io.send(to, message)

    def save(self) -> None:
        """Persist ``current_term``, ``voted_for`` and ``log``. Later messages wait until the write is
        durable.
        """
        self._io.save()

    def restart_election_clock(self) -> None:
        """Reset the election timer with a new random timeout."""
        self._io.restart_clock()

    # --- helpers --------------------------------------------------------------------------------------------

    @property
    def last_log_index(self) -> int:
        """The index of the last entry, or 0 if the log is empty."""
        return len(self.log)

    @property
    def last_log_term(self) -> int:
        """The term of the last entry, or 0 if the log is empty."""
        return self.term_at(len(self.log))

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``: 0 for index 0, and -1 beyond the end of the log."""
        if index == 0:
            return 0
        return self.log[index - 1].term if 0 < index <= len(self.log) else -1

    def is_majority(self, count: int) -> bool:
        """Return whether ``count`` servers, including this one, form a majority."""
        return 2 * count > len(self.others) + 1


class ServerIo(NamedTuple):
    """The callbacks that perform a server's I/O."""

    send: Callable[[int, LabMessage], None]
    save: Callable[[], None]
    restart_clock: Callable[[], None]
