"""Change the nodes, tasks and rows of a ``spread`` block, one step at a time.

After each step, the block must become *stable*: all nodes are settled, their shares differ by at most one
unless a key is declined, each key has one task on its owner, and no other task runs. If no fault or earlier
decline has interfered, the step must have cancelled no more tasks than it needs.
``spread_tasks`` checks exclusion and fencing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import Any, Final, Literal

import trio

from tercet.net.client.recipes.spread.runner import LOGGER
from tercet.net.client.recipes.spread.view import Placement, Spread, View
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...clients.faulty_proxy import CallFault
from ...workload import feature_workload
from ..base import FeatureClient, OpenClient
from ..client_group import SILENT_LOGGER, ClientGroup, Follower, open_group
from .spread_tasks import Chores, TaskRun, Tasks

_TTL: Final = 2
_KEYS: Final = 5  # the shares of 2 or 3 nodes are unequal
_STEPS_MIN: Final = 2
_FAILURES_MAX: Final = 3  # of one key in a row, before it must move
_CALL_FAULTS: Final = [fault for fault in CallFault if fault is not CallFault.OUTAGE]
_workload = partial(feature_workload, checks="one task for each key", gateway=False, bursts=("slow-backend",))


@_workload(
    "spread",
    summary=(
        "Each key of `spread` has one task, fenced writes keep their order, and no key moves without cause. "
        "Nodes join, leave and crash in a loop, tasks fail, cleanups block, and a member's disk stalls."
    ),
)
@_workload(
    "spread-table",
    options={"machines": (definition_of(Chores),)},
    knobs={"spread.buckets": (_KEYS,)},
    summary="Like `spread`, for a table: every row gets a task, and no deleted row keeps one.",
)
async def run_spread(feature: FeatureClient) -> None:
    """Check a new block."""
    if feature.recorder.shared.get(feature.kind):  # the last block has done the work of a final iteration
        return
    LOGGER.set(SILENT_LOGGER)
    async with open_group(feature, size=3) as group:
        block = _Block(group, is_table=feature.kind == "spread-table")
        await block.run()
    feature.check_equal("the tasks after the block", [run.key for run in block.tasks.running], [])
    feature.recorder.shared[feature.kind] = feature.context.stop.is_set()


class _Block:
    """A block with the nodes "stays" and "leaves". In the simulator, "embedded" runs inside a member."""

    def __init__(self, group: ClientGroup, *, is_table: bool) -> None:
        self.group = group
        self.feature = group.feature
        self.is_table = is_table
        self.name = self.feature.name()
        self.tasks = Tasks(group, self.name)
        self.staying, self.leaving, self.crashing = group.participants
        self.view = View(self.feature.client, self.name)
        self.keys: list[Any] = [self._new_key() for _ in range(_KEYS)]
        self.nodes: dict[str, trio.CancelScope] = {}  # those in the block; a cancellation makes one leave
        self.is_disturbed = False  # a fault may have changed the nodes in this step, and left no listing

    def _new_key(self) -> str | int:
        number = self.feature.recorder.unique_number(self.feature.context.now())
        return number if self.is_table else f"{number:x}"

    async def run(self) -> None:
        """Take the steps in a random order, until the faults have healed."""
        feature = self.feature
        context = feature.context
        feature.involve(ObjectId.prefix(self.name), ObjectId.prefix(self.view.span[0]))
        steps = [self._leave_and_join, self._lose_lease, self._crash_repeatedly]
        steps += [self._return_from_task, self._fail_repeatedly]
        if self.is_table:
            steps += [self._replace_row, self._finish_row]
            await self._store_rows()
        feature.rng.shuffle(steps)
        self.group.start(self._run_node, "leaves", self.leaving.client)
        if any(map(context.running_replica, context.endpoints)):
            self.group.start(context.run_embedded, partial(self._run_node, "embedded"), LOGIN)
        async with self._enter("stays", self.staying.client) as work:
            self.follower = Follower(self.group, work.changes(), lambda placement: None)
            await self._wait_until_stable("the start")
            for count, step in enumerate(steps, 1):
                await step()
                if context.stop.is_set() and count >= _STEPS_MIN:
                    break
            placement = await work.placement()
            feature.check(
                set(placement.owners.values()) <= set(placement.nodes), f"unknown owner: {placement}"
            )
            for scope in self.nodes.values():
                scope.cancel()

    def _enter(self, node: str, client: RpcClient) -> AbstractAsyncContextManager[Spread]:
        keys: Any = Chores.rows if self.is_table else self.keys
        task = partial(self.tasks.run, client, node)
        db = OpenClient(client)
        return db.spread(self.name, keys, task, ttl=_TTL, node=node)

    async def _run_node(self, node: str, client: RpcClient) -> None:
        self.is_disturbed |= node == "embedded"
        scope = self.nodes[node] = trio.CancelScope()
        exits_normally = self.feature.rng.random() < 0.5
        try:
            with nullcontext() if exits_normally else scope, self.group.collecting_errors():
                async with self._enter(node, client):
                    with scope if exits_normally else nullcontext():
                        await trio.sleep_forever()
        finally:
            del self.nodes[node]

    async def _store_rows(self) -> None:
        store = partial(self.feature.db.call, Chores.replace, self._new_key(), self.keys)
        await self.group.read_until("its command", partial(self.feature.expect_ok, "replace", store))

    # -- checks -----------------------------------------------------------------------------------

    async def _wait_for_successors(self, what: str, runs: list[TaskRun]) -> None:
        """Wait until the key of each run has another task."""

        def have_successors() -> bool:
            restarted = {run.key for run in self.tasks.running if run not in runs}
            return {run.key for run in runs} <= restarted

        await self.group.until(what, have_successors)

    def _is_stable(self, placement: Placement) -> bool:
        nodes = sorted(["stays", *self.nodes])
        runs = self.tasks.running
        ended = [run.held for run in self.tasks.started if run not in runs]
        shares = Counter(placement.owners.values())
        owners = {self.view.claim_key(key): node for key, node in placement.owners.items()}
        is_even = all(abs(shares[node] - len(owners) / len(nodes)) < 1 for node in nodes)
        return (
            sorted(placement.nodes) == nodes
            and not any(scope.cancel_called for scope in self.nodes.values())
            and (is_even or bool(placement.failing))
            and Counter(run.key for run in runs) == Counter(self.keys)
            and all(owners.get(run.held.key) == run.node for run in runs)
            and not any(run.held.lost or run.ending for run in runs)
            # A write of a run that has ended can still make its node release the bucket.
            and not any(held.pending_calls for held in ended)
            and not any(held.has_unknown_write and not held.claim.lost for held in ended)
        )

    async def _wait_until_stable(self, step: str) -> None:
        """Wait for a stable block, and leave its rows in ``view``."""
        view = self.view

        async def confirm() -> bool:
            if not self.follower.states or not self._is_stable(self.follower.states[-1]):
                return False
            await self.feature.expect_ok("placement", view.read)
            are_settled = all(view.status_key(node, "settled") in view.rows for node in view.listings)
            are_claimed = all(listing.keys == view.owners.keys() for listing in view.listings.values())
            return are_settled and are_claimed and self._is_stable(view.placement())

        await self.group.read_until(f"even shares and one task for each key, after {step}", confirm)

    @asynccontextmanager
    async def _step(self, step: str, *, listings: int = 0, moves: int = 0) -> AsyncIterator[None]:
        """Fail some calls during the body, wait for a stable block, and check what has been cancelled.

        Args:
            listings: The number of listings that the body adds or removes.
            moves: The number of claims whose tasks may end, apart from those of a removed listing.
        """
        runs = self.tasks.running.copy()
        listed = set(self.view.listings)
        # A decline outlasts several steps, and its key may move back in any of them.
        self.is_disturbed = self.feature.clocks_jump or bool(self.view.placement().failing)
        with ExitStack() as faults:
            for proxy in (self.staying.proxy, self.leaving.proxy):
                call_faults = self.feature.rng.sample(_CALL_FAULTS, 2)
                faults.enter_context(proxy.failing_calls(("Txn", "Call"), call_faults))
            try:
                yield
            finally:
                for run in runs:
                    run.is_cleanup_blocked = False
            await self._wait_until_stable(step)
        self.is_disturbed |= len(listed ^ self.view.listings.keys()) != listings
        ended = {run.held.key: run.hold.since for run in runs if run.held.lost and not run.held.lease.lost}
        text = f"{step} has ended the tasks of {len(ended)} claims of {self.name}, but needs at most {moves}"
        self.feature.check(
            self.is_disturbed or len(ended) <= moves, text, *ended.values(), violates="minimal moves"
        )

    @asynccontextmanager
    async def _blocking_cleanup(self) -> AsyncIterator[None]:
        """Block one cleanup on "leaves". After the body, the keys of its other claims must get new tasks."""
        runs = [run for run in self.tasks.running if run.node == "leaves"]
        for run in runs[:1]:  # its buckets may have no rows
            run.is_cleanup_blocked = True
        yield
        others = [run for run in runs if run.held.key != runs[0].held.key]
        await self._wait_for_successors("the tasks of other keys during a slow cleanup", others)
        await self.group.pause()

    # -- steps ------------------------------------------------------------------------------------

    async def _leave_and_join(self) -> None:
        async with self._step("a departure", listings=1), self._blocking_cleanup():
            self.nodes["leaves"].cancel()
        share = len(self.view.owners) // (len(self.view.listings) + 1)
        async with self._step("a join", listings=1, moves=share):
            self.group.start(self._run_node, "leaves", self.leaving.client)
            await self.group.until("a node to start", lambda: "leaves" in self.nodes)

    async def _lose_lease(self) -> None:
        proxy = self.leaving.proxy
        async with self._step("an outage", listings=2, moves=len(self.view.owners)), self._blocking_cleanup():
            with proxy.offline():
                await self.follower.until("an expiry", lambda placement: "leaves" not in placement.nodes)
            await self.follower.until("the node again", lambda placement: "leaves" in placement.nodes)

    async def _crash_repeatedly(self) -> None:
        async with self._step("a crash loop"):
            for _ in range(2):
                started_at = self.feature.now
                with ExitStack() as outage:
                    async with self._enter("crashes", self.crashing.client):
                        await self.feature.clock.sleep(_TTL / 8)
                        outage.enter_context(self.crashing.proxy.offline())  # its listing stays behind
                        self.is_disturbed |= self.feature.now - started_at > _TTL / 2

    async def _end_task(self, run: TaskRun, ending: Literal["return", "raise", "finish"]) -> None:
        run.ending = ending
        await self.group.until("a task to end", lambda: run not in self.tasks.running)

    async def _return_from_task(self) -> None:
        async with self._step("a task's return", moves=1):
            await self._end_task(self.feature.rng.choice(self.tasks.running), "return")

    async def _finish_row(self) -> None:
        run = self.feature.rng.choice(self.tasks.running)
        async with self._step("a task's finish", moves=1):
            await self._end_task(run, "finish")
            self.keys.remove(run.key)
            if not run.has_finished_row:
                await self._store_rows()

    async def _fail_repeatedly(self) -> None:
        """Let the tasks of one key fail on one node. A listed key must then move."""
        first = self.feature.rng.choice(self.tasks.running)

        def current_run() -> TaskRun | None:
            runs = (run for run in self.tasks.running if (run.node, run.key) == (first.node, first.key))
            return next(runs, None)

        failures = 0
        full_rejections = self.feature.recorder.full_rejections
        async with self._step("a task's failures", moves=1):
            while failures < _FAILURES_MAX and (run := current_run()):
                await self._end_task(run, "raise")
                await self._wait_for_successors("the next task of a failed key", [run])
                failures += 1
            # A node keeps its key in a full database, where no other node could take it.
            was_full = self.feature.recorder.full_rejections > full_rejections
            has_stayed = current_run() is not None and not was_full
        if not self.is_table and not self.is_disturbed:  # an older task keeps a bucket on its node
            text = f"{self.name}/{first.key} has started again on the same node after {failures} failures"
            self.feature.check(not has_stayed, text, first.hold.since)

    async def _replace_row(self) -> None:
        async with self._step("a change of rows", moves=1), self.group.disturbing(self.staying, self.leaving):
            self.keys[0] = self._new_key()
            await self._store_rows()
