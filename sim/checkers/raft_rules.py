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
    SnapshotRequest,
    Tick,
    TimeoutNow,
    TransferRequest,
    VoteReply,
    VoteRequest,
)

from .invariants import RuleViolation, voted_for
from .raft_progress import check_progress, is_quorum

__all__ = ["check_step"]

_FROM_LEADER: Final = (AppendRequest, HeartbeatRequest, SnapshotRequest)
_ANY_TERM: Final = (ProposeRequest, ReadIndexRequest, ReadIndexReply, TransferRequest)


class _Step(NamedTuple):
    before: RaftState
    event: object
    effects: Effects
    after: RaftState
    message: Message | None  # the received message, unless its term is stale
    sent: tuple[Message, ...]  # immediately or after fsync


def check_step(before: RaftState, event: object, effects: Effects, after: RaftState) -> None:
    """Raise ``RuleViolation`` if the step from ``before`` to ``after`` breaks a rule."""
    message = event.message if type(event) is Receive and event.message.to == before.config.node_id else None
    step = _Step(before, event, effects, after, message, effects.send + effects.send_after_persist)
    if type(message) is VoteRequest or type(message) is VoteReply:
        _check_commit_from_vote(step, message)
    elif after.commit_index != before.commit_index and before.leadership is None:
        has_source = type(message) in _FROM_LEADER or type(event) is SnapshotInstalled
        _require(has_source, "commit (5.3)", "a follower commits only what another node has committed")
    if message is not None and message.term < before.current_term and type(message) not in _ANY_TERM:
        _check_stale(step, message)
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
    if (reported := effects.configuration) is not None:
        _require(
            meta_of(after.configuration, reported.index, reported.term) == reported,
            "membership (thesis 4.1)",
            "a node uses the configuration of its last change or snapshot",
        )
    check_progress(before, event, effects, after)


def _require(holds: object, rule: str, text: str) -> None:
    if not holds:
        raise RuleViolation(rule, text)


def _has_committed_own_term(state: RaftState) -> bool:
    return state.log.term_at(state.commit_index) == state.current_term


def _acknowledged(step: _Step) -> list[int]:
    return [reply.match_index for reply in step.sent if type(reply) is AppendReply and reply.success]


def _check_commit_from_vote(step: _Step, message: VoteRequest | VoteReply) -> None:
    """Check the commit index that a vote message of any term carries."""
    before = step.before
    expected = before.commit_index
    may_learn = before.leadership is None and before.installing is None
    if may_learn and before.log.term_at(message.commit_index) == message.commit_term:
        expected = max(expected, message.commit_index)
    text = "a vote message commits the entry that it names exactly if the node has that entry"
    _require(step.after.commit_index == expected, "commit (5.3)", text)


def _check_stale(step: _Step, message: Message) -> None:
    if type(message) in (VoteRequest, VoteReply):  # these may still advance commitIndex
        _require(not any(map(voted_for, step.sent)), "term (5.1)", "a node votes only in its current term")
    else:
        unchanged = replace(step.after, released_index=step.before.released_index) == step.before
        _require(unchanged, "term (5.1)", "a message of an older term changes nothing")
    if type(message) in (VoteRequest, *_FROM_LEADER):
        told = any((one.to, one.term) == (message.sender, step.before.current_term) for one in step.sent)
        _require(told, "term (5.1)", "a request of an older term is rejected with the current term")


def _check_term(step: _Step) -> None:
    before, _, effects, after, message, _ = step
    vote = (after.current_term, after.voted_for)
    if vote != (before.current_term, before.voted_for):
        hard_state = effects.hard_state
        persisted = hard_state is not None and (hard_state.current_term, hard_state.voted_for) == vote
        _require(persisted, "durability (figure 2)", "a new term or vote is persisted")
        first = after.current_term > before.current_term or not before.voted_for
        _require(first, "vote (5.2)", "a node votes at most once per term")
    if message is None or message.term <= before.current_term or type(message) in (VoteRequest, TimeoutNow):
        return
    if not (type(message) is VoteReply and message.pre_vote and message.vote_granted):
        follows = (after.current_term, after.role) == (message.term, Role.FOLLOWER)
        _require(follows, "term (5.1)", "a node becomes a follower when it sees a higher term")


def _check_durability(step: _Step) -> None:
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
        if not (type(event) is SnapshotInstalled and event.index == before.installing.meta.index):
            waits = after.installing is before.installing and after.log is before.log
            _require(waits and not _acknowledged(step), "snapshot (7)", "an installation completes first")
    elif after.persisted_index > before.persisted_index:
        written = (
            type(event) is Persisted
            and (event.index, event.term) == (after.persisted_index, after.log.term_at(event.index))
            and not 0 < event.under < before.conflict_term
        )
        _require(written, rule, "an entry becomes durable only when its own write completes")


def _check_vote(step: _Step, request: VoteRequest) -> None:
    before = step.before
    after = step.after
    granted = any(type(reply) is VoteReply and reply.vote_granted for reply in step.sent)
    current = (request.last_log_term, request.last_log_index) >= (before.log.last_term, before.log.last_index)
    _require(
        current or not granted, "vote (5.4.1)", "a vote goes only to a log that is at least as up to date"
    )
    vote = (after.current_term, after.voted_for)
    if request.pre_vote:
        unchanged = vote == (before.current_term, before.voted_for)
        _require(unchanged, "pre-vote (thesis 9.6)", "a pre-vote changes neither the term nor the vote")
    elif granted:
        _require(vote == (request.term, request.sender), "vote (5.2)", "a granted vote is recorded")
    if request.term > before.current_term:
        config = before.config
        heard = config.check_quorum and before.leader_id and before.election_elapsed < config.election_ticks
        if (heard or before.lease_guard) and not request.forced:
            ignored = not granted and after.current_term == before.current_term
            _require(ignored, "vote (thesis 4.2.3)", "a node with a live leader rejects candidates")
        else:
            _require(granted == current, "vote (5.2)", "an up-to-date candidate of a new term gets the vote")


def _check_follower(step: _Step) -> None:
    before, _, effects, after, request, _ = step
    _require(after.election_elapsed == 0, "election (5.2)", "a leader's message resets the election timer")
    rule = "leader lease (thesis 6.4.1)"
    guards = not after.config.read_only_lease or after.lease_guard >= after.config.election_ticks
    _require(guards, rule, "a leader's message renews the promise not to vote")
    for reply in step.sent:
        if type(reply) is HeartbeatReply:
            is_kept = reply.promise_ms <= after.lease_guard * after.config.tick_ms
            _require(is_kept, rule, "a follower promises only the time for which it rejects votes")
    if type(request) is HeartbeatRequest:
        commit = (after.commit_index, after.log.term_at(after.commit_index))
        known = after.commit_index == before.commit_index or commit == (
            request.leader_commit,
            request.commit_term,
        )
        _require(known, "commit (5.3)", "a heartbeat commits only an entry that the follower has")
    elif type(request) is AppendRequest and before.installing is None:
        _check_append(step, request)
    elif effects.install is not None:
        meta = effects.install
        needed = meta.index > before.commit_index and before.log.term_at(meta.index) != meta.term
        _require(needed, "snapshot (7)", "a snapshot replaces only a log that lacks its last entry")
        _require(
            not _acknowledged(step), "snapshot (7)", "a snapshot is acknowledged only once it is durable"
        )
    elif type(request) is SnapshotRequest and max(_acknowledged(step), default=0) > before.commit_index:
        matches = before.log.term_at(request.meta.index) == request.meta.term
        _require(matches, "snapshot (7)", "a follower skips a snapshot only if its log has the last entry")


def _check_append(step: _Step, request: AppendRequest) -> None:
    before = step.before
    after = step.after
    rule = "append (5.3)"
    if before.log.term_at(request.prev_log_index) != request.prev_log_term:
        unchanged = after.log is before.log and after.commit_index == before.commit_index
        rejected = unchanged and max(_acknowledged(step), default=0) <= before.commit_index
        _require(rejected, rule, "a follower rejects entries whose predecessor it lacks")
        return
    end = request.prev_log_index + len(request.entries)
    _require(_acknowledged(step) == [end], rule, "a follower acknowledges exactly the request's entries")
    stored = all(after.log.term_at(entry.index) == entry.term for entry in request.entries)
    _require(stored, rule, "a follower stores the request's entries")
    missing = tuple(dropwhile(lambda entry: before.log.term_at(entry.index) == entry.term, request.entries))
    _require(missing or after.log is before.log, rule, "a follower truncates its log only at a conflict")
    _require(step.effects.entries == missing, "durability (figure 2)", "a follower persists its new entries")
    commit = max(before.commit_index, min(request.leader_commit, end))
    _require(
        after.commit_index == commit, "commit (5.3)", "a follower commits min(leaderCommit, last new entry)"
    )


def _check_election(step: _Step) -> None:
    """Check the step of a node that was not the leader."""
    before, event, _, after, reply, _ = step
    node_id = before.config.node_id
    configuration = before.configuration
    began = after.campaigns != before.campaigns
    forced = type(reply) is TimeoutNow
    has_timed_out = type(event) is Tick and before.election_elapsed + 1 >= before.election_timeout
    due = forced or (has_timed_out and not after.lease_guard)
    if began or due:
        may = node_id in (*configuration.voters, *configuration.outgoing) and before.installing is None
        may = may and not before.log.changes(before.applied_index + 1, before.commit_index)
        text = "a voter campaigns exactly when its timeout and its promise end with no change unapplied"
        _require(began == (due and may), "election (5.2)", text)
    if after.role == Role.FOLLOWER:
        return
    votes = {node_id, *(() if began else before.granted)}
    if (
        type(reply) is VoteReply
        and reply.vote_granted
        and reply.pre_vote == (before.role == Role.PRE_CANDIDATE)
        and reply.term == before.current_term + reply.pre_vote
    ):
        votes.add(reply.sender)
    _require(
        votes.issuperset(after.granted), "election (5.2)", "a candidate counts only votes of its campaign"
    )
    if after.current_term > before.current_term and before.config.pre_vote and not forced:
        text = "a node increments its term only after a quorum of pre-votes"
        _require(is_quorum(configuration, votes), "pre-vote (thesis 9.6)", text)
    if after.leadership is not None:
        won = is_quorum(configuration, votes if before.role == Role.CANDIDATE else (node_id,))
        _require(won, "election (5.2)", "a leader needs the votes of a majority of each voter set")
        fresh = not any(peer.match_index for peer in after.leadership.progress if peer.node_id != node_id)
        _require(fresh, "match index (5.3)", "a new leader assumes nothing about other logs")
        _require(after.log.last_term == after.current_term, "commit (8)", "a new leader appends an entry")


def _check_replication(step: _Step, old: Leadership, new: Leadership) -> None:
    before, _, _, after, reply, _ = step
    if after.commit_index != before.commit_index:
        rule = "commit (5.4.2)"
        _require(_has_committed_own_term(after), rule, "a leader counts replicas only for its own term")
        holders = [peer.node_id for peer in new.progress if peer.match_index >= after.commit_index]
        _require(is_quorum(after.configuration, holders), rule, "a commit needs a majority of each voter set")
    if new.progress is old.progress:
        return
    known = {peer.node_id: (peer.match_index, peer.acked_round) for peer in old.progress}
    for peer in new.progress:
        match, acked = known.get(peer.node_id, (0, 0))
        own = reply if reply is not None and reply.sender == peer.node_id else None
        if peer.node_id == after.config.node_id:
            match = after.persisted_index
        elif type(own) is AppendReply and own.success and own.session == peer.session:
            match = max(match, own.match_index)
        elif type(own) is HeartbeatReply and own.context <= old.read_round:
            acked = max(acked, own.context)
        _require(
            peer.match_index <= match, "match index (5.3)", "only an acknowledgment raises a match index"
        )
        _require(peer.acked_round <= acked, "read (thesis 6.4)", "only a response to a round confirms it")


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
        ready = _has_committed_own_term(after) or type(event) in (Applied, Tick)  # these leave a joint one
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
    if old.lease is None or new.lease is None:
        return
    rule = "leader lease (thesis 6.4.1)"
    _require(new.lease.now == old.lease.now + (type(step.event) is Tick), rule, "every tick ages the lease")
    _require(
        new.lease.broken >= (old.lease.broken or new.transfer_target > 0), rule, "a transfer ends the lease"
    )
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
    allowed = dict(zip(members, old.member_ends, strict=False))  # it is empty before the first promise
    if type(reply) is HeartbeatReply:
        ticks = min(reply.promise_ms // config.tick_ms, config.election_ticks) // 2
        promised = [sent_at + ticks for number, sent_at in old.rounds if number <= reply.context]
        allowed[reply.sender] = max([allowed.get(reply.sender, 0), *promised])
    backers = [config.node_id]
    for member, end in zip(members, new.member_ends, strict=True):
        is_promised = member == config.node_id or end <= allowed.get(member, 0)
        _require(is_promised, rule, "a leader relies on a follower for at most half of what it has promised")
        if end >= new.end:
            backers.append(member)
    _require(is_quorum(step.after.configuration, backers), rule, "a lease rests on the promises of a quorum")


def _has_lease(leadership: Leadership) -> bool:
    lease = leadership.lease
    return lease is not None and not lease.broken and lease.now < lease.end


def _check_reads(step: _Step) -> None:
    """Check that each served read is backed by a lease, or by a quorum round that began after its request."""
    before, _, effects, after, message, sent = step
    old = before.leadership
    new = after.leadership
    rule = "read (thesis 6.4)"
    served = [(one.to, one.context, one.read_index) for one in sent if type(one) is ReadIndexReply]
    if type(message) is not ReadIndexReply:
        served += [(after.config.node_id, one.context, one.read_index) for one in effects.reads]
    if old is None or new is None:
        _require(not served, rule, "only a leader confirms reads")
        return
    _require(new.read_round >= old.read_round, rule, "a round number is never reused")
    for read in () if new.reads is old.reads else new.reads:
        if read.round and read not in old.reads:
            _require(read.round > old.read_round, rule, "a read joins only a round that has not begun")
            current = _has_committed_own_term(after) and read.read_index >= before.commit_index
            _require(
                current, rule, "a read waits for the leader's commit index, and for a commit in its term"
            )
    for asker, context, index in served:
        joined = [one for one in old.reads if (one.asker, one.context) == (asker, context) and one.round]
        number, floor = (
            (joined[0].round, joined[0].read_index) if joined else (old.read_round + 1, before.commit_index)
        )
        current = _has_committed_own_term(after) and index >= floor
        _require(current, rule, "a read waits for the leader's commit index, and for a commit in its term")
        confirmers = _confirmers(after, new, number)
        if type(message) is ReadIndexRequest and message.term == after.current_term:
            if (message.sender, message.context) == (asker, context):  # it was sent after the read began
                confirmers.append(asker)
        backed = _has_lease(new) or is_quorum(after.configuration, confirmers)
        _require(backed, rule, "a read needs a valid lease, or a quorum round that began after its request")
