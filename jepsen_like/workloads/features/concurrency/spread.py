"""Change the nodes, tasks and rows of a ``spread`` block, one step at a time.

After each step, the block must become *stable*: all nodes are settled, their shares differ by at most one,
each key has one task, on its owner, and no other task runs. If no fault has changed the nodes meanwhile, the
step must have cancelled no more tasks than it needs. ``spread_tasks`` checks exclusion and fencing.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, Literal

import trio

from tercet.net.client.recipes.spread.runner import LOGGER
from tercet.net.client.recipes.spread.view import Placement, Spread, View
from tercet.net.client.rpc import RpcClient
from tercet.net.statemachine.definition import definition_of
from tercet.sim.faults.operator import LOGIN
from tercet.sim.objects import ObjectId

from ...clients.faulty_proxy import CallFault
from ...workload import feature_workload
from ..base import FeatureClient, OpenClient
from ..client_group import ClientGroup, Follower, open_group
from .spread_tasks import Chores, Tasks

_TTL: Final = 2
_KEYS: Final = 5  # the shares of 2 or 3 nodes are unequal
_STEPS_MIN: Final = 2
_DECLINE_SECONDS: Final = 1.5  # less than the first backoff after a failure
_CALL_FAULTS: Final = [fault for fault in CallFault if fault is not CallFault.OUTAGE]
_SILENT_LOGGER: Final = logging.Logger("silent", logging.CRITICAL)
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
    LOGGER.set(_SILENT_LOGGER)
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
        steps += [partial(self._end_task, "return"), partial(self._end_task, "raise")]
        if self.is_table:
            steps += [self._replace_row, partial(self._end_task, "finish")]
            await self._store_rows()
        feature.rng.shuffle(steps)
        self.group.start(self._run_node, "leaves", self.leaving.client)
        if any(map(context.running_node, context.endpoints)):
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
        return OpenClient(client).spread(self.name, keys, self.tasks.run, client, node, ttl=_TTL, node=node)

    async def _run_node(self, node: str, client: RpcClient) -> None:
        self.is_disturbed |= node == "embedded"
        try:
            with trio.CancelScope() as self.nodes[node], self.group.collecting_errors():
                async with self._enter(node, client):
                    await trio.sleep_forever()
        finally:
            del self.nodes[node]

    async def _store_rows(self) -> None:
        store = partial(self.feature.db.call, Chores.replace, self._new_key(), self.keys)
        await self.group.read_until("its command", partial(self.feature.expect_ok, "replace", store))

    # -- checks -----------------------------------------------------------------------------------

    def _is_stable(self, placement: Placement) -> bool:
        nodes = sorted(["stays", *self.nodes])
        runs = self.tasks.running
        shares = Counter(placement.owners.values())
        owners = {self.view.claim_key(key): node for key, node in placement.owners.items()}
        return (
            sorted(placement.nodes) == nodes
            and not any(scope.cancel_called for scope in self.nodes.values())
            and not placement.failing
            and all(abs(shares[node] - len(owners) / len(nodes)) < 1 for node in nodes)
            and Counter(run.key for run in runs) == Counter(self.keys)
            and all(
                owners.get(run.held.key) == run.node and not (run.held.lost or run.ending) for run in runs
            )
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
        self.is_disturbed = self.feature.clocks_jump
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
        others = {run.key for run in runs if run.held.key != runs[0].held.key}
        await self.group.until(
            "the tasks of other keys during a slow cleanup",
            lambda: others <= {run.key for run in self.tasks.running if run not in runs},
        )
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

    async def _end_task(self, ending: Literal["return", "raise", "finish"]) -> None:
        run = self.feature.rng.choice(self.tasks.running)
        async with self._step(f"a task's {ending}", moves=1):
            run.ending = ending
            await self.group.until("a task to end", lambda: run not in self.tasks.running)
            if ending == "finish":
                self.keys.remove(run.key)
                if not run.has_finished_row:
                    await self._store_rows()
        if ending == "raise" and not self.is_table and not self.is_disturbed:
            later = self.tasks.started[self.tasks.started.index(run) + 1 :]
            successor = next(other for other in later if other.key == run.key)
            is_declined = (
                successor.node != run.node or successor.hold.since / 1e9 > run.cleanup_at + _DECLINE_SECONDS
            )
            text = f"the failed task of {self.name}/{run.key} has started again on the same node"
            self.feature.check(is_declined, text, run.hold.since, successor.hold.since)

    async def _replace_row(self) -> None:
        async with self._step("a change of rows", moves=1), self.group.disturbing(self.staying, self.leaving):
            self.keys[0] = self._new_key()
            await self._store_rows()
