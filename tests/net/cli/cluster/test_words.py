"""What a loss means, in words."""

from __future__ import annotations

import pytest

from tercet.net.cli.cluster.messages import ending, outlook


@pytest.mark.parametrize(
    ("voters", "left", "said"),
    [
        (1, 1, "It runs."),
        (1, 0, "0 of 1 left: no majority, so nothing is written or read until one more runs."),
        (3, 3, "All 3 run."),
        (3, 2, "2 of 3 left: still serves, one more loss stops it."),
        (3, 1, "1 of 3 left: no majority, so nothing is written or read until one more runs."),
        (3, 0, "0 of 3 left: no majority, so nothing is written or read until 2 more run."),
        (4, 3, "3 of 4 left: still serves, one more loss stops it."),
        (5, 4, "4 of 5 left: still serves, bears one more loss."),
        (7, 6, "6 of 7 left: still serves, bears 2 more losses."),
    ],
)
def test_the_outlook_counts_a_majority_of_all_voters(voters: int, left: int, said: str) -> None:
    assert outlook(voters, left) == said


def test_an_end_is_told_by_its_signal_or_by_its_own_last_words() -> None:
    assert ending("n2", -9, "{...}") == "n2 was killed (SIGKILL)."
    assert ending("n2", 0, "{...}") == "n2 has stopped."
    assert ending("n2", 1, "the disk is full") == "n2 ended with status 1: the disk is full."
