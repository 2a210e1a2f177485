"""When a leader gives way, and how often a member blames it, without a member."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import RaftState
from tercet.net.replica.handover import Blame, Handover, Leading, Report, Reports
from tercet.net.replica.verdict import Grade, Quorum, Timing

from tests.support.core.raft.nodes import leader

TIMING = Timing(timeout_ms=1000, stall_ms=3000)
FINE = Report()
LATE = Report(grade=Grade.LATE)
BLAMES = Report(grade=Grade.FAILING, blames_leader=True)
SLOW = Report(delay_ms=2000)
PROMPT = Leading()
COMMITS_LATE = Leading(commits_late=True)
Voters = tuple[Report | None, ...]  # of the members from 1 on; None for one that is silent


def reports_of(voters: Voters, now_ms: int = 0) -> Reports:
    reports = Reports(TIMING)
    for member_id, report in enumerate(voters, 1):
        if report is not None:
            reports.record(member_id, report, now_ms)
    return reports


class Leader:
    """Member 1, which leads ``voters`` and has an uncommitted entry."""

    def __init__(self, voters: tuple[int, ...] = (1, 2, 3)) -> None:
        self.state: RaftState = leader(voters=voters).state
        self.handover = Handover(TIMING)
        self.now_ms = 0

    def commit(self) -> None:
        self.state = replace(self.state, commit_index=self.state.log.last_index)

    def acknowledge(self, member_id: int) -> None:
        """Commit the log, and record that this follower has it."""
        self.commit()
        leadership = self.state.leadership
        assert leadership is not None
        progress = tuple(
            replace(peer, match_index=self.state.log.last_index) if peer.node_id == member_id else peer
            for peer in leadership.progress
        )
        self.state = replace(self.state, leadership=replace(leadership, progress=progress))

    def run(self, seconds: int, own: Leading, voters: Voters) -> list[int]:
        """Tick once a second, and return the successors."""
        successors = []
        for _ in range(seconds):
            self.now_ms += 1000
            successors.append(
                self.handover.tick(self.state, own, reports_of(voters, self.now_ms), self.now_ms)
            )
        return successors


@pytest.mark.parametrize(
    ("voters", "expected"),
    [
        ((FINE, SLOW, FINE), Quorum()),
        ((FINE, SLOW, None), Quorum(delay_ms=2000)),
        ((FINE, BLAMES, None), Quorum()),
        ((FINE, BLAMES, LATE), Quorum(is_late=True)),
        ((FINE, None, None), None),
    ],
)
def test_quorum_is_the_best_that_responds(voters: Voters, expected: Quorum | None) -> None:
    assert reports_of(voters).quorum(leader().state, 0) == expected


def test_outdated_reports_are_no_quorum() -> None:
    assert reports_of((FINE, FINE, FINE)).quorum(leader().state, 2001) is None


@pytest.mark.parametrize(
    ("own", "voters", "successor"),
    [
        (PROMPT, (FINE, LATE, FINE), 0),
        (COMMITS_LATE, (LATE, LATE, LATE), 0),
        (PROMPT, (FINE, FINE, BLAMES), 2),
        (PROMPT, (BLAMES, FINE, LATE), 2),
        (PROMPT, (LATE, LATE, BLAMES), 0),  # a common overload
        (COMMITS_LATE, (LATE, LATE, BLAMES), 2),
        (PROMPT, (FINE, None, BLAMES), 0),
        (PROMPT, (FINE, SLOW, BLAMES), 0),
        (Leading(delay_ms=3000), (SLOW, FINE, SLOW), 2),
        (Leading(delay_ms=3000), (SLOW, None, SLOW), 0),
        (Leading(delay_ms=6000), (SLOW, None, SLOW), 3),
    ],
)
def test_leader_transfers_only_if_that_may_help(own: Leading, voters: Voters, successor: int) -> None:
    assert max(Leader().run(2, own, voters)) == successor


def test_slow_leader_waits_for_reports_that_are_newer_than_its_problem() -> None:
    assert Leader().run(2, Leading(delay_ms=3000), (SLOW, FINE, SLOW)) == [0, 2]


def test_failed_transfer_is_repeated_after_a_pause() -> None:
    member = Leader()
    member.commit()
    assert member.run(6, PROMPT, (FINE, FINE, BLAMES)) == [2, 0, 0, 0, 2, 0]


def test_transfer_continues_until_the_log_has_drained_although_the_blame_ends() -> None:
    member = Leader()
    assert member.run(1, COMMITS_LATE, (LATE, LATE, BLAMES)) == [2]
    assert member.run(30, COMMITS_LATE, (LATE, FINE, LATE)) == [2] * 30
    member.commit()
    assert member.run(10, PROMPT, (LATE, FINE, LATE)) == [0] * 10
    assert not member.handover.is_draining


@pytest.mark.parametrize(("own", "successors"), [(COMMITS_LATE, [3, 0, 0]), (PROMPT, [0, 0, 0])])
def test_only_a_late_leader_finally_transfers_to_any_voter_that_has_its_log(
    own: Leading, successors: list[int]
) -> None:
    member = Leader()
    assert member.run(1, own, (FINE, LATE, BLAMES)) == [2]
    member.acknowledge(3)
    assert member.run(3, PROMPT, (FINE, LATE, BLAMES)) == successors
    assert not member.handover.is_draining


def test_final_transfer_avoids_a_slow_voter() -> None:
    reports = (FINE, LATE, BLAMES, FINE, SLOW)
    member = Leader(voters=(1, 2, 3, 4, 5))
    assert member.run(1, COMMITS_LATE, reports) == [4]
    member.acknowledge(3)
    member.acknowledge(5)
    assert member.run(1, PROMPT, reports) == [3]


def test_drain_ends_with_the_leadership() -> None:
    member = Leader()
    member.run(1, COMMITS_LATE, (LATE, LATE, BLAMES))
    assert member.handover.is_draining
    member.state = replace(member.state, leadership=None, leader_id=2)
    member.run(1, PROMPT, ())
    assert not member.handover.is_draining


@pytest.mark.parametrize(
    ("stuck_ms", "voters", "abstains"),
    [
        (2900, (FINE, FINE, FINE), False),
        (3000, (FINE, FINE, FINE), True),
        (8900, (FINE, FINE, SLOW), False),
        (9000, (FINE, FINE, SLOW), True),
        (10**9, (FINE, FINE, None), False),
    ],
)
def test_stuck_leader_abstains_if_the_others_do_not_explain_it(
    stuck_ms: int, voters: Voters, abstains: bool
) -> None:
    member = Leader()
    member.run(1, Leading(stuck_ms=stuck_ms), voters)
    assert member.handover.is_abstaining == abstains


def test_abstention_ends_and_is_repeated_only_much_later_without_a_commit() -> None:
    member = Leader()
    member.run(7, Leading(stuck_ms=47_000), (FINE, FINE, FINE))
    assert not member.handover.is_abstaining
    member.commit()
    member.run(1, Leading(stuck_ms=3000), (FINE, FINE, FINE))
    assert member.handover.is_abstaining


def blamed_seconds(seconds: list[int]) -> list[int]:
    """Suspect the leader of another term at each of these seconds, and return when that became a blame."""
    blame = Blame(TIMING)
    blamed = []
    for second in seconds:
        blame.suspect(term=second + 1, now_ms=1000 * second)
        if blame.is_active(second + 1, 1000 * second):
            blamed.append(second)
    return blamed


def test_blames_become_rarer_until_the_member_has_long_been_content() -> None:
    assert blamed_seconds(list(range(14_000))) == [0, 48, 816, 13_104]
    assert blamed_seconds([0, 1000, 1047, 1048]) == [0, 1000, 1048]


def test_blame_is_about_one_leader_and_ends() -> None:
    blame = Blame(TIMING)
    blame.suspect(term=3, now_ms=0)
    assert blame.is_active(3, 9900)
    assert not blame.is_active(3, 10_000)
    assert not blame.is_active(4, 100)
