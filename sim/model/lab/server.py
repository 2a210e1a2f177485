"""What a server written in the lab is made of: the state of figure 2, its messages, and what it is told.

Nothing in here knows the rules of Raft: they are for the subclass. Names are those of the paper.

Source: Ongaro and Ousterhout 2014, figure 2.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

__all__ = ["AppendEntries", "AppendReply", "Entry", "Letter", "RequestVote", "Role", "Server", "VoteReply"]


class Role(IntEnum):
    """What a server is at the moment."""

    FOLLOWER = 0
    CANDIDATE = 2
    LEADER = 3


class Entry(NamedTuple):
    """An entry of the log: the term in which a leader took it in, and the client's command."""

    term: int
    command: str


class RequestVote(NamedTuple):
    """A candidate asks for a vote."""

    term: int
    last_log_index: int
    last_log_term: int


class VoteReply(NamedTuple):
    """The answer to it."""

    term: int
    vote_granted: bool


class AppendEntries(NamedTuple):
    """A leader sends the entries after ``prev_log_index``; without entries it is a heartbeat."""

    term: int
    prev_log_index: int
    prev_log_term: int
    entries: tuple[Entry, ...]
    leader_commit: int


class AppendReply(NamedTuple):
    """The answer to it. ``match_index``: up to where this log is now known to be the leader's; 0: unknown."""

    term: int
    success: bool
    match_index: int = 0


#: Anything that is sent.
Letter = RequestVote | VoteReply | AppendEntries | AppendReply


class Server:
    """One server of a cluster; write a subclass that does what the paper says.

    What ``save`` was called for survives a crash: ``current_term``, ``voted_for`` and ``log``. A server that
    starts again has those, and everything else as at the very beginning.

    Attributes:
        me: this server's number.
        others: the numbers of all others.
        current_term: the latest term that it has seen.
        voted_for: who got its vote in that term; None: nobody.
        log: the entries; the first one, ``log[0]``, has the index 1.
        role: what it is.
        commit_index: up to this index, entries are committed; they are carried out at once.
        next_index: on a leader, by server: the index of the next entry to send.
        match_index: on a leader, by server: up to where that server's log is known to be the leader's.
    """

    def __init__(self, me: int, others: tuple[int, ...], post: ServerIo) -> None:
        self.me = me
        self.others = others
        self.current_term = 0
        self.voted_for: int | None = None
        self.log: list[Entry] = []
        self.role = Role.FOLLOWER
        self.commit_index = 0
        self.next_index: dict[int, int] = {}
        self.match_index: dict[int, int] = {}
        self._post = post

    # --- what you are told: to be written -------------------------------------------------------------------

    def on_start(self) -> None:
        """This server begins, or begins again after a crash: the place for attributes of your own."""

    def on_election_timeout(self) -> None:
        """Nobody has led for a while. Not called while ``role`` is LEADER."""

    def on_heartbeat_timeout(self) -> None:
        """It is time for the next heartbeat. Called while ``role`` is LEADER only."""

    def on_command(self, command: str) -> None:
        """A client wants ``command`` to be carried out. Called while ``role`` is LEADER only."""

    def on_request_vote(self, sender: int, request: RequestVote) -> None:
        """A candidate asks for this server's vote."""

    def on_vote_reply(self, sender: int, reply: VoteReply) -> None:
        """Somebody has answered."""

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        """A leader sends entries, or lets itself be heard."""

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        """Somebody has answered."""

    # --- what you can do ------------------------------------------------------------------------------------

    def send(self, to: int, message: Letter) -> None:
        """Send a message. It may be lost, come late, or come twice."""
        self._post.send(to, message)

    def save(self) -> None:
        """Put ``current_term``, ``voted_for`` and ``log`` on the disk; later messages wait for that."""
        self._post.save()

    def restart_election_clock(self) -> None:
        """Wait for another election timeout, counted from now; each is drawn anew by chance."""
        self._post.restart_clock()

    # --- what is often asked --------------------------------------------------------------------------------

    @property
    def last_log_index(self) -> int:
        """The index of the last entry, 0 when there is none."""
        return len(self.log)

    @property
    def last_log_term(self) -> int:
        """The term of the last entry, 0 when there is none."""
        return self.term_at(len(self.log))

    def term_at(self, index: int) -> int:
        """The term of the entry at ``index``: 0 at index 0, where every log begins; -1 beyond the end."""
        if index == 0:
            return 0
        return self.log[index - 1].term if 0 < index <= len(self.log) else -1

    def is_majority(self, count: int) -> bool:
        """Whether so many servers, this one included, are more than half of all."""
        return 2 * count > len(self.others) + 1


class ServerIo(NamedTuple):
    """Who carries out what a server does."""

    send: Callable[[int, Letter], None]
    save: Callable[[], None]
    restart_clock: Callable[[], None]
