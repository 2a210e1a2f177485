"""The tasks of the ``spread`` workloads. They check the rules that hold under any fault."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, Literal

import trio

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.net.client.client import Client
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.keys.transaction import Transaction
from tercet.net.client.recipes.spread.claim import Run
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command
from tercet.net.statemachine.rows.table import Table

from ...accepted_errors import is_inconclusive
from ..base import OpenClient
from ..client_group import ClientGroup
from .holders import Hold, check_exclusion, recording_hold

_POLL_SECONDS: Final = 0.2
_WRITE_FRACTION: Final = 0.03  # of a task's polls
_CANCEL_FRACTION: Final = 0.5  # of the writes that a task may cancel


class Chores(StateMachine):
    """The table of the workload ``spread-table``."""

    rows: Table[int, int]
    version: int = 0

    @command
    def replace(self, version: int, keys: list[int]) -> int:
        """Keep exactly these rows, with new values, unless the call is late. Return the newest version."""
        if version > self.version:
            self.version = version
            for key in sorted(set(self.rows) - set(keys)):
                del self.rows[key]
            self.rows.update(dict.fromkeys(keys, version))
        return self.version

    @command
    def finish(self, key: int) -> None:
        self.rows.pop(key, None)


@dataclass(eq=False)
class TaskRun:
    """One call of the task."""

    node: str
    key: str | int
    held: Run
    hold: Hold
    ending: Literal["return", "raise", "finish"] | None = None  # None: it runs until it is cancelled
    is_cleanup_blocked: bool = False
    has_unknown_write: bool = False
    has_finished_row: bool = False
    cleanup_at: float = 0.0  # when its cleanup began, in true seconds
    lease_valid_until: float = 0.0  # as known at that time


class Tasks:
    """The runs of one block, on all of its nodes."""

    def __init__(self, group: ClientGroup, name: str) -> None:
        self.running: list[TaskRun] = []  # including those in their cleanup
        self.started: list[TaskRun] = []
        self._group = group
        self._feature = group.feature
        self._name = name
        self._last_writer: dict[str | int, int] = {}  # by key, the start of the newest run that has written

    async def run(self, client: RpcClient, node: str, key: str | int, held: LockHandle) -> None:
        """The task of every key."""
        assert isinstance(held, Run)
        feature = self._feature
        with recording_hold(feature, f"{self._name}/{key}", held, f"db.spread() on node {node}") as hold:
            run = TaskRun(node, key, held, hold)
            self.running.append(run)
            try:
                with self._group.collecting_errors():
                    await self._check_start(OpenClient(client), run)
                    await self._work(client, run)
            finally:
                run.cleanup_at = feature.now
                run.lease_valid_until = feature.now + 0.9 * held.lease.remaining  # the clock may be fast
                try:
                    with trio.CancelScope(shield=True):
                        await client.world.clock.sleep(feature.rng.choice((0.0, 0.1)))
                        while run.is_cleanup_blocked:
                            await client.world.clock.sleep(_POLL_SECONDS)
                finally:
                    self.running.remove(run)
        if run.ending == "raise":
            raise Rejected("the workload lets this task fail")

    async def _check_start(self, db: Client, run: TaskRun) -> None:
        """Check that the key's earlier runs have ended or expired, and can write no more."""
        feature = self._feature
        earlier = [other for other in self.started if other.key == run.key]
        self.started.append(run)
        if not earlier or run.held.lost:
            return
        what = f"{self._name}/{run.key}"
        previous = earlier[-1]
        calls = (previous.hold.since, run.hold.since)
        if not feature.clocks_jump:
            holds = [
                other.hold
                for other in earlier
                if other in self.running
                and (other.held.lease.remaining or feature.now < other.lease_valid_until)
            ]
            check_exclusion(feature, what, 1, [*holds, run.hold])
            feature.check(not previous.has_finished_row, f"{what} runs again after deleting its row", *calls)
        if previous.hold.token == run.hold.token:
            text = f"{what} runs again with token {run.hold.token}, after a write with an unknown outcome"
            feature.check(not previous.has_unknown_write, text, *calls, violates="fencing")
        elif previous.hold.token < run.hold.token:
            # A plain handle sends what a delayed request has. The client itself would reject the original.
            stale = LockHandle(previous.held.key, previous.held.revision, previous.held.lease)
            kind, write = feature.rng.choice(list(self._writes(db, previous, stale).items()))
            outcome = await feature.attempt(f"late-{kind}", write)
            text = f"a late {kind} for {what} with the former token {stale.revision} was applied"
            feature.check(isinstance(outcome, TercetError), text, feature.last_call, violates="fencing")

    async def _work(self, client: RpcClient, run: TaskRun) -> None:
        """Write at the start, at random times, and at the end."""
        feature = self._feature
        db = OpenClient(client)
        await self._write_or_cancel(client, run)
        while run.ending is None:
            await client.world.clock.sleep(_POLL_SECONDS)
            if feature.rng.random() < _WRITE_FRACTION:
                await self._write_or_cancel(client, run)
        if run.ending == "finish":
            outcome = await feature.attempt("finish", partial(db.call, Chores.finish, run.key, held=run.held))
            run.has_finished_row = not isinstance(outcome, TercetError)
        else:  # the proxy fails these calls, so the run often ends with an unknown outcome
            await self._write(db, run, "delete")
            await self._write_or_cancel(client, run)

    async def _write_or_cancel(self, client: RpcClient, run: TaskRun) -> None:
        """Make a write, often with a short timeout. A later run's swap detects it if it is applied late."""
        rng = self._feature.rng
        seconds = rng.choice((0.0005, 0.005)) if rng.random() < _CANCEL_FRACTION else inf
        with client.world.clock.timeout(seconds):
            await self._write(OpenClient(client), run)

    async def _write(self, db: Client, run: TaskRun, kind: str | None = None) -> None:
        """Make a fenced write, by default of a random kind, and check its outcome."""
        feature = self._feature
        writes = self._writes(db, run, run.held)
        kind = kind or feature.rng.choice(list(writes))
        last_writer = self._last_writer.get(run.key, 0)
        outcome = await feature.attempt(kind, writes[kind])
        what = f"the {kind} for {self._name}/{run.key} with token {run.hold.token}"
        if isinstance(outcome, Conflict):
            text = f"{what} was rejected, although its task was not cancelled and its lease is valid"
            feature.check(run.held.lost or feature.clocks_jump, text, feature.last_call, run.hold.since)
        elif isinstance(outcome, OutcomeUnknown):
            run.has_unknown_write |= kind not in ("swap", "enqueue")  # these may fail before their write
        elif isinstance(outcome, TercetError):
            if not is_inconclusive(outcome):
                raise outcome
        else:
            replaced_writer = int(outcome) if isinstance(outcome, str) else last_writer
            is_in_order = last_writer <= replaced_writer <= run.hold.since
            text = f"{what} shows that a run has written after its successor"
            feature.check(is_in_order, text, feature.last_call, replaced_writer, violates="fencing")
            if kind not in ("enqueue", "command"):  # these leave the cursor as it is
                self._last_writer[run.key] = max(run.hold.since, self._last_writer.get(run.key, 0))

    def _writes(
        self, db: Client, run: TaskRun, held: LockHandle
    ) -> dict[str, Callable[[], Awaitable[object]]]:
        """Return each kind of fenced write. A key's cursor has the start of the run that has written it."""
        cursor = f"{self._name}/{run.key}"
        value = str(run.hold.since)

        async def swap(transaction: Transaction) -> str | None:
            replaced = await transaction.get(cursor)
            transaction.put(cursor, value)
            return replaced

        writes: dict[str, Callable[[], Awaitable[object]]] = {
            "put": partial(db.put, cursor, value, held=held, idempotent=self._feature.rng.random() < 0.5),
            "delete": partial(db.delete, cursor, held=held),
            "swap": partial(db.transaction, swap, held=held),
            "enqueue": partial(db.queue(f"{self._name}/queue").put, value, held=held),
        }
        if isinstance(run.key, int):
            writes["command"] = partial(db.call, Chores.replace, 0, [], held=held)
        return writes
