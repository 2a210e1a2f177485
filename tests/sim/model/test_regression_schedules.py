"""Each regression schedule is valid, and still reaches the situation that its comment describes."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest

from tercet.core.raft import (
    AppendRequest,
    Change,
    ChangeKind,
    Effects,
    Event,
    RaftState,
    Receive,
    Role,
    VoteReply,
    VoteRequest,
)
from tercet.sim.model.random import liveness
from tercet.sim.model.random.report import schedule_from_text
from tercet.sim.model.random.schedule import Action, ActionKind, Schedule, Settings, pack_changes
from tercet.sim.model.random.search import replay
from tercet.sim.model.random.world import Recorder, World

from tests.support.sim.model.regression_schedules import FOUND


class Step(NamedTuple):
    """A step of a node. ``event`` is None if the node has restarted."""

    now_us: int
    before: RaftState
    event: Event | None
    after: RaftState

    @property
    def message(self) -> object:
        return self.event.message if isinstance(self.event, Receive) else None


class Steps(Recorder):
    """Collects all steps except the first start of each node."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        #: The latest state of each node.
        self._states: dict[int, RaftState] = {}

    def step(self, now_us: int, event: Event | None, effects: Effects, state: RaftState) -> None:
        before = self._states.get(state.config.node_id)
        self._states[state.config.node_id] = state
        if before is not None:
            self.steps.append(Step(now_us, before, event, state))


def commits_in_an_election(step: Step) -> bool:
    is_vote = isinstance(step.message, VoteRequest | VoteReply)
    return is_vote and step.after.commit_index > step.before.commit_index


def leader_lags_after_healing(step: Step) -> bool:
    is_behind = step.after.applied_index < step.after.commit_index
    return step.after.role == Role.LEADER and is_behind and step.now_us > 9_000_000


def leader_loses_its_term(step: Step) -> bool:
    was_leader = step.before.role == Role.LEADER
    return step.event is None and was_leader and step.after.current_term < step.before.current_term


def lacks_an_acknowledged_entry(step: Step) -> bool:
    return step.after.reported_missing != step.before.reported_missing and step.event is not None


def wiped_node_accepts_entries(step: Step) -> bool:
    is_wiped = step.before.current_term == 0 and step.before.log.last_index == 0
    return is_wiped and isinstance(step.message, AppendRequest) and step.after.log.last_index > 0


def restarts_with_a_torn_write(step: Step) -> bool:
    survived = step.after.log.last_index
    return step.event is None and step.before.persisted_index < survived < step.before.log.last_index


#: By seed: a step that the run must contain.
SITUATIONS: dict[int, Callable[[Step], bool]] = {
    3_003_477: commits_in_an_election,
    4_536_529: leader_lags_after_healing,
    4_568_760: leader_loses_its_term,
    6_778_686: leader_loses_its_term,
    6_715_153: commits_in_an_election,
    8_361_091: lacks_an_acknowledged_entry,
    9_377_014: wiped_node_accepts_entries,
}

#: By seed: the attribute and the value that undo the fix of a false alarm.
REVERTS: dict[int, tuple[object, str, object]] = {
    4_508_275: (World, "drop_in_flight", lambda world, which: None),
    9_099_845: (liveness, "_LIVENESS_NO_PRE_VOTE_US", liveness._LIVENESS_US),
    20_290_394: (liveness, "_carries_conf_change", lambda event: False),
    30_053_923: (liveness, "_carries_conf_change", lambda event: False),
}


@pytest.mark.parametrize("seed", FOUND)
def test_regression_schedule_is_valid(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    schedule = schedule_from_text(FOUND[seed])
    assert schedule.settings.seed == seed
    recorder = Steps()
    assert replay(schedule, recorder).rule == ""
    if seed in REVERTS:
        monkeypatch.setattr(*REVERTS[seed])
        assert not replay(schedule).valid, "the schedule no longer needs the fix"
    else:
        assert any(map(SITUATIONS[seed], recorder.steps)), "the schedule no longer reaches its situation"


def test_core_survives_torn_write_between_commit_hint_and_entries() -> None:
    """Half of a write survives, with a commit hint for the other half."""
    acts = (
        Action(ActionKind.PROPOSE, 1218513, 2),
        Action(ActionKind.CRASH_WRITE, 1283729, 1, 800000, 1),
        Action(ActionKind.PROPOSE, 1281729, 2),
        Action(ActionKind.PROPOSE, 1284665, 2),
        Action(ActionKind.PROPOSE, 1618217, 2),
        Action(ActionKind.HURRY, 1660647, 3, 20),
        Action(ActionKind.PROPOSE, 1706433, 2),
        Action(ActionKind.PROPOSE, 1734515, 2),
        Action(ActionKind.PARTITION, 1890923, 36, 2928000),
        Action(ActionKind.PROPOSE, 2210087, 2),
        Action(ActionKind.PROPOSE, 2269119, 2),
        Action(ActionKind.PROPOSE, 2307229, 2),
        Action(ActionKind.CRASH, 2798189, 4, 200000, 1),
        Action(ActionKind.CRASH_WRITE, 4952000, 2, 800000, 2),
    )
    settings = Settings(seed=1921, election_ticks=3, write_us=16_000, max_append_entries=1)
    recorder = Steps()
    assert replay(Schedule(settings, acts), recorder).rule == ""
    assert any(map(restarts_with_a_torn_write, recorder.steps))


def test_single_voter_sends_nothing_before_its_term_is_durable() -> None:
    """Otherwise a crash before it persists its term would leave a learner ahead forever."""
    leave, demote = 0, pack_changes((Change(ChangeKind.ADD_LEARNER, 1),))
    acts = (
        Action(ActionKind.CRASH_WRITE, 510409, 1, 2000, 3),
        Action(ActionKind.CHANGE, 2016833, 2, demote, 2),
        Action(ActionKind.CRASH, 2200125, 2, 20000, 3),
        Action(ActionKind.HURRY, 4545161, 1, 20, 5),
        Action(ActionKind.CHANGE, 5054201, 1, leave),
        Action(ActionKind.CRASH_WRITE, 5058201, 2, 800000, 5),
        Action(ActionKind.CRASH_WRITE, 7828000, 2, 800000, 0),
    )
    settings = Settings(seed=202300, check_quorum=False, latency_us=4000, voters=2)
    recorder = Steps()
    assert replay(Schedule(settings, acts), recorder).rule == ""
    assert any(map(leader_loses_its_term, recorder.steps))
