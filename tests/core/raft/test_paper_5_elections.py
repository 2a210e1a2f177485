"""One test per claim of the Raft paper: elections. Each test cites its section.

Source: Ongaro and Ousterhout, In Search of an Understandable Consensus Algorithm (extended version), 2014.
``test_paper_5_logs.py`` and ``test_paper_6_to_8.py`` cover the rest.

If a claim is implemented differently, its test says how. Like etcd, this implementation deviates from two:

- Section 6: a server uses the newest configuration in its log. Here a change takes effect when it is applied,
  so it is never rolled back (the tests named ``test_deviation_...``).
- Section 8: clients number their commands, and the state machine deduplicates them. There are no client
  sessions here. A client that loses a response gets an unknown outcome, and can retry with a conditional
  transaction, which takes effect at most once.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    HardState,
    HeartbeatRequest,
    Propose,
    Role,
    VoteReply,
    VoteRequest,
)

from tests.support.core.raft.nodes import (
    cluster,
    follower,
    leader,
    leaders,
    sent,
    settle,
)

# --- 5.1 Raft basics ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.CANDIDATE, Role.LEADER])
def test_higher_term_makes_any_role_a_follower(role: Role) -> None:
    """5.1: "If one server's current term is smaller than the other's, then it updates its current term to the
    larger value. If a candidate or leader discovers that its term is out of date, it immediately reverts to
    follower state."
    """
    node = leader() if role == Role.LEADER else follower()
    if role == Role.CANDIDATE:
        node.time_out()
    assert node.state.role == role
    node.receive(node.heartbeat(7))
    assert (node.state.role, node.state.current_term, node.state.leader_id) == (Role.FOLLOWER, 7, 2)
    assert node.state.voted_for == 0


def test_a_request_with_a_stale_term_is_rejected() -> None:
    """5.1: "If a server receives a request with a stale term number, it rejects the request."""
    node = follower(term=5)
    node.receive(node.append(4, 0, 0, [4]))
    assert node.terms == []
    (rejection,) = sent(node.effects, AppendReply)
    assert (rejection.success, rejection.term) == (False, 5)
    node.receive(node.vote_request(4, 9, 4))
    (vote,) = sent(node.effects, VoteReply)
    assert (vote.vote_granted, vote.term) == (False, 5)


def test_current_term_never_decreases() -> None:
    """5.1: "which increases monotonically over time"."""
    node = follower(term=5)
    for message in (node.heartbeat(3), node.append(4, 0, 0), node.vote_request(2, 9, 2)):
        node.receive(message)
        assert node.state.current_term == 5


# --- 5.2 Leader election -----------------------------------------------------------------------------------


def test_a_server_starts_as_a_follower() -> None:
    """5.2: "When servers start up, they begin as followers."""
    assert follower([1, 1, 2]).state.role == Role.FOLLOWER


def test_follower_does_not_campaign_while_it_receives_heartbeats() -> None:
    """5.2: "A server remains in follower state as long as it receives valid RPCs from a leader"."""
    node = follower(term=1)
    for _ in range(50):
        assert node.tick(9) == []
        node.receive(node.heartbeat(1))
    assert (node.state.role, node.state.current_term) == (Role.FOLLOWER, 1)


def test_a_leader_sends_heartbeats_to_all() -> None:
    """5.2: "Leaders send periodic heartbeats ... to all followers in order to maintain their authority."""
    node = leader()
    beats = [each for each in node.tick(3) if type(each) is HeartbeatRequest]
    assert [beat.to for beat in beats] == [2, 3] * 3


def test_follower_campaigns_after_the_election_timeout() -> None:
    """5.2: "it assumes there is no viable leader and begins an election ... increments its current term and
    transitions to candidate state. It then votes for itself and issues RequestVote RPCs in parallel"."""
    node = follower([1, 2], term=3)
    requests = node.time_out()
    assert (node.state.role, node.state.current_term, node.state.voted_for) == (Role.CANDIDATE, 4, 1)
    assert [(each.to, each.term) for each in requests] == [(2, 4), (3, 4)]
    assert all(type(each) is VoteRequest for each in requests)
    assert node.effects.hard_state == HardState(4, 1, 0)


@pytest.mark.parametrize("granted", [True, False])
def test_only_a_granted_vote_resets_the_election_timer(granted: bool) -> None:
    """Figure 2, followers: "If election timeout elapses without receiving AppendEntries RPC from current
    leader or granting vote to candidate: convert to candidate"."""
    node = follower([1, 1])
    node.tick(5)
    node.receive(node.vote_request(2, 2 if granted else 1, 1))
    (reply,) = sent(node.effects, VoteReply)
    assert reply.vote_granted is granted
    remaining = node.state.election_timeout - (0 if granted else 5)
    assert node.tick(remaining - 1) == []
    assert {type(each) for each in node.tick(1)} == {VoteRequest}


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_a_candidate_wins_with_a_majority(size: int) -> None:
    """5.2: "A candidate wins an election if it receives votes from a majority of the servers in the full
    cluster for the same term."""
    node = follower(voters=tuple(range(1, size + 1)))
    node.time_out()
    for voter in range(2, size + 1):
        votes = voter - 1
        assert (node.state.role == Role.LEADER) == (2 * votes > size)
        node.receive(node.vote(voter))
    assert node.state.role == Role.LEADER


def test_new_leader_immediately_sends_append_entries_to_all() -> None:
    """5.2: "Once a candidate wins an election, it becomes leader. It then sends heartbeat messages to all of
    the other servers to establish its authority and prevent new elections"; here they carry its first entry.
    """
    node = follower([1], voters=(1, 2, 3, 4, 5))
    node.time_out()
    node.receive(node.vote(2))
    effects = node.receive(node.vote(3))
    assert [each.to for each in effects.send if type(each) is AppendRequest] == [2, 3, 4, 5]
    other = follower([1], term=2)
    other.tick(9)
    other.receive(replace(sent(effects, AppendRequest)[0], sender=2, to=1))
    assert other.tick(9) == []


def test_votes_for_another_term_do_not_count() -> None:
    """5.2: "for the same term"."""
    node = follower()
    node.time_out()
    node.receive(VoteReply(sender=2, to=1, term=0, vote_granted=True))
    assert node.state.role == Role.CANDIDATE


def test_a_vote_is_counted_once() -> None:
    """5.2: a majority of servers, not of messages."""
    node = follower(voters=(1, 2, 3, 4, 5))
    node.time_out()
    node.receive(node.vote(2), node.vote(2), node.vote(2))
    assert node.state.role == Role.CANDIDATE


def test_a_server_votes_once_in_a_term_first_come_first_served() -> None:
    """5.2: "Each server will vote for at most one candidate in a given term, on a first-come-first-served
    basis"."""
    node = follower()
    node.receive(node.vote_request(1, 0, 0, sender=2))
    (granted,) = sent(node.effects, VoteReply)
    node.receive(node.vote_request(1, 0, 0, sender=3))
    (rejected,) = sent(node.effects, VoteReply)
    assert (granted.vote_granted, rejected.vote_granted) == (True, False)
    assert rejected.rejection == "vote/already-voted"
    node.receive(node.vote_request(1, 0, 0, sender=2))
    (again,) = sent(node.effects, VoteReply)
    assert again.vote_granted


def test_vote_survives_a_crash() -> None:
    """5.2 and figure 2: votedFor is persisted before the server responds to the RPC."""
    node = follower()
    effects = node.receive(node.vote_request(1, 0, 0, sender=2))
    assert effects.hard_state == HardState(1, 2, 0)
    assert effects.send == ()
    restarted = follower(term=1, voted_for=2)
    restarted.receive(restarted.vote_request(1, 0, 0, sender=3))
    (reply,) = sent(restarted.effects, VoteReply)
    assert not reply.vote_granted


def test_candidate_steps_down_for_a_leader_of_its_term() -> None:
    """5.2: "If the leader's term ... is at least as large as the candidate's current term, then the candidate
    recognizes the leader as legitimate and returns to follower state."""
    node = follower()
    node.time_out()
    node.receive(node.heartbeat(1))
    assert (node.state.role, node.state.leader_id) == (Role.FOLLOWER, 2)


def test_a_candidate_ignores_the_leader_of_an_older_term() -> None:
    """5.2: "If the term in the RPC is smaller than the candidate's current term, then the candidate rejects
    the RPC and continues in candidate state."""
    node = follower(term=4)
    node.time_out()
    node.receive(node.heartbeat(4))
    assert node.state.role == Role.CANDIDATE


def test_a_split_vote_ends_the_term_without_a_leader() -> None:
    """5.2: "if many followers become candidates at the same time, votes could be split so that no candidate
    obtains a majority"; 5.1: "In this case the term will end with no leader; a new term (with a new election)
    will begin shortly"."""
    nodes = cluster([1], [1], [1], [1], term=1)
    first, second = nodes[1].time_out(), nodes[2].time_out()
    settle(nodes, [each for each in first if each.to == 3] + [each for each in second if each.to == 4])
    settle(nodes, [each for each in first if each.to != 3] + [each for each in second if each.to != 4])
    assert [node.state.voted_for for node in nodes.values()] == [1, 2, 1, 2]
    assert leaders(nodes) == []
    assert {node.state.current_term for node in nodes.values()} == {2}
    settle(nodes, nodes[1].time_out())
    assert leaders(nodes) == [1]
    assert {node.state.current_term for node in nodes.values()} == {3}


def test_after_a_split_vote_a_candidate_starts_another_election() -> None:
    """5.2: "each candidate will time out and start a new election by incrementing its term"."""
    node = follower()
    node.time_out()
    requests = node.time_out()
    assert (node.state.role, node.state.current_term) == (Role.CANDIDATE, 2)
    assert {each.term for each in requests} == {2}


def test_timeouts_are_spread_over_an_interval() -> None:
    """5.2: "election timeouts are chosen randomly from a fixed interval (e.g., 150-300 ms)"."""
    nodes = [follower(term=term, seed=seed) for seed in range(20) for term in range(20)]
    timeouts = {node.state.election_timeout for node in nodes}
    assert timeouts == set(range(10, 20))


def test_each_election_picks_a_new_timeout() -> None:
    """5.2: "Each candidate restarts its randomized election timeout at the start of an election"."""
    node = follower()
    timeouts = []
    for _ in range(20):
        node.time_out()
        timeouts.append(node.state.election_timeout)
        assert node.state.election_elapsed == 0
    assert len(set(timeouts)) > 5


# --- 5.5 Follower and candidate crashes --------------------------------------------------------------------


def test_restarted_follower_catches_up() -> None:
    """5.5: "If a follower or candidate crashes, then future RequestVote and AppendEntries RPCs sent to it
    will fail. Raft handles these failures by retrying indefinitely; if the crashed server restarts, then the
    RPC will complete successfully"."""
    nodes = cluster([1], [1], [1], term=1)
    crashed = nodes.pop(3)
    settle(nodes, nodes[1].time_out())
    for _ in range(20):
        settle(nodes, nodes[1].do(Propose((b"x",))).send)
        settle(nodes, nodes[1].persist().send)
        settle(nodes, nodes[1].tick(1))
    nodes[3] = crashed
    for _ in range(2):
        settle(nodes, nodes[1].tick(1))
    assert nodes[3].terms == nodes[2].terms == nodes[1].terms == [1] + 21 * [2]
    assert nodes[3].state.commit_index == 22


def test_candidate_retries_until_a_quorum_is_available() -> None:
    """5.5, as above, for RequestVote. Each retry uses a new term (5.2)."""
    nodes = cluster([1], [1], [1], term=1)
    crashed = nodes.pop(2), nodes.pop(3)
    for _ in range(5):
        requests = nodes[1].time_out()
        assert [(type(each), each.to) for each in requests] == [(VoteRequest, 2), (VoteRequest, 3)]
        settle(nodes, requests)
    nodes[2] = crashed[0]
    settle(nodes, nodes[1].time_out())
    assert leaders(nodes) == [1]


def test_request_vote_is_idempotent_across_a_crash() -> None:
    """5.5: "If a server crashes after completing an RPC but before responding, then it will receive the same
    RPC again after it restarts. Raft RPCs are idempotent, so this causes no harm"."""
    node = follower()
    request = node.vote_request(1, 0, 0, sender=2)
    durable = node.receive(request).hard_state
    assert durable == HardState(1, 2, 0)
    restarted = follower(term=durable.current_term, voted_for=durable.voted_for)
    effects = restarted.receive(request)
    (reply,) = sent(effects, VoteReply)
    assert (reply.to, reply.vote_granted) == (2, True)
    assert effects.hard_state is None


def test_append_entries_is_idempotent() -> None:
    """5.5: "Raft RPCs are idempotent ... if a follower receives an AppendEntries request that includes log
    entries already present in its log, it ignores those entries"."""
    node = follower()
    node.receive(node.append(1, 0, 0, [1, 1]))
    log = node.state.log
    effects = node.receive(node.append(1, 0, 0, [1, 1]))
    assert (effects.entries, node.state.log) == ((), log)
    (reply,) = sent(effects, AppendReply)
    assert reply.match_index == 2


# --- 5.6 Timing and availability ---------------------------------------------------------------------------


@pytest.mark.parametrize(("heartbeat_ticks", "election_ticks"), [(10, 10), (11, 10), (1, 1), (0, 10)])
def test_heartbeat_interval_must_be_below_the_election_timeout(
    heartbeat_ticks: int, election_ticks: int
) -> None:
    """5.6: "broadcastTime << electionTimeout". Other settings are rejected."""
    with pytest.raises(ValueError, match="need 1 <= heartbeat_ticks < election_ticks"):
        follower(heartbeat_ticks=heartbeat_ticks, election_ticks=election_ticks)


def test_heartbeats_arrive_before_the_shortest_election_timeout() -> None:
    """5.6: "so that leaders can reliably send the heartbeat messages required to keep followers from starting
    elections". This also holds at the tightest setting, one tick below the shortest timeout.
    """
    node = leader(heartbeat_ticks=9)
    assert [tick for tick in range(1, 30) if node.tick(1)] == [9, 18, 27]
    timeouts = [follower(term=term, heartbeat_ticks=9).state.election_timeout for term in range(1000)]
    assert min(timeouts) == 10
