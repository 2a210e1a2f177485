"""Several configuration changes in one forwarded proposal (sections 6 and 8)."""

from __future__ import annotations

from tercet.core.raft import ChangeKind, ProposeRequest, encode_conf_change

from tests.support.core.raft.nodes import change_of, follower, leader

ADD_4 = change_of(ChangeKind.ADD_VOTER, 4)
ADD_5 = change_of(ChangeKind.ADD_VOTER, 5)
REQUEST = ProposeRequest(
    sender=2,
    to=1,
    term=1,
    entries=(),
    conf_changes=(b"malformed", encode_conf_change(ADD_4), encode_conf_change(ADD_5)),
)


def test_node_without_a_leader_returns_every_valid_change() -> None:
    assert follower(term=1).receive(REQUEST).dropped_conf_changes == (ADD_4, ADD_5)


def test_leader_that_is_not_ready_returns_every_valid_change() -> None:
    assert leader().receive(REQUEST).dropped_conf_changes == (ADD_4, ADD_5)


def test_leader_appends_only_the_first_valid_change() -> None:
    node = leader()
    node.receive(node.ack(2, 1), node.ack(3, 1))
    effects = node.receive(REQUEST)
    assert [entry.data for entry in effects.entries] == [encode_conf_change(ADD_4)]
    assert effects.dropped_conf_changes == (ADD_5,)
