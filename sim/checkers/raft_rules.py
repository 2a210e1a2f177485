"""The rules of the Raft protocol, checked on a single step of a single node.

``invariants`` checks the properties that the rules exist for. Breaking a rule violates a property only after
a rare sequence of faults, but it is visible in the first step that the rule applies to. Each rule here holds
for any event, so it also applies to hypothetical steps (``raft_probes``). The rules call none of the core's
predicates, because those are what they test.

Source: Ongaro and Ousterhout 2014, figure 2; Ongaro's thesis. Each rule names its section.
"""

from __future__ import annotations

from itertools import dropwhile
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.raft.membership import meta_of
from tercet.core.raft.state import Leadership, Lease, RaftState
from tercet.core.raft.types import (
    AppendReply,
    AppendRequest,
    Applied,
    Effects,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    ProposeRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Receive,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotRequest,
    Tick,
    TimeoutNow,
    TransferRequest,
    VoteReply,
    VoteRequest,
)

from .invariants import RuleViolation, voted_for
from .raft_progress import check_progress, is_quorum

_FROM_LEADER: Final = (AppendRequest, HeartbeatRequest, SnapshotRequest)
_ANY_TERM: Final = (ProposeRequest, ReadIndexRequest, ReadIndexReply, TransferRequest)
_READ_RULE: Final = "read (thesis 6.4)"


class _Step(NamedTuple):
    """The input and the result of one step, in the form that all rules take."""

    before: RaftState
    event: object
    effects: Effects
    after: RaftState
    message: Message | None  # the received message, unless its term is stale
    sent: tuple[Message, ...]  # immediately or after fsync


class _ServedRead(NamedTuple):
    """A read index that a leader has given to ``requester``, which is a follower or the leader itself."""

    requester: int
    context: int
    read_index: int


def check_step(before: RaftState, event: object, effects: Effects, after: RaftState) -> None:
    """Raise ``RuleViolation`` if the step from ``before`` to ``after`` breaks a rule."""
    message = None
    if type(event) is Receive and event.message.to == before.config.node_id:  # a misdirected one is no input
        message = event.message
    step = _Step(before, event, effects, after, message, effects.send + effects.send_after_persist)
    if type(message) is VoteRequest or type(message) is VoteReply:
        _check_commit_from_vote(step, message)
    elif after.commit_index != before.commit_index and before.leadership is None:
        has_source = type(message) in _FROM_LEADER or type(event) is SnapshotInstalled
        _require(has_source, "commit (5.3)", "a follower commits only what another member has committed")
    if message is not None and message.term < before.current_term and type(message) not in _ANY_TERM:
        _check_stale(step, message)
        # The remaining rules treat the step as if it had received no message.
        step = step._replace(message=None)
    _check_term(step)
    _check_durability(step)
    if type(step.message) is VoteRequest:
        _check_vote(step, step.message)
    elif type(step.message) in _FROM_LEADER:
        _check_follower(step)
    if before.leadership is None:
        _check_election(step)
    elif after.leadership is not None:
        _check_replication(step, before.leadership, after.leadership)
        _check_leadership(step, before.leadership, after.leadership)
        _check_lease(step, before.leadership, after.leadership)
    _check_reads(step)
    reported = effects.configuration
    if reported is not None:
        _require(
            meta_of(after.configuration, reported.index, reported.term) == reported,
            "membership (thesis 4.1)",
            "a member uses the configuration of its last change or snapshot",
        )
    check_progress(before, event, effects, after)


def _require(holds: object, rule: str, text: str) -> None:
    if not holds:
        raise RuleViolation(rule, text)


def _has_committed_own_term(state: RaftState) -> bool:
    return state.log.term_at(state.commit_index) == state.current_term


def _acknowledged_indexes(step: _Step) -> list[int]:
    """Return the match index of each successful AppendEntries response that the step sends."""
    return [reply.match_index for reply in step.sent if type(reply) is AppendReply and reply.success]


def _check_commit_from_vote(step: _Step, message: VoteRequest | VoteReply) -> None:
    """Check the commit index that a vote message of any term carries."""
    before = step.before
    expected = before.commit_index
    may_learn = before.leadership is None and before.installing is None
    if may_learn and before.log.term_at(message.commit_index) == message.commit_term:
        expected = max(expected, message.commit_index)
    text = "a vote message commits the entry that it names exactly if the member has that entry"
    _require(step.after.commit_index == expected, "commit (5.3)", text)


def _check_stale(step: _Step, message: Message) -> None:
    """Check that a message of an older term has no effect, and that its sender learns the current term."""
    if type(message) in (VoteRequest, VoteReply):  # these may still advance commitIndex
        _require(not any(map(voted_for, step.sent)), "term (5.1)", "a member votes only in its current term")
    else:
        # Any step releases the entries that are committed and durable, whatever its input is.
        unchanged = replace(step.after, released_index=step.before.released_index) == step.before
        _require(unchanged, "term (5.1)", "a message of an older term changes nothing")
    if type(message) in (VoteRequest, *_FROM_LEADER):
        reply_terms = [reply.term for reply in step.sent if reply.to == message.sender]
        _require(
            step.before.current_term in reply_terms,
            "term (5.1)",
            "a request of an older term is rejected with the current term",
        )


def _check_term(step: _Step) -> None:
    """Check that a new term or vote is persisted, and that a message of a higher term makes a follower."""
    before, _, effects, after, message, _ = step
    vote = (after.current_term, after.voted_for)
    if vote != (before.current_term, before.voted_for):
        hard_state = effects.hard_state
        is_persisted = hard_state is not None and (hard_state.current_term, hard_state.voted_for) == vote
        _require(is_persisted, "durability (figure 2)", "a new term or vote is persisted")
        is_first_vote = after.current_term > before.current_term or not before.voted_for
        _require(is_first_vote, "vote (5.2)", "a member votes at most once per term")
    # A node with a live leader may reject a RequestVote without adopting its term (``_check_vote``), and
    # TimeoutNow makes it a candidate.
    if message is None or message.term <= before.current_term or type(message) in (VoteRequest, TimeoutNow):
        return
    # A granted pre-vote carries the term that this node has proposed, not that of its sender.
    is_granted_pre_vote = type(message) is VoteReply and message.pre_vote and message.vote_granted
    if not is_granted_pre_vote:
        follows = (after.current_term, after.role) == (message.term, Role.FOLLOWER)
        _require(follows, "term (5.1)", "a member becomes a follower when it sees a higher term")


def _check_durability(step: _Step) -> None:
    """Check that a step sends, applies and counts as durable only what an fsync has covered."""
    before, event, effects, after, _, _ = step
    rule = "durability (figure 2)"
    for message in effects.send:
        promises = voted_for(message) or (type(message) is AppendReply and message.success)
        _require(not promises, rule, "votes and acknowledgments are sent only after fsync")
    if effects.committed:
        ready = effects.committed[-1].index <= min(after.commit_index, after.persisted_index)
        _require(ready, rule, "only committed and durable entries are applied")
    if effects.entries:
        _require(after.persisted_index < effects.entries[0].index, rule, "a new entry is not durable yet")
    if effects.hard_state is not None:
        covered = effects.hard_state.commit_index <= after.persisted_index
        _require(covered, rule, "the persisted commit index covers only durable entries")
    if before.installing is not None:
        is_installed = type(event) is SnapshotInstalled and event.index == before.installing.meta.index
        if not is_installed:
            waits = after.installing is before.installing and after.log is before.log
            _require(
                waits and not _acknowledged_indexes(step), "snapshot (7)", "an installation completes first"
            )
    elif after.persisted_index > before.persisted_index:
        # The report must name the entry that the log has now. It is also stale if the log was truncated in a
        # later term (``conflict_term``) than the one in which the write began (``issued_in_term``).
        written = (
            type(event) is Persisted
            and (event.index, event.term) == (after.persisted_index, after.log.term_at(event.index))
            and not 0 < event.issued_in_term < before.conflict_term
        )
        _require(written, rule, "an entry becomes durable only when its own write completes")


def _check_vote(step: _Step, request: VoteRequest) -> None:
    """Check that a node grants a vote exactly if the candidate's log is up to date and no leader is live."""
    before = step.before
    after = step.after
    granted = any(type(reply) is VoteReply and reply.vote_granted for reply in step.sent)
    candidates_last_entry = (request.last_log_term, request.last_log_index)
    is_up_to_date = candidates_last_entry >= (before.log.last_term, before.log.last_index)
    _require(
        is_up_to_date or not granted,
        "vote (5.4.1)",
        "a vote goes only to a log that is at least as up to date",
    )
    vote = (after.current_term, after.voted_for)
    if request.pre_vote:
        unchanged = vote == (before.current_term, before.voted_for)
        _require(unchanged, "pre-vote (thesis 9.6)", "a pre-vote changes neither the term nor the vote")
    elif granted:
        _require(vote == (request.term, request.sender), "vote (5.2)", "a granted vote is recorded")
    # Only in a new term is the outcome certain, because the node cannot have voted in it yet.
    if request.term <= before.current_term:
        return
    if _protects_leader(before) and not request.forced:
        ignored = not granted and after.current_term == before.current_term
        _require(ignored, "vote (thesis 4.2.3)", "a member with a live leader rejects candidates")
    else:
        _require(
            granted == is_up_to_date, "vote (5.2)", "an up-to-date candidate of a new term gets the vote"
        )


def _protects_leader(state: RaftState) -> bool:
    """Return whether a node must reject candidates: its leader is live, or it has promised not to vote."""
    config = state.config
    has_live_leader = state.leader_id != 0 and state.election_elapsed < config.election_ticks
    return (config.check_quorum and has_live_leader) or state.lease_guard > 0


def _check_follower(step: _Step) -> None:
    """Check how a node handles a heartbeat, an AppendEntries or an InstallSnapshot of a current leader."""
    before, _, effects, after, request, _ = step
    _require(after.election_elapsed == 0, "election (5.2)", "a leader's message resets the election timer")
    rule = "leader lease (thesis 6.4.1)"
    is_renewed = not after.config.read_only_lease or after.lease_guard >= after.config.election_ticks
    _require(is_renewed, rule, "a leader's message renews the promise not to vote")
    for reply in step.sent:
        if type(reply) is HeartbeatReply:
            is_kept = reply.promise_ms <= after.lease_guard * after.config.tick_ms
            _require(is_kept, rule, "a follower promises only the time for which it rejects votes")
    if type(request) is HeartbeatRequest:
        commit = (after.commit_index, after.log.term_at(after.commit_index))
        is_leaders_entry = commit == (request.leader_commit, request.commit_term)
        is_safe = after.commit_index == before.commit_index or is_leaders_entry
        _require(is_safe, "commit (5.3)", "a heartbeat commits only an entry that the follower has")
    elif type(request) is AppendRequest and before.installing is None:
        _check_append(step, request)
    elif effects.install is not None:
        _check_installed_snapshot(step, effects.install)
    elif type(request) is SnapshotRequest:
        _check_skipped_snapshot(step, request.meta)


def _check_installed_snapshot(step: _Step, meta: SnapshotMeta) -> None:
    """Check that a follower needs the snapshot that it begins to install, and does not acknowledge it yet."""
    before = step.before
    rule = "snapshot (7)"
    is_needed = meta.index > before.commit_index and before.log.term_at(meta.index) != meta.term
    _require(is_needed, rule, "a snapshot replaces only a log that lacks its last entry")
    _require(not _acknowledged_indexes(step), rule, "a snapshot is acknowledged only once it is durable")


def _check_skipped_snapshot(step: _Step, meta: SnapshotMeta) -> None:
    """Check the acknowledgment of a follower that does not install a snapshot.

    An acknowledgment up to its commit index is always safe, because the leader has all committed entries. A
    higher one claims that the follower's log already has the snapshot's last entry.
    """
    if max(_acknowledged_indexes(step), default=0) > step.before.commit_index:
        matches = step.before.log.term_at(meta.index) == meta.term
        _require(matches, "snapshot (7)", "a follower skips a snapshot only if its log has the last entry")


def _check_append(step: _Step, request: AppendRequest) -> None:
    """Check the receiver's rules for AppendEntries: the consistency check, truncation, and commitIndex."""
    before = step.before
    after = step.after
    rule = "append (5.3)"
    if before.log.term_at(request.prev_log_index) != request.prev_log_term:
        unchanged = after.log is before.log and after.commit_index == before.commit_index
        # The response need not be a rejection. A follower that has compacted the predecessor cannot compare
        # it, and reports a match up to its own commit index instead. That is safe, because the leader has all
        # committed entries too.
        claims_only_committed = max(_acknowledged_indexes(step), default=0) <= before.commit_index
        text = "a follower rejects entries whose predecessor it lacks"
        _require(unchanged and claims_only_committed, rule, text)
        return
    last_new_index = request.prev_log_index + len(request.entries)
    _require(
        _acknowledged_indexes(step) == [last_new_index],
        rule,
        "a follower acknowledges exactly the request's entries",
    )
    stored = all(after.log.term_at(entry.index) == entry.term for entry in request.entries)
    _require(stored, rule, "a follower stores the request's entries")

    # The request's entries from the first one that the follower did not have.
    missing = tuple(dropwhile(lambda entry: before.log.term_at(entry.index) == entry.term, request.entries))
    _require(missing or after.log is before.log, rule, "a follower truncates its log only at a conflict")
    _require(step.effects.entries == missing, "durability (figure 2)", "a follower persists its new entries")
    commit = max(before.commit_index, min(request.leader_commit, last_new_index))
    _require(
        after.commit_index == commit, "commit (5.3)", "a follower commits min(leaderCommit, last new entry)"
    )


def _check_election(step: _Step) -> None:
    """Check the step of a node that was not the leader: when it campaigns, and when it wins."""
    before, event, _, after, message, _ = step
    has_begun_campaign = after.campaigns != before.campaigns
    is_forced = type(message) is TimeoutNow
    has_timed_out = type(event) is Tick and before.election_elapsed + 1 >= before.election_timeout
    is_campaign_due = is_forced or (has_timed_out and not after.lease_guard)
    if has_begun_campaign or is_campaign_due:
        text = "a voter campaigns exactly when its timeout and its promise end with no change unapplied"
        _require(has_begun_campaign == (is_campaign_due and _may_campaign(before)), "election (5.2)", text)
    if after.role == Role.FOLLOWER:
        return

    # The votes that the candidate may count: its own, the earlier ones of this campaign, and this reply.
    votes = {before.config.node_id}
    if not has_begun_campaign:
        votes.update(before.granted)
    if type(message) is VoteReply and _is_vote_for_campaign(message, before):
        votes.add(message.sender)
    text = "a candidate counts only votes of its campaign"
    _require(votes.issuperset(after.granted), "election (5.2)", text)
    if after.current_term > before.current_term and before.config.pre_vote and not is_forced:
        text = "a member increments its term only after a quorum of pre-votes"
        _require(is_quorum(before.configuration, votes), "pre-vote (thesis 9.6)", text)
    if after.leadership is not None:
        _check_new_leader(step, after.leadership, votes)


def _may_campaign(state: RaftState) -> bool:
    """Return whether a node is a voter that installs no snapshot and has applied all committed changes."""
    voters = (*state.configuration.voters, *state.configuration.outgoing)
    if state.config.node_id not in voters or state.installing is not None:
        return False
    return not state.log.changes(state.applied_index + 1, state.commit_index)


def _is_vote_for_campaign(reply: VoteReply, state: RaftState) -> bool:
    """Return whether a reply grants a vote for the node's current phase. A pre-vote has the next term."""
    is_pre_candidate = state.role == Role.PRE_CANDIDATE
    term = state.current_term + 1 if is_pre_candidate else state.current_term
    return reply.vote_granted and reply.pre_vote == is_pre_candidate and reply.term == term


def _check_new_leader(step: _Step, leadership: Leadership, votes: set[int]) -> None:
    """Check that a node has won with a quorum of ``votes``, and how it begins its term."""
    before = step.before
    node_id = before.config.node_id
    if before.role != Role.CANDIDATE:  # it has requested no votes in this term, so it has only its own
        votes = {node_id}
    has_won = is_quorum(before.configuration, votes)
    _require(has_won, "election (5.2)", "a leader needs the votes of a majority of each voter set")
    is_reset = not any(peer.match_index for peer in leadership.progress if peer.node_id != node_id)
    _require(is_reset, "match index (5.3)", "a new leader assumes nothing about other logs")
    has_appended = step.after.log.last_term == step.after.current_term
    _require(has_appended, "commit (8)", "a new leader appends an entry")


def _check_replication(step: _Step, old: Leadership, new: Leadership) -> None:
    """Check that a leader commits only with a quorum, and advances a follower only on its response."""
    before, _, _, after, message, _ = step
    if after.commit_index != before.commit_index:
        rule = "commit (5.4.2)"
        _require(_has_committed_own_term(after), rule, "a leader counts replicas only for its own term")
        holders = [peer.node_id for peer in new.progress if peer.match_index >= after.commit_index]
        _require(is_quorum(after.configuration, holders), rule, "a commit needs a majority of each voter set")
    if new.progress is old.progress:
        return
    old_values = {peer.node_id: (peer.match_index, peer.acked_round) for peer in old.progress}
    for peer in new.progress:
        # The highest values that this step justifies: the old ones, unless the peer's response raises them.
        match_max, round_max = old_values.get(peer.node_id, (0, 0))
        reply = message if message is not None and message.sender == peer.node_id else None
        if peer.node_id == after.config.node_id:
            match_max = after.persisted_index
        elif type(reply) is AppendReply and reply.success and reply.session == peer.session:
            match_max = max(match_max, reply.match_index)
        elif type(reply) is HeartbeatReply and reply.context <= old.read_round:
            round_max = max(round_max, reply.context)
        _require(
            peer.match_index <= match_max, "match index (5.3)", "only an acknowledgment raises a match index"
        )
        _require(peer.acked_round <= round_max, _READ_RULE, "only a response to a round confirms it")


def _check_leadership(step: _Step, old: Leadership, new: Leadership) -> None:
    """Check a leader's transfers and membership changes."""
    _, event, effects, after, _, sent = step
    rule = "transfer (thesis 3.10)"
    if old.transfer_target and new.transfer_target:
        _require(not effects.entries, rule, "a leader appends nothing during a transfer")
    for message in sent:
        if type(message) is TimeoutNow:
            caught_up = [
                peer.node_id for peer in new.progress if peer.match_index >= step.before.log.last_index
            ]
            _require(
                message.to in caught_up, rule, "the target gets TimeoutNow only once it has the whole log"
            )
    rule = "membership (thesis 4.1)"
    if after.log.last_change > step.before.log.last_index:
        pending = after.log.changes(after.applied_index + 1, after.log.last_index)
        _require(len(pending) == 1, rule, "at most one configuration change is pending")
        # On these two events, the only change that a leader appends is to leave a joint configuration.
        is_automatic_leave = type(event) in (Applied, Tick)
        ready = _has_committed_own_term(after) or is_automatic_leave
        _require(ready, rule, "a leader changes the configuration only after a commit in its term")
    if effects.configuration is not None:
        voters = (*after.configuration.voters, *after.configuration.outgoing)
        _require(after.config.node_id in voters, rule, "a leader that is no longer a voter steps down")


def _confirmers(state: RaftState, leadership: Leadership, number: int) -> list[int]:
    """Return the leader and the members that have responded to its round ``number`` or a later one."""
    return [
        state.config.node_id,
        *(peer.node_id for peer in leadership.progress if peer.acked_round >= number),
    ]


def _check_lease(step: _Step, old: Leadership, new: Leadership) -> None:
    """Check that a leader lease ages with ticks, ends at a transfer or change, and grows only by promises."""
    if old.lease is None or new.lease is None:
        return
    rule = "leader lease (thesis 6.4.1)"
    elapsed_ticks = 1 if type(step.event) is Tick else 0
    _require(new.lease.now == old.lease.now + elapsed_ticks, rule, "every tick ages the lease")
    if old.lease.broken or new.transfer_target:
        _require(new.lease.broken, rule, "a transfer ends the lease")
    if step.effects.configuration is not None:
        is_reset = not new.lease.end and not any(new.lease.member_ends)
        _require(is_reset, rule, "a configuration change ends the lease")
    elif (new.lease.end, new.lease.member_ends) != (old.lease.end, old.lease.member_ends):
        _check_promises(step, old.lease, new.lease)


def _check_promises(step: _Step, old: Lease, new: Lease) -> None:
    """Check that a leader extends its lease only as far as the responses of its followers allow."""
    reply = step.message
    config = step.after.config
    members = step.after.configuration.members
    rule = "leader lease (thesis 6.4.1)"
    allowed_ends = dict(zip(members, old.member_ends, strict=False))  # it is empty before the first promise
    if type(reply) is HeartbeatReply:
        # The leader relies on half of a promise, counted from when it sent the round, and on at most half of
        # its own election timeout (``core.raft.leader_lease``).
        ticks = min(reply.promise_ms // config.tick_ms, config.election_ticks) // 2
        promised_ends = [sent_at + ticks for number, sent_at in old.rounds if number <= reply.context]
        allowed_ends[reply.sender] = max([allowed_ends.get(reply.sender, 0), *promised_ends])
    backers = [config.node_id]
    for member, end in zip(members, new.member_ends, strict=True):
        is_promised = member == config.node_id or end <= allowed_ends.get(member, 0)
        _require(is_promised, rule, "a leader relies on a follower for at most half of what it has promised")
        if end >= new.end:
            backers.append(member)
    _require(is_quorum(step.after.configuration, backers), rule, "a lease rests on the promises of a quorum")


def _has_lease(leadership: Leadership) -> bool:
    lease = leadership.lease
    return lease is not None and not lease.broken and lease.now < lease.end


def _check_reads(step: _Step) -> None:
    """Check that only a leader serves reads, and that a waiting read joins only a later round."""
    before, _, effects, after, message, sent = step
    old = before.leadership
    new = after.leadership
    served = [
        _ServedRead(reply.to, reply.context, reply.read_index)
        for reply in sent
        if type(reply) is ReadIndexReply
    ]
    if type(message) is not ReadIndexReply:  # otherwise the node only passes on what its leader has served
        served += [_ServedRead(after.config.node_id, read.context, read.read_index) for read in effects.reads]
    if old is None or new is None:
        _require(not served, _READ_RULE, "only a leader confirms reads")
        return
    _require(new.read_round >= old.read_round, _READ_RULE, "a round number is never reused")
    if new.reads is not old.reads:
        for waiting in new.reads:
            has_just_joined_round = waiting.round != 0 and waiting not in old.reads
            if has_just_joined_round:
                text = "a read joins only a round that has not begun"
                _require(waiting.round > old.read_round, _READ_RULE, text)
                _check_read_index(after, waiting.read_index, before.commit_index)
    for read in served:
        _check_served_read(step, old, new, read)


def _check_read_index(leader: RaftState, read_index: int, read_index_min: int) -> None:
    is_current = _has_committed_own_term(leader) and read_index >= read_index_min
    text = "a read waits for the leader's commit index, and for a commit in its term"
    _require(is_current, _READ_RULE, text)


def _check_served_read(step: _Step, old: Leadership, new: Leadership, read: _ServedRead) -> None:
    """Check that a read is backed by a lease, or by a quorum round that began after its request."""
    # A read that has not waited in a round needs the next round, and the commit index before this step.
    round_min = old.read_round + 1
    read_index_min = step.before.commit_index
    for waiting in old.reads:
        if waiting.round and waiting.asker == read.requester and waiting.context == read.context:
            round_min = waiting.round
            read_index_min = waiting.read_index
            break
    _check_read_index(step.after, read.read_index, read_index_min)

    confirmers = _confirmers(step.after, new, round_min)
    request = step.message
    if type(request) is ReadIndexRequest and request.term == step.after.current_term:
        # The request was sent after the read began, so its sender has confirmed the leader.
        if request.sender == read.requester and request.context == read.context:
            confirmers.append(read.requester)
    is_backed = _has_lease(new) or is_quorum(step.after.configuration, confirmers)
    text = "a read needs a valid lease, or a quorum round that began after its request"
    _require(is_backed, _READ_RULE, text)
