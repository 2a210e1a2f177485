"""The clients of the main workloads that use the v3 API.

``Requests`` issues concurrent reads and writes with unique values, which ``generator`` builds. A ``KvClient``
runs such operations, and on some hosts also keeps watches open. Their events are checked and serve as
evidence for operations whose responses were lost.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from tercet.core.suggest import unknown_name_message
from tercet.sim.faults.operator import USER, with_login

from ..history.format import Operation, Response
from .admin import run_maintenance
from .clients.gateway import GatewayClient
from .clients.operations import perform
from .generator import GENERATORS, PREFIX, PREFIX_END, ClientView, open_range_end
from .leases import hold_leases
from .pacing import Pacer
from .quota_recovery import recover_from_quota
from .recorder import Recorder
from .watch import WatchClient

if TYPE_CHECKING:
    from tercet.net.client.rpc.client import RpcClient
    from tercet.sim.run import ClientContext

_PAUSE_FRACTION: Final = 0.5  # fraction of bursts that are followed by a pause
_BACKOFF_SECONDS: Final = 0.1  # backoff after a failed operation
_LEASE_TTL: Final = 1_000_000  # seconds; no run and no clock fault reaches it
# The numbers of the clients that have further roles.
_RECORDING_CLIENT: Final = 0  # records all events
_MAINTENANCE_CLIENT: Final = 1
_GATEWAY_WATCH_CLIENT: Final = 1
_GATEWAY_REQUEST_CLIENT: Final = 2


class KvClient(msgspec.Struct, frozen=True):
    """A workload client that runs ``work`` on an open connection, next to watches and maintenance."""

    work: Callable[[Recorder, ClientContext, RpcClient, int], Awaitable[None]]  # last argument: ``pause_ms``
    watchers: int = 2  # number of clients that also watch
    maintenance: bool = False  # one client also compacts and compares hashes
    gateway: bool = False  # one client sends requests through the JSON gateway, and one watches through it
    request_seconds: float = 5.0
    limited: bool = False  # only the API subset that Kubernetes needs

    async def __call__(self, recorder: Recorder, context: ClientContext, pause_ms: int) -> None:
        """Run one client until ``context.stop``, and finish its in-flight operations.

        The client's number selects its further roles. The first ``watchers`` clients also watch, and wait for
        the newest revision at the end.
        """
        async with (
            context.client(request_timeout=self.request_seconds, login=USER) as client,
            self._watch_client(context) as watch_client,
            trio.open_nursery() as background,
        ):
            background.start_soon(_record_healing, recorder, context)
            watcher = None
            if context.number < self.watchers:
                span = (PREFIX, PREFIX_END)
                records_all = context.number == _RECORDING_CLIENT
                watcher = WatchClient(watch_client, recorder, context, span, records_all=records_all)
                watcher.limited = self.limited
                background.start_soon(watcher.run)
            async with trio.open_nursery() as nursery:
                if self.maintenance and context.number == _MAINTENANCE_CLIENT:
                    nursery.start_soon(run_maintenance, recorder, context)
                if self.gateway and context.number == _GATEWAY_REQUEST_CLIENT:
                    async with GatewayClient(client, USER) as gateway:
                        await self.work(recorder, context, gateway, pause_ms)
                else:
                    await self.work(recorder, context, client, pause_ms)
            if watcher is not None:
                await watcher.finish(recorder.newest_revision)
            background.cancel_scope.cancel()

    def _watch_client(self, context: ClientContext) -> RpcClient:
        """Return the client to use for watches."""
        client = context.client(login=USER)
        if self.gateway and context.number == _GATEWAY_WATCH_CLIENT:
            return GatewayClient(client, USER)
        return client


async def _record_healing(recorder: Recorder, context: ClientContext) -> None:
    await context.stop.wait()
    recorder.mark_healed(context.now())


def lease_client(ttls: tuple[int, int], requests: Requests | None = None) -> KvClient:
    """Return a client that holds leases with TTLs in this half-open range of seconds.

    Args:
        requests: Sent at the same time. They may overwrite the keys of the leases, but must not delete them.
    """

    async def work(recorder: Recorder, context: ClientContext, client: RpcClient, pause_ms: int) -> None:
        async with trio.open_nursery() as nursery:
            if requests is not None:
                nursery.start_soon(requests, recorder, context, client, pause_ms)
            await hold_leases(recorder, context, client, PREFIX, PREFIX_END, ttls)

    return KvClient(work, request_seconds=1.5)


class Requests(msgspec.Struct, frozen=True):
    """Random key-value requests; a ``KvClient.work``."""

    weights: Mapping[str, int]  # the relative frequency of each kind in ``generator.GENERATORS``
    keys: int | tuple[str, ...] = 4  # the number or the names of the keys that most operations use
    bursts: tuple[int, ...] = (1, 1, 3, 8, 24)  # choices for the number of concurrent operations
    plain: bool = False  # see ``generator.ClientView``

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for an unknown kind, which a campaign would report as a crash."""
        for kind in self.weights:
            if kind not in GENERATORS:
                raise ValueError(unknown_name_message("request kind", kind, tuple(GENERATORS)))

    async def __call__(
        self, recorder: Recorder, context: ClientContext, client: RpcClient, pause_ms: int
    ) -> None:
        """Issue bursts of concurrent operations, each after the previous burst has completed."""
        rng = context.world.rng.stream("calls")
        open_end = open_range_end(recorder.header.features)
        view = ClientView(rng, str(context.number), self.keys, plain=self.plain, open_end=open_end)
        kinds = list(self.weights)
        weights = list(self.weights.values())

        async def call() -> None:
            """Make one random request. After a failure, back off; after NOSPACE, free space first."""
            pacer.count_call(weight=2)  # see ``Pacing.calls_per_second``
            kind = rng.choices(kinds, weights)[0]
            operation = view.operation(context.number, kind, view.key())
            action = partial(with_login, client, partial(perform, client, operation))
            response = await recorder.call(operation, action, context.now)
            if isinstance(response, Response):
                view.observe(operation, response)
                return
            if recorder.was_database_full:
                await recover_from_quota(context, recorder)
            await context.world.clock.sleep(_BACKOFF_SECONDS)

        async def grant() -> tuple[int, int]:
            lease = await with_login(client, partial(client.lease_grant, _LEASE_TTL))
            view.lease = lease.id
            return lease.id, lease.ttl

        pacer = Pacer(recorder.pacing, context)
        while not context.stop.is_set():
            async with trio.open_nursery() as nursery:
                if not self.plain and not view.lease:
                    operation = Operation(context.number, "grant", 0, value=_LEASE_TTL)
                    nursery.start_soon(recorder.call, operation, grant, context.now)
                for _ in range(pacer.burst_size(rng, self.bursts)):
                    nursery.start_soon(call)
            if rng.random() < _PAUSE_FRACTION:
                await pacer.between_iterations(rng.randrange(1, pause_ms + 1) / 1000)
