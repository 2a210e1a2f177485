"""Members that would wait for ever are found while they wait."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import transfer
from tercet.core.raft.state import Leadership, RaftState
from tercet.sim.checkers.liveness import LivenessChecker
from tercet.sim.faults.catalog import Fault

from . import load


def waited(state: RaftState, *, heard: bool) -> str:
    """What is said of a member that comes to nothing but ticks, and messages of node 2 if it hears any."""
    patience = LivenessChecker()
    patience("a", None, raft.NO_EFFECTS, state)
    message = raft.Receive(raft.HeartbeatReply(sender=2, to=1, term=state.current_term))
    for _ in range(10 * state.config.election_ticks):
        patience("a", raft.Tick(), raft.NO_EFFECTS, state)
        if heard:
            patience("a", message, raft.NO_EFFECTS, state)
    return patience.broken


def test_a_voter_without_news_stands_and_a_leader_without_a_majority_leaves() -> None:
    state = raft.restart(raft.Config(node_id=1, voters=(1, 2, 3), election_ticks=3, seed=1), raft.HardState())
    leader = replace(state, role=raft.Role.LEADER)
    assert "has heard nobody for 8 ticks and does not stand" in waited(state, heard=False)
    assert "without having heard a majority for 9 ticks" in waited(leader, heard=False)
    assert waited(state, heard=True) == waited(leader, heard=True) == ""


def test_who_has_just_been_taken_in_has_time_to_answer() -> None:
    """A member alone takes a second one in, and needs it from then on."""

    def leader(*voters: int) -> RaftState:
        config = raft.Config(node_id=1, voters=voters, election_ticks=3, seed=1)
        return replace(raft.restart(config, raft.HardState()), role=raft.Role.LEADER)

    patience = LivenessChecker()
    patience("a", None, raft.NO_EFFECTS, leader(1))
    for _ in range(20):
        patience("a", raft.Tick(), raft.NO_EFFECTS, leader(1))
    for _ in range(9):
        patience("a", raft.Tick(), raft.NO_EFFECTS, leader(1, 2))
    assert not patience.broken
    for _ in range(9):
        patience("a", raft.Tick(), raft.NO_EFFECTS, leader(1, 2))
    assert "without having heard a majority for 9 ticks" in patience.broken


def test_a_transfer_that_is_never_given_up_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def wait_on(state: RaftState, leadership: Leadership, duty: object) -> Leadership:
        return replace(leadership, transfer_elapsed=leadership.transfer_elapsed + 1)

    def problems() -> list[str]:
        """Of transfers to two members that are cut off, one of which may be the leader itself."""
        found: list[str] = []
        for name in ("n2", "n3"):
            schedule = (Fault(500, "isolate", 5000, (name,)), Fault(700, "move-leader", 0, (name,)))
            found += load.run(1, schedule=schedule)[0].problems
        return found

    assert problems() == []
    monkeypatch.setattr(transfer, "tick", wait_on)
    assert "hands leadership over for 21 ticks" in problems()[0]
