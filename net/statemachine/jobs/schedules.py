"""The times of periodic jobs. All are in Unix seconds.

Only the leader computes them, and it stores the next one. Members may therefore differ in their zone data.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta, tzinfo
from math import floor, inf
from typing import Final, NamedTuple

from .cron_syntax import cron_fields
from .rows import NextRun

#: A leader that does not declare a schedule deletes its next run when that is this much overdue.
EXPIRY_SECONDS: Final = 24 * 60 * 60.0  # Fixed: it must outlast a rollout.
#: The search for a match ends after this time, because every match may lie in a skipped hour.
_SEARCH_YEARS: Final = 50


class Interval(NamedTuple):
    """The multiples of a number of seconds."""

    seconds: float

    def __str__(self) -> str:
        return f"every {self.seconds} s"

    def first_after(self, time: float) -> float:
        """Return the first time of this schedule that is later than ``time``."""
        count = time // self.seconds + 1
        if count * self.seconds <= time:  # the product was rounded down
            count += 1
        return count * self.seconds


class Cron(NamedTuple):
    """The matches of a cron expression."""

    expression: str
    zone: tzinfo = UTC

    def __str__(self) -> str:
        return f"{self.expression} in {self.zone}"

    def first_after(self, time: float) -> float:
        """Return the first match after ``time``, or infinity. ``ValueError``: the expression is malformed."""
        fields = cron_fields(self.expression)
        local = datetime.fromtimestamp(floor(time), self.zone)
        first = _first_run(fields, local, time)
        # It is 02:50, and the zone goes back from 03:00 to 02:00. The second 02:10 is then still to come.
        repeated_seconds = local.replace(fold=1).timestamp() - floor(time)
        if repeated_seconds and first > time + repeated_seconds:
            return _first_run(fields, local - timedelta(seconds=repeated_seconds), time)
        return first


def _first_run(fields: list[str], local: datetime, time: float) -> float:
    """Return the first run after ``time`` among the matches whose local time is later than ``local``.

    cronsim gets no zone, because it misses and adds runs where the offset changes at midnight or by half an
    hour.
    """
    from cronsim import CronSim, CronSimError  # imported lazily: most programs have no cron expression

    # As in Debian's cron, a fixed time runs once on each of its days, whatever the offset does.
    is_fixed = len(fields) == 5 and not fields[0].startswith("*") and not fields[1].startswith("*")
    last_year = local.year + _SEARCH_YEARS
    while local.year <= last_year:
        try:
            match = next(CronSim(" ".join(fields), local.replace(tzinfo=None))).replace(tzinfo=local.tzinfo)
        except (StopIteration, CronSimError):  # the fields are valid, but name a day such as February 30
            break
        existing = _first_existing(match)
        if existing != match and not is_fixed:
            local = existing - timedelta(seconds=1)  # Fixed: the resolution of a schedule.
            continue
        for fold in (0,) if is_fixed else (0, 1):
            run = existing.replace(fold=fold).timestamp()
            if run > time:
                return run
        local = match
    return inf


def _first_existing(local: datetime) -> datetime:
    """Return a local time, or the end of the gap if its zone skips it. PEP 495 defines the test."""
    while local.replace(fold=0).timestamp() > local.replace(fold=1).timestamp():
        local = local.replace(second=0) + timedelta(minutes=1)
    return local


Schedule = Interval | Cron


def last_until(schedule: Schedule, known: float, now: float) -> float:
    """Return the last time of a schedule that is not after ``now``, given a ``known`` one that is not either.

    This bisects with ``first_after``, so both agree on the days on which the offset of a zone changes.
    """
    last = known
    end = now  # the schedule has no time between this and ``now``
    while (following := schedule.first_after(last)) <= now:
        middle = (following + end) / 2
        later = schedule.first_after(middle)
        if later <= now:
            last = later
        else:
            last = following
            end = middle
    return last


def take_due_times(
    schedules: Mapping[str, Schedule], next_runs: dict[str, NextRun], now: float
) -> dict[str, float]:
    """Update ``next_runs``, and return the latest time of each key that has become due."""
    for key in [key for key in next_runs if key not in schedules]:
        # During a rollout, the next leader may declare a schedule that this one lacks.
        if next_runs[key].due + EXPIRY_SECONDS <= now:
            del next_runs[key]

    due_times = {}
    for key, schedule in schedules.items():
        run = next_runs.get(key)
        if run is not None:
            is_unchanged = run.schedule == str(schedule)
            if run.due <= now:
                due_times[key] = last_until(schedule, run.due, now) if is_unchanged else run.due
            elif is_unchanged and run.planned_at <= now:  # otherwise an operator has set the time back
                continue
        next_runs[key] = NextRun(str(schedule), now, schedule.first_after(now))
    return due_times


def next_change(schedules: Mapping[str, Schedule], next_runs: Mapping[str, NextRun]) -> float:
    """Return when ``take_due_times`` must run again; infinity: never."""
    times = (run.due if key in schedules else run.due + EXPIRY_SECONDS for key, run in next_runs.items())
    return min(times, default=inf)
