"""Which heartbeat round confirms which read (thesis 6.4)."""

from __future__ import annotations

from tercet.core.raft import Effects, ReadIndex, ReadIndexReply, ReadIndexRequest, ReadState, Tick

from tests.support.core.raft.nodes import Node, leader, sent


def leader_of_five() -> Node:
    """Return a leader that has committed entry 1."""
    node = leader(voters=(1, 2, 3, 4, 5))
    node.persist()
    node.receive(node.ack(2, 1), node.ack(3, 1))
    return node


def confirm(node: Node, read_round: int) -> Effects:
    return node.receive(node.heartbeat_reply(2, read_round), node.heartbeat_reply(3, read_round))


def test_round_of_a_lease_releases_no_read_before_the_first_commit_of_the_term() -> None:
    node = leader([1], read_only_lease=True, check_quorum=True)
    node.do(ReadIndex(7), Tick())
    assert node.receive(node.heartbeat_reply(2, 1)).reads == ()
    node.persist()
    node.receive(node.ack(2, 2))
    assert node.receive(node.heartbeat_reply(2, 2)).reads == (ReadState(7, 2),)


def test_every_forwarded_read_of_a_round_gets_a_response() -> None:
    node = leader_of_five()
    node.do(ReadIndex(7))
    for sender in (4, 5):
        node.receive(ReadIndexRequest(sender=sender, to=1, term=1, context=10 * sender))
    assert not sent(confirm(node, 1), ReadIndexReply)
    replies = sent(confirm(node, 2), ReadIndexReply)
    assert [(reply.to, reply.context, reply.read_index) for reply in replies] == [(4, 40, 1), (5, 50, 1)]


def test_round_that_a_tick_has_started_is_not_sent_again() -> None:
    node = leader_of_five()
    node.do(ReadIndex(7), ReadIndex(8), Tick())
    effects = confirm(node, 1)
    assert (effects.reads, effects.send) == ((ReadState(7, 1),), ())
    assert confirm(node, 2).reads == (ReadState(8, 1),)


def test_plain_heartbeat_response_after_a_read_is_not_rejected() -> None:
    node = leader_of_five()
    node.do(ReadIndex(7))
    confirm(node, 1)
    assert node.receive(node.heartbeat_reply(2)) == Effects()
