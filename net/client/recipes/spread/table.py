"""One task for each row of a ``Table``.

Rows are hashed into *buckets*, which are spread as ordinary keys. The owner of a bucket compares its tasks
with the present rows (level triggering), and writes nothing to start or end one.

Invariant: before a run starts, the view reflects a linearizable read that began after the bucket was claimed,
and after the row's previous run had ended. So a row that a run has deleted gets no further run.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.common.task_events import Reason
from tercet.net.common.tasks import in_background
from tercet.net.statemachine.declare import TableField
from tercet.net.statemachine.definition import definition_of

from ...rpc.client import RpcClient
from .claim import Claim, Run
from .participant import SLOW_CLEANUP_SECONDS, Participant
from .runner import BACKOFF_SECONDS_MAX, Runner, pause_after
from .table_view import TableView, bucket_names
from .view import Spread


@dataclass(slots=True)
class _Row:
    """A row whose task runs, or pauses between two runs."""

    run: Run | None = None  # the latest
    inserted_again: trio.Event = field(default_factory=trio.Event)  # since that run has started


class TableTasks:
    """This node's part of a block over ``table``; see ``Client.spread``."""

    def __init__(self, client: RpcClient, runner: Runner, table: TableField, ttl: int) -> None:
        definition = definition_of(table.machine)
        formerly = definition.schema.formerly.get(table.name, "")
        request = rpc.TableKeysRequest(machine=definition.name, field=table.name, formerly=formerly)
        self._view = TableView(client, runner, request)
        self._codec = definition.tables[table.name].key
        self._clock = client.world.clock
        self._runner = runner
        runner.run_log_level = logging.DEBUG  # rows can come and go a hundred times per second
        self._release_reasons: dict[str, Reason | None] = {}  # of the previous claim of each bucket
        self._participant = Participant(
            client, runner, bucket_names(), self._serve, ttl, has_access=lambda: not self._view.is_rejected
        )

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Spread]:
        """Follow the table and take buckets during the body. A node that may not read it does not join."""
        async with in_background(self._view.follow):
            await self._view.first_attempt_ended.wait()
            async with self._participant.hold() as handle:
                yield handle

    async def _serve(self, bucket: str, claim: Claim) -> None:
        """Run the tasks of a bucket until cancelled. Raise ``TypeError`` if the task is not async."""
        if self._release_reasons.get(bucket) is Reason.UNKNOWN_WRITE:
            # A task that always abandons a write would otherwise claim and release in a busy loop.
            await self._clock.sleep(pause_after(1))
        await self._view.catch_up(self._view.next_request)
        present = self._view.keys[bucket]
        changed = present.copy()
        rows: dict[bytes, _Row] = {}
        idle = trio.lowlevel.ParkingLot()

        def on_change(row_key: bytes) -> None:
            changed.add(row_key)
            idle.unpark()

        async def supervise(row_key: bytes) -> None:
            await self._repeat(row_key, rows[row_key], present, claim)
            del rows[row_key]

        self._view.listeners[bucket] = on_change
        try:
            async with trio.open_nursery() as tasks:
                while True:
                    if not changed:
                        await idle.park()
                    for row_key in sorted(changed):
                        changed.remove(row_key)
                        row = rows.get(row_key)
                        if row is None:
                            rows[row_key] = _Row()
                            tasks.start_soon(supervise, row_key)
                        elif row_key in present:
                            row.inserted_again.set()
                        elif row.run is not None:
                            tasks.start_soon(self._cancel_deleted, row.run)
                        await trio.lowlevel.checkpoint()  # an embedded member shares this loop
        except BaseExceptionGroup as group:
            # With ``except*``, the error would stay in a group with the cancellations of other rows.
            if type_errors := group.subgroup(TypeError):
                raise type_errors.exceptions[0] from None
            raise
        finally:
            del self._view.listeners[bucket]
            self._release_reasons[bucket] = claim.reason

    async def _cancel_deleted(self, run: Run) -> None:
        """Cancel the run of a deleted row, and warn if it is slow to end."""
        await run.cancel_after_calls(Reason.ROW_DELETED)
        self._runner.expect_end(run, SLOW_CLEANUP_SECONDS)

    async def _repeat(self, row_key: bytes, row: _Row, present: set[bytes], claim: Claim) -> None:
        """Run the task of a row again and again, while the row is ``present`` and the claim is held."""
        try:
            key = self._codec.decode(row_key)
            self._codec.encode_for_insert(key)  # ``decode`` does not check a simple type
        except (TypeError, ValueError) as error:
            template = "spread {name!r} skips a row until this node has the active class: {error}"
            self._runner.warn(template, name=self._runner.name, error=str(error))
            return
        failures = 0
        while row_key in present and not claim.lost:
            started_at = self._clock.monotonic()
            row.run = Run(claim)
            row.inserted_again = trio.Event()
            reason = await self._runner.run(key, row.run)
            request = self._view.next_request
            if reason is not Reason.FAILED or self._clock.monotonic() - started_at >= BACKOFF_SECONDS_MAX:
                failures = 0
            if reason is Reason.FAILED:
                failures += 1
            # A deleted row also waits here. A response in flight may still report it as inserted again,
            # although the cleanup of the run has since deleted it once more.
            with self._clock.timeout(pause_after(max(failures, 1))):
                await row.inserted_again.wait()
            await self._view.catch_up(request)
