"""The key-value workload: clients issue concurrent reads and writes with unique values.

A ``WorkloadSpec`` gives the weight of each operation kind. Campaigns choose from the specs in ``WORKLOADS``,
and ``generator`` builds the requests. Some clients also keep watches open. Their events are checked and serve
as evidence for operations whose responses were lost.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.statemachine.definition import definition_of
from tercet.sim.faults.operator import USER, with_login

from ..history.format import Header, History, Operation, Response
from .admin import run_maintenance
from .clients.gateway import GatewayClient
from .clients.operations import perform
from .features.registry import options_for, run_features, upgrade_for
from .generator import GENERATORS, PREFIX, PREFIX_END, ClientView
from .leases import hold_leases
from .quota_recovery import recover_from_quota
from .recorder import Recorder
from .registers import Registers, run_registers
from .v2 import run_v2
from .watch import WatchClient

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

__all__ = ["WORKLOADS", "Workload", "WorkloadSpec", "is_limited"]

CHECKPOINT_SECONDS: Final = 0.5
_PAUSE_FRACTION: Final = 0.5  # fraction of bursts that are followed by a pause
_BACKOFF_SECONDS: Final = 0.1  # backoff after a failed operation


class WorkloadSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The behavior of a workload's clients.

    ``weights`` are relative. ``pause_ms`` is the maximum pause between two operations. Each burst of
    concurrent operations has a size chosen from ``volleys``.
    """

    weights: Mapping[str, int]
    volleys: tuple[int, ...] = (1, 1, 3, 8, 24)
    keys: int = 4
    plain: bool = False  # see ``generator.ClientView``
    pause_ms: int = 60
    watchers: int = 2  # number of clients that also watch
    upkeep: bool = False  # one client also compacts and compares hashes
    gateway: bool = False  # one client sends requests through the JSON gateway, and one watches through it
    request_seconds: float = 5.0
    leases: bool = False  # run the lease workload instead
    machine: bool = False  # call a user state machine instead
    v2: bool = False  # use the v2 API instead
    limited: bool = False  # only the API subset that Kubernetes needs; never chosen at random
    ttls: tuple[int, int] = (2, 4)  # lease TTL in seconds, half-open range
    options: Mapping[str, Any] = {}  # fields of ``MemberConfig``
    scenarios: tuple[str, ...] = ()  # the ``scenarios.SCENARIOS`` that exercise it best


WORKLOADS: Final[Mapping[str, WorkloadSpec]] = MappingProxyType(
    {
        "mix": WorkloadSpec(
            weights={
                "put": 30, "get": 12, "stale-get": 6, "range": 16, "past-get": 4, "delete": 5,
                "delete-range": 1, "cas": 8, "swap": 4, "txn": 12, "fill": 1,
            },
            upkeep=True,
            gateway=True,
        ),
        "register": WorkloadSpec(
            weights={"put": 50, "get": 50}, keys=2, watchers=0, volleys=(1,), plain=True
        ),
        "txn": WorkloadSpec(weights={"cas": 50, "swap": 20, "get": 20, "delete": 10}, keys=3, watchers=1),
        "append": WorkloadSpec(weights={"append": 60, "get": 40}, keys=2, watchers=1),
        "lease": WorkloadSpec(weights={}, leases=True, request_seconds=1.5, scenarios=("leader-flap",)),
        "checkpoint": WorkloadSpec(
            weights={},
            leases=True,
            ttls=(12, 13),
            request_seconds=1.5,
            options={"enable_lease_checkpoint": True, "lease_checkpoint_interval": CHECKPOINT_SECONDS},
        ),
        "watch": WorkloadSpec(
            weights={"put": 60, "delete": 15, "delete-range": 3, "swap": 12, "get": 10},
            watchers=5,
            gateway=True,
        ),
        "quota": WorkloadSpec(
            weights={"put": 60, "swap": 10, "get": 20, "past-get": 5, "delete": 5},
            watchers=1,
            options={"quota_backend_bytes": 48 << 10},
        ),
        "machine": WorkloadSpec(
            weights={}, machine=True, watchers=0, options={"machines": (definition_of(Registers),)}
        ),
        "v2": WorkloadSpec(weights={}, v2=True, keys=3, options={"enable_v2": True}),
        "kubernetes": WorkloadSpec(
            weights={"cas": 45, "drop": 10, "get": 25, "list": 20}, plain=True, limited=True
        ),
    }
)  # fmt: skip


def is_limited(profile: str) -> bool:
    """Return whether the workload uses only the API subset that Kubernetes needs."""
    return profile in WORKLOADS and WORKLOADS[profile].limited


class Workload:
    """The clients and the history of one run; an experiment in the terms of ``sim.run``.

    Args:
        seed: Recorded in the history's header. Clients take their randomness from their own worlds.
        profile: The clients' behavior.
        fast_clocks: See ``history.Header``.
        features: See ``workloads.features``.
    """

    def __init__(
        self, seed: int, profile: WorkloadSpec, *, fast_clocks: float = 0.0, features: tuple[str, ...] = ()
    ) -> None:
        self.profile = profile
        model = "cas-register" if profile.machine else "v2" if profile.v2 else "etcd"
        retention = options_for(features, profile.options).get("auto_compaction_retention", 0.0)
        self.recorder = Recorder(
            Header(model=model, seed=seed, fast_clocks=fast_clocks, features=features, retention=retention)
        )

    @property
    def options(self) -> Mapping[str, Any]:
        """The ``MemberConfig`` fields that the workload needs on every member."""
        return options_for(self.recorder.header.features, self.profile.options)

    @property
    def upgrade(self) -> Mapping[str, Any]:
        """The ``MemberConfig`` fields that change in a rolling restart."""
        return upgrade_for(self.recorder.header.features, self.options)

    @property
    def operations(self) -> int:
        """The number of operations invoked so far."""
        return self.recorder.invoked

    def history(self) -> History:
        """Return the recorded history."""
        return self.recorder.history()

    async def client(self, context: ClientContext) -> None:
        """Run one client until ``context.stop``, and finish its in-flight operation."""
        self.recorder.tries_again = context.should_retry
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_features, self.recorder.header.features, self.recorder, context)
            await self._run_main(context)

    async def _run_main(self, context: ClientContext) -> None:
        if self.profile.v2:
            watches = context.number < self.profile.watchers
            pause_ms = self.profile.pause_ms
            await run_v2(self.recorder, context, keys=self.profile.keys, pause_ms=pause_ms, watches=watches)
            return
        async with (
            context.client(request_timeout=self.profile.request_seconds, login=USER) as client,
            self._watch_client(context) as listener,
            trio.open_nursery() as background,
        ):
            background.start_soon(self._record_healing, context)
            watcher = None
            if context.number < self.profile.watchers:
                span = (PREFIX, PREFIX_END)
                watcher = WatchClient(listener, self.recorder, context, span, scribe=context.number == 0)
                watcher.limited = self.profile.limited
                background.start_soon(watcher.run)
            async with trio.open_nursery() as work:
                if self.profile.upkeep and context.number == 1:
                    work.start_soon(run_maintenance, self.recorder, context)
                await self._work(context, client)
            if watcher is not None:
                await watcher.finish(self.recorder.newest)
            background.cancel_scope.cancel()

    def _watch_client(self, context: ClientContext) -> RpcClient:
        """Return the client to use for watches."""
        client = context.client(login=USER)
        return GatewayClient(client, USER) if self.profile.gateway and context.number == 1 else client

    async def _work(self, context: ClientContext, client: RpcClient) -> None:
        """Run the workload's operations until ``context.stop``."""
        if self.profile.machine:
            await run_registers(self.recorder, context, client, self.profile.pause_ms)
        elif self.profile.leases:
            await hold_leases(self.recorder, context, client, PREFIX, PREFIX_END, self.profile.ttls)
        elif self.profile.gateway and context.number == 2:
            async with GatewayClient(client, USER) as other:
                await _Caller(self, context, other).run()
        else:
            await _Caller(self, context, client).run()

    async def _record_healing(self, context: ClientContext) -> None:
        await context.stop.wait()
        self.recorder.mark_healed(context.now())


class _Caller:
    """One process: generates and executes operations, tracks what it observed, and pauses occasionally."""

    def __init__(self, workload: Workload, context: ClientContext, client: RpcClient) -> None:
        self.recorder, self.context, self.client = workload.recorder, context, client
        self.profile = workload.profile
        self.rng = context.world.rng.stream("calls")
        self.view = ClientView(self.rng, str(context.number), self.profile.keys, plain=self.profile.plain)
        self.kinds = list(self.profile.weights)
        self.weights = list(self.profile.weights.values())

    async def run(self) -> None:
        """Issue bursts of concurrent operations, each after the previous burst has completed."""
        context, rng = self.context, self.rng
        while not context.stop.is_set():
            async with trio.open_nursery() as nursery:
                for _ in range(rng.choice(self.profile.volleys)):
                    nursery.start_soon(self._call)
            if rng.random() < _PAUSE_FRACTION:
                await context.world.clock.sleep(rng.randrange(1, self.profile.pause_ms + 1) / 1000)

    async def _call(self) -> None:
        context = self.context
        kind = self.rng.choices(self.kinds, self.weights)[0]
        operation = GENERATORS[kind](self.view, Operation(context.number, kind, 0, key=self.view.key()))
        action = partial(with_login, self.client, partial(perform, self.client, operation))
        response = await self.recorder.call(operation, action, context.now)
        if isinstance(response, Response):
            self.view.observe(operation, response)
            return
        if self.recorder.last_error == rpc_errors.NO_SPACE.message:
            await recover_from_quota(context, self.recorder)
        await context.world.clock.sleep(_BACKOFF_SECONDS)
