"""Run the rows of this node's buckets as ``core.row_schedule`` decides. That needs no write.

Invariant: before a run starts, the rows reflect a linearizable read that began after the bucket was claimed,
and after the calls of the row's previous run had returned. So a row that a run has deleted gets no new run.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from math import inf
from typing import Final

import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.row_schedule import Outcome, RowSchedule, StartBatch
from tercet.net.common.task_events import Reason
from tercet.net.common.tasks import in_background
from tercet.net.common.wakeup import Waker
from tercet.net.statemachine.declare import TableField

from ...encoding import decode
from ...rpc.client import RpcClient
from .claim import Claim, Run
from .participant import SLOW_CLEANUP_SECONDS, Participant
from .runner import Runner
from .table_view import ListView, TableView, bucket_names
from .view import Spread

#: A node warns if rows wait, and it has been at its limit for this long without the end of a task.
FULL_WARNING_SECONDS: Final = 60.0  # Fixed: it only causes a warning.
_REPORT_SECONDS: Final = 1.0  # Fixed: it only updates metrics.
#: A shorter wait could end without any change of the clock's reading.
_WAIT_SECONDS_MIN: Final = 1e-6  # Fixed: it only rounds a pause up.
_OUTCOMES: Final = {Reason.RETURNED: Outcome.RETURNED, Reason.FAILED: Outcome.FAILED}


class Supervisor:
    """This node's part of a block; see ``Client.spread`` for the arguments and their errors."""

    def __init__(
        self,
        client: RpcClient,
        runner: Runner,
        keys: Iterable[str] | TableField,
        *,
        ttl: int,
        limit: int | None,
        grace: float,
    ) -> None:
        _check_options(limit, grace)
        self._rows: ListView | TableView = ListView()
        if isinstance(keys, TableField):
            self._rows = TableView(client, runner, keys, self._on_change)
            keys = bucket_names()
        self._participant = Participant(
            client, runner, keys, self._serve, ttl, has_access=lambda: not self._rows.is_rejected
        )
        self._world = client.world
        self._clock = client.world.clock
        self._runner = runner
        self._grace = grace
        self._schedule = RowSchedule(limit)
        self._dispatcher = Waker()
        self._claims: dict[str, Claim] = {}  # by bucket
        self._runs: dict[bytes, Run] = {}  # by row, until the task has ended

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Spread]:
        """Take buckets during the body. A node that may not read the rows does not join."""
        async with (
            self._rows.following(),
            in_background(self._dispatch),
            in_background(self._report_backlog),
        ):
            try:
                async with self._participant.hold() as handle:
                    yield handle
                    if self._grace:
                        await self._participant.drain()
            finally:
                self._update_metrics()

    async def _serve(self, bucket: str, claim: Claim) -> None:
        """Run the rows of a bucket until its claim is cancelled. Raise ``TypeError`` as ``Runner.run``."""
        await self._rows.catch_up()
        self._claims[bucket] = claim
        claim.has_grace = self._grace > 0
        try:
            async with trio.open_nursery() as claim.tasks:
                self._schedule.open(bucket, self._rows.of(bucket), self._clock.monotonic())
                self._dispatcher.wake()
                try:
                    while claim.drain_reason is None:
                        await claim.changed.sleep()
                finally:
                    self._schedule.close(bucket)
                with self._clock.timeout(self._grace):
                    while self._schedule.has_runs(bucket):
                        await claim.changed.sleep()
                claim.cancel(claim.drain_reason)
        except BaseExceptionGroup as group:
            # With ``except*``, the error would stay in a group with the cancellations of other rows.
            if type_errors := group.subgroup(TypeError):
                raise type_errors.exceptions[0] from None
            raise
        finally:
            del self._claims[bucket]

    def _on_change(self, bucket: str, row: bytes, exists: bool) -> None:
        if exists:
            self._schedule.insert(bucket, row, self._clock.monotonic())
        else:
            self._schedule.delete(bucket, row)
            if run := self._runs.get(row):
                run.claim.tasks.start_soon(self._cancel_deleted, run)
        if bucket in self._claims:
            self._dispatcher.wake()

    async def _cancel_deleted(self, run: Run) -> None:
        await run.wait_for_calls()  # a task that deletes its own row gets the result
        run.cancel(Reason.ROW_DELETED)
        self._runner.expect_end(run, SLOW_CLEANUP_SECONDS)

    async def _dispatch(self) -> None:
        """Start the due rows, in batches that leave the node time to renew its lease."""
        clock = self._clock
        batch = StartBatch()
        while True:
            for _ in range(batch.size):
                await self._start_next()
            # A checkpoint would not suffice: tasks that read before they compute would all compute together.
            sent_at = clock.monotonic()
            await self._participant.wait_for_round_trip()
            now = clock.monotonic()
            batch.record_round_trip(now - sent_at, has_due_rows=self._schedule.next_start_at() <= now)

    async def _start_next(self) -> None:
        clock = self._clock
        while (started := self._schedule.start_next(clock.monotonic())) is None:
            with clock.timeout(max(self._schedule.next_start_at() - clock.monotonic(), _WAIT_SECONDS_MIN)):
                await self._dispatcher.sleep()
        bucket, row = started
        claim = self._claims[bucket]
        run = self._runs[row] = Run(claim)
        claim.tasks.start_soon(self._run, bucket, row, run, name=f"{self._runner.name}: {bucket}")

    async def _run(self, bucket: str, row: bytes, run: Run) -> None:
        """Run a row once, and find out whether it still exists."""
        claim = run.claim
        outcome = Outcome.CANCELLED
        try:
            try:
                outcome = await self._call_task(bucket, row, run)
            finally:
                del self._runs[row]
                self._schedule.end_task(bucket, row, self._clock.monotonic())
                self._dispatcher.wake()
            await run.wait_for_calls()
            if run.has_unknown_write and not claim.lost:
                outcome = Outcome.FAILED
                template = "{task} has ended after a write of unknown outcome, so its node releases {claim}"
                task = self._runner.describe(self._rows.decode(row))
                self._runner.warn(template, task=task, claim=decode(claim.key))
                claim.drain(Reason.UNKNOWN_WRITE)  # only a new token fences that write
            if outcome is Outcome.FAILED and self._schedule.count_failure(bucket, row):
                error_class = OutcomeUnknown if run.error is None else type(run.error)
                self._participant.decline(bucket, error_class.__name__)
            if claim.starts_rows:
                # This also applies to a deleted row. A response in flight may report it as inserted again,
                # although the cleanup of the run has since deleted it once more.
                await self._rows.catch_up()
        finally:
            if not claim.starts_rows:
                self._schedule.close(bucket)
                claim.changed.wake()
            self._schedule.finish_run(bucket, row, outcome, self._world.rng.stream("backoff").random())
            self._dispatcher.wake()

    async def _call_task(self, bucket: str, row: bytes, run: Run) -> Outcome:
        # After a pause of the process, the cancellation of a lost claim may still be on its way.
        if not run.claim.starts_rows or row not in self._rows.of(bucket):
            return Outcome.CANCELLED
        try:
            key = self._rows.decode(row)
        except (TypeError, ValueError) as error:
            template = "spread {name!r} skips a row until this node has the active class: {error}"
            self._runner.warn(template, name=self._runner.name, error=str(error))
            return Outcome.SKIPPED
        return _OUTCOMES.get(await self._runner.run(key, run), Outcome.CANCELLED)

    async def _report_backlog(self) -> None:
        warned_at = -inf
        while True:
            self._update_metrics()
            now = self._clock.monotonic()
            is_stalled = now >= max(self._schedule.full_since, warned_at) + FULL_WARNING_SECONDS
            if is_stalled and (waiting := self._schedule.statistics(now).waiting):
                warned_at = now
                template = (
                    "spread {name!r} is at its limit, and no task has ended for a minute, while {waiting} "
                    "wait; raise the limit, or give the tasks a timeout"
                )
                self._runner.warn(template, name=self._runner.name, waiting=str(waiting))
            await self._clock.sleep(_REPORT_SECONDS)

    def _update_metrics(self) -> None:
        statistics = self._schedule.statistics(self._clock.monotonic())
        probe = self._world.probe
        probe.gauge("tercet_spread_waiting_rows", statistics.waiting, block=self._runner.name)
        probe.gauge("tercet_spread_failing_rows", statistics.failing, block=self._runner.name)
        probe.gauge("tercet_spread_longest_wait_seconds", statistics.longest_wait, block=self._runner.name)


def _check_options(limit: object, grace: object) -> None:
    if isinstance(limit, bool) or not isinstance(limit, int | None):
        raise TypeError(f"limit must be a whole number of tasks, or None for no limit, got {limit!r}")
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, or None for no limit, got {limit}")
    if isinstance(grace, bool) or not isinstance(grace, int | float):
        raise TypeError(f"grace must be a number of seconds, got {grace!r}")
    if not 0 <= grace < inf:
        raise ValueError(f"grace must be a finite number of seconds, 0 or more, got {grace}")
