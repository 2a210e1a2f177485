"""Cron expressions: the forms that people write, and a comparison with a plain model in every time zone."""

from __future__ import annotations

import random
from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from math import inf
from zoneinfo import ZoneInfo, available_timezones

import pytest

import tercet
from tercet.net.statemachine.jobs.rows import NextRun
from tercet.net.statemachine.jobs.schedules import Cron, take_due_times

from tests.support.plugins.tiers import costly

DAY = 24 * 3600
QUARTER = 15 * 60  # every offset since 1980 is a multiple of it
START = datetime(2027, 1, 1, tzinfo=UTC).timestamp()


def first_runs(expression: str) -> list[float]:
    runs = [START]
    for _ in range(20):
        runs.append(Cron(expression).first_after(runs[-1]))
    return runs


@pytest.mark.parametrize(("expression", "meaning"), [
    ("@hourly", "0 * * * *"), ("@daily", "0 0 * * *"), (" @Midnight\n", "0 0 * * *"),
    ("@weekly", "0 0 * * SUN"), ("@monthly", "0 0 1 * *"), ("@yearly", "0 0 1 JAN *"),
    ("@annually", "0 0 1 JAN *"),
    ("0 8 * * SAT-SUN", "0 8 * * 6,0"), ("0 8 * * mon-sun", "0 8 * * *"), ("0 8 * * 7-1,3", "0 8 * * 0,1,3"),
    ("0 8 * * FRI-MON", "0 8 * * 5,6,0,1"), ("0 22-1 * * *", "0 22,23,0,1 * * *"),
    ("0 0 1 NOV-FEB *", "0 0 1 11,12,1,2 *"), ("0 0 30-2 * *", "0 0 30,31,1,2 * *"),
    ("59-1 0 0 * * *", "59,0,1 0 0 * * *"),
    ("*/60 * * * *", "0 * * * *"), ("0 */24 * * *", "0 0 * * *"), ("0 0 1 */12 *", "0 0 1 1 *"),
    ("0 0 * * */7", "0 0 * * 0"), ("5/20 * * * *", "5,25,45 * * * *"), ("5-5/20 * * * *", "5 * * * *"),
    ("0 0 * * MON-FRI/2", "0 0 * * 1,3,5"), ("0 0 L 1 *", "0 0 31 1 *"), ("0 0 30 2 MON", "0 0 * 2 MON"),
])  # fmt: skip
def test_expression_means_what_its_writer_meant(expression: str, meaning: str) -> None:
    tercet.job_options(periodic={"sweep": expression})
    assert first_runs(expression) == first_runs(meaning)


@pytest.mark.parametrize(("expression", "words"), [
    ("*/90 * * * *", "minute has only 60 values.*number of seconds"),
    ("*/61 * * * * *", "second has only 60 values"),
    ("5,0-59/90 * * * *", "minute has only 60 values"),
    ("0 */36 * * *", "hour has only 24 values"),
    ("0 0 */45 * *", "day of the month has only 31 values"),
    ("0 0 1 1/18 *", "month has only 12 values"),
    ("0 0 * * */8", "day of the week has only 7 values"),
    ("0 0 * * MON/2", "cannot skip weeks.*number of seconds"),
    ("0 0 L/2 * *", "cannot skip weeks or months"),
    ("0 22-6/2 * * *", "range must ascend; list the values"),
    ("@reboot", "the shorthands are @hourly"),
    ("@every 90m", "number of seconds"),
    ("60", "needs 5 fields.*but has 1;.*number of seconds"),
    ("0 24 * * *", "the hour is '24', but must consist of 0 to 23"),
    ("0 25-3 * * *", "the hour is '25-3'"),
    ("*/0 * * * *", "the minute is"),
    ("0 0 * * MONDAY", "0 to 7 or SUN to SAT"),
    ("0 0 12 * * ?", "the day of the week is '[?]'"),
    ("0 0 30 2 *", "never matches"),
])  # fmt: skip
def test_rejected_expression_gets_its_cause(expression: str, words: str) -> None:
    with pytest.raises(ValueError, match=words) as caught:
        tercet.job_options(periodic={"sweep": expression})
    assert repr(expression) in str(caught.value)


def test_stored_run_of_a_rejected_expression_is_kept_for_its_replacement() -> None:
    next_runs = {"sweep": NextRun("*/90 * * * * in UTC", 10, 3600)}
    schedules = {"sweep": Cron("0 * * * *")}
    assert take_due_times(schedules, next_runs, 3601) == {"sweep": 3600}
    assert next_runs == {"sweep": NextRun("0 * * * * in UTC", 3601, 7200)}


def test_search_ends_if_every_match_is_skipped() -> None:
    assert Cron("* * 2 * 3 0L", ZoneInfo("Europe/Berlin")).first_after(START) == inf


Matches = Callable[[datetime], bool]


def draw_expression(rng: random.Random, change: datetime) -> tuple[str, Matches, bool]:
    """Return an expression with times near a local time, its test, and whether its times are fixed."""
    near_hours = sorted({(change.hour + rng.randint(-2, 2)) % 24 for _ in range(2)})
    minute, minutes = rng.choice([("*/15", (0, 15, 30, 45)), ("0", (0,)), ("30", (30,)), ("15,45", (15, 45))])
    hour, hours = rng.choice([
        ("*", range(24)), ("*/6", range(0, 24, 6)), ("0", [0]), (",".join(map(str, near_hours)), near_hours),
    ])  # fmt: skip
    near_day = (change.isoweekday() + rng.randint(-1, 1)) % 7
    weekday, weekdays = rng.choice([("*", range(7)), (str(near_day), [near_day])])
    second = rng.choice(["", "0 "])

    def matches(local: datetime) -> bool:
        return local.minute in minutes and local.hour in hours and local.isoweekday() % 7 in weekdays

    is_fixed = not second and "*" not in minute + hour
    return f"{second}{minute} {hour} * * {weekday}", matches, is_fixed


def runs_of_model(clock: dict[int, datetime], matches: Matches, is_fixed: bool) -> list[int]:
    """Read a clock every quarter of an hour. A fixed time runs when the clock first reaches or passes it."""
    if not is_fixed:
        return [time for time, local in clock.items() if matches(local)]
    runs = set()
    reached = min(clock.values())
    for time, local in clock.items():
        while reached < local:
            reached += timedelta(seconds=QUARTER)
            if matches(reached):
                runs.add(time)
    return sorted(runs)


def changes_of_offset(zone: ZoneInfo, years: range) -> list[int]:
    """Return the changes that happen at a quarter of an hour. The model cannot show Casey's, at 00:01."""

    def changes_in(times: range) -> list[int]:
        offsets = [datetime.fromtimestamp(time, zone).utcoffset() for time in times]
        return [times[index] for index in range(1, len(times)) if offsets[index] != offsets[index - 1]]

    start, end = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in (years.start, years.stop))
    days = changes_in(range(start, end, DAY))
    quarters = [time for day in days for time in changes_in(range(day - DAY, day + 1, QUARTER))]
    return [time for time in quarters if changes_in(range(time - 1, time + 1))]


def compare_with_model(zone: ZoneInfo, change: int, rng: random.Random, expressions: int) -> None:
    times = range(change - 3 * DAY, change + 16 * DAY, QUARTER)
    clock = {time: datetime.fromtimestamp(time, zone).replace(tzinfo=None) for time in times}
    for _ in range(expressions):
        expression, matches, is_fixed = draw_expression(rng, clock[change])
        runs = runs_of_model(clock, matches, is_fixed)
        near_runs = [run for run in runs if abs(run - change) <= 2 * 3600]
        near_times = [change + rng.uniform(-1, 1) * reach for reach in (1, 1800, 3600, 7200, DAY)]
        for start in (change - 2 * DAY, change - 1, change, *near_runs, *near_times):
            expected = runs[bisect_right(runs, start)]
            assert Cron(expression, zone).first_after(start) == expected, (expression, zone, start)


@pytest.mark.parametrize(("name", "year"), [
    ("Europe/Berlin", 2027),
    ("Europe/Dublin", 2027),  # its winter time is the exception
    ("America/Santiago", 2027),  # it skips midnight, and repeats the hour before it
    ("America/Havana", 2027),  # it repeats midnight
    ("Australia/Lord_Howe", 2027),  # by half an hour
    ("Pacific/Chatham", 2027),  # at 02:45
    ("Antarctica/Troll", 2027),  # by two hours
    costly("Pacific/Apia", 2011),  # it skipped a day
])  # fmt: skip
def test_runs_are_those_of_the_model_at_each_kind_of_change(name: str, year: int) -> None:
    zone = ZoneInfo(name)
    changes = changes_of_offset(zone, range(year, year + 1))
    assert changes
    for change in changes:
        compare_with_model(zone, change, random.Random(change), expressions=25)


@pytest.mark.nightly
def test_runs_are_those_of_the_model_in_every_zone() -> None:
    for name in sorted(available_timezones()):
        zone = ZoneInfo(name)
        for change in changes_of_offset(zone, range(2022, 2029)) or [int(START)]:
            compare_with_model(zone, change, random.Random(f"{name}/{change}"), expressions=10)
