"""The checker of loads with a fixed arrival rate, on samples of one second each."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.verdict import Verdict
from tercet.jepsen_like.history.format import Header, History, Operation
from tercet.jepsen_like.history.load import SAMPLE, Sample

SECOND = 10**9
STEADY = Sample(0, 0, is_healed=1, offered=30, on_time=30, missed=0, backlog=2, requests=60, latency=10**8)
BEFORE_HEALING = STEADY._replace(is_healed=0)
FAILING = STEADY._replace(on_time=29, missed=1)
STUCK = STEADY._replace(latency=30 * SECOND)
DRAINING = STEADY._replace(backlog=100, missed=100, requests=260)


def check(**loads: list[Sample]) -> Verdict:
    notes = []
    for name, samples in loads.items():
        for second, sample in enumerate(samples):
            timed = sample._replace(begin=second * SECOND, end=(second + 1) * SECOND)
            notes.append(
                Operation(0, SAMPLE, timed.end, timed.end + 1, "ok", name, tuple(timed), is_note=True)
            )
    return check_history(History(tuple(notes), (), Header(model="load")))


@pytest.mark.parametrize("earlier", [[], [FAILING] * 17, [FAILING._replace(is_healed=0)] * 60, [DRAINING]])
def test_load_that_becomes_steady_in_time_is_valid(earlier: list[Sample]) -> None:
    assert check(keys=earlier + [STEADY] * 3).verdict == "valid"


@pytest.mark.parametrize("samples", [[FAILING] * 20, [STUCK] * 20, [FAILING, STEADY, STEADY] * 7])
def test_one_load_that_does_not_become_steady_is_invalid(samples: list[Sample]) -> None:
    verdict = check(keys=[STEADY] * 3, timers=samples)
    assert (verdict.verdict, verdict.property) == ("invalid", "recovery of goodput")
    assert "'timers'" in verdict.reason


def test_costly_backlog_is_invalid_however_long_the_rest_of_the_run_is() -> None:
    verdict = check(keys=[BEFORE_HEALING] * 50 + [STEADY._replace(offered=128, requests=520)] + [STEADY] * 3)
    assert (verdict.verdict, verdict.property) == ("invalid", "constant cost")
    assert "520 requests for 130 operations from 50.0 to 51.0 s" in verdict.reason


def test_repeated_requests_of_one_backlog_add_up() -> None:
    assert check(keys=[DRAINING] * 3 + [STEADY] * 3).property == "constant cost"


@pytest.mark.parametrize("samples", [[], [BEFORE_HEALING] * 30, [STEADY] * 2, [FAILING] * 19])
def test_history_that_ends_early_is_unknown(samples: list[Sample]) -> None:
    assert check(keys=samples).verdict == "unknown"
