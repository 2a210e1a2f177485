"""The times of periodic jobs, above all on the days on which the offset of a zone changes."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.net.statemachine.jobs.rows import NextRun
from tercet.net.statemachine.jobs.schedules import (
    EXPIRY_SECONDS,
    Cron,
    Interval,
    Schedule,
    last_until,
    next_change,
    take_due_times,
)

BERLIN = ZoneInfo("Europe/Berlin")
HOUR = 3600


def times_between(schedule: Schedule, start: float, end: float) -> list[float]:
    times = []
    while (start := schedule.first_after(start)) <= end:
        times.append(start)
    return times


@pytest.mark.parametrize(
    ("zone", "day", "expression", "expected"),
    [
        ("Europe/Berlin", "2027-03-27", "30 2 * * *", ["27 02:30+0100", "28 03:00+0200"]),
        ("Europe/Berlin", "2027-10-30", "30 2 * * *", ["30 02:30+0200", "31 02:30+0200"]),
        ("Europe/Berlin", "2027-03-27", "0 30 2 * * *", ["27 02:30+0100"]),
        ("Europe/Berlin", "2027-10-31", "*/59 2 31 * *",
         ["31 02:00+0200", "31 02:59+0200", "31 02:00+0100", "31 02:59+0100"]),
        ("America/Havana", "2027-03-13", "0 0 * * *", ["14 01:00-0400", "15 00:00-0400"]),
    ],
)  # fmt: skip
def test_cron_follows_a_change_of_the_offset(
    zone: str, day: str, expression: str, expected: list[str]
) -> None:
    start = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone)).timestamp()
    times = times_between(Cron(expression, ZoneInfo(zone)), start, start + 48 * HOUR)
    assert [f"{datetime.fromtimestamp(time, ZoneInfo(zone)):%d %H:%M%z}" for time in times] == expected


@pytest.mark.parametrize("day", [datetime(2027, 3, 27, tzinfo=BERLIN), datetime(2027, 10, 30, tzinfo=BERLIN)])
@pytest.mark.parametrize("expression", ["30 2 * * *", "*/20 * * * *", "15 1-3 * * *"])
def test_cron_has_the_same_times_from_any_start(day: datetime, expression: str) -> None:
    schedule = Cron(expression, BERLIN)
    start = int(day.timestamp())
    times = times_between(schedule, start, start + 72 * HOUR)
    for now in range(start + 24 * HOUR, start + 30 * HOUR, 10 * 60):
        assert schedule.first_after(now) == min(time for time in times if time > now)
        assert last_until(schedule, times[0], now) == max(time for time in times if time <= now)
    if expression.startswith("*"):
        assert {later - earlier for earlier, later in pairwise(times)} == {20 * 60}


@given(st.floats(1, 1e7), st.floats(0, 4e9), st.floats(0, 1e9))
def test_interval_merges_any_number_of_missed_times(seconds: float, start: float, outage: float) -> None:
    schedule = Interval(seconds)
    due = schedule.first_after(start)
    assert start < due <= start + seconds + 1e-5
    last = last_until(schedule, due, due + outage)
    assert last <= due + outage < schedule.first_after(last) <= last + seconds + 1e-5


def test_undeclared_schedule_is_kept_until_it_is_a_day_overdue() -> None:
    declared = {"purge": Interval(60)}
    next_runs: dict[str, NextRun] = {}
    assert take_due_times(declared, next_runs, 10) == {}
    assert take_due_times({}, next_runs, 100) == {}
    assert take_due_times(declared, next_runs, 110) == {"purge": 60}
    assert next_change({}, next_runs) == 120 + EXPIRY_SECONDS
    assert take_due_times({}, next_runs, 120 + EXPIRY_SECONDS) == {}
    assert not next_runs


def test_plan_changes_only_with_its_schedule_or_when_it_is_due() -> None:
    next_runs: dict[str, NextRun] = {}
    for now in (10, 20):
        assert take_due_times({"purge": Interval(60)}, next_runs, now) == {}
        assert next_runs == {"purge": NextRun(str(Interval(60)), 10, 60)}
    assert take_due_times({"purge": Interval(7)}, next_runs, 100) == {"purge": 60}
    assert next_runs["purge"].due == 105
