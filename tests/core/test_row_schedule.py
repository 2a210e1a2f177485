"""The decisions of the supervisor of ``Client.spread``, without a cluster."""

from __future__ import annotations

from itertools import pairwise
from math import inf

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from tercet.core.row_schedule import Outcome, RowSchedule, StartBatch, Statistics

BUCKETS = ("a", "b")
ROWS = [(BUCKETS[number % 2], bytes([number])) for number in range(6)]


class ScheduleMachine(RuleBasedStateMachine):
    """Compares a schedule with plain sets of rows."""

    @initialize(limit=st.sampled_from([1, 2, None]), present=st.sets(st.sampled_from(ROWS)))
    def create(self, limit: int | None, present: set[tuple[str, bytes]]) -> None:
        self.schedule = RowSchedule(limit)
        self.limit = limit or inf
        self.now = 0.0
        self.present = present
        self.open: set[str] = set()
        self.running: list[tuple[str, bytes]] = []
        self.ended_at: dict[tuple[str, bytes], float] = {}  # of the runs that are not finished
        self.new_since = dict.fromkeys(present, -inf)  # the rows without a run since their insertion
        self.failed_at: dict[tuple[str, bytes], float] = {}
        for bucket in BUCKETS:
            self.open_or_close(bucket)

    def waiting(self) -> set[tuple[str, bytes]]:
        return {row for row in self.present if row[0] in self.open} - {*self.running, *self.ended_at}

    @rule(bucket=st.sampled_from(BUCKETS))
    def open_or_close(self, bucket: str) -> None:
        if bucket in self.open:
            self.open.remove(bucket)
            self.schedule.close(bucket)
        elif not self.schedule.has_runs(bucket):
            self.open.add(bucket)
            self.schedule.open(bucket, [key for owner, key in self.present if owner == bucket], self.now)
            self.new_since |= {row: -inf for row in self.new_since if row[0] == bucket}

    @rule(row=st.sampled_from(ROWS))
    def insert_or_delete(self, row: tuple[str, bytes]) -> None:
        self.present ^= {row}
        if row in self.present:
            self.schedule.insert(*row, self.now)
            self.new_since[row] = self.now
        else:
            self.schedule.delete(*row)
            self.new_since.pop(row, None)
            self.failed_at.pop(row, None)

    @rule(seconds=st.sampled_from([0, 0.01, 0.3, 5]))
    def start(self, seconds: float) -> None:
        self.now += seconds
        new_rows = self.waiting() & self.new_since.keys()
        is_announced = self.schedule.next_start_at() <= self.now
        row = self.schedule.start_next(self.now)
        assert is_announced == (row is not None)
        if row is None:
            must_start = self.waiting() if seconds == 5 else new_rows
            assert not must_start or len(self.running) == self.limit
            return
        assert row in self.waiting()
        assert self.now >= self.failed_at.pop(row, -inf) + 0.125
        if row in new_rows:
            assert row == min(new_rows, key=lambda other: (self.new_since[other], other[1]))
            del self.new_since[row]
        self.running.append(row)
        assert len(self.running) <= self.limit

    @precondition(lambda self: self.running)
    @rule(data=st.data())
    def end_task(self, data: st.DataObject) -> None:
        row = data.draw(st.sampled_from(self.running))
        self.running.remove(row)
        self.ended_at[row] = self.now
        self.schedule.end_task(*row, self.now)

    @precondition(lambda self: self.ended_at)
    @rule(
        outcome=st.sampled_from([Outcome.FAILED, Outcome.RETURNED, Outcome.CANCELLED]), jitter=st.floats(0, 1)
    )
    def finish_run(self, outcome: Outcome, jitter: float) -> None:
        row, ended_at = self.ended_at.popitem()
        self.schedule.finish_run(*row, outcome, jitter)
        if row in self.new_since:
            self.new_since[row] = ended_at
        elif row in self.present and outcome is Outcome.FAILED:
            self.failed_at[row] = ended_at

    @invariant()
    def no_row_is_forgotten(self) -> None:
        statistics = self.schedule.statistics(self.now)
        assert statistics.waiting == len(self.waiting())
        assert len(self.waiting() & self.failed_at.keys()) <= statistics.failing <= statistics.waiting


TestSchedule = ScheduleMachine.TestCase
TestSchedule.settings = settings(max_examples=100, deadline=None)


def with_rows(count: int, limit: int | None = None) -> RowSchedule:
    schedule = RowSchedule(limit)
    schedule.open("a", [number.to_bytes(2) for number in range(count)], 0)
    return schedule


def run_in_turn(
    schedule: RowSchedule, outcome: Outcome, durations: list[float], now: float = 0
) -> list[float]:
    """Make one run for each duration as early as possible, and return their starts."""
    starts = []
    for seconds in durations:
        now = max(now, schedule.next_start_at())
        row = schedule.start_next(now)
        assert row is not None
        starts.append(now)
        now += seconds
        schedule.end_task(*row, now)
        schedule.finish_run(*row, outcome, jitter=0)
    return starts


@pytest.mark.parametrize(("outcome", "later"), [(Outcome.FAILED, [4.25, 0.5]), (Outcome.RETURNED, [4, 0.25])])
def test_pause_doubles_until_a_long_run_resets_it(outcome: Outcome, later: list[float]) -> None:
    starts = run_in_turn(with_rows(1), outcome, [0] * 6 + [4, 0, 0])
    assert [second - first for first, second in pairwise(starts)] == [0.25, 0.5, 1, 2, 4, 4, *later]


@pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.RETURNED])
@pytest.mark.parametrize("recovery", ["a job finishes", "no run ends"])
def test_retries_are_throttled_until_they_succeed(outcome: Outcome, recovery: str) -> None:
    schedule = with_rows(500)
    starts = run_in_turn(schedule, outcome, [0] * 601)
    assert starts[499] == 0
    assert starts[600] - starts[500] == pytest.approx(2)
    now = starts[-1] + 3
    row = schedule.start_next(now)
    assert row is not None and schedule.start_next(now) is None
    if recovery == "a job finishes":
        schedule.delete(*row)
    else:
        now += 1.001
    assert all(schedule.start_next(now) for _ in range(499))


@pytest.mark.parametrize("has_older_task", [False, True])
def test_third_consecutive_failure_declines_unless_an_older_task_runs(has_older_task: bool) -> None:
    schedule = with_rows(2)
    if has_older_task:
        schedule.start_next(0)
    declines = []
    for now, has_failed in enumerate([True, True, False, True, True, True], 1):
        row = schedule.start_next(10 * now)
        assert row is not None
        schedule.end_task(*row, 10 * now)
        declines.append(has_failed and schedule.count_failure(*row))
        schedule.finish_run(*row, Outcome.FAILED if has_failed else Outcome.RETURNED, 0)
    assert declines == [False] * 5 + [not has_older_task]


def test_statistics_count_the_wait_from_the_opening_of_the_bucket() -> None:
    schedule = with_rows(4, limit=1)
    run_in_turn(schedule, Outcome.FAILED, [1])
    schedule.start_next(2)
    assert schedule.statistics(7) == Statistics(waiting=3, failing=1, longest_wait=7)
    assert schedule.full_since == 2


def test_batch_grows_only_with_a_backlog_and_is_halved_by_a_late_response() -> None:
    batch = StartBatch()
    for seconds, has_due_rows, count, size in [
        (1, False, 9, 4),
        (1, True, 99, 64),
        (2, True, 1, 32),
        (2, True, 9, 4),
    ]:
        for _ in range(count):
            batch.record_round_trip(seconds, has_due_rows)
        assert batch.size == size
