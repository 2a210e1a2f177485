"""A switch removes its whole rule, and keeps the rules that share code with it."""

from __future__ import annotations

import pytest

from tercet.core.raft import RaftState, Role
from tercet.reports.ablations import without
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript

PLAIN = "cluster 1 2 3 pre_vote=no check_quorum=no"
ELECTED = f"{PLAIN}, campaign 1, settle"
WITH_LEARNER = f"{PLAIN} learners=4, campaign 1, settle"
JUST_ELECTED = f"{PLAIN}, campaign 1, deliver 1->2, deliver 2->1"
#: n2 leads term 2. n1 still leads term 1, and has an entry 2 of that term.
DEPOSED = f"{ELECTED}, cut 1, propose 1 x, campaign 2, settle, heal"
#: n1 leads term 4. Its entries 2 and 3 have an earlier term than entry 2 of n2.
OLDER_ENTRIES = (
    f"{PLAIN}, holds 1 1 1 1 in=3 | 2 1 2 in=3 | 3 1 in=3, "
    "campaign 1, deliver 1->3, deliver 3->1, deliver 1->2, deliver 2->1"
)


def state_after(node: int, *commands: str) -> RaftState:
    env = InteractionEnv()
    Transcript(env, without).run(", ".join(commands).split(", "))
    return env.running(node)


@pytest.mark.parametrize("start", [JUST_ELECTED, ELECTED], ids=["probe", "pipeline"])
def test_leader_without_heartbeats_retransmits(start: str) -> None:
    leader = state_after(1, start, "without heartbeats, propose 1 x, lose, tick 1 3, settle")
    assert leader.commit_index == 2


def test_follower_that_applies_early_commits_nothing() -> None:
    events = "without apply only committed entries, propose 1 x, propose 1 y, deliver 1->2, deliver 1->2"
    follower = state_after(2, ELECTED, events)
    assert (follower.applied_index, follower.commit_index) == (3, 1)
    assert state_after(2, ELECTED, events, "restart 2").commit_index == 1


def test_follower_that_ignores_leader_commit_learns_from_a_candidate() -> None:
    events = "without commit from leaderCommit, restart 2, campaign 3, deliver 3->2"
    assert state_after(2, ELECTED, events).commit_index == 1


def test_follower_without_a_timeout_does_not_protect_a_silent_leader() -> None:
    start = "cluster 1 2 3, campaign 1, settle, crash 1, campaign 2"
    assert state_after(2, start, "without election timeout, tick 3 20, settle").role == Role.LEADER


def test_expired_timer_fires_once_its_rule_is_enabled_again() -> None:
    events = "without election timeout, tick 2 20, with election timeout, campaign 2"
    assert state_after(2, ELECTED, events).role == Role.CANDIDATE


def test_timer_also_stays_expired_after_a_pre_vote() -> None:
    events = "without timer reset for each election, campaign 1, deliver 1->2, deliver 2->1, tick 1"
    assert state_after(1, "cluster 1 2 3", events).campaigns == 2


def test_voter_without_the_election_restriction_accepts_a_shorter_log() -> None:
    events = "propose 1 x, lose, without election restriction, campaign 3, deliver 3->1"
    assert state_after(1, ELECTED, events).voted_for == 3


def test_leader_with_overlapping_changes_first_commits_in_its_term() -> None:
    leader = state_after(1, JUST_ELECTED, "without one membership change at a time, change 1 -3")
    assert leader.log.last_index == 1


def test_voter_keeps_its_promise_although_the_lease_is_too_long() -> None:
    start = "cluster 1 2 3 pre_vote=no read_only_lease=yes"
    voter = state_after(2, start, "without lease shorter than election timeout, campaign 1, deliver 1->2")
    assert voter.voted_for == 0


def test_learner_that_counts_confirms_its_own_read() -> None:
    events = "without only voters confirm the leader, read 4 1, deliver 4->1"
    leadership = state_after(1, WITH_LEARNER, events).leadership
    assert leadership is not None
    assert leadership.read_round == 0


def test_learner_that_confirms_the_leader_does_not_count_for_a_commit() -> None:
    events = "without only voters confirm the leader, cut 1 4 | 2 3, propose 1 x, read 1 1, settle"
    assert state_after(4, WITH_LEARNER, events).log.last_index == 2
    assert state_after(1, WITH_LEARNER, events).commit_index == 1


def test_demoted_leader_with_two_voters_waits_for_them() -> None:
    events = "without demoted leader steps down, change 1 ~1, settle, read 1 1"
    leadership = state_after(1, ELECTED, events).leadership
    assert leadership is not None
    assert len(leadership.reads) == 1


def test_removed_leader_steps_down_although_a_demoted_one_does_not() -> None:
    events = "without demoted leader steps down, change 1 -1, settle"
    assert state_after(1, ELECTED, events).role == Role.FOLLOWER


def terms_of(state: RaftState) -> list[int]:
    return [entry.term for entry in state.log.entries(1, state.log.last_index)]


def test_leader_also_accepts_a_request_of_an_earlier_term() -> None:
    assert state_after(2, DEPOSED, "without AppendEntries term check, tick 1, deliver 1->2").leader_id == 1


def test_leader_also_applies_early() -> None:
    leader = state_after(1, ELECTED, "without apply only committed entries, propose 1 x")
    assert (leader.applied_index, leader.commit_index) == (2, 1)


def test_candidate_does_not_step_down_either() -> None:
    events = "without step down on a higher term, campaign 1, campaign 2, lose, campaign 2, deliver 2->1"
    assert state_after(1, PLAIN, events).role == Role.CANDIDATE


def test_leader_that_never_steps_down_responds_to_a_pre_vote() -> None:
    start = "cluster 1 2 3 check_quorum=no, campaign 1, settle, without step down on a higher term"
    assert state_after(2, start, "campaign 2, deliver 2->1, deliver 1->2").role == Role.CANDIDATE


def test_heartbeat_response_of_an_earlier_term_confirms_a_read() -> None:
    delayed = "read 1 1, deliver 1->2, drop 1->3"
    reelected = "restart 1, campaign 1, deliver 1->3, deliver 3->1, deliver 1->3, deliver 3->1"
    events = "without response term check, read 1 2, deliver 2->1"
    leadership = state_after(1, ELECTED, delayed, reelected, events).leadership
    assert leadership is not None
    assert leadership.reads == ()


@pytest.mark.parametrize("start", [f"{PLAIN}, crash 3", "cluster 1"], ids=["two of three", "sole voter"])
def test_candidate_does_not_count_a_vote_that_it_has_not_cast(start: str) -> None:
    assert state_after(1, start, "without vote for self, campaign 1, settle").role == Role.CANDIDATE


def test_follower_without_the_consistency_check_appends_despite_a_gap() -> None:
    events = "without consistency check, propose 1 x, lose, propose 1 y, deliver 1->2"
    assert state_after(2, ELECTED, events).log.entry(2).data == b"y"


def test_conflicting_entry_of_a_later_term_is_kept_and_prevents_a_restart() -> None:
    events = "without deletion of conflicting entries, crash 3, settle"
    assert terms_of(state_after(2, OLDER_ENTRIES, events)) == [1, 2, 1, 4]
    with pytest.raises(BadCommand, match="n2 cannot start from its disk: entry 3 of term 1 cannot follow"):
        state_after(2, OLDER_ENTRIES, events, "restart 2")


def test_duplicated_entries_of_several_terms_are_appended() -> None:
    start = f"{ELECTED}, propose 1 x, lose, restart 1, campaign 1" + ", deliver 1->2, deliver 2->1" * 2
    events = "without no duplicate entries, duplicate 1->2, deliver 1->2, deliver 1->2"
    assert terms_of(state_after(2, start, events)) == [1, 1, 2, 1, 2]


def test_needless_truncation_keeps_the_committed_entries_of_the_request() -> None:
    start = f"{ELECTED}, propose 1 x, duplicate 1->2, deliver 1->2, deliver 2->1, deliver 1->2#2"
    events = "propose 1 y, deliver 1->2#2, without truncation only on conflict, deliver 1->2"
    follower = state_after(2, start, events)
    assert (follower.commit_index, follower.log.last_index) == (2, 2)


@pytest.mark.parametrize("other", ["truncation only on conflict", "deletion of conflicting entries"])
def test_second_switch_does_not_enable_the_first_rule_again(other: str) -> None:
    events = "propose 1 x, duplicate 1->2, deliver 1->2, deliver 1->2"
    follower = state_after(2, ELECTED, f"without no duplicate entries, without {other}", events)
    assert follower.log.last_index == 3
