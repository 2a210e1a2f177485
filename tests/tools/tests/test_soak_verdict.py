"""The verdict of ``python -m tests.tools soak`` detects steady growth, and goodput that does not return."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

import pytest

from tests.tools.soak import (
    COLORS,
    RESOURCES,
    CpuSample,
    Sample,
    cpu_verdict,
    fitness_verdicts,
    goodput_verdicts,
    verdicts,
)
from tests.tools.soak_service import RATES


@pytest.mark.parametrize(
    ("value", "levels_off"),
    [
        (lambda minute: 100 + min(minute, 15) * 10 + minute % 5, True),
        (lambda minute: 100 + minute, False),
    ],
)
def test_only_growth_after_the_warm_up_fails(value: Callable[[int], float], levels_off: bool) -> None:
    samples = [
        Sample(minute, member, (value(minute),) * len(RESOURCES)) for minute in range(61) for member in COLORS
    ]
    assert {passed for passed, _ in verdicts(samples, 60)} == {levels_off}
    assert not any(passed for passed, _ in verdicts(samples[: len(samples) // 2], 60))  # sampling stopped


@pytest.mark.parametrize(("minutes", "passes"), [(1, True), (29, True), (30, False)])
def test_growth_does_not_fail_a_run_that_is_too_short_to_warm_up(minutes: int, passes: bool) -> None:
    samples = [
        Sample(number / 6, member, (100 * number,) * len(RESOURCES))
        for number in range(1, 6 * minutes + 1)
        for member in COLORS
    ]
    assert {passed for passed, _ in verdicts(samples, minutes)} == {passes}


@pytest.mark.parametrize(("outage", "passes"), [(range(60, 85), True), (range(60, 95), False)])
@pytest.mark.parametrize("is_reported", [True, False])
def test_goodput_of_every_member_and_kind_must_return(outage: range, passes: bool, is_reported: bool) -> None:
    rows = []
    for second, member, kind in product(range(180), COLORS, RATES):
        is_failing = second in outage and (member, kind) == ("n2", "query")
        if is_reported or not is_failing:
            rows.append((str(1000.5 + second), member, kind, str(0 if is_failing else RATES[kind])))
    failures = [line.split()[:2] for passed, line in goodput_verdicts(rows, 1000, 3) if not passed]
    assert failures == ([] if passes else [["n2", "query"]])


@pytest.mark.parametrize(("running", "waiting", "is_starved"), [(0.95, 0.02, False), (0.3, 0.6, True)])
def test_member_is_starved_if_it_waits_for_a_core_in_one_minute(
    running: float, waiting: float, is_starved: bool
) -> None:
    samples = [CpuSample(second, 1, running * second, waiting * second) for second in range(61)]
    samples += [CpuSample(70 + second, 2, running * second, 0) for second in range(600)]  # after a restart
    verdict, line = cpu_verdict("n2", samples)
    assert verdict == is_starved
    assert f"{running:.0%} of a core; waited for one during {waiting:.0%}" in line


@pytest.mark.parametrize(
    ("log", "lost_leases", "passes"),
    [
        ("leadership transfer finished", 0, True),
        ("transferring leadership because this member cannot complete writes", 0, False),
        ("this member is unfit: it cannot replicate its entries", 0, False),
        ("", 1, False),
    ],
)
def test_false_alarm_of_a_member_fails(log: str, lost_leases: int, passes: bool) -> None:
    assert all(passed for passed, _ in fitness_verdicts({"n1": "", "n2": log}, lost_leases)) == passes
