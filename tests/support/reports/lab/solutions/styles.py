"""Correct solutions in other styles. The lab must pass every one of them."""

import pickle
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from reference import Raft

from tercet.lab import (
    AppendEntries,
    AppendReply,
    Command,
    Configuration,
    Entry,
    InstallSnapshot,
    Request,
    RequestVote,
    Role,
    Snapshot,
)


class LazyNoOp(Raft):
    """Appends a no-op entry only when a read or a membership change needs one."""

    def begin_term(self) -> None:
        self.term_start = self.last_log_index + 1
        self.on_heartbeat_timeout()

    def need_entry(self) -> None:
        if self.last_log_term != self.current_term:
            self.append("")

    def on_read(self, request: Request) -> None:
        self.need_entry()
        super().on_read(request)

    def change(self, members: tuple[int, ...]) -> None:
        self.need_entry()
        super().change(members)


class Batching(Raft):
    """Sends only with heartbeats, at most 2 entries at a time. A leader saves just before it commits."""

    def append(self, command: Command) -> None:
        self.log.append(Entry(self.current_term, command))

    def entries_after(self, index: int) -> tuple[Entry, ...]:
        return super().entries_after(index)[:2]

    def advance_commit_index(self) -> None:
        self.save()
        super().advance_commit_index()


class FastBacktracking(Raft):
    """Skips a term per rejection, sends one entry per message, and continues after each reply."""

    def entries_after(self, index: int) -> tuple[Entry, ...]:
        return super().entries_after(index)[:1]

    def reject(self, sender: int, request: AppendEntries) -> None:
        index, term = (
            min(request.prev_log_index, self.last_log_index + 1),
            self.term_at(request.prev_log_index),
        )
        while term > 0 and index - 1 > self.snapshot.last_index and self.term_at(index - 1) == term:
            index -= 1
        self.send(sender, AppendReply(self.current_term, False, 0, request.round, index, term))

    def back_up(self, peer: int, reply: AppendReply) -> None:
        self.next_index[peer] = max(
            self.match_index[peer] + 1, min(reply.conflict_index, self.next_index[peer])
        )

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        super().on_append_reply(sender, reply)
        if self.role == Role.LEADER and reply.success and self.next_index[sender] <= self.last_log_index:
            self.send_entries(sender)


class PreVote(NamedTuple):
    term: int
    last: tuple[int, int]


class PreVoteReply(NamedTuple):
    term: int
    current_term: int
    granted: bool


class WithPreVote(Raft):
    """PreVote (thesis 9.6), CheckQuorum (6.2), and followers that ignore candidates (4.2.3)."""

    def on_start(self) -> None:
        super().on_start()
        self.has_leader = False
        self.pre_votes: set[int] = set()
        self.active: set[int] = set()
        self.beats = 0

    def on_election_timeout(self) -> None:
        self.has_leader, self.pre_votes = False, {self.me}
        for peer in self.peers():
            self.send(peer, PreVote(self.current_term + 1, (self.last_log_term, self.last_log_index)))

    def on_message(self, sender: int, message: Any) -> None:
        if isinstance(message, PreVote):
            is_current = message.last >= (self.last_log_term, self.last_log_index)
            granted = message.term > self.current_term and is_current and not self.trusts_leader()
            self.send(sender, PreVoteReply(message.term, self.current_term, granted))
            return
        self.see_term(message.current_term)
        if message.granted and message.term == self.current_term + 1 and self.pre_votes:
            self.pre_votes.add(sender)
            if self.is_quorum(self.pre_votes) and self.role != Role.LEADER:
                self.pre_votes = set()
                super().on_election_timeout()

    def trusts_leader(self) -> bool:
        return self.has_leader or self.role == Role.LEADER

    def hear_leader(self, term: int) -> None:
        if term >= self.current_term:
            self.has_leader, self.pre_votes = True, set()

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        self.hear_leader(request.term)
        super().on_append_entries(sender, request)

    def on_install_snapshot(self, sender: int, request: InstallSnapshot) -> None:
        self.hear_leader(request.term)
        super().on_install_snapshot(sender, request)

    def on_request_vote(self, sender: int, request: RequestVote) -> None:
        if not self.trusts_leader():
            super().on_request_vote(sender, request)

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        self.active.add(sender)
        super().on_append_reply(sender, reply)

    def on_heartbeat_timeout(self) -> None:
        super().on_heartbeat_timeout()
        self.beats += 1
        if self.beats % 40 == 0:
            if not self.is_quorum(self.active | {self.me}):
                self.role = Role.FOLLOWER
            self.active = set()


@dataclass
class Confirm:
    term: int
    round: int
    path: list[int] = field(default_factory=list)


class OwnMessages(Raft):
    """Confirms reads with a mutable message of its own, which the receiver changes and returns.

    It also resets the election timer whenever the term changes, compacts in every part, keeps no
    ``match_index`` between terms, and lets a server campaign that is not in its own configuration.
    """

    def see_term(self, term: int) -> None:
        if term > self.current_term:
            self.restart_election_clock()
            self.match_index = {}
        super().see_term(term)

    def on_start(self) -> None:
        super().on_start()
        self.max_log_entries = min(self.max_log_entries, 5)

    def on_election_timeout(self) -> None:
        self.role, self.votes = Role.CANDIDATE, {self.me}
        self.current_term, self.voted_for = self.current_term + 1, self.me
        self.save()
        for other in self.others:
            self.send(other, RequestVote(self.current_term, self.last_log_index, self.last_log_term))

    def on_read(self, request: Request) -> None:
        self.round += 1
        self.reads.append((request, self.round, max(self.commit_index, self.term_start)))
        message = Confirm(self.current_term, self.round)
        for peer in self.peers():
            self.send(peer, message)
        message.path.append(-1)

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        super().on_append_reply(sender, reply._replace(round=0))

    def on_message(self, sender: int, message: Any) -> None:
        self.see_term(message.term)
        if message.term != self.current_term:
            return
        message.path.append(self.me)
        if message.path == [self.me]:
            self.send(sender, message)
        else:
            assert message.path == [sender, self.me]
            self.confirmed[sender] = max(self.confirmed.get(sender, 0), message.round)
            self.serve_reads()


class Pipelining(FastBacktracking):
    """Advances ``next_index`` when it sends, and rejects a request that starts before its snapshot.

    It never resets the election timer, and instead skips a timeout if it has heard from a leader.
    """

    def on_start(self) -> None:
        super().on_start()
        self.has_heard = False

    def restart_election_clock(self) -> None:
        self.has_heard = True

    def on_election_timeout(self) -> None:
        if not self.has_heard:
            super().on_election_timeout()
        self.has_heard = False

    def entries_after(self, index: int) -> tuple[Entry, ...]:
        return Raft.entries_after(self, index)

    def send_entries(self, peer: int) -> None:
        super().send_entries(peer)
        self.next_index[peer] = self.last_log_index + 1

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        if request.prev_log_index >= self.snapshot.last_index:
            super().on_append_entries(sender, request)
        elif self.follow(sender, request.term):
            self.send(sender, AppendReply(self.current_term, False, conflict_index=self.commit_index + 1))

    def back_up(self, peer: int, reply: AppendReply) -> None:
        self.next_index[peer] = max(1, min(reply.conflict_index, self.last_log_index + 1))


class FreshSnapshots(Raft):
    """Sends a snapshot of its current state machine, as etcd does, and keeps its own log."""

    def send_entries(self, peer: int) -> None:
        if self.next_index[peer] > self.snapshot.last_index:
            super().send_entries(peer)
            return
        index, data = self.last_applied, pickle.dumps((self.store, self.sessions))
        snapshot = Snapshot(index, self.term_at(index), self.members_at(index), data)
        self.send(peer, InstallSnapshot(self.current_term, snapshot))


class CachedConfiguration(Raft):
    """Caches its configuration, and campaigns even if it is not in that configuration."""

    def on_start(self) -> None:
        super().on_start()
        self.refresh()

    def refresh(self) -> None:
        self.cached = super().members()

    def members(self) -> tuple[int, ...]:
        return self.cached

    def on_election_timeout(self) -> None:
        self.campaign()

    def append(self, command: Command) -> None:
        if isinstance(command, Configuration):
            self.cached = command.members
        super().append(command)

    def store_entry(self, index: int, entry: Entry) -> None:
        truncates = index <= self.last_log_index
        super().store_entry(index, entry)
        if truncates or isinstance(entry.command, Configuration):
            self.refresh()

    def on_install_snapshot(self, sender: int, request: InstallSnapshot) -> None:
        super().on_install_snapshot(sender, request)
        self.refresh()


class Shortcuts(Raft):
    """Takes liberties that are safe, and that a check of single steps could mistake for errors.

    A follower acknowledges its commit index for an old request, truncates its log as soon as the consistency
    check fails, and acknowledges a new snapshot only after restoring it. A leader commits only with
    heartbeats, halves ``next_index`` after a rejection, and answers a retry from the session. A candidate
    skips every other timeout.
    """

    def on_start(self) -> None:
        super().on_start()
        self.skips = False
        self.deferred: list[tuple[int, object]] = []

    def on_election_timeout(self) -> None:
        self.skips = self.role == Role.CANDIDATE and not self.skips
        if not self.skips:
            super().on_election_timeout()

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        if request.prev_log_index >= self.commit_index:
            super().on_append_entries(sender, request)
        elif self.follow(sender, request.term):
            self.send(sender, AppendReply(self.current_term, True, self.commit_index, request.round))

    def reject(self, sender: int, request: AppendEntries) -> None:
        del self.log[request.prev_log_index - self.snapshot.last_index - 1 :]
        super().reject(sender, request)

    def send(self, to: int, message: object) -> None:
        if self.snapshot.last_index > self.last_applied:
            self.deferred.append((to, message))
        else:
            super().send(to, message)

    def on_restore(self, data: Any) -> None:
        super().on_restore(data)
        while self.deferred:
            self.send(*self.deferred.pop())

    def back_up(self, peer: int, reply: AppendReply) -> None:
        self.next_index[peer] = max(self.match_index[peer] + 1, self.next_index[peer] // 2)

    def advance_commit_index(self) -> None:
        pass

    def on_heartbeat_timeout(self) -> None:
        super().advance_commit_index()
        super().on_heartbeat_timeout()

    def on_client_request(self, request: Request) -> None:
        sequence, result = self.sessions.get(request.client, (0, ""))
        if request.sequence > sequence:
            self.append(request)
        else:
            self.respond(request, result)


STYLES = (
    Raft, LazyNoOp, Batching, FastBacktracking, WithPreVote, OwnMessages, Pipelining, FreshSnapshots,
    CachedConfiguration, Shortcuts,
)  # fmt: skip
