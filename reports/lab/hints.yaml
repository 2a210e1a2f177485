# For each violated rule: the headline, the section of the Raft paper, and a debugging hint.
election safety:
  - Two servers are leader in the same term
  - "5.2"
  - Which server granted two votes in that term? A server votes once per term, and voted_for must survive a crash. A candidate counts only votes from its current term.
leader completeness:
  - A leader is missing a committed entry
  - "5.4"
  - Two rules prevent this. Did each voter check that the candidate's log was at least as up-to-date as its own? Was an entry from a previous term committed by counting replicas (figure 8)?
state machine safety:
  - Two servers applied different commands at the same index
  - "5.4"
  - A server treated an uncommitted entry as committed. A follower may commit only entries known to match the leader's log. A leader may count replicas only for entries from its current term (figure 8).
log matching:
  - Two logs share an index and term but differ at or before that entry
  - "5.3"
  - Before a follower appends entries, its log must contain an entry at prev_log_index whose term is prev_log_term.
commit undone:
  - A server removed or replaced an entry that it knew was committed
  - "5.3"
  - Which request caused this? Reject AppendEntries from an earlier term. Truncate the log only from the first entry that conflicts with the leader's.
log order:
  - The terms in a log decrease
  - "5.1"
  - Which server sent that entry, and in which term? Reject requests from an earlier term.
stable leader:
  - A leader was replaced although all servers received its heartbeats
  - "5.2"
  - On AppendEntries from the leader of the current term, a server becomes a follower and resets its election timer.
leader append-only:
  - A leader overwrote or deleted entries in its own log
  - "5.3"
  - Only followers truncate their logs. Which request did this server accept, and from which term?
match index:
  - A leader's match_index for a follower is beyond the entries that match
  - "5.3"
  - A follower reports the last index known to match the leader's log, not the length of its log, because existing entries may be stale. Ignore replies from earlier terms. An entry is in the log only after save().
joint safety:
  - A leader committed an entry that is not stored on a majority
  - "5.3"
  - Count the servers whose match_index is at least that index, plus the leader itself.
commit beyond log:
  - A server's commit_index is beyond the end of its persisted log
  - "5.3"
  - See the last step of AppendEntries in figure 2. leader_commit may be beyond the follower's last entry. An entry is in the log only after save().
commit index:
  - A server decreased its commit_index
  - "5.3"
  - Messages can be reordered, but commit_index must increase monotonically.
term:
  - A server decreased its current_term
  - "5.1"
  - Terms increase monotonically. Reply to a request from an earlier term with the current term.
liveness:
  - "Liveness violation: no progress although a quorum is connected"
  - 5.2 or 5.3
  - Look at the last steps in the HTML page. If there is no leader, which servers send RequestVote, and why do they not get a majority? If there is a leader, how far is a client's command replicated, and what advances commit_index?
storm:
  - "Message storm: the number of messages grows without bound"
  - "5.3"
  - A server immediately resends an unchanged request, and each heartbeat starts another such loop. What must change after a rejected AppendEntries?
promise before disk:
  - A server sent a message before persisting the state that it depends on
  - figure 2
  - Call save() before send(). Otherwise a crash between the two loses state that other servers rely on.
exception:
  - Your server raised an exception
  - ""
  - ""
