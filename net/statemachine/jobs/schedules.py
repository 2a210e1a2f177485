"""The times of periodic jobs. All are in Unix seconds.

Only the leader computes them, and it stores the next one. Members may therefore differ in their zone data.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, tzinfo
from math import floor, inf
from typing import Final, NamedTuple

from .rows import NextRun

#: A leader that does not declare a schedule deletes its next run when that is this much overdue.
EXPIRY_SECONDS: Final = 24 * 60 * 60.0  # Fixed: it must outlast a rollout.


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
        from cronsim import CronSim, CronSimError  # imported lazily: most programs have no cron expression

        try:
            matches = CronSim(self.expression, datetime.fromtimestamp(floor(time), self.zone))
        except CronSimError as problem:
            raise ValueError(str(problem)) from None
        # In an hour that the zone repeats, a match can lie in the past:
        # tests/upstream/findings/cronsim-next-match-lies-in-the-past.sh
        return next((match.timestamp() for match in matches if match.timestamp() > time), inf)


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
