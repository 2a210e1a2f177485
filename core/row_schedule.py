"""Decide when the rows of ``Client.spread`` run on one node. Time and jitter enter as arguments.

Rows belong to buckets, which a node opens when it has claimed them. A listed key is a bucket with one row.
Each row of an open bucket waits, or has one run. Rows start in the order in which they become due, because
the order of the keys alone would let low keys starve the others.

A run that leaves its row is retried after an exponential backoff. That alone would not bound the rate of
retries, which grows with the number of rows. So a node also throttles its retries while they do not succeed.

All times are in monotonic seconds. The methods mutate the schedule.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from typing import Final, NamedTuple

#: The longest pause before the first retry of a row, which then doubles up to the maximum.
PAUSE_SECONDS: Final = 0.25
PAUSE_SECONDS_MAX: Final = 4.0
THROTTLED_RETRIES_PER_SECOND: Final = 50
#: A node declines a bucket after this many consecutive failures.
FAILURES_MAX: Final = 3
#: The number of starts between two round trips to the cluster.
BATCH_MIN: Final = 4
BATCH_MAX: Final = 64
#: A round trip that exceeds the fastest one by this much halves the batch.
LATE_SECONDS: Final = 0.1


class Outcome(Enum):
    """How a run has ended."""

    RETURNED = auto()
    FAILED = auto()
    CANCELLED = auto()
    SKIPPED = auto()  # this node cannot run the row, and does not retry it


class Statistics(NamedTuple):
    """The backlog of a node."""

    waiting: int  # the rows of open buckets that have no run
    failing: int  # those of them whose last run has failed
    longest_wait: float  # the seconds since a waiting row became due, or its bucket was opened


class _Backoff(NamedTuple):
    pause: float  # without its jitter
    due_at: float
    has_failed: bool


@dataclass(slots=True)
class _Run:
    started_at: float
    ended_at: float = inf  # of its task
    was_deleted: bool = False  # its row, since the start
    exists: bool = True


class _Queue:
    """Rows in the order of their due times and keys. Adding or removing a bucket touches no other rows."""

    def __init__(self) -> None:
        self.size = 0
        self.heads: list[tuple[float, bytes, str]] = []  # the first row of each bucket, sorted
        self._due_at: dict[str, dict[bytes, float]] = {}
        self._sorted_rows: dict[str, list[bytes]] = {}

    def add_bucket(self, bucket: str, due_at: dict[bytes, float]) -> None:
        self._attach(bucket, due_at, sorted(sorted(due_at), key=due_at.__getitem__))

    def add(self, bucket: str, row: bytes, at: float) -> None:
        due_at, rows = self.pop_bucket(bucket)
        due_at[row] = at
        insort(rows, row, key=lambda other: (due_at[other], other))
        self._attach(bucket, due_at, rows)

    def discard(self, bucket: str, row: bytes) -> None:
        if row in self._due_at.get(bucket, ()):
            due_at, rows = self.pop_bucket(bucket)
            del rows[bisect_left(rows, (due_at[row], row), key=lambda other: (due_at[other], other))]
            del due_at[row]
            self._attach(bucket, due_at, rows)

    def pop_bucket(self, bucket: str) -> tuple[dict[bytes, float], list[bytes]]:
        due_at = self._due_at.pop(bucket, {})
        rows = self._sorted_rows.pop(bucket, [])
        if rows:
            self.size -= len(rows)
            del self.heads[bisect_left(self.heads, (due_at[rows[0]], rows[0], bucket))]
        return due_at, rows

    def _attach(self, bucket: str, due_at: dict[bytes, float], rows: list[bytes]) -> None:
        if rows:
            self._due_at[bucket] = due_at
            self._sorted_rows[bucket] = rows
            self.size += len(rows)
            insort(self.heads, (due_at[rows[0]], rows[0], bucket))


class RowSchedule:
    """The rows of one node, which runs at most ``limit`` >= 1 tasks at a time. None: any number.

    For each result of ``start_next``, the driver calls ``end_task`` and then ``finish_run``.
    """

    def __init__(self, limit: int | None) -> None:
        self.full_since = inf  # infinity while the node is below its limit
        self._free_places = inf if limit is None else limit
        self._opened_at: dict[str, float] = {}
        self._first_runs = _Queue()
        self._after_return = _Queue()
        self._after_failure = _Queue()
        self._queues = (self._first_runs, self._after_return, self._after_failure)
        self._runs: defaultdict[str, dict[bytes, _Run]] = defaultdict(dict)  # oldest first
        self._throttled_until = -inf
        self._last_retry_at = -inf
        # These outlast the closing of a bucket, or a row that makes its node release it would never pause.
        self._backoffs: defaultdict[str, dict[bytes, _Backoff]] = defaultdict(dict)
        self._failures: Counter[str] = Counter()

    def open(self, bucket: str, rows: Iterable[bytes], now: float) -> None:
        """Queue the present rows of a closed bucket that has no runs."""
        self._opened_at[bucket] = now
        first_runs = dict.fromkeys(rows, -inf)  # they have waited for an unknown time, so they come first
        returned: dict[bytes, float] = {}
        failed: dict[bytes, float] = {}
        for row, backoff in self._backoffs[bucket].items():
            del first_runs[row]
            retries = failed if backoff.has_failed else returned
            retries[row] = backoff.due_at
        self._first_runs.add_bucket(bucket, first_runs)
        self._after_return.add_bucket(bucket, returned)
        self._after_failure.add_bucket(bucket, failed)

    def close(self, bucket: str) -> None:
        """Start no further rows of a bucket. Its runs continue."""
        self._opened_at.pop(bucket, None)
        for queue in self._queues:
            queue.pop_bucket(bucket)

    def has_runs(self, bucket: str) -> bool:
        return bool(self._runs[bucket])

    def insert(self, bucket: str, row: bytes, now: float) -> None:
        """Record that an absent row now exists. Its bucket may be closed."""
        if run := self._runs[bucket].get(row):
            run.exists = True
        elif bucket in self._opened_at:
            self._first_runs.add(bucket, row, now)

    def delete(self, bucket: str, row: bytes) -> None:
        """Record that a present row is gone. Its bucket may be closed."""
        backoff = self._backoffs[bucket].pop(row, None)
        if run := self._runs[bucket].get(row):
            run.exists = False
            run.was_deleted = True
            if backoff is not None:  # a retry has finished its job, so an outage is probably over
                self._throttled_until = -inf
        elif bucket in self._opened_at:
            for queue in self._queues:
                queue.discard(bucket, row)

    def next_start_at(self) -> float:
        """Return the time from which ``start_next`` returns a row; infinity if that needs another event."""
        return min(map(self._next_start_of, self._queues))

    def _next_start_of(self, queue: _Queue) -> float:
        if not self._free_places or not queue.heads:
            return inf
        due_at, _row, _bucket = queue.heads[0]
        if queue is self._first_runs:
            return due_at
        next_retry_at = self._last_retry_at + 1 / THROTTLED_RETRIES_PER_SECOND
        return max(due_at, min(next_retry_at, self._throttled_until))

    def start_next(self, now: float) -> tuple[str, bytes] | None:
        """Begin a run, and return its bucket and row. Return None if no row may start now."""
        ready = [queue for queue in self._queues if self._next_start_of(queue) <= now]
        if not ready:
            return None
        queue = min(ready, key=lambda queue: queue.heads[0])
        _due_at, row, bucket = queue.heads[0]
        queue.discard(bucket, row)
        if queue is not self._first_runs:
            self._last_retry_at = now
        self._runs[bucket][row] = _Run(now)
        self._free_places -= 1
        if not self._free_places:
            self.full_since = now
        return bucket, row

    def end_task(self, bucket: str, row: bytes, now: float) -> None:
        """Give the place of a run to the next row."""
        self._runs[bucket][row].ended_at = now
        self._free_places += 1
        self.full_since = inf

    def count_failure(self, bucket: str, row: bytes) -> bool:
        """Count the failure of a run whose task has ended. Return whether to decline its bucket."""
        runs = self._runs[bucket]
        oldest = next((run for run in runs.values() if run.ended_at == inf), None)
        if oldest is not None and oldest.started_at < runs[row].started_at:
            return False  # a task that outlasts this one shows that the node can run the bucket
        self._failures[bucket] += 1
        return self._failures[bucket] >= FAILURES_MAX

    def finish_run(self, bucket: str, row: bytes, outcome: Outcome, jitter: float) -> None:
        """Forget a run, and queue its row again if that exists.

        Unless the bucket is closed, ``delete`` must have been called by now if the run has deleted its row.

        Args:
            jitter: A random number from 0 to 1, which shortens the pause by up to half.
        """
        run = self._runs[bucket].pop(row)
        has_failed = outcome is Outcome.FAILED
        if outcome is Outcome.RETURNED or (run.was_deleted and not has_failed):
            self._failures.pop(bucket, None)
        if not run.exists or outcome is Outcome.SKIPPED:
            return

        backoffs = self._backoffs[bucket]
        is_long = run.ended_at - run.started_at >= PAUSE_SECONDS_MAX
        if is_long:
            backoffs.pop(row, None)
        is_quick_return = outcome is Outcome.RETURNED and not is_long
        if (has_failed or is_quick_return) and not run.was_deleted:
            pause = min(2 * backoffs[row].pause, PAUSE_SECONDS_MAX) if row in backoffs else PAUSE_SECONDS
            backoffs[row] = _Backoff(pause, run.ended_at + pause * (1 - jitter / 2), has_failed)
            self._throttled_until = max(self._throttled_until, run.ended_at + PAUSE_SECONDS_MAX)

        if bucket not in self._opened_at:
            return
        if backoff := backoffs.get(row):
            queue = self._after_failure if backoff.has_failed else self._after_return
            queue.add(bucket, row, backoff.due_at)
        else:
            self._first_runs.add(bucket, row, run.ended_at)

    def statistics(self, now: float) -> Statistics:
        waiting_since = now
        for queue in self._queues:
            for due_at, _row, bucket in queue.heads:
                waiting_since = min(waiting_since, max(due_at, self._opened_at[bucket]))
        waiting = sum(queue.size for queue in self._queues)
        return Statistics(waiting, self._after_failure.size, now - waiting_since)


class StartBatch:
    """The number of starts between two round trips, by additive increase and multiplicative decrease."""

    def __init__(self) -> None:
        self.size = BATCH_MIN
        self._fastest = inf

    def record_round_trip(self, seconds: float, has_due_rows: bool) -> None:
        self._fastest = min(self._fastest, seconds)
        if seconds >= self._fastest + LATE_SECONDS:
            self.size = max(self.size // 2, BATCH_MIN)
        elif has_due_rows:  # rows that arrive one by one do not show what a batch costs
            self.size = min(self.size + 1, BATCH_MAX)
