"""The asyncio client and the blocking client, with the checks of the workloads ``lock`` and ``watchers``.

The production bridges (``net.client.bridges``) run on simulated threads, sockets and locks. Only their call
of ``trio.run`` is replaced: its main function becomes a task of the simulation's Trio loop. This module has
no model of its own. It passes the checks of those two workloads to an ``Application``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import trio

from tercet.net.client.client import Client, rpc_client_of
from tercet.net.client.connect import bridge_to_asyncio
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.recipes.mutex import NotAcquired
from tercet.net.client.rpc.client import open_client
from tercet.net.common.tasks import in_background
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...clients.faulty_proxy import open_proxy
from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from ..concurrency.lock import LAST_SECONDS, acquire, check_hold
from ..concurrency.lock_eviction import check_eviction, evict
from ..watchers import check_streams
from .applications import Application, AsyncioApplication, BlockingApplication
from .session import Session
from .streams import KEEPALIVE

_APPLICATIONS: Final = (AsyncioApplication, BlockingApplication)
_KINDS: Final = ("lock", "election", "semaphore")
_REQUEST_SECONDS: Final = 2.0
_WAIT_SECONDS: Final = (0.1, 0.3, 4.0, 4.0)  # for a lock; a waiter that gives up leaves the queue
#: After these seconds, asyncio cancels a contender while it connects, waits, holds or leaves.
_CANCEL_SECONDS: Final = (0.002, 0.01, 0.05, 0.4, 60.0, 60.0, 60.0, 60.0)
#: A holder stays this many times longer than one on Trio, so that a partition can outlast its lease.
_HOLD_FACTORS: Final = (1, 1, 5)
_READ_SECONDS: Final = (0.0005, 0.002, 0.02, 0.15, 1.0, 1.0)  # the timeout of one read of a stream
_STATUS_KEY: Final = "g/client-bridges/status"  # holders write it while they work


@feature_workload(
    "client-bridges",
    checks="lock or watch guarantee",
    gateway=False,
    pause_ms=400,
    hosts=3,
    drawn=False,
    needs_final=True,
    needs_threads=True,
    summary=(
        "The asyncio client and the blocking client, with the checks of `lock` and `watchers`. Holders use "
        "`wait_for`, `timeout` and `TaskGroup`, and stop helper tasks."
    ),
    explanation=(
        "On asyncio and in blocking code, as on Trio, a holder must stop when it loses its lock, fencing "
        "tokens must increase, and a watch must deliver every change exactly once."
    ),
)
async def run_client_bridges(feature: FeatureClient) -> None:
    """Run one iteration: contend for a lock, be evicted, or watch. The final iteration does the first two."""
    feature.involve_library()
    rng = feature.rng
    if feature.is_final:
        checks = [(application_class, _check_eviction) for application_class in _APPLICATIONS]
        checks.append((rng.choice(_APPLICATIONS), _contend))
    else:
        checks = [(rng.choice(_APPLICATIONS), rng.choice(_CHECKS))]
    for application_class, check in checks:
        async with application_class(rng).running() as application:
            await check(feature, application)


def _create_client(feature: FeatureClient) -> Client:
    return Client(
        feature.context.client(request_timeout=_REQUEST_SECONDS, login=LOGIN), bridge=bridge_to_asyncio
    )


async def _work(
    feature: FeatureClient, application: Application, db: Client, until: Callable[[], bool]
) -> None:
    """In the application: repeat one of its steps until the condition holds."""
    step = feature.rng.choice(application.steps)
    while not until():
        feature.count_call()
        await step(db, _STATUS_KEY)


async def _contend(feature: FeatureClient, application: Application) -> None:
    """Acquire the lock for which all clients of the run contend, and hold it for a while."""
    rng = feature.rng
    kind: str = feature.recorder.shared.setdefault(f"g/{feature.kind}/kind", rng.choice(_KINDS))
    name = f"g/{feature.kind}/{kind}"
    feature.involve(ObjectId.prefix(name))
    wait = LAST_SECONDS if feature.is_final else rng.choice(_WAIT_SECONDS)
    cancel_after = max(_CANCEL_SECONDS) if feature.is_final else rng.choice(_CANCEL_SECONDS)
    hold_factor = 1 if feature.is_final else rng.choice(_HOLD_FACTORS)

    async def work(db: Client, seconds: float) -> None:
        end = feature.now + seconds * hold_factor
        await _work(feature, application, db, until=lambda: feature.now >= end)

    async def contend() -> None:
        async with (
            application.timeout(cancel_after),
            application.connect(partial(_create_client, feature)) as db,
            acquire(db, name, kind, str(feature.context.number), wait) as held,
        ):
            await check_hold(feature, db, name, kind, held, application.client_name, partial(work, db))

    try:
        await application.run(contend)
    except (NotAcquired, TimeoutError) as error:
        feature.check(not feature.is_final, f"{name} could not be acquired within {wait:g} s")
        raise Indeterminate("the contender has given up") from error


async def _check_eviction(feature: FeatureClient, application: Application) -> None:
    """Evict a holder from Trio, while the holder's body works in the application."""
    send_holder, holders = trio.open_memory_channel[tuple[LockHandle, float]](1)
    may_leave = trio.Event()
    errors: list[Exception] = []  # of the eviction

    async def evict_holder() -> None:
        held, seconds = await holders.receive()
        try:
            await evict(feature, held)
            await feature.clock.sleep(seconds)
        except Exception as error:
            errors.append(error)
        may_leave.set()

    async def evict_and_stay(db: Client, held: LockHandle, seconds: float) -> None:
        trio.from_thread.run_sync(send_holder.send_nowait, (held, seconds))
        await _work(feature, application, db, until=may_leave.is_set)
        if errors:  # the holder may not have been evicted
            raise errors[0]

    client = application.connect(partial(_create_client, feature))
    async with in_background(evict_holder):
        await application.run(check_eviction, feature, client, evict_and_stay)


async def _watch(feature: FeatureClient, application: Application) -> None:
    """Follow keys with the application's watches and views, through a faulty proxy."""
    urls = feature.rng.sample(feature.context.endpoints, len(feature.context.endpoints))
    async with open_proxy(feature.context.world, feature.rng, feature.context.report_fault) as proxy:

        def create() -> Client:
            world = proxy.world
            rpc = open_client(world, urls, request_timeout=_REQUEST_SECONDS, login=LOGIN, keepalive=KEEPALIVE)
            return Client(rpc, bridge=bridge_to_asyncio)

        client = application.connect(create)
        db = await application.run(client.__aenter__)
        try:
            streams = _ApplicationStreams(feature, application, db, create())
            await check_streams(feature, Session(feature, cast("Client", streams), proxy, _REQUEST_SECONDS))
        finally:
            await application.run(client.__aexit__, None, None, None)


#: An iteration under faults runs one of these.
_CHECKS: Final = (_contend, _contend, _check_eviction, _watch)


class _ApplicationStreams:
    """Stands in for the Trio client of a ``Session``. Its watches and views are those of an application.

    Args:
        db: The application's open client.
        template: A client with the same settings, which is never opened.
    """

    def __init__(
        self, feature: FeatureClient, application: Application, db: Client, template: Client
    ) -> None:
        self._rpc = rpc_client_of(template)
        self._stream = partial(_ApplicationStream, feature, application)
        self._db = db

    def watch(self, *arguments: Any, **options: Any) -> _ApplicationStream:
        return self._stream(self._db.watch(*arguments, **options))

    def views(self, **options: Any) -> _ApplicationStream:
        return self._stream(self._db.views(**options))


class _ApplicationStream:
    """On Trio: a watch or a view that the application reads, with timeouts that must lose nothing."""

    def __init__(self, feature: FeatureClient, application: Application, stream: Any) -> None:
        self._rng = feature.rng
        self._application = application
        self._stream = stream
        self._is_entered = False

    async def __aenter__(self) -> None:
        await self._application.run(self._stream.__aenter__)
        self._is_entered = True

    async def __aexit__(self, *error: object) -> None:
        if self._is_entered:
            await self._application.run(self._stream.__aexit__, *error)

    def __aiter__(self) -> _ApplicationStream:
        return self

    async def __anext__(self) -> Any:
        while True:
            await trio.lowlevel.checkpoint_if_cancelled()
            seconds = self._rng.choice(_READ_SECONDS)
            with suppress(TimeoutError):
                return await self._application.run(self._application.read, self._stream, seconds)
