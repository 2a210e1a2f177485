"""A correct lab server that follows figure 2 of the Raft paper. The lab tests mutate it."""

from tercet.lab import AppendEntries, AppendReply, Entry, RequestVote, Role, Server, VoteReply


class Raft(Server):
    def on_start(self) -> None:
        self.votes: set[int] = set()

    def on_election_timeout(self) -> None:
        self.role = Role.CANDIDATE
        self.current_term += 1
        self.voted_for = self.me
        self.votes = {self.me}
        self.save()
        for other in self.others:
            self.send(other, RequestVote(self.current_term, self.last_log_index, self.last_log_term))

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
            if self.is_majority(len(self.votes)):
                self.role = Role.LEADER
                self.next_index = dict.fromkeys(self.others, self.last_log_index + 1)
                self.match_index = dict.fromkeys(self.others, 0)
                self.on_heartbeat_timeout()

    def on_heartbeat_timeout(self) -> None:
        for other in self.others:
            self.send_entries(other)

    def on_command(self, command: str) -> None:
        self.log.append(Entry(self.current_term, command))
        self.save()
        self.on_heartbeat_timeout()

    def on_append_entries(self, sender: int, request: AppendEntries) -> None:
        self.see_term(request.term)
        if request.term < self.current_term:
            self.send(sender, AppendReply(self.current_term, False))
            return
        self.role = Role.FOLLOWER
        self.restart_election_clock()
        if self.term_at(request.prev_log_index) != request.prev_log_term:
            self.send(sender, AppendReply(self.current_term, False))
            return
        for index, entry in enumerate(request.entries, request.prev_log_index + 1):
            if self.term_at(index) != entry.term:
                self.log[index - 1 :] = [entry]
        self.save()
        match = request.prev_log_index + len(request.entries)
        self.commit_index = max(self.commit_index, min(request.leader_commit, match))
        self.send(sender, AppendReply(self.current_term, True, match))

    def on_append_reply(self, sender: int, reply: AppendReply) -> None:
        self.see_term(reply.term)
        if self.role != Role.LEADER or reply.term != self.current_term:
            return
        if not reply.success:
            self.next_index[sender] = max(1, self.next_index[sender] - 1)
            self.send_entries(sender)
            return
        self.match_index[sender] = max(self.match_index[sender], reply.match_index)
        self.next_index[sender] = self.match_index[sender] + 1
        for index in range(self.last_log_index, self.commit_index, -1):
            have = 1 + sum(match >= index for match in self.match_index.values())
            if self.is_majority(have) and self.term_at(index) == self.current_term:
                self.commit_index = index
                break

    def send_entries(self, other: int) -> None:
        before = self.next_index[other] - 1
        entries = tuple(self.log[before:])
        self.send(
            other, AppendEntries(self.current_term, before, self.term_at(before), entries, self.commit_index)
        )

    def see_term(self, term: int) -> None:
        if term > self.current_term:
            self.current_term, self.voted_for = term, None
            self.role = Role.FOLLOWER
            self.save()
