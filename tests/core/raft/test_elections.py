"""Election rules: vote persistence, timers, terms and lease guards (5.2; thesis 9.6)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    ChangeKind,
    Config,
    Effects,
    HardState,
    HeartbeatReply,
    MemberDown,
    Role,
    Tick,
    VoteReply,
    VoteRequest,
    restart,
)
from tercet.core.raft.election import election_timeout

from tests.support.core.raft.nodes import Node, conf_entry, follower, leader, sent


def test_vote_in_the_current_term_is_persisted_before_it_is_sent() -> None:
    """The term is already durable; only votedFor changes."""
    node = follower([1], term=3)
    effects = node.receive(node.vote_request(3, 1, 1))
    assert (effects.hard_state, effects.send) == (HardState(3, 3, 0), ())
    assert [reply.vote_granted for reply in sent(effects, VoteReply)] == [True]
    assert node.receive(node.vote_request(3, 1, 1)).hard_state is None  # sent again, but not persisted again


def test_check_quorum_interval_is_independent_of_the_heartbeat_interval() -> None:
    node = leader(voters=(1, 2, 3), check_quorum=True, election_ticks=10, heartbeat_ticks=4)
    node.receive(node.ack(2, 1))
    node.tick(10)
    assert node.state.role == Role.LEADER
    node.tick(9)
    assert node.state.role == Role.LEADER
    node.tick(1)
    assert node.state.role == Role.FOLLOWER


def test_stepping_down_resets_the_timer_and_the_vote_counts() -> None:
    node = leader([1], voters=(1, 2, 3))
    node.tick(5)
    node.receive(HeartbeatReply(sender=2, to=1, term=7))
    state = node.state
    assert (state.role, state.current_term, state.election_elapsed) == (Role.FOLLOWER, 7, 0)
    assert (state.granted, state.refused) == ((), ())
    assert state.election_timeout == election_timeout(state.config, 7, state.campaigns)


def test_rejected_vote_request_does_not_reset_the_election_timer() -> None:
    """The node adopts the candidate's higher term, but its timer keeps running."""
    node = follower([1, 2])
    node.tick(5)
    node.receive(node.vote_request(9, 1, 1))
    assert (node.state.current_term, node.state.election_elapsed) == (9, 5)
    assert node.effects.rejections[0].rule == "vote/log-not-up-to-date"


def test_each_pre_vote_campaign_picks_a_new_timeout() -> None:
    """5.2, "randomized election timeouts": PreVote keeps the term, so the campaign count varies the hash."""
    node = follower([1], pre_vote=True)
    timeouts = []
    for _ in range(20):
        assert sent(node.do(Tick()), VoteRequest) == []
        requests = node.time_out()
        assert {message.pre_vote for message in requests if isinstance(message, VoteRequest)} == {True}
        timeouts.append(node.state.election_timeout)
    assert (node.state.current_term, len(set(timeouts)) > 5) == (1, True)


def test_non_voter_reports_one_rejection_per_timeout() -> None:
    node = follower([1], voters=(2, 3))
    node.time_out()
    assert [rejection.rule for rejection in node.effects.rejections] == ["election/not-a-voter"]
    assert node.state.election_elapsed == 0
    assert node.do(Tick()).rejections == ()


def test_rejected_pre_vote_with_a_higher_term_updates_the_term() -> None:
    node = follower([1], pre_vote=True)
    node.time_out()
    node.receive(VoteReply(sender=2, to=1, term=2, vote_granted=False, pre_vote=True, rejection="term/stale"))
    assert (node.state.role, node.state.current_term) == (Role.FOLLOWER, 2)


def test_pre_vote_for_another_term_is_ignored() -> None:
    """A granted pre-vote must carry the requested term, which is currentTerm + 1."""
    node = follower([1], pre_vote=True)
    node.time_out()
    node.receive(VoteReply(sender=2, to=1, term=9, vote_granted=True, pre_vote=True))
    assert (node.state.role, node.state.current_term) == (Role.PRE_CANDIDATE, 1)
    assert node.effects.rejections[0].rule == "message/late-reply"
    node.receive(VoteReply(sender=2, to=1, term=2, vote_granted=True, pre_vote=True))
    assert (node.state.role, node.state.current_term) == (Role.CANDIDATE, 2)


@pytest.mark.parametrize("lease", [True, False])
def test_lease_guard_survives_a_term_change(lease: bool) -> None:
    """A higher term alone does not cancel the promise on which the old leader's lease depends (6.4.1)."""
    config = Config(node_id=1, voters=(1, 2, 3), election_ticks=10, read_only_lease=lease)
    node = Node(restart(config, HardState(1)))
    node.tick(10)  # wait for the startup lease guard to expire
    node.receive(node.heartbeat(1), AppendReply(sender=3, to=1, term=4, success=True))
    node.tick(9)
    effects = node.receive(node.vote_request(4, 0, 0))
    assert [reply.vote_granted for reply in sent(effects, VoteReply)] == [not lease]
    if lease:
        assert effects.rejections[0].rule == "vote/leader-alive"
        node.tick(1)
        assert [
            reply.vote_granted for reply in sent(node.receive(node.vote_request(4, 0, 0)), VoteReply)
        ] == [True]


def test_voter_that_rejected_the_pre_vote_may_grant_the_vote() -> None:
    """The election starts with a new vote count and a full timeout."""
    node = follower([1], voters=(1, 2, 3, 4, 5), pre_vote=True)
    node.time_out()
    node.tick(3)
    for member, granted in ((2, False), (3, True), (4, True)):
        response = VoteReply(
            sender=member, to=1, term=2 if granted else 1, vote_granted=granted, pre_vote=True
        )
        node.receive(response)
    state = node.state
    assert (state.role, state.current_term, state.election_elapsed) == (Role.CANDIDATE, 2, 0)
    assert state.election_timeout == election_timeout(state.config, 2, state.campaigns)
    node.receive(node.vote(3), node.vote(2))
    assert node.state.role == Role.LEADER


def test_voter_that_rejected_one_campaign_may_support_the_next() -> None:
    node = follower([1], pre_vote=True)
    for _ in range(2):
        node.time_out()
        rejection = VoteReply(sender=2, to=1, term=1, vote_granted=False, pre_vote=True)
        node.receive(rejection)
        assert node.state.refused == (2,)
    node.time_out()
    node.receive(VoteReply(sender=2, to=1, term=2, vote_granted=True, pre_vote=True))
    assert node.state.role == Role.CANDIDATE


def test_pre_vote_for_the_current_term_follows_voted_for() -> None:
    """The requester is one term behind. In term 3, this node has already voted or knows the leader."""
    request = VoteRequest(sender=2, to=1, term=3, last_log_index=1, last_log_term=1, pre_vote=True)
    for node in (follower([1], term=3, voted_for=3), follower([1], term=3)):
        if not node.state.voted_for:
            node.receive(node.heartbeat(3, sender=3))
        (reply,) = sent(node.receive(request), VoteReply)
        assert (reply.vote_granted, reply.rejection) == (False, "vote/already-voted")
    (reply,) = sent(follower([1], term=3).receive(request), VoteReply)
    assert reply.vote_granted


def test_vote_is_rejected_when_the_terms_leader_is_known() -> None:
    node = follower([1], term=3)
    node.receive(node.heartbeat(3, sender=2))
    (reply,) = sent(node.receive(node.vote_request(3, 9, 3)), VoteReply)
    assert (reply.vote_granted, reply.rejection, node.state.voted_for) == (False, "vote/already-voted", 0)


def test_forced_vote_request_bypasses_the_lease_guard() -> None:
    """A transfer target sets ``forced``, and the leader has already revoked its lease (thesis 6.4.1,
    3.10).
    """
    config = Config(node_id=1, voters=(1, 2, 3), election_ticks=10, read_only_lease=True)
    for forced in (False, True):
        node = Node(restart(config, HardState(1)))
        node.receive(node.heartbeat(1, sender=3))
        request = VoteRequest(sender=2, to=1, term=2, last_log_index=0, last_log_term=0, forced=forced)
        (reply,) = sent(node.receive(request), VoteReply)
        assert reply.vote_granted is forced


def test_duplicate_and_unknown_voters_are_not_counted() -> None:
    node = follower([1], voters=(1, 2, 3, 4, 5))
    node.time_out()
    node.receive(node.vote(2, granted=False))
    for message, rule in (
        (node.vote(2), "vote/counted-already"),
        (node.vote(9), "message/stranger"),
        (node.vote(9, granted=False), "message/stranger"),
    ):
        assert node.receive(message).rejections[0].rule == rule
        assert (node.state.granted, node.state.refused) == ((1,), (2,))


def test_candidate_requests_votes_only_after_its_own_vote_is_durable() -> None:
    node = follower([1])
    node.time_out()
    assert node.effects.hard_state == HardState(2, 1, 0)
    assert node.effects.send == ()
    assert [request.to for request in sent(node.effects, VoteRequest)] == [2, 3]


def test_pre_vote_for_the_current_term_does_not_count_toward_the_next() -> None:
    node = follower([1], pre_vote=True)
    node.time_out()
    node.receive(VoteReply(sender=2, to=1, term=2, vote_granted=True, pre_vote=True))
    node.time_out()  # the election of term 2 fails, and the node proposes term 3
    node.receive(VoteReply(sender=3, to=1, term=2, vote_granted=True, pre_vote=True))
    assert (node.state.role, node.state.current_term) == (Role.PRE_CANDIDATE, 2)
    assert node.effects.rejections[0].rule == "message/late-reply"
    node.receive(VoteReply(sender=3, to=1, term=3, vote_granted=True, pre_vote=True))
    assert (node.state.role, node.state.current_term) == (Role.CANDIDATE, 3)


def test_followers_of_an_exited_leader_campaign_two_ticks_apart() -> None:
    for node_id, ticks in [(1, 2), (3, 4), (4, 6)]:
        node = Node(restart(Config(node_id=node_id, voters=(1, 2, 3, 4)), HardState(1)))
        node.receive(node.heartbeat(1, sender=2))
        node.do(MemberDown(2))
        assert not node.tick(ticks - 1)
        assert node.tick(1)


@pytest.mark.parametrize(("voters", "pre_vote"), [((1, 2, 3), False), ((2, 3), True)])
def test_only_a_voter_with_pre_vote_campaigns_early(voters: tuple[int, ...], pre_vote: bool) -> None:
    node = follower(voters=voters, pre_vote=pre_vote)
    node.receive(node.heartbeat(1, sender=2))
    node.do(MemberDown(2))
    assert node.state.leader_id == 0
    assert not node.tick(9)


def test_leader_ignores_a_report_of_its_own_exit() -> None:
    assert leader().do(MemberDown(1)) == Effects()


def test_follower_keeps_its_leader_when_a_pre_vote_reveals_a_committed_change() -> None:
    node = follower(check_quorum=True)
    change = conf_entry(1, ChangeKind.ADD_VOTER, 4)
    node.receive(replace(node.append(1, 0, 0), entries=(change,)))
    node.persist()
    effects = node.receive(replace(node.vote_request(2, 1, 1), pre_vote=True, commit_index=1, commit_term=1))
    assert effects.committed == (change,)
    assert node.state.leader_id == 2


def test_leader_commits_only_by_counting_replicas() -> None:
    node = leader([1])
    effects = node.receive(replace(node.vote(3, granted=False), commit_index=1, commit_term=1))
    assert effects.committed == ()


def test_pre_candidate_waits_for_a_whole_timeout() -> None:
    node = follower(pre_vote=True)
    node.time_out()
    assert not node.tick(node.state.election_timeout - 1)
    assert node.tick(1)
