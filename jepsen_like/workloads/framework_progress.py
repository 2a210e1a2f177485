"""Check that what applications call makes progress while a fault lasts. ``campaign.lasting`` has the bounds.

One node runs in each member, and one more is connected to all of them. Each node repeats the operations of
the fixed-rate loads. Together they also share endless tasks: the keys of a ``spread``, jobs, a lock and an
election. The nodes of the faulty member get theirs before the fault begins, and never give up by themselves.

The fault excuses the operations of the nodes in faulty members. It excuses no task, because another node can
take that over, and no operation of the connected node, because that can use another member.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from itertools import count
from typing import Final, Literal

import msgspec
import trio

from tercet.core.errors import TercetError, Unavailable
from tercet.net.client.client import Client, rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.holding.fencing import UNFENCED
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.recipes.spread import runner as spread_runner
from tercet.net.client.recipes.work import tasks as work_tasks
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command
from tercet.net.statemachine.jobs.options import job_options
from tercet.net.statemachine.jobs.table import JobTable
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import LOGIN

from .features.base import FeatureClient, OpenClient, run_feature
from .features.client_group import SILENT_LOGGER
from .features.machines.upgrades import NOT_UPGRADED, Tally, TallyNext
from .fixed_rate.kinds import Orders, Service
from .progress import PROPERTY
from .workload import INLINE, Workload

#: The nodes have their tasks this long after the start, unless a fault has begun.
SETUP_SECONDS: Final = 3.0
#: The pause after an operation, and after a step of a task.
PAUSE_SECONDS: Final = 3.0
_NAME: Final = "framework"
_CONNECTED: Final = "the connected node"
_HEAD_START_SECONDS: Final = 1.0  # for the first holders of the lock and the election, and for the workers
_POLL_SECONDS: Final = 0.5
_SLOTS: Final = 20  # more than all jobs together


class FrameworkBounds(msgspec.Struct, frozen=True, kw_only=True):
    """The progress that the nodes must make while a fault lasts.

    Attributes:
        gap_seconds: The longest time in which an operation or a task may make no progress.
        ttl: Of all leases, in seconds.
        call_seconds: The timeout of the clients.
        faulty: The members whose own nodes are excused. The first gets the lock or the election.
        rollout: Whether the next version of a class must become active.
        replaced: The member that must get a successor which votes; "" for none.
    """

    gap_seconds: float
    ttl: int
    call_seconds: float
    faulty: tuple[str, ...] = ()
    rollout: bool = False
    replaced: str = ""


class Deliveries(StateMachine):
    """The jobs of the nodes. The value is true for an endless job."""

    jobs: JobTable[str, bool] = job_options(max_attempts=1000, backoff=0.1, max_backoff=0.1)
    steps: int = 0

    @command
    def add(self, keys: list[str], is_endless: bool) -> None:
        for key in keys:
            if key not in self.jobs:
                self.jobs.add(key, is_endless)

    @command
    def step(self) -> None:
        self.steps += 1


def framework_workload(bounds: FrameworkBounds, start_seconds: float, end_seconds: float) -> Workload:
    """Return a feature workload that checks ``bounds`` between these times of a run."""

    async def iteration(feature: FeatureClient) -> None:
        if feature.is_final:
            return
        spread_runner.LOGGER.set(SILENT_LOGGER)
        work_tasks.LOGGER.set(SILENT_LOGGER)
        with feature.clock.timeout(end_seconds):
            await _Application(feature, bounds, feature.now + start_seconds).run()
        await feature.context.stop.wait()

    return Workload(
        _NAME,
        partial(run_feature, _NAME, iteration, gateway=False, checks=PROPERTY),
        INLINE,
        options={"machines": tuple(map(definition_of, (Orders, Deliveries, Tally)))},
        upgrade={"machines": (definition_of(TallyNext),)},
    )


class _Application:
    """The nodes of one run, and the time at which each of their activities has last made progress."""

    def __init__(self, feature: FeatureClient, bounds: FrameworkBounds, start: float) -> None:
        self.feature = feature
        self.bounds = bounds
        self.prefix = feature.name()
        self.members = [Cluster.host_at(url) for url in feature.context.endpoints]
        #: The name of one key of ``spread``, and of one endless job, for each node.
        self.task_keys = [f"task-{number}" for number in range(len(self.members) + 1)]
        self.first_member = next((name for name in bounds.faulty if name in self.members), self.members[0])
        first_nodes = feature.rng.sample([self.first_member, _CONNECTED], 2)
        self.first_holders = dict(zip(("lock", "election"), first_nodes, strict=True))
        self.replaced_id = 0
        self._start = start  # of the bounds, in true seconds
        self._progress_at: dict[str, float] = {}  # by the description of the activity
        self._obstacles: dict[str, str] = {}  # likewise: where it has last run, or its last error

    async def run(self) -> None:
        """Run until cancelled. Raises ``Anomaly`` if an activity exceeds its bound."""
        context = self.feature.context
        if self.bounds.replaced:
            replica = context.running_replica(Cluster.client_url(self.bounds.replaced))
            assert replica is not None
            self.replaced_id = replica.member_id
        for key in self.task_keys:
            self.expect(f"the {key} of spread")
            self.expect(f"the endless job {key}")
        for recipe in self.first_holders:
            self.expect(f"the holder of the {recipe}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_connected)
            for position, name in enumerate(self.members):
                program = partial(self._run_node, name)
                nursery.start_soon(context.run_embedded, program, LOGIN, position, self.bounds.call_seconds)
            while not (late := self._find_late()):
                await self.feature.clock.sleep(_POLL_SECONDS)
            nursery.cancel_scope.cancel()
        self.feature.check(False, late)

    def expect(self, activity: str) -> None:
        """Require progress of an activity, unless that is required already."""
        self._progress_at.setdefault(activity, self._start)

    def record_progress(self, activity: str, node: str) -> None:
        if activity in self._progress_at:
            self._progress_at[activity] = max(self._start, self.feature.now)
            self._obstacles[activity] = f"it has last succeeded on {node}"

    def record_error(self, activity: str, node: str, error: TercetError) -> None:
        self._obstacles[activity] = f"its last error, on {node}: {error}"

    def _find_late(self) -> str:
        """Describe an activity that has exceeded its bound; "" if there is none."""
        self.feature.checked += 1
        gap_seconds = self.bounds.gap_seconds
        for activity, progress_at in self._progress_at.items():
            if self.feature.now - progress_at > gap_seconds:
                obstacle = self._obstacles.get(activity, "it has never ended")
                return f"{activity} has made no progress for {gap_seconds:.3g} s; {obstacle}"
        return ""

    async def _run_connected(self) -> None:
        context = self.feature.context
        first = self.members.index(self.first_member)
        urls = (*context.endpoints[first:], *context.endpoints[:first])
        db = connect(urls, timeout=self.bounds.call_seconds, secret=False, world=context.world)
        async with rpc_client_of(db) as client:
            await self._run_node(_CONNECTED, client)

    async def _run_node(self, name: str, client: RpcClient) -> None:
        await _Node(self, name, client).run()


class _Node:
    """One node during the life of its process."""

    def __init__(self, application: _Application, name: str, client: RpcClient) -> None:
        self._application = application
        self._bounds = application.bounds
        self._feature = application.feature
        self._name = name
        self._clock = client.world.clock
        self._db: Client = OpenClient(client)
        self._service = Service(self._db, self._clock, self._feature.name())
        self._numbers = count()  # of the operations

    async def run(self) -> None:
        """Run until cancelled."""
        application = self._application
        db = self._db
        service = self._service
        operations: dict[str, Callable[[int], Awaitable[None]]] = {
            "command": service.call_command,
            "query": lambda number: service.call_query(2 * number + 1),  # the odd ones are linearizable
            "event": service.emit_event,
            "timer": service.set_timer,
            "lock": service.lock,
            "job": self._run_short_job,
        }
        if self._bounds.rollout:
            operations["rollout"] = self._require_next_version
        if self._bounds.replaced:
            operations["replacement"] = self._require_successor
        ttl = self._bounds.ttl
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.consume_events)
            nursery.start_soon(self._contend, "lock")
            nursery.start_soon(self._contend, "election")
            if self._name == _CONNECTED:
                nursery.start_soon(self._add_endless_jobs)
            for kind, operation in operations.items():
                nursery.start_soon(self._repeat, kind, operation)
            async with (
                db.spread(application.prefix, application.task_keys, self._run_key, ttl=ttl, node=self._name),
                db.work(Deliveries.jobs, self._run_job, slots=_SLOTS, ttl=ttl, node=self._name),
            ):
                await trio.sleep_forever()

    # -- operations

    async def _repeat(self, kind: str, operation: Callable[[int], Awaitable[None]]) -> None:
        activity = f"the operation {kind!r} of {self._name}"
        if self._name not in self._bounds.faulty:
            self._application.expect(activity)
        while True:
            await self._try(activity, kind, partial(operation, next(self._numbers)))

    async def _try(self, activity: str, kind: str, call: Callable[[], Awaitable[None]]) -> None:
        """Make and record a call, and pause."""
        outcome = await self._feature.attempt(kind, call)
        if isinstance(outcome, TercetError):
            self._application.record_error(activity, self._name, outcome)
            await self._clock.sleep(_POLL_SECONDS)
        else:
            self._application.record_progress(activity, self._name)
            await self._clock.sleep(PAUSE_SECONDS * self._feature.rng.uniform(0.5, 1))

    async def _run_short_job(self, number: int) -> None:
        async with self._service.until_delivered(number) as order:
            await self._db.call(Deliveries.add, [order], False)

    async def _require_next_version(self, _number: int) -> None:
        *_, count_at_upgrade = await self._db.call("tally.counted")
        if count_at_upgrade == NOT_UPGRADED:
            raise Unavailable("the next version of the class is not active")

    async def _require_successor(self, _number: int) -> None:
        members = await self._db.members()
        voter_ids = {member.id for member in members if not member.is_learner}
        if self._application.replaced_id in voter_ids or len(voter_ids) < len(self._application.members):
            raise Unavailable(f"{self._bounds.replaced} has no successor that votes")

    # -- tasks

    async def _add_endless_jobs(self) -> None:
        await self._clock.sleep(_HEAD_START_SECONDS)  # so that each worker gets one
        while True:
            with suppress(TercetError):
                await self._db.call(Deliveries.add, self._application.task_keys, True)
                return
            await self._clock.sleep(_POLL_SECONDS)

    async def _contend(self, recipe: Literal["lock", "election"]) -> None:
        if self._application.first_holders[recipe] != self._name:
            await self._clock.sleep(_HEAD_START_SECONDS)
        while True:
            with suppress(TercetError):
                async with self._acquire(recipe) as held:
                    await self._work_forever(f"the holder of the {recipe}", recipe, self._put(recipe, held))
            await self._clock.sleep(_POLL_SECONDS)

    def _acquire(self, recipe: str) -> AbstractAsyncContextManager[LockHandle]:
        name = f"{self._application.prefix}/{recipe}"
        if recipe == "lock":
            return self._db.lock(name, ttl=self._bounds.ttl)
        return self._db.election(name).campaign(self._name, ttl=self._bounds.ttl)

    async def _run_key(self, key: str, held: LockHandle) -> None:
        await self._work_forever(f"the {key} of spread", "spread", self._put(key, held))

    async def _run_job(self, key: str, is_endless: bool, held: LockHandle) -> None:
        if is_endless:
            write = partial(self._db.call, Deliveries.step, held=held)
            await self._work_forever(f"the endless job {key}", "job", write)
        else:
            await self._db.call(Orders.ship, key, held=UNFENCED)

    def _put(self, key: str, held: LockHandle) -> Callable[[], Awaitable[object]]:
        return partial(self._db.put, f"{self._application.prefix}/output/{key}", self._name, held=held)

    async def _work_forever(self, activity: str, kind: str, write: Callable[[], Awaitable[object]]) -> None:
        """Read and write in turn, and retry after every error. Only a cancellation ends this."""

        async def step() -> None:
            await self._db.get(f"{self._application.prefix}/input")
            await write()

        while True:
            await self._try(activity, f"{kind}-step", step)
