"""The grader accepts only the right event on the right object."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.common.objects import ObjectId

from tests.tools.zoo.grading import CASES, expected_events, is_shown, record_failure


def test_each_case_is_a_planted_bug() -> None:
    assert set(CASES) <= set(MUTATIONS)


@pytest.mark.costly
def test_neither_another_event_at_that_time_nor_another_token_counts() -> None:
    case = CASES["idle-token-never-expires"]
    events = record_failure("idle-token-never-expires")
    assert is_shown(case, events)

    expected = expected_events(case, events)
    assert not is_shown(case, [event for event in events if event not in expected])
    about_another_token = replace(expected[0], objects=(ObjectId.token("another"),))
    assert not is_shown(case, [events[0], about_another_token])
