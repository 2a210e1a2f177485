"""What is said about the losses that a cluster still bears."""

from __future__ import annotations

import pytest

from tercet.net.server.console.fault_tolerance import outlook


@pytest.mark.parametrize(
    ("voters", "answering", "bears", "sentence"),
    [
        (3, 3, 1, "All is well: the cluster bears the loss of 1 member."),
        (3, 2, 0, "1 of 3 members is missing: the next loss stops all writes."),
        (3, 1, -1, "Writes have stopped: 1 of 3 members answer, 2 are needed."),
        (5, 5, 2, "All is well: the cluster bears the loss of 2 members."),
        (5, 4, 1, "1 of 5 members is missing: the cluster bears the loss of 1 more member."),
        (4, 4, 1, "All is well: the cluster bears the loss of 1 member."),
        (2, 2, 0, "Nobody is missing, but the next loss stops all writes."),
        (1, 1, 0, "One member alone: what it loses is lost."),
    ],
)
def test_the_outlook_counts_what_is_left_above_a_majority(
    voters: int, answering: int, bears: int, sentence: str
) -> None:
    assert outlook(voters, answering, has_leader=True) == (bears, sentence)


def test_without_a_leader_writes_wait_whoever_answers() -> None:
    assert outlook(3, 3, has_leader=False) == (1, "An election is under way: writes wait for a leader.")
    assert outlook(3, 1, has_leader=False)[0] == -1


def test_an_alarm_stops_writes_though_everybody_answers() -> None:
    stopped = (-1, "Writes have stopped until the alarm NOSPACE is mended and disarmed.")
    assert outlook(3, 3, has_leader=True, alarms=["NOSPACE", "NOSPACE"]) == stopped
