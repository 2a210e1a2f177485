"""What a worker fetches, starts, cancels and reports. This module has no I/O and reads no clock.

    waiting -> running -> ended -> reported
       |          |         ^
       +----------|---------+
                  +-> lingering

A task *lingers* if it runs without an attempt: its own command has deleted its job, or its lease has ended.

Invariants:

- Running and lingering tasks together never exceed the configured slots.
- Each attempt that the cluster lists gets one report, and one with a task never gets ``NOT_STARTED``. So
  ``max_attempts`` bounds the runs, and the attempts that remain after the last report have never started.
- A report is due while the cluster has other slots than the worker, whichever messages were lost.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from math import inf
from typing import Final, Generic, TypeVar

from tercet.net.statemachine.jobs.options import STEPS_MAX
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.workers import Report

J = TypeVar("J")

#: Requests may fail for this many TTLs. With one, an election could end a lease that survives it.
STUCK_TTLS: Final = 2
#: The limit if giving up would lose work. When the whole cluster stalls, all workers would do so at once.
STUCK_TTLS_WITH_WORK: Final = 60
#: A lingering task reduces the slots after this long. Most end at once, and so need no log entry.
LINGER_SECONDS: Final = 1.0  # Fixed: it only delays a job.


class WorkerState(Generic[J]):
    """The attempts and tasks of one block, by token. ``J`` is a fetched job. Times are monotonic seconds."""

    def __init__(self, slots: int) -> None:
        self.is_closed = False  # the block is ending, so no task may start
        self.is_orderly = False  # its body has ended normally
        self.problem = ""  # why the last fetch has failed; "": it has succeeded
        self.is_strict = False  # the next fetch must tell whether the class lacks an enum member
        self._configured_slots = slots
        self._stored_slots = 0  # in the cluster, as far as this process knows
        self._waiting: dict[int, J | None] = {}  # None: not fetched yet
        self._running: set[int] = set()
        self._ended: dict[int, Report] = {}
        self._reported: set[int] = set()  # since the last poll began
        self._cancelled: list[int] = []  # as in the last response
        #: When each lingering task begins to reduce the slots; -inf: its lease has ended.
        self._lingering: dict[int, float] = {}

    @property
    def has_tasks(self) -> bool:
        return bool(self._running or self._lingering)

    @property
    def has_running_attempts(self) -> bool:
        return bool(self._running)

    @property
    def has_reports(self) -> bool:
        """Whether the cluster has yet to learn of the end of an attempt."""
        return bool(self._ended)

    def slots(self, now: float) -> int:
        """Return how many attempts this worker could run, including those that it runs."""
        if self.is_closed or self.problem:
            return 0
        return self._configured_slots - sum(since <= now for since in self._lingering.values())

    # ---- the block and its leases

    def close(self, *, is_orderly: bool) -> None:
        """Start no further task. Only the first call has an effect."""
        if not self.is_closed:
            self.is_closed = True
            self.is_orderly = is_orderly
            self.return_waiting()

    def begin_lease(self, now: float) -> int:
        """Return the slots with which a new lease joins. The previous one must have left."""
        self.problem = ""
        self._cancelled = []
        self._stored_slots = self.slots(now)
        return self._stored_slots

    def patience_in_ttls(self, *, is_report: bool) -> int:
        """Return for how long a report, or else a poll, may fail before the worker ends its lease."""
        has_work = is_report or self._running or any(since > -inf for since in self._lingering.values())
        return STUCK_TTLS_WITH_WORK if has_work else STUCK_TTLS

    def return_waiting(self, keep: int = 0) -> None:
        """Give back the attempts that have no task, except for the first ``keep``."""
        self.hand_back(list(self._waiting)[keep:])

    def hand_back(self, tokens: Iterable[int]) -> None:
        """Give back those of these attempts that have no task. They do not count."""
        for token in tokens:
            self._end_unstarted(Report(token, Ending.NOT_STARTED))

    def abandon_attempts(self) -> None:
        """End all attempts, because the lease ends. Their tasks reduce the slots of the next lease."""
        self.return_waiting()
        for token in sorted(self._running):
            self._ended[token] = Report(token, Ending.LOST, "the worker has lost its lease")
        self._lingering = dict.fromkeys([*self._lingering, *self._running], -inf)
        self._running.clear()

    # ---- polls

    def begin_poll(self) -> tuple[list[int], list[int]]:
        """Return the tokens that the cluster should list, and the cancelled ones."""
        self._reported.clear()  # the poll is linearizable, so it reflects these reports
        return sorted([*self._waiting, *self._running, *self._ended]), self._cancelled

    def on_polled(
        self, tokens: Collection[int], cancelled: Iterable[int], slots: int, now: float
    ) -> list[int]:
        """Adopt the response to a poll, and return the tokens of the tasks to cancel."""
        self._stored_slots = slots
        self._cancelled = list(cancelled)
        listed = set(tokens)
        # Only its own command can have ended such an attempt: a restore or an import removes the worker.
        for token in self._running - listed:
            self._lingering[token] = now + LINGER_SECONDS
        self._running &= listed
        self._ended = {token: report for token, report in self._ended.items() if token in listed}
        unstarted = listed.difference(self._running, self._ended, self._reported)
        self._waiting = {token: self._waiting.get(token) for token in sorted(unstarted)}
        self.hand_back(self._cancelled)
        self._return_excess(now)
        return [token for token in self._cancelled if token in self._running]

    def _return_excess(self, now: float) -> None:
        if self._waiting:
            self.return_waiting(keep=max(0, self.slots(now) - len(self._running)))

    # ---- fetches

    @property
    def unfetched(self) -> list[int]:
        """The tokens of the attempts whose jobs the worker needs, in the order of their assignment."""
        return [token for token, job in self._waiting.items() if job is None]

    def on_fetched(self, problem: str, jobs: Mapping[int, J], errors: Mapping[int, str]) -> list[str]:
        """Adopt the result of a fetch, and return the errors that have failed their attempts.

        Args:
            problem: Why the fetch has failed; "" if it has succeeded.
            jobs: Those that the worker has decoded.
            errors: Why it could not decode the others.
        """
        self.problem = problem
        if problem:
            self.return_waiting()
            return []
        for token, job in jobs.items():
            if token in self._waiting:
                self._waiting[token] = job
        if not self.is_strict:
            self.is_strict = bool(errors)
            return []
        self.is_strict = False
        for token, error in errors.items():  # the class has every enum member, so the jobs are at fault
            self.fail_unstarted(token, error)
        return list(errors.values())

    def fail_unstarted(self, token: int, error: str) -> None:
        """Fail an attempt whose job cannot be read."""
        self._end_unstarted(Report(token, Ending.FAILED, error))

    def _end_unstarted(self, report: Report) -> None:
        if report.token in self._waiting:
            del self._waiting[report.token]
            self._ended[report.token] = report

    # ---- tasks

    def take_startable(self) -> dict[int, J]:
        """Return the fetched jobs for which there is room. The caller must start their tasks."""
        if not self._waiting:
            return {}
        room = self._configured_slots - len(self._running) - len(self._lingering)
        fetched = ((token, job) for token, job in self._waiting.items() if job is not None)
        startable = dict(islice(fetched, room))
        for token in startable:
            del self._waiting[token]
            self._running.add(token)
        return startable

    def on_task_ended(self, report: Report) -> None:
        """Free the slot of a task, and queue its report unless its attempt has already ended."""
        if report.token in self._running:
            self._running.remove(report.token)
            self._ended[report.token] = report
        else:
            del self._lingering[report.token]

    # ---- reports

    def seconds_until_report(self, now: float) -> float:
        """Return 0 if a report is due; infinity if only a change can make one due."""
        if self.is_closed and not self.has_tasks and not self._ended:
            return inf  # the worker leaves at once
        slots = self.slots(now)
        has_excess = self._waiting and len(self._waiting) + len(self._running) > slots
        if self._ended or has_excess or slots != self._stored_slots:
            return 0
        return min((since - now for since in self._lingering.values() if since > now), default=inf)

    @property
    def fits_one_report(self) -> bool:
        """Whether the next report has all attempts that have ended."""
        return len(self._ended) <= STEPS_MAX

    def next_report(self, now: float) -> tuple[int, list[Report]]:
        """Return the slots and the ends to report. They stay due until ``on_reported``."""
        self._return_excess(now)
        return self.slots(now), list(islice(self._ended.values(), STEPS_MAX))

    def on_reported(self, slots: int, reports: Iterable[Report]) -> None:
        """Record that the cluster has applied a report."""
        self._stored_slots = slots
        for report in reports:
            self._ended.pop(report.token, None)
            self._reported.add(report.token)
