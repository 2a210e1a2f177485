"""The reference solution of all eight parts. ``catalog.py`` edits it, and ``styles.py`` varies it."""

import pickle
from typing import Any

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
    Server,
    Snapshot,
    VoteReply,
)


class Raft(Server):
    def on_start(self) -> None:
        self.votes: set[int] = set()
        self.store: dict[str, str] = {}
        self.sessions: dict[int, tuple[int, str]] = {}  # the latest sequence number and its result
        self.round = 0
        self.confirmed: dict[int, int] = {}  # the latest round that each follower has answered
        self.reads: list[tuple[Request, int, int]] = []  # with its round and its read index
        self.term_start = 0  # the index of this leader's no-op entry

    # --- elections ------------------------------------------------------------------------------------------

    def see_term(self, term: int) -> None:
        if term > self.current_term:
            self.current_term, self.voted_for = term, None
            self.role = Role.FOLLOWER
            self.save()

    def on_election_timeout(self) -> None:
        if self.me in self.members():
            self.campaign()

    def campaign(self) -> None:
        self.role = Role.CANDIDATE
        self.current_term += 1
        self.voted_for = self.me
        self.votes = {self.me}
        self.save()
        for peer in self.peers():
            self.send(peer, RequestVote(self.current_term, self.last_log_index, self.last_log_term))

    def on_request_vote(self, sender: int, request: RequestVote) -> None:
        self.see_term(request.term)
        mine = (self.last_log_term, self.last_log_index)
        granted = (
            request.term == self.current_term
            and self.voted_for in (None, sender)
            and (request.last_log_term, request.last_log_index) >= mine
        )
        if granted:
            self.voted_for = sender
            self.save()
            self.restart_election_clock()
        self.send(sender, VoteReply(self.current_term, granted))

    def on_vote_reply(self, sender: int, reply: VoteReply) -> None:
        self.see_term(reply.term)
        if self.role == Role.CANDIDATE and reply.term == self.current_term and reply.vote_granted:
            self.votes.add(sender)
            if self.is_quorum(self.votes):
                self.become_leader()

    def become_leader(self) -> None:
        self.role = Role.LEADER
        self.next_index = dict.fromkeys(self.others, self.last_log_index + 1)
        self.match_index = dict.fromkeys(self.others, 0)
        self.confirmed, self.reads = {}, []
        self.begin_term()

    def begin_term(self) -> None:
        self.term_start = self.last_log_index + 1
        self.append("")

    # --- replication ----------------------------------------------------------------------------------------

    def on_command(self, command: str) -> None:
        self.append(command)

    def append(self, command: Command) -> None:
        self.log.append(Entry(self.current_term, command))
        self.save()
        self.on_heartbeat_timeout()

    def on_heartbeat_timeout(self) -> None:
        for peer in self.peers():
            self.send_entries(peer)

    def send_entries(self, peer: int) -> None:
        before = self.next_index[peer] - 1
        if before < self.snapshot.last_index:
            self.send(peer, InstallSnapshot(self.current_term, self.snapshot))
            return
        entries, term = self.entries_after(before), self.term_at(before)
        self.send(
            peer, AppendEntries(self.current_term, before, term, entries, self.commit_index, self.round)
        )

    def entries_after(self, index: int) -> tuple[Entry, ...]:
        return tuple(self.log[index - self.snapshot.last_index :])

    def follow(self, sender: int, term: int) -> bool:
        self.see_term(term)
        if term < self.current_term:
            self.send(sender, AppendReply(self.current_term, False))
            return False
        self.role = Role.FOLLOWER
        self.restart_election_clock()
        return True

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        if not self.follow(sender, request.term):
            return
        base, before = self.snapshot.last_index, request.prev_log_index
        if before >= base and self.term_at(before) != request.prev_log_term:
            self.reject(sender, request)
            return
        for index, entry in enumerate(request.entries, before + 1):
            if index > base and self.term_at(index) != entry.term:
                self.store_entry(index, entry)
        self.save()
        match = before + len(request.entries)
        self.commit_index = max(self.commit_index, min(request.leader_commit, match))
        self.send(sender, AppendReply(self.current_term, True, match, request.round))

    def store_entry(self, index: int, entry: Entry) -> None:
        self.log[index - self.snapshot.last_index - 1 :] = [entry]

    def reject(self, sender: int, request: AppendEntries) -> None:
        self.send(sender, AppendReply(self.current_term, False, 0, request.round))

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        self.see_term(reply.term)
        if self.role != Role.LEADER or reply.term != self.current_term:
            return
        self.confirmed[sender] = max(self.confirmed.get(sender, 0), reply.round)
        if reply.success:
            self.match_index[sender] = max(self.match_index[sender], reply.match_index)
            self.next_index[sender] = self.match_index[sender] + 1
            self.advance_commit_index()
        else:
            self.back_up(sender, reply)
            self.send_entries(sender)
        self.serve_reads()

    def back_up(self, peer: int, reply: AppendReply) -> None:
        self.next_index[peer] = max(1, self.next_index[peer] - 1)

    def advance_commit_index(self) -> None:
        for index in range(self.last_log_index, self.commit_index, -1):
            holders = {peer for peer, match in self.match_index.items() if match >= index}
            if self.term_at(index) == self.current_term and self.is_quorum(holders | {self.me}):
                self.commit_index = index
                break
        if self.me not in self.members() and not self.is_changing():
            self.role = Role.FOLLOWER

    # --- the key-value store --------------------------------------------------------------------------------

    def on_client_request(self, request: Request) -> None:
        self.append(request)

    def on_apply(self, index: int, command: Command) -> None:
        if isinstance(command, Request):
            self.execute(command)
        self.serve_reads()
        if index - self.snapshot.last_index >= self.max_log_entries:
            self.compact(index)

    def execute(self, request: Request) -> None:
        sequence, result = self.sessions.get(request.client, (0, ""))
        if request.sequence > sequence:
            if request.operation == "put":
                self.store[request.key] = request.value
            elif request.operation == "append":
                self.store[request.key] = self.store.get(request.key, "") + request.value
            result = self.store.get(request.key, "")
            self.sessions[request.client] = (request.sequence, result)
        if self.role == Role.LEADER and request.sequence >= sequence:
            self.respond(request, result)

    # --- ReadIndex ------------------------------------------------------------------------------------------

    def on_read(self, request: Request) -> None:
        self.round += 1
        self.reads.append((request, self.round, max(self.commit_index, self.term_start)))
        self.on_heartbeat_timeout()

    def serve_reads(self) -> None:
        while self.reads and self.role == Role.LEADER:
            request, number, read_index = self.reads[0]
            answered = {peer for peer, latest in self.confirmed.items() if latest >= number}
            if not self.is_quorum(answered | {self.me}) or self.last_applied < read_index:
                return
            del self.reads[0]
            self.respond(request, self.store.get(request.key, ""))

    # --- snapshots ------------------------------------------------------------------------------------------

    def compact(self, index: int) -> None:
        data = pickle.dumps((self.store, self.sessions))
        snapshot = Snapshot(index, self.term_at(index), self.members_at(index), data)
        self.log = self.log[index - self.snapshot.last_index :]
        self.snapshot = snapshot
        self.save()

    def on_install_snapshot(self, sender: int, request: InstallSnapshot) -> None:
        if not self.follow(sender, request.term):
            return
        new = request.snapshot
        if new.last_index > self.commit_index:
            matches = self.term_at(new.last_index) == new.last_term
            self.log = self.log[new.last_index - self.snapshot.last_index :] if matches else []
            self.snapshot = new
            self.commit_index = new.last_index
            self.save()
        self.send(sender, AppendReply(self.current_term, True, new.last_index))

    def on_restore(self, data: Any) -> None:
        self.store, self.sessions = pickle.loads(data)

    # --- membership -----------------------------------------------------------------------------------------

    def members_at(self, index: int) -> tuple[int, ...]:
        for entry in reversed(self.log[: index - self.snapshot.last_index]):
            if isinstance(entry.command, Configuration):
                return entry.command.members
        return self.snapshot.members

    def members(self) -> tuple[int, ...]:
        return self.members_at(self.last_log_index)

    def peers(self) -> list[int]:
        return [member for member in self.members() if member != self.me]

    def is_quorum(self, servers: set[int]) -> bool:
        members = self.members()
        return 2 * len(servers.intersection(members)) > len(members)

    def is_changing(self) -> bool:
        uncommitted = self.log[self.commit_index - self.snapshot.last_index :]
        return any(isinstance(entry.command, Configuration) for entry in uncommitted)

    def on_add_server(self, server: int) -> None:
        self.change((*self.members(), server))

    def on_remove_server(self, server: int) -> None:
        self.change(tuple(member for member in self.members() if member != server))

    def change(self, members: tuple[int, ...]) -> None:
        if not self.is_changing() and self.term_at(self.commit_index) == self.current_term:
            self.append(Configuration(members))
