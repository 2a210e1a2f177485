"""Planted bugs that each omit one rule of Raft, for the switches of the course (``reports.ablations``).

They are not in the zoo's registry. Most would fail the first run of any campaign, which says nothing about
the harness, and each has a recorded run that shows its harm (``reports.lessons.rules``).

A student may disable several rules. Each mutant therefore receives the function that it replaces as its
first argument, and that function may be another mutant.

Source: Ongaro and Ousterhout 2014, figure 2.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import ModuleType
from typing import Any, TypeAlias

from msgspec.structs import replace

from tercet.core.errors import InconsistentData
from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Config,
    Effects,
    Entry,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    Progress,
    RaftState,
    Receive,
    Role,
    SnapshotMeta,
    Tick,
    VoteReply,
    confchange,
    election,
    follower,
    leader_lease,
    progress,
    proposals,
    quorum,
    read_index,
    replication,
)
from tercet.core.raft.log import Log
from tercet.core.raft.quorum import Configuration, VoteResult
from tercet.core.raft.state import EffectsBuilder, Leadership
from tercet.sim.model import disk

from .mutation import Mutation, replaced, rerouted

_step = sys.modules["tercet.core.raft.step"]  # the package attribute ``step`` is the function

#: A function of the core that returns the next state.
_Handler: TypeAlias = Callable[..., RaftState]
_Merged: TypeAlias = tuple[Log, tuple[Entry, ...]]
_Reconcile: TypeAlias = Callable[[Log, AppendRequest], _Merged]
_Plant: TypeAlias = Callable[[], AbstractContextManager[None]]


def _instead_of(module: ModuleType, name: str, mutant: Callable[..., Any]) -> _Plant:
    """Plant ``mutant`` in place of a function."""
    return partial(replaced, module, name, mutant)


def _around(module: ModuleType, name: str, mutant: Callable[..., Any]) -> _Plant:
    """Plant ``mutant`` in place of a function, which it receives as its first argument."""
    return lambda: replaced(module, name, partial(mutant, getattr(module, name)))


def _around_handler(kind: type, mutant: _Handler) -> _Plant:
    """Plant ``mutant`` in place of the handler of an event or a message, as ``_around`` does."""
    table = _step._EVENTS if kind in _step._EVENTS else _step._MESSAGES
    return lambda: rerouted(table, kind, partial(mutant, table[kind]))


# --- persistent state


def _forget_term(
    restart: _Handler, config: Config, hard_state: HardState, entries: tuple[Entry, ...], applied: int,
    snapshot: SnapshotMeta | None, *, base_term: int,
) -> RaftState:  # fmt: skip
    state = restart(config, hard_state, entries, applied, snapshot, base_term=base_term)
    hard_state = replace(hard_state, current_term=state.log.last_term)
    return restart(config, hard_state, entries, applied, snapshot, base_term=base_term)


def _forget_vote(
    restart: _Handler, config: Config, hard_state: HardState, *rest: object, base_term: int
) -> RaftState:
    return restart(config, replace(hard_state, voted_for=0), *rest, base_term=base_term)


def _forget_log(
    restart: _Handler, config: Config, hard_state: HardState, entries: tuple[Entry, ...], applied: int,
    snapshot: SnapshotMeta | None, *, base_term: int,
) -> RaftState:  # fmt: skip
    # ``applied`` is 0 except at the first start of a bootstrapped cluster, whose log names its members.
    return restart(config, hard_state, entries[:applied], applied, snapshot, base_term=base_term)


# --- terms


def _accept_stale_leader(
    receive: _Handler, state: RaftState, event: Receive, out: EffectsBuilder
) -> RaftState:
    message = event.message
    is_append = isinstance(message, AppendRequest | HeartbeatRequest)
    if is_append and message.term < state.current_term:
        if state.role == Role.LEADER:  # only a follower can accept entries
            state = election.become_follower(state, state.current_term, message.sender, out)
        event = Receive(replace(message, term=state.current_term))
    return receive(state, event, out)


def _accept_stale_response(
    receive: _Handler, state: RaftState, event: Receive, out: EffectsBuilder
) -> RaftState:
    message = event.message
    if isinstance(message, VoteReply | AppendReply | HeartbeatReply) and message.term < state.current_term:
        event = Receive(replace(message, term=state.current_term))
    return receive(state, event, out)


def _keep_role(
    newer_term: Callable[..., RaftState | None], state: RaftState, message: Message, out: EffectsBuilder
) -> RaftState | None:
    # A PreVote has a higher term too, but makes no member step down.
    with_rule = newer_term(state, message, EffectsBuilder())
    if with_rule is not None and with_rule.role != state.role:
        return None
    return newer_term(state, message, out)


# --- AppendEntries


def _placed_after(previous_index: int, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    return tuple(replace(entry, index=index) for index, entry in enumerate(entries, previous_index + 1))


def _ignore_previous_entry(
    on_append: _Handler, state: RaftState, request: AppendRequest, out: EffectsBuilder
) -> RaftState:
    log = state.log
    index = min(request.prev_log_index, log.last_index)  # a log cannot have a gap
    if index >= log.base_index:
        entries = _placed_after(index, request.entries)
        request = replace(request, prev_log_index=index, prev_log_term=log.term_at(index), entries=entries)
    return on_append(state, request, out)


def _keep_conflicting_entries(reconcile: _Reconcile, log: Log, request: AppendRequest) -> _Merged:
    merged_log, new_entries = reconcile(log, request)
    if not new_entries or new_entries[0].index > log.last_index:
        return merged_log, new_entries
    beyond_log = tuple(entry for entry in new_entries if entry.index > log.last_index)
    return (log.append(beyond_log) if beyond_log else log), beyond_log


def _truncate_after_request(
    on_append: _Handler, state: RaftState, request: AppendRequest, out: EffectsBuilder
) -> RaftState:
    after = on_append(state, request, out)
    log = after.log
    end = request.prev_log_index + len(request.entries)
    sent = out.send + out.send_after_persist
    is_accepted = any(isinstance(reply, AppendReply) and reply.success for reply in sent)
    if not is_accepted or out.entries or not log.base_index < end < log.last_index:
        return after
    if end < after.commit_index:  # the core stops likewise at a conflict with a committed entry
        raise InconsistentData(
            f"leader {request.sender:x} of term {request.term} tried to replace entry {end + 1}, but "
            f"this member has committed up to {after.commit_index}"
        )
    out.entries += (log.entry(end),)  # a disk truncates its log only after an entry that it writes
    persisted = min(after.persisted_index, end - 1)
    return replace(after, log=log.truncated(end), persisted_index=persisted, conflict_term=after.current_term)


def _append_known_entries(reconcile: _Reconcile, log: Log, request: AppendRequest) -> _Merged:
    merged_log, new_entries = reconcile(log, request)
    known = tuple(entry for entry in request.entries if log.term_at(entry.index) == entry.term)
    if not known:
        return merged_log, new_entries
    last_kept = merged_log.last_index - len(new_entries)
    appended = _placed_after(last_kept, known + new_entries)
    return log.truncated(last_kept).append(appended), appended


def _commit_unchecked_entries(
    on_append: _Handler, state: RaftState, request: AppendRequest, out: EffectsBuilder
) -> RaftState:
    after = on_append(state, request, out)
    if after.installing is not None or after.log.term_at(request.prev_log_index) != request.prev_log_term:
        return after
    commit = min(request.leader_commit, after.log.last_index)
    return replace(after, commit_index=max(commit, after.commit_index))


def _ignore_leader_commit(
    receive: _Handler, state: RaftState, event: Receive, out: EffectsBuilder
) -> RaftState:
    after = receive(state, event, out)
    if isinstance(event.message, AppendRequest | HeartbeatRequest):
        return replace(after, commit_index=state.commit_index)
    return after


def _apply_when_stored(
    persisted: _Handler, state: RaftState, event: Persisted, out: EffectsBuilder
) -> RaftState:
    after = persisted(state, event, out)
    return replace(after, released_index=max(after.released_index, after.persisted_index))


def _persist_only_commits(
    effects_of: Callable[..., Effects], before: RaftState, after: RaftState, out: EffectsBuilder
) -> Effects:
    # The core persists ``released_index`` as commitIndex, so a restart would commit what was only applied.
    effects = effects_of(before, after, out)
    if effects.hard_state is None or after.released_index <= after.commit_index:
        return effects
    return replace(effects, hard_state=replace(effects.hard_state, commit_index=after.commit_index))


@contextmanager
def _apply_before_commit() -> Iterator[None]:
    with (
        _around_handler(Persisted, _apply_when_stored)(),
        _around(_step, "_effects", _persist_only_commits)(),
    ):
        yield


# --- elections


def _ignore_log_length(
    log_up_to_date: Callable[[Log, int, int], bool], log: Log, last_log_index: int, last_log_term: int
) -> bool:
    return log_up_to_date(log, max(last_log_index, log.last_index), last_log_term)


def _ignore_timeout(
    roles: tuple[Role, ...], campaign: _Handler, state: RaftState, out: EffectsBuilder, *,
    forced: bool = False,
) -> RaftState:  # fmt: skip
    if forced or state.role not in roles:
        return campaign(state, out, forced=forced)
    # The timer must still expire, or a follower would reject every candidate in favor of its silent leader.
    return replace(state, election_elapsed=state.election_timeout)


def _use_shortest_timeout(tick: _Handler, state: RaftState, event: Tick, out: EffectsBuilder) -> RaftState:
    return tick(replace(state, election_timeout=state.config.election_ticks), event, out)


def _shortest_timeout(config: Config, term: int, campaigns: int) -> int:
    return config.election_ticks


@contextmanager
def _equal_timeouts() -> Iterator[None]:
    with (
        _around_handler(Tick, _use_shortest_timeout)(),  # for the timers that are already running
        replaced(election, "election_timeout", _shortest_timeout),
    ):
        yield


def _with_timer_of(before: RaftState, after: RaftState) -> RaftState:
    """Return ``after`` with the elapsed time of ``before``, at most one tick before its timeout."""
    return replace(after, election_elapsed=min(before.election_elapsed, after.election_timeout - 1))


def _follower_keeps_timer(
    receive: _Handler, state: RaftState, event: Receive, out: EffectsBuilder
) -> RaftState:
    after = receive(state, event, out)
    if isinstance(event.message, AppendRequest | HeartbeatRequest) and state.role != Role.LEADER:
        return _with_timer_of(state, after)
    return after


def _candidate_keeps_timer(
    campaign: _Handler, state: RaftState, out: EffectsBuilder, *, forced: bool = False
) -> RaftState:
    after = campaign(state, out, forced=forced)
    if after.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
        return replace(after, election_elapsed=after.election_timeout - 1)
    return after


@contextmanager
def _candidate_timer_not_reset() -> Iterator[None]:
    with (
        _around(election, "campaign", _candidate_keeps_timer)(),
        _around(election, "_become_candidate", _candidate_keeps_timer)(),  # after a PreVote
    ):
        yield


def _reuse_term(
    become_candidate: _Handler, state: RaftState, out: EffectsBuilder, *, forced: bool = False
) -> RaftState:
    previous_term = max(state.current_term - 1, 0)  # no leader can have term 0
    return become_candidate(replace(state, current_term=previous_term), out, forced=forced)


def _omit_own_vote(
    become_candidate: _Handler, state: RaftState, out: EffectsBuilder, *, forced: bool = False
) -> RaftState:
    with replaced(election, "_is_sole_voter", lambda state: False):
        return replace(become_candidate(state, out, forced=forced), voted_for=0, granted=())


def _lead_without_votes(
    become_candidate: _Handler, state: RaftState, out: EffectsBuilder, *, forced: bool = False
) -> RaftState:
    state = become_candidate(state, out, forced=forced)
    return state if state.role == Role.LEADER else election.become_leader(state, out)


def _candidate_ignores_leader(
    receive: _Handler, state: RaftState, event: Receive, out: EffectsBuilder
) -> RaftState:
    message = event.message
    if isinstance(message, AppendRequest | HeartbeatRequest) and message.term == state.current_term:
        if state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            return state
    return receive(state, event, out)


def _skip_pre_vote(
    campaign: _Handler, state: RaftState, out: EffectsBuilder, *, forced: bool = False
) -> RaftState:
    config = state.config
    after = campaign(replace(state, config=replace(config, pre_vote=False)), out, forced=forced)
    return replace(after, config=config)


# --- leaders


def _assume_quorum(state: RaftState, leadership: Leadership, out: EffectsBuilder) -> bool:
    return True


def _send_no_heartbeat(
    heartbeat: Callable[..., Leadership], state: RaftState, leadership: Leadership, out: EffectsBuilder
) -> Leadership:
    # Retransmission is another rule. The core drives it by the heartbeat timer and by heartbeat responses.
    peers = [
        replication._repeat_probe(state, peer, out) if peer.probe_wait == progress.PROBE_OVERDUE else peer
        for peer in leadership.progress
    ]
    leadership = heartbeat(state, replace(leadership, progress=tuple(peers)), out)
    out.send = tuple(message for message in out.send if not isinstance(message, HeartbeatRequest))
    return leadership


def _send_nothing_again(state: RaftState, peer: Progress, out: EffectsBuilder) -> Progress:
    return peer


def _ignore_rejection(
    on_reply: _Handler, state: RaftState, reply: AppendReply, out: EffectsBuilder
) -> RaftState:
    if reply.success or state.role != Role.LEADER:
        return on_reply(state, reply, out)
    # The response still counts for CheckQuorum.
    return _with_followers(
        state, lambda peer: replace(peer, active=True) if peer.node_id == reply.sender else peer
    )


def _with_followers(state: RaftState, change: Callable[[Progress], Progress]) -> RaftState:
    """Return the state of a leader after ``change`` to the progress of each follower."""
    leadership = state.leadership
    assert leadership is not None
    peers = [peer if peer.node_id == state.config.node_id else change(peer) for peer in leadership.progress]
    return replace(state, leadership=replace(leadership, progress=tuple(peers)))


def _assume_matching_logs(become_leader: _Handler, state: RaftState, out: EffectsBuilder) -> RaftState:
    last_index = state.log.last_index
    return _with_followers(become_leader(state, out), lambda peer: replace(peer, match_index=last_index))


def _send_empty_appends(state: RaftState, data: tuple[bytes, ...], out: EffectsBuilder) -> RaftState:
    return _with_followers(state, lambda peer: replication._send_append(state, state.log, peer, out))


def _omit_no_op(become_leader: _Handler, state: RaftState, out: EffectsBuilder) -> RaftState:
    with replaced(replication, "append", _send_empty_appends):
        return become_leader(state, out)


def _commit_first_copy(
    advance_match: _Handler, state: RaftState, leadership: Leadership, position: int, match_index: int,
    out: EffectsBuilder,
) -> RaftState:  # fmt: skip
    state = advance_match(state, leadership, position, match_index, out)
    assert state.leadership is not None
    if match_index <= state.commit_index:
        return state
    if not replication.may_commit(state.log, match_index, state.current_term):
        return state
    return replication._commit(state, state.leadership, list(state.leadership.progress), match_index, out)


# --- learners


def _reached_with_learners(
    reached: Callable[..., int], configuration: Configuration, values: Sequence[int]
) -> int:
    """Substitute each learner for the voter with the lowest value, so a majority keeps its size."""
    by_member = dict(zip(configuration.members, values, strict=True))
    for learner in configuration.learners:
        lowest_voter = min(configuration.voters, key=lambda voter: by_member[voter])
        by_member[lowest_voter] = max(by_member[lowest_voter], by_member[learner])
    return reached(configuration, list(by_member.values()))


def _result_with_learners(
    vote_result: Callable[..., VoteResult], configuration: Configuration, responders: Collection[int]
) -> VoteResult:
    """Substitute each learner that has responded for a voter that has not."""
    learner_count = sum(learner in responders for learner in configuration.learners)
    silent_voters = [voter for voter in configuration.voters if voter not in responders]
    return vote_result(configuration, [*responders, *silent_voters[:learner_count]])


def _count_learners(check: Callable[..., object], *arguments: object) -> object:
    # Elections and commits use the same two functions, and must still count only voters.
    with (
        _around(quorum, "reached", _reached_with_learners)(),
        _around(quorum, "vote_result", _result_with_learners)(),
    ):
        return check(*arguments)


@contextmanager
def _learners_confirm_leader() -> Iterator[None]:
    with (
        _around(read_index, "confirm", _count_learners)(),
        _around(read_index, "confirms_leadership", _count_learners)(),
        _around(election, "_quorum_active", _count_learners)(),
        _around(leader_lease, "confirmed", _count_learners)(),
    ):
        yield


def _lead_as_learner(
    apply_change: _Handler, state: RaftState, entry: Entry, out: EffectsBuilder
) -> RaftState:
    # As a follower, the node adopts the configuration without stepping down.
    as_follower = replace(state, leadership=None)
    configuration = apply_change(as_follower, entry, EffectsBuilder()).configuration
    if state.leadership is None or state.config.node_id not in configuration.learners:
        return apply_change(state, entry, out)
    after = apply_change(as_follower, entry, out)
    return confchange._reconfigure_leader(after, state.leadership, entry.index, out)


def _confirm_as_sole_voter(confirm: _Handler, state: RaftState, out: EffectsBuilder) -> RaftState:
    configuration = state.configuration
    node_id = state.config.node_id
    has_one_voter = len(configuration.voters) == 1 and not configuration.outgoing
    if not has_one_voter or node_id not in configuration.learners:
        return confirm(state, out)
    others = [member for member in configuration.members if member != node_id]
    assumed = quorum.configuration_of([node_id], learners=others)
    after = confirm(replace(state, configuration=assumed), out)
    return replace(after, configuration=configuration)


@contextmanager
def _demoted_leader_stays() -> Iterator[None]:
    with (
        _around(confchange, "_apply_change", _lead_as_learner)(),
        _around(read_index, "confirm", _confirm_as_sole_voter)(),
    ):
        yield


MUTATIONS = (
    Mutation(
        "term-not-persisted",
        "Raft figure 2",
        "A node restarts in the term of its last entry.",
        "a vote, a restart, and a message of that term or an earlier one",
        _around(disk, "restart", _forget_term),
    ),
    Mutation(
        "vote-not-persisted",
        "Raft figure 2",
        "A node restarts without its vote.",
        "a vote, a restart, and a second candidate in the same term",
        _around(disk, "restart", _forget_vote),
    ),
    Mutation(
        "log-not-persisted",
        "Raft figure 2",
        "A node restarts without the entries after its snapshot.",
        "an acknowledgment, a restart and an election",
        _around(disk, "restart", _forget_log),
    ),
    Mutation(
        "stale-append-accepted",
        "Raft 5.1",
        "A node accepts AppendEntries from the leader of an earlier term.",
        "a deposed leader with an uncommitted entry",
        _around_handler(Receive, _accept_stale_leader),
    ),
    Mutation(
        "stale-response-accepted",
        "Raft 5.1",
        "A node counts a vote or an acknowledgment of an earlier term.",
        "a response that is delayed until the next election",
        _around_handler(Receive, _accept_stale_response),
    ),
    Mutation(
        "higher-term-ignored",
        "Raft 5.1",
        "A leader or candidate ignores the higher term that would make it a follower.",
        "a deposed leader",
        _around(_step, "_newer_term", _keep_role),
    ),
    Mutation(
        "previous-entry-unchecked",
        "Raft 5.3",
        "A follower accepts AppendEntries whatever its log has at prevLogIndex.",
        "a follower with a conflicting entry before the leader's nextIndex",
        _around_handler(AppendRequest, _ignore_previous_entry),
    ),
    Mutation(
        "conflicting-entries-kept",
        "Raft 5.3",
        "A follower keeps an entry that conflicts with the leader's, and acknowledges the request.",
        "a follower with a conflicting entry",
        _around(follower, "reconcile", _keep_conflicting_entries),
    ),
    Mutation(
        "later-entries-deleted",
        "Raft 5.3",
        "A follower deletes the entries after those of a request, even without a conflict.",
        "a delayed AppendEntries",
        _around_handler(AppendRequest, _truncate_after_request),
    ),
    Mutation(
        "known-entries-appended",
        "Raft 5.5",
        "A follower appends entries that it already has to the end of its log.",
        "a duplicated AppendEntries",
        _around(follower, "reconcile", _append_known_entries),
    ),
    Mutation(
        "commit-unchecked-entries",
        "Raft 5.3",
        "A follower limits leaderCommit by the end of its log instead of the end of the request.",
        "an empty AppendEntries, and a follower with a conflicting entry",
        _around_handler(AppendRequest, _commit_unchecked_entries),
    ),
    Mutation(
        "leader-commit-ignored",
        "Raft 5.3",
        "A follower ignores leaderCommit.",
        "a client of a follower",
        _around_handler(Receive, _ignore_leader_commit),
    ),
    Mutation(
        "apply-before-commit",
        "Raft 5.3",
        "A node applies an entry as soon as it has stored it.",
        "an entry that reaches only a minority",
        _apply_before_commit,
    ),
    Mutation(
        "vote-ignores-log",
        "Raft 5.4.1",
        "A voter does not compare the candidate's log with its own.",
        "a long stale log and a short newer one",
        _instead_of(election, "log_up_to_date", lambda log, last_log_index, last_log_term: True),
    ),
    Mutation(
        "vote-ignores-log-length",
        "Raft 5.4.1",
        "A voter ignores the length of a log whose last term equals its own.",
        "a candidate that lacks the last committed entry",
        _around(election, "log_up_to_date", _ignore_log_length),
    ),
    Mutation(
        "follower-never-campaigns",
        "Raft 5.2",
        "A follower ignores its election timeout.",
        "a leader that crashes",
        _around(election, "campaign", partial(_ignore_timeout, (Role.FOLLOWER,))),
    ),
    Mutation(
        "follower-timer-not-reset",
        "Raft 5.2",
        "AppendEntries and heartbeats do not reset the election timer.",
        "one election timeout",
        _around_handler(Receive, _follower_keeps_timer),
    ),
    Mutation(
        "equal-election-timeouts",
        "Raft 5.2",
        "Every election timeout has the minimum length.",
        "timers that start together",
        _equal_timeouts,
    ),
    Mutation(
        "election-reuses-term",
        "Raft 5.2",
        "A candidate does not increment its term, unless that is 0.",
        "a second election",
        _around(election, "_become_candidate", _reuse_term),
    ),
    Mutation(
        "own-vote-omitted",
        "Raft 5.2",
        "A candidate does not vote for itself.",
        "an election while only a bare majority is running",
        _around(election, "_become_candidate", _omit_own_vote),
    ),
    Mutation(
        "candidate-timer-not-reset",
        "Raft 5.2",
        "A candidate does not reset its election timer, so it starts another election at the next tick.",
        "a round trip that takes longer than a tick",
        _candidate_timer_not_reset,
    ),
    Mutation(
        "leader-without-votes",
        "Raft 5.2",
        "A candidate becomes leader without waiting for votes.",
        "a candidate that lacks a committed entry",
        _around(election, "_become_candidate", _lead_without_votes),
    ),
    Mutation(
        "candidate-ignores-leader",
        "Raft 5.2",
        "A candidate or pre-candidate ignores the leader of its own term.",
        "a candidate that loses",
        _around_handler(Receive, _candidate_ignores_leader),
    ),
    Mutation(
        "election-not-repeated",
        "Raft 5.2",
        "A candidate ignores its election timeout.",
        "a split vote",
        _around(election, "campaign", partial(_ignore_timeout, (Role.PRE_CANDIDATE, Role.CANDIDATE))),
    ),
    Mutation(
        "no-heartbeats",
        "Raft 5.2",
        "A leader sends no periodic heartbeats.",
        "an idle cluster",
        _around(replication, "heartbeat", _send_no_heartbeat),
    ),
    Mutation(
        "append-not-retransmitted",
        "Raft 5.5",
        "A leader does not repeat an AppendEntries that gets no response.",
        "a lost AppendEntries",
        _instead_of(replication, "_send_empty_append", _send_nothing_again),
    ),
    Mutation(
        "rejection-ignored",
        "Raft 5.3",
        "A leader does not decrease nextIndex after a rejection.",
        "a follower that lags behind a new leader",
        _around_handler(AppendReply, _ignore_rejection),
    ),
    Mutation(
        "match-starts-at-last-index",
        "Raft figure 2",
        "A new leader sets every matchIndex to the end of its own log.",
        "a follower that lags behind a new leader",
        _around(election, "become_leader", _assume_matching_logs),
    ),
    Mutation(
        "commit-without-majority",
        "Raft 5.3",
        "A leader commits an entry as soon as one member, such as itself, has stored it.",
        "an entry that reaches only a minority",
        _around(replication, "_advance_match", _commit_first_copy),
    ),
    Mutation(
        "no-op-omitted",
        "Raft 8",
        "A new leader sends an empty AppendEntries instead of appending a no-op entry.",
        "a read before the first write of a term",
        _around(election, "become_leader", _omit_no_op),
    ),
    Mutation(
        "no-prevote",
        "thesis 9.6",
        "A node increments its term without PreVote, although that is enabled.",
        "a node that rejoins after a partition",
        _around(election, "campaign", _skip_pre_vote),
    ),
    Mutation(
        "no-check-quorum",
        "thesis 6.2",
        "A leader without a quorum does not step down. Its followers still reject other candidates.",
        "a leader that can send but not receive",
        _instead_of(election, "_quorum_active", _assume_quorum),
    ),
    Mutation(
        "pending-change-ignored",
        "thesis 4.1",
        "A leader accepts a configuration change while another is pending.",
        "two changes, and a follower that has applied neither",
        _instead_of(proposals, "change_pending", lambda state, leadership: False),
    ),
    Mutation(
        "lease-outlasts-timeout",
        "thesis 6.4.1",
        "A leader relies on a promise for four times its duration.",
        "lease reads, and a read at a partitioned leader",
        _instead_of(leader_lease, "lease_ticks", lambda config, promise_ms: 4 * promise_ms // config.tick_ms),
    ),
    Mutation(
        "learners-confirm-leader",
        "thesis 4.2.1",
        "A learner's response counts like a voter's for ReadIndex, CheckQuorum and the leader's lease.",
        "a leader that is partitioned with a learner, and a read there",
        _learners_confirm_leader,
    ),
    Mutation(
        "demoted-leader-stays",
        "thesis 4.2.2",
        "A leader that becomes a learner does not step down. If one voter remains, it confirms reads alone.",
        "two voters, a leader that demotes itself, and a read there after a partition",
        _demoted_leader_stays,
    ),
)
