"""A forwarded read needs no heartbeat round exactly if it proves that a quorum is in the leader's term."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    Config,
    Entry,
    HardState,
    HeartbeatRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Receive,
    election,
    restart,
    step,
)
from tercet.core.raft.quorum import Configuration, configuration_of
from tercet.core.raft.state import EffectsBuilder

TERM = 2
THREE = configuration_of((1, 2, 3), learners=(4,))


def responses(configuration: Configuration, sender: int, term: int, commit_index: int = 2) -> set[type]:
    """Return the types of the messages with which leader 1 responds. Entry 2 is the first of its term."""
    state = restart(Config(node_id=1, voters=(1, 2, 3)), HardState(TERM, 1), (Entry(1, 1),))
    state = election.become_leader(replace(state, configuration=configuration), EffectsBuilder())
    state = replace(state, commit_index=commit_index)
    request = ReadIndexRequest(sender=sender, to=1, term=term, context=7)
    return {type(message) for message in step(state, Receive(request)).effects.send}


@pytest.mark.parametrize(
    ("configuration", "sender", "response"),
    [
        (THREE, 2, ReadIndexReply),
        (THREE, 4, HeartbeatRequest),  # a learner
        (THREE, 9, HeartbeatRequest),  # a removed member
        (configuration_of((1, 2, 3, 4)), 2, HeartbeatRequest),
        (configuration_of((1, 2, 4), (1, 2, 3)), 2, ReadIndexReply),
        (configuration_of((1, 2, 4), (1, 2, 3)), 3, HeartbeatRequest),
        (configuration_of((1, 2, 4), (1, 2, 3)), 4, HeartbeatRequest),
        (configuration_of((2, 3, 4), (1, 2, 3)), 2, HeartbeatRequest),  # the leader is leaving
    ],
)
def test_sender_and_leader_must_be_a_quorum(
    configuration: Configuration, sender: int, response: type
) -> None:
    assert responses(configuration, sender, TERM) == {response}


def test_request_of_another_term_confirms_nothing() -> None:
    assert responses(THREE, 2, TERM - 1) == {HeartbeatRequest}
    assert responses(THREE, 2, TERM + 1) == set()


def test_request_waits_for_a_commit_in_the_term() -> None:
    assert responses(THREE, 2, TERM, commit_index=1) == set()
