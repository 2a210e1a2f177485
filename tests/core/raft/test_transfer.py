"""Leadership transfer combined with a new target, a learner, or a voter change (thesis 3.10)."""

from __future__ import annotations

import pytest

from tercet.core.raft import (
    Change,
    ChangeKind,
    ConfChange,
    Config,
    HardState,
    Propose,
    ProposeConfChange,
    Role,
    Tick,
    TimeoutNow,
    TransferLeader,
    Unreachable,
    restart,
)

from tests.support.core.raft.nodes import Node, entries_of, follower, leader, rules_of, sent


def leader_of_three(*, election_ticks: int = 10) -> Node:
    """Return the leader of term 1, with its first entry stored on nodes 1 and 2 and applied."""
    node = leader(voters=(1, 2, 3), election_ticks=election_ticks)
    node.persist()
    node.receive(node.ack(2, 1))
    node.apply()
    return node


def target_of(node: Node) -> int:
    assert node.state.leadership is not None
    return node.state.leadership.transfer_target


def test_new_target_restarts_the_transfer_timeout() -> None:
    node = leader_of_three()
    node.do(TransferLeader(2))
    node.tick(6)
    effects = node.do(TransferLeader(3))
    assert [(rejection.rule, rejection.detail) for rejection in effects.rejections] == [
        ("transfer/replaced", "to 2")
    ]
    node.tick(9)
    assert target_of(node) == 3
    assert node.do(Tick()).rejections[0].rule == "transfer/timed-out"
    assert target_of(node) == 0


def test_automatic_target_is_a_voter() -> None:
    """The learner has the longest log. The voters' logs are equally long, and node 3 has responded."""
    config = Config(node_id=1, voters=(1, 2, 3), learners=(4,), pre_vote=False, check_quorum=False)
    node = Node(restart(config, HardState(1), entries_of([1])))
    node.time_out()
    node.receive(node.vote(3))
    assert node.state.role == Role.LEADER
    node.receive(node.ack(4, 2))
    node.do(TransferLeader(0))
    assert target_of(node) in (2, 3)


@pytest.mark.parametrize(("exited", "running"), [(2, 3), (3, 2)])
def test_automatic_target_is_not_a_voter_that_has_just_exited(exited: int, running: int) -> None:
    node = leader_of_three()
    node.receive(node.ack(3, 1))
    node.do(Unreachable(exited), TransferLeader(0))
    assert target_of(node) == running


def test_removing_the_target_aborts_the_transfer() -> None:
    """The removal was proposed before the transfer, and aborts it when it is applied."""
    node = leader_of_three()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 3),))), TransferLeader(3))
    assert node.do(Propose((b"a",))).dropped == (b"a",)
    node.persist()
    node.receive(node.ack(2, 2))
    assert "transfer/not-a-voter" in {rejection.rule for rejection in node.apply().rejections}
    assert (target_of(node), node.state.configuration.voters) == (0, (1, 2))
    assert node.do(Propose((b"a",))).dropped == ()


def test_timeout_now_is_sent_once_the_target_is_up_to_date() -> None:
    node = leader_of_three()
    node.do(Propose((b"a",)))
    assert not sent(node.do(TransferLeader(2)), TimeoutNow)
    (message,) = sent(node.receive(node.ack(2, 2)), TimeoutNow)
    assert message.to == 2


@pytest.mark.parametrize(("paused", "running"), [(2, 3), (3, 2)])
def test_automatic_target_is_not_a_paused_voter(paused: int, running: int) -> None:
    node = leader_of_three()
    node.receive(node.ack(3, 1), node.heartbeat_reply(paused, is_paused=True))
    assert [message.to for message in sent(node.do(TransferLeader(0)), TimeoutNow)] == [running]


def test_sole_voter_has_no_automatic_target() -> None:
    assert rules_of(leader(voters=(1,)).do(TransferLeader(0))) == ["transfer/not-a-voter"]


def test_timeout_now_of_an_earlier_term_is_ignored() -> None:
    effects = follower(term=2).receive(TimeoutNow(sender=2, to=1, term=1))
    assert (effects.soft_state, effects.send, effects.send_after_persist) == (None, (), ())


def test_node_that_cannot_campaign_takes_timeout_now_as_a_sign_of_a_live_leader() -> None:
    node = follower(voters=(2, 3), check_quorum=True)
    node.tick(9)
    node.receive(TimeoutNow(sender=2, to=1, term=1))
    node.tick(9)
    assert rules_of(node.receive(node.vote_request(2, 0, 0))) == ["vote/leader-alive"]
