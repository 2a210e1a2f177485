"""Tests for the fault tolerance summary."""

from __future__ import annotations

import pytest

from tercet.net.server.console.fault_tolerance import fault_tolerance


@pytest.mark.parametrize(
    ("voters", "reachable", "tolerated", "summary"),
    [
        (3, 3, 1, "Healthy: 3 of 3 voters up; tolerates 1 failure."),
        (3, 2, 0, "Degraded: 2 of 3 voters up; the next failure loses quorum."),
        (3, 1, -1, "Quorum lost: 1 of 3 voters up, 2 needed. Writes are unavailable."),
        (5, 5, 2, "Healthy: 5 of 5 voters up; tolerates 2 failures."),
        (5, 4, 1, "Degraded: 4 of 5 voters up; tolerates 1 more failure."),
        (4, 4, 1, "Healthy: 4 of 4 voters up; tolerates 1 failure."),
        (2, 2, 0, "All voters up, but the next failure loses quorum."),
        (1, 1, 0, "Single-member cluster: data is not replicated."),
    ],
)
def test_tolerance_is_the_number_of_voters_above_quorum(
    voters: int, reachable: int, tolerated: int, summary: str
) -> None:
    assert fault_tolerance(voters, reachable, has_leader=True) == (tolerated, summary)


def test_summary_reports_an_election_unless_quorum_is_lost() -> None:
    assert fault_tolerance(3, 3, has_leader=False) == (
        1,
        "Election in progress: writes are waiting for a leader.",
    )
    assert fault_tolerance(3, 1, has_leader=False)[0] == -1


def test_alarm_blocks_writes_even_with_all_voters_up() -> None:
    stopped = (-1, "Writes are blocked by alarm NOSPACE: fix the cause and disarm it.")
    assert fault_tolerance(3, 3, has_leader=True, alarms=["NOSPACE", "NOSPACE"]) == stopped
