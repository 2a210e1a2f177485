"""The liveness checker detects members that would wait forever."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft import progress, transfer
from tercet.core.raft.state import Leadership, RaftState
from tercet.sim.checkers.liveness import LivenessChecker
from tercet.sim.faults.catalog import Fault

from tests.support.sim import load


def violation_after_ticks(state: RaftState, *, receives: bool) -> str:
    """Tick a member that never changes state, optionally with messages from node 2. Return the violation."""
    checker = LivenessChecker()
    checker("a", None, raft.NO_EFFECTS, state)
    kind = raft.HeartbeatReply if state.leadership else partial(raft.HeartbeatRequest, leader_commit=0)
    message = raft.Receive(kind(sender=2, to=1, term=state.current_term))
    for _ in range(10 * state.config.election_ticks):
        checker("a", raft.Tick(), raft.NO_EFFECTS, state)
        if receives:
            checker("a", message, raft.NO_EFFECTS, state)
    return checker.violation.detail if checker.violation else ""


def test_stuck_follower_and_leader_without_quorum_are_reported() -> None:
    state = raft.restart(raft.Config(node_id=1, voters=(1, 2, 3), election_ticks=3, seed=1), raft.HardState())
    leader = replace(state, role=raft.Role.LEADER, leadership=Leadership(()))
    assert "no message from a leader for 8 ticks and did not campaign" in violation_after_ticks(
        state, receives=False
    )
    assert "had no quorum contact for 9 ticks" in violation_after_ticks(leader, receives=False)
    assert violation_after_ticks(state, receives=True) == violation_after_ticks(leader, receives=True) == ""


def test_neither_a_candidate_nor_a_member_that_rejects_requests_is_exempt() -> None:
    state = raft.restart(raft.Config(node_id=1, voters=(1, 2, 3), election_ticks=3, seed=1), raft.HardState())
    assert "did not campaign" in violation_after_ticks(
        replace(state, role=raft.Role.CANDIDATE), receives=False
    )
    checker = LivenessChecker()
    checker("a", None, raft.NO_EFFECTS, state)
    for context in range(10):
        checker("a", raft.ReadIndex(context), raft.step(state, raft.ReadIndex(context)).effects, state)
        checker("a", raft.Tick(), raft.NO_EFFECTS, state)
    assert "did not campaign" in str(checker.violation)


def test_new_member_gets_full_timeout_to_respond() -> None:
    """A single voter adds a second one, and then needs it for a quorum."""

    def leader(*voters: int) -> RaftState:
        config = raft.Config(node_id=1, voters=voters, election_ticks=3, seed=1)
        return replace(
            raft.restart(config, raft.HardState()), role=raft.Role.LEADER, leadership=Leadership(())
        )

    checker = LivenessChecker()
    checker("a", None, raft.NO_EFFECTS, leader(1))
    for _ in range(20):
        checker("a", raft.Tick(), raft.NO_EFFECTS, leader(1))
    for _ in range(9):
        checker("a", raft.Tick(), raft.NO_EFFECTS, leader(1, 2))
    assert not checker.violation
    for _ in range(9):
        checker("a", raft.Tick(), raft.NO_EFFECTS, leader(1, 2))
    assert "had no quorum contact for 9 ticks" in str(checker.violation)


@pytest.mark.costly
def test_transfer_that_never_aborts_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def never_abort(state: RaftState, leadership: Leadership, duty: object) -> Leadership:
        return replace(leadership, transfer_elapsed=leadership.transfer_elapsed + 1)

    def problems() -> list[str]:
        """Return the problems of transfers to two isolated members, one of which may be the leader."""
        found: list[str] = []
        for name in ("n2", "n3"):
            schedule = (Fault(500, "isolate", 5000, (name,)), Fault(700, "move-leader", 0, (name,)))
            found += map(str, load.run(1, clients=1, schedule=schedule)[0].violations)
        return found

    assert problems() == []
    monkeypatch.setattr(transfer, "tick", never_abort)
    assert "transfer has blocked proposals for 21 ticks" in problems()[0]


@pytest.mark.nightly
def test_leader_that_never_retries_a_failed_snapshot_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def problems() -> list[str]:
        knobs = {
            "snapshot_count": 5, "snapshot_catchup_entries": 3,
            "snapshot.chunk_bytes": 500, "snapshot.attempts_max": 1,
        }  # fmt: skip
        schedule = (Fault(500, "cut-snapshot", 6000, ("n1",), 1),)
        return list(
            map(str, load.run(3, seconds=10.0, clients=2, schedule=schedule, knobs=knobs)[0].violations)
        )

    assert problems() == []
    ended = progress.snapshot_ended
    monkeypatch.setattr(
        progress, "snapshot_ended", lambda peer, index, ok: ended(peer, index, ok=True) if ok else peer
    )
    first, second = problems()
    assert "n1 waits for a snapshot that is not being sent" in first
    assert "sent neither entries nor a snapshot to n1 for 31 ticks" in second
