# For each violated rule: the headline, the source in the Raft paper or the thesis, and a debugging hint.
# A hint names the rule and does not give the code.
election safety:
  - Two servers are leader in the same term
  - "5.2"
  - A server votes once per term, and its vote must survive a crash. A candidate needs more than half of the servers, and counts each voter once and only for its current term. A leader that sees a higher term steps down.
one vote:
  - A server can vote twice in one term
  - "5.2"
  - A server votes for at most one candidate per term, and a candidate votes for itself. Only a new term clears the vote. A heartbeat or a restart does not.
election quorum:
  - A candidate became leader without a majority of the votes
  - "5.2"
  - Only votes that were granted in the candidate's current term count, each voter once, and its own vote is one of them. More than half of the members must vote for it. From part 8 on, only the members of the latest configuration in its log or snapshot count, which need not include the candidate.
election start:
  - A server did not start an election correctly
  - "5.2"
  - On an election timeout, a follower or candidate becomes a candidate in the next term, votes for itself and requests the votes of all other members. From part 8 on, the members are those of the latest configuration in its log or snapshot, also after entries were removed or a snapshot was installed.
election won:
  - A candidate with a majority of the votes did not become leader
  - "5.2"
  - The votes of more than half of the members suffice, and the candidate's own vote is one of them. From part 8 on, the members are those of the latest configuration in its log or snapshot, also after entries were removed or a snapshot was installed.
not candidate:
  - A follower became leader
  - "5.2"
  - Only a candidate counts votes. A vote can arrive after its receiver has stepped down or restarted in the same term.
old vote:
  - A server kept its vote in a new term
  - figure 2
  - A vote belongs to one term. A server that learns of a higher term has not voted in that term yet.
election restriction:
  - A vote ignored which log is more up-to-date
  - 5.4.1
  - A candidate reports the index and term of its last entry. A voter compares the terms first, and the indexes only if the terms are equal.
vote denied:
  - A server denied a vote that it must grant
  - figure 2
  - A server that has not voted in the candidate's term grants its vote if the candidate's log is at least as up-to-date as its own. A later last term is enough, even with a shorter log. Membership does not matter to the voter.
election timer:
  - The election timer was reset at the wrong moment, or not at all
  - figure 2
  - A server resets its timer when it grants a vote, and for every request from the leader of its term, even one that fails the consistency check. Denying a vote is no reason to reset it.
higher term:
  - A server did not become a follower
  - "5.1"
  - Any request or reply with a higher term makes its receiver a follower in that term. A candidate also becomes a follower when it receives a request from the leader of its own term.
not leader:
  - A server that is not the leader sent a leader's request
  - "5.2"
  - Only the leader of a term sends AppendEntries and InstallSnapshot in that term. A reply can arrive after the server has stepped down, and can itself make it step down.
stale request:
  - A server did not simply reject a request from an earlier term
  - "5.1"
  - A request from an earlier term changes nothing, not even the election timer. The rejection carries the current term, so that the sender steps down.
stale reply:
  - A leader acted on a reply from an earlier term
  - "5.1"
  - Such a reply describes a log that may have been overwritten since, even if the same server is leader again.
leader completeness:
  - A leader is missing a committed entry
  - "5.4"
  - Did a majority of the members vote for this leader, and did each voter check that the candidate's log was at least as up-to-date as its own? Was an entry from a previous term committed by counting replicas (figure 8)?
earlier term:
  - A leader committed an entry from an earlier term by counting replicas
  - 5.4.2
  - Such an entry can still be overwritten (figure 8). It becomes committed only together with a later entry from the leader's own term.
state machine safety:
  - Two servers committed different commands at the same index
  - "5.4"
  - A server treated an uncommitted entry as committed. A follower may commit only entries known to match the leader's log. A leader may count replicas only for entries from its current term (figure 8).
follower commit:
  - A follower committed an entry that it cannot know to be committed
  - "5.3"
  - A follower learns from the leader what is committed, and only for entries that the same request has shown to match.
log matching:
  - Two logs share an index and term but differ at or before that entry
  - "5.3"
  - Before a follower appends entries, its log must contain an entry at prev_log_index whose term is prev_log_term. Each entry must keep the index and the term that it has in the leader's log.
consistency check:
  - A follower accepted a request that fails the consistency check
  - "5.3"
  - The follower's log must contain an entry at prev_log_index whose term is prev_log_term. This also holds for a heartbeat.
truncation:
  - A follower removed the wrong entries
  - "5.3"
  - An entry conflicts if the leader has another term at its index. A follower removes that entry and all that follow it, and no others. A request need not reach the end of the leader's log, so it shows nothing about later entries.
next index:
  - A next_index is outside the leader's log
  - "5.3"
  - A leader sets up next_index after every election, because its log may have become shorter. Rejections can be late or duplicated, but the first entry has index 1.
commit undone:
  - A server removed or replaced an entry that it knew was committed
  - "5.3"
  - Which request caused this? Reject requests from an earlier term. Truncate the log only from the first entry that conflicts with the leader's. After compaction, an entry's position in the list differs from its index.
acknowledgment undone:
  - A follower removed an entry that it had acknowledged
  - "5.3"
  - The leader may have counted this entry toward a majority. A request can be late or duplicated, or come from an earlier term, so only a conflict with the current leader's log justifies removing entries. This also holds for the entries after a snapshot.
log order:
  - The terms in a log are out of order
  - "5.3"
  - A leader gives a new entry its current term. A follower rejects requests from an earlier term, and removes a conflicting entry together with all that follow it. A snapshot has the term of the last entry that it covers. After installing a snapshot, a follower keeps later entries only if its log has that entry.
stable leader:
  - A leader was replaced although no fault was active
  - "5.2"
  - A leader sends heartbeats to all other servers. On AppendEntries from the leader of the current term, a server becomes a follower and resets its election timer.
heartbeat:
  - A leader stopped sending to a member
  - "5.2"
  - Any request or reply can be lost, including a snapshot, so a leader cannot wait for a reply before it sends again. Every member needs heartbeats, or it starts an election.
leader append-only:
  - A leader overwrote or deleted entries in its own log
  - "5.3"
  - Only followers truncate their logs. Which request did this server accept, and from which term?
match index:
  - A match_index is beyond the entries that match
  - "5.3"
  - A follower accepts a request, even a heartbeat, only if the entry before it matches, and reports only what that request has shown to match. A leader starts each term knowing nothing about its followers, learns only from their replies, and ignores replies from earlier terms. The reply to InstallSnapshot vouches only for the snapshot.
commit quorum:
  - A leader committed an entry that is not stored on a majority
  - "5.3"
  - More than half of the members must store the entry. The leader counts once, and only if it has saved the entry and is a member. From part 8 on, the members are those of the latest configuration in the log, committed or not.
commit beyond log:
  - A server's commit_index is beyond the end of its log
  - "5.3"
  - See the last step of AppendEntries in figure 2. The leader may have committed entries that the follower has not received yet.
commit index:
  - A server decreased its commit_index
  - "5.3"
  - A message can be late, and a new leader can know less than its follower, but commit_index never decreases. This also holds for InstallSnapshot.
term:
  - A server decreased its current_term
  - "5.1"
  - Terms increase monotonically. Reply to a request from an earlier term with the current term.
liveness:
  - "Liveness violation: no progress although a quorum is connected"
  - "5.2"
  - If there is no leader, which servers send RequestVote, and why do they not get a majority? A new term brings a new vote, and a log with a later last term is more up-to-date even if it is shorter. If there is a leader, does every server get a heartbeat, or a snapshot in its place?
replication:
  - "Liveness violation: entries are not replicated or not committed"
  - "5.3"
  - How far does the leader's last entry get? A leader retries until every member has all its entries, and backs up after a rejection. A majority of the members, which includes the leader, suffices to commit. Followers learn the commit index from the leader.
storm:
  - "Message storm: the number of messages grows without bound"
  - "5.3"
  - A server reacts to every reply with another request, and each heartbeat starts another such loop. What must change after a rejected AppendEntries? Is there anything left to send after an accepted one?
promise before disk:
  - A server sent a message before persisting the state that it depends on
  - figure 2
  - A server saves its term, its vote, its log and its snapshot before it sends a message that depends on them. Otherwise a crash loses state that other servers rely on.
exactly once:
  - A client's request was executed twice
  - thesis 6.3
  - A retry or a delayed copy can put a request into the log again, even after later requests of its client. The state machine of every server must recognize it. Sessions are part of the state machine, so they also belong in a snapshot, unchanged.
linearizability:
  - The results of the clients' calls are not linearizable
  - thesis 6.3
  - A request takes effect once, when its entry is applied, and its result is the key's value at that moment. A duplicate gets the result of the first execution. Each client has its own sequence numbers. An entry that a leader appends may be replaced by another one. From part 7 on, a snapshot must replace the whole state machine, including all sessions.
early response:
  - A server responded to a request that is not committed
  - thesis 6.3
  - A request takes effect when its own entry is applied. Until that entry is committed, another leader can replace it. In part 5, a get goes through the log too.
response by index:
  - A server responded with the result of another entry at the same index
  - thesis 6.3
  - An index does not identify a request. A leader can be replaced before its entry is committed, and its successor can put another command at that index. Which request is the command that on_apply receives?
wrong result:
  - A response differs from the result that the committed log produces
  - thesis 6.3
  - Every server executes each request once, in log order, and a duplicate gets the result of the first execution. Was this write or an earlier one skipped or repeated? From part 7 on, a snapshot must hold the whole state machine, including all sessions.
stale read:
  - A get returned a value that is not linearizable
  - thesis 6.4
  - A get must see every write that completed before it began. A leader may have been replaced without knowing it, a new leader does not yet know which entries are committed, and committed entries may not be applied yet. A reply confirms a get only if its request was sent after the get arrived, which a request from an earlier term was not. In part 5, a get goes through the log like a write. If the get itself follows the rules, was a write repeated, or lost in a snapshot?
unconfirmed read:
  - A leader served a read without confirming that it is still the leader
  - thesis 6.4
  - A majority must reply to a message that the leader sent after the read arrived. A reply that arrives after the read may belong to an earlier heartbeat. It may even belong to a request from an earlier term. Each member counts once, and other servers do not count.
read index:
  - A leader served a read before it had applied the read index
  - thesis 6.4
  - A new leader knows what is committed only after it has committed an entry of its own term. A committed entry is not in the store until on_apply has run for it.
read in log:
  - A read was written to the log
  - thesis 6.4
  - ReadIndex confirms a read with a round of heartbeats. A leader needs one committed entry in its term, not one for each read.
no response:
  - "Liveness violation: a client gets no response"
  - thesis 6.3
  - A request gets a response when its entry is applied. A response can be lost, so a retry needs a response too, even though it is not executed again. The retry may reach a different leader. An entry that a leader appended for an earlier attempt may have been overwritten since.
no read response:
  - "Liveness violation: a get receives no response"
  - thesis 6.4
  - A read must succeed even if no client writes, so a new leader must commit an entry of its own. A waiting read can become ready through a reply and through an applied entry.
log size:
  - A log holds more applied entries than the limit allows
  - "7"
  - Every server, leader or not, replaces its applied entries with a snapshot before there are more than max_log_entries.
snapshot:
  - A snapshot does not describe the entries that it replaces
  - "7"
  - A snapshot covers applied entries only. Its index, its term and its members are those of the last entry that it covers, whatever has happened since.
compaction:
  - The log does not continue where the snapshot ends
  - "7"
  - The log holds exactly the entries after the snapshot. The snapshot and the log change together, and are saved together.
old snapshot:
  - A server replaced its snapshot with an older one
  - figure 13
  - InstallSnapshot can be late or duplicated. A snapshot that covers nothing new must not change the follower's state.
installation:
  - A follower kept or discarded the wrong entries for a snapshot
  - figure 13
  - If the log has the snapshot's last entry, with the same term, the entries that follow it stay. Otherwise the whole log is discarded.
snapshot reply:
  - A follower did not acknowledge a snapshot that it does not need
  - figure 13
  - An earlier reply may have been lost. The leader keeps sending its snapshot until the follower replies with success and the snapshot's last index.
covered entries:
  - A follower rejected a request that starts within its snapshot
  - "7"
  - Entries in a snapshot are committed, so they match the leader's. A plain rejection makes the leader back up even further.
one change:
  - A leader changed the membership by more than one server at a time
  - thesis 4.1
  - Majorities of two configurations overlap only if they differ by one server. A change starts from the latest configuration in the log, once that is committed. A configuration whose entry is removed from the log no longer counts. Installing a snapshot can change the configuration too.
early change:
  - A leader changed the membership before committing an entry of its term
  - thesis 4.1
  - A change by an earlier leader may exist on other servers and still win an election. A committed entry of the current term rules that out. The author added this rule after the thesis was published.
no change:
  - "Liveness violation: a membership change is not committed"
  - thesis 4.1
  - A configuration takes effect as soon as it is in a log, so the leader replicates to the new members and counts only those. A server accepts requests from servers outside its configuration, and while it is outside itself. If the leader appends no configuration, does it still wait for a change that was removed from its log?
removed leader:
  - A leader that removes itself stepped down at the wrong time
  - thesis 4.2.2
  - A leader that removes itself leads until the new configuration is committed, and no longer.
exception:
  - Your server raised an exception
  - ""
  - ""
endless loop:
  - A handler does not return
  - figure 2
  - A handler reacts to one event and returns. It cannot wait, because replies and timeouts arrive as later events. Does every loop make progress?
invalid state:
  - An attribute of your server has the wrong type
  - figure 2
  - The lab reads the attributes of the base class after every handler. The handouts give their types.
shared state:
  - Your servers share a variable
  - figure 2
  - Real servers share no memory, and lose it in a crash. Keep all changing state in attributes of self, and create them in on_start.
