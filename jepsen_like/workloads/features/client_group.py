"""Run several public clients of one host together, and require that they finish after healing.

An iteration starts tasks that use the clients, and then alternates between disturbing them and waiting for a
condition. While faults are active, it waits without a limit. After healing, each step has a deadline. So a
task that has missed its wake-up during a fault is reported, however long that fault lasted.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final, Generic, TypeVar

import trio

from tercet.core.errors import TercetError
from tercet.net.client.client import Client
from tercet.net.client.holding.severity import is_transient
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.client.rpc.connector import Connector, DialSettings
from tercet.net.client.rpc.errors import Compacted
from tercet.net.world import World
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.faults.operator import LOGIN

from ..clients.faulty_proxy import FaultyProxy, open_proxy
from .base import Anomaly, FeatureClient, Indeterminate, OpenClient

T = TypeVar("T")

#: Replaces the loggers of the client library, because a log record reads the real time.
SILENT_LOGGER: Final = logging.Logger("silent", logging.CRITICAL)
#: After healing, a step may take the sum of these seconds. That is enough to detect a dead connection and
#: for an abandoned lease to expire, and less than a waiter's ``RECHECK_SECONDS``.
_STALL_SECONDS: Final = (3.0, 9.0, 3.0)
_POLL_SECONDS: Final = 0.04
_RECONNECT_SECONDS: Final = 0.12  # usually enough to connect again and to read
_READ_SECONDS: Final = 0.3  # between two reads of a condition in the cluster
#: The timeouts after which an iteration of an observer or a subscription is cancelled and repeated.
_CANCEL_SECONDS: Final = (0.0005, 0.002, 0.01, 0.3)
#: A dead connection is closed within 8 s. Go servers allow one ping per 5 s.
_KEEPALIVE: Final = KeepaliveParams(ping_after=6.0, ping_timeout=1.0)
_FIRST_LOSSES: Final = 2  # the responses that a participant may lose before it is disturbed


class _CountingClient(RpcClient):
    """Counts the unary calls whose errors a recipe may hide."""

    def __init__(self, world: World, settings: DialSettings, login: tuple[str, str] | None) -> None:
        super().__init__(lambda _: Connector(world, settings, self._open_channel), login)
        self.failed_calls = 0  # those that have raised an exception or were cancelled

    async def call(self, *arguments: Any, **options: Any) -> Any:
        """See ``RpcClient.call``."""
        try:
            return await super().call(*arguments, **options)
        except BaseException:
            self.failed_calls += 1
            raise


class Participant:
    """One client of a group.

    Attributes:
        proxy: Injects faults into the connections of ``client``.
        client: Makes the calls of ``db``.
        db: The public client.
    """

    def __init__(self, proxy: FaultyProxy, client: _CountingClient) -> None:
        self.proxy = proxy
        self.client = client
        self.db: Client = OpenClient(client)


class ClientGroup:
    """The clients and tasks of one iteration; see ``open_group``."""

    def __init__(
        self, feature: FeatureClient, participants: list[Participant], nursery: trio.Nursery
    ) -> None:
        self.feature = feature
        self.participants = participants
        #: The exceptions of the tasks and of the body. The first one cancels all others.
        self.errors: list[Exception] = []
        self._nursery = nursery
        self.awaited = "its first step"  # describes what the body waits for
        self._steps_begun = 0

    def start(self, task: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Run a task until it returns or the group closes."""
        self._nursery.start_soon(self._run, partial(task, *arguments))

    async def _run(self, task: Callable[[], Awaitable[object]]) -> None:
        with self.collecting_errors():
            await task()

    @contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Close the group if the body fails."""
        try:
            yield
        except (Anomaly, Indeterminate, TercetError) as error:
            self.errors.append(error)
            self._nursery.cancel_scope.cancel()

    def begin_step(self, what: str) -> None:
        """Restart the deadline. ``what`` completes the sentence "A client still waits for ..."."""
        self.awaited = what
        self._steps_begun += 1

    async def until(self, what: str, condition: Callable[[], object]) -> None:
        """Wait until a condition on this host's memory holds."""
        self.begin_step(what)
        while not condition():
            await self.feature.clock.sleep(_POLL_SECONDS)
        self.feature.checked += 1

    async def read_until(self, what: str, read: Callable[[], Awaitable[T | None]]) -> T:
        """Repeat a read until it returns a true value, and return that. Inconclusive reads are repeated."""
        self.begin_step(what)
        while True:
            try:
                result = await read()
            except Indeterminate:
                result = None
            except TercetError as error:
                if not is_transient(error):
                    raise
                result = None
            if result:
                self.feature.checked += 1
                return result
            await self.feature.clock.sleep(_READ_SECONDS)

    async def pause(self) -> None:
        """Sleep for a random time, so that the steps of an iteration meet different faults."""
        await self.feature.clock.sleep(self.feature.rng.choice((0.0, 0.005, 0.05, 0.3)))

    @asynccontextmanager
    async def disturbing(self, *participants: Participant, compacts: bool = True) -> AsyncIterator[None]:
        """Make some participants miss the body's changes. With ``compacts``, often compact those changes.

        Each participant may lose a response. In addition, 30% are offline during the body. Another 25% must
        reconnect and read the state before the body, but their watches start only after it.
        """
        rng = self.feature.rng
        with ExitStack() as faults:
            are_watches_delayed = False
            for participant in participants:
                proxy = participant.proxy
                proxy.losses_left = max(proxy.losses_left, 1)
                roll = rng.random()
                if roll < 0.3:
                    faults.enter_context(proxy.offline())
                elif roll < 0.55:
                    faults.enter_context(proxy.delaying_watches())
                    proxy.close_connections()
                    are_watches_delayed = True
            if are_watches_delayed:
                await self.feature.clock.sleep(_RECONNECT_SECONDS)
            yield
            if compacts and rng.random() < 0.45:
                await self._compact()

    async def _compact(self) -> None:
        """Try to compact all history so far. Do nothing if that would disturb another workload."""
        feature = self.feature
        # After healing, other workloads need the history to finish. With a retention, the workload
        # auto-compaction can check the members' compactions only if no client compacts first.
        if feature.context.stop.is_set() or feature.recorder.header.retention:
            return
        try:
            revision = await self._write_filler_key()
            await feature.compact(revision)
            await feature.clock.sleep(_POLL_SECONDS)  # for the other members to apply it
        except Indeterminate:
            pass  # no check depends on the compaction

    async def _write_filler_key(self) -> int:
        """Write an unrelated key and return the revision. Raises ``Indeterminate`` in a full database."""
        key = f"g/{self.feature.kind}/filler"
        return await self.feature.expect_ok("put", partial(self.feature.db.put, key, ""), key=key)

    async def enforce_deadline(self) -> None:
        """After healing, raise ``Anomaly`` if a step takes too long although the cluster accepts writes."""
        feature = self.feature
        await feature.context.stop.wait()
        while True:
            steps_before = self._steps_begun
            for seconds in _STALL_SECONDS:
                await feature.clock.sleep(seconds * feature.timeout_scale)
                if steps_before != self._steps_begun:
                    break
                await self._write_filler_key()  # ends the iteration if the cluster accepts no writes
            if steps_before == self._steps_begun:
                raise self._stall_anomaly()

    def _stall_anomaly(self) -> Anomaly:
        """Return the anomaly for a missed deadline. It names the calls that outlasted the last wait."""
        feature = self.feature
        text = f"{sum(_STALL_SECONDS):g} s after healing, a client still waits for {self.awaited}"
        last_wait_began_ns = (feature.now - _STALL_SECONDS[-1] * feature.timeout_scale) * 1e9
        stuck_calls = sorted(invoked for invoked in feature.pending_calls if invoked < last_wait_began_ns)
        return Anomaly(text, *stuck_calls, violates="progress", objects=feature.involved())


@asynccontextmanager
async def open_group(
    feature: FeatureClient, size: int, *, request_timeout: float = 2.0
) -> AsyncIterator[ClientGroup]:
    """Open ``size`` clients. At the exit, cancel the tasks that still run.

    Raises:
        Anomaly: A check has failed, or a step has missed its deadline. It takes precedence.
        Indeterminate, TercetError: The body or a task has raised it.
    """
    feature.involve_library()
    async with AsyncExitStack() as clients:
        participants = [await _open_participant(feature, clients, request_timeout) for _ in range(size)]
        async with trio.open_nursery() as nursery:
            group = ClientGroup(feature, participants, nursery)
            group.start(group.enforce_deadline)
            with group.collecting_errors():
                yield group
            nursery.cancel_scope.cancel()
    _raise_first_error(feature, group.errors)


def _raise_first_error(feature: FeatureClient, errors: list[Exception]) -> None:
    """Raise the first error that shows a bug, as an ``Anomaly``. Otherwise raise the first error, if any."""
    for error in errors:
        if isinstance(error, Anomaly):
            raise error
        if isinstance(error, Compacted):
            raise Anomaly(
                f"a recipe has not recovered from a compaction: {error}",
                objects=[*feature.involved(), ObjectId.component(Component.COMPACTION)],
            )
    if errors:
        raise errors[0]


async def _open_participant(
    feature: FeatureClient, stack: AsyncExitStack, request_timeout: float
) -> Participant:
    """Open a client behind its own proxy, with the endpoints in a random order. ``stack`` closes both."""
    template = feature.context.client(request_timeout=request_timeout)  # only provides the settings
    endpoints = list(template.endpoints)
    feature.rng.shuffle(endpoints)
    proxy = await stack.enter_async_context(
        open_proxy(template.world, feature.rng, feature.context.report_fault)
    )
    proxy.reframed_fraction = 0  # it costs time, and the workloads of the client's API cover it
    proxy.losses_left = _FIRST_LOSSES
    proxy.on_call = feature.count_call
    settings = DialSettings(endpoints, template.request_timeout, keepalive=_KEEPALIVE)
    client = _CountingClient(proxy.world, settings, LOGIN)
    await stack.enter_async_context(client)
    return Participant(proxy, client)


async def next_despite_cancellations(feature: FeatureClient, iterator: AsyncIterator[T]) -> T:
    """Return the next item of an iterator that must lose nothing if an iteration is cancelled."""
    if feature.rng.random() < 0.3:
        with feature.clock.timeout(feature.rng.choice(_CANCEL_SECONDS)):
            return await anext(iterator)
    return await anext(iterator)


class Follower(Generic[T]):
    """Consumes an ``Observer`` in a task of a group.

    Args:
        check: Called with each state.
    """

    def __init__(self, group: ClientGroup, observer: AsyncIterator[T], check: Callable[[T], None]) -> None:
        #: The states that the observer has yielded.
        self.states: list[T] = []
        self._group = group
        group.start(self._follow, observer, check)

    async def _follow(self, observer: AsyncIterator[T], check: Callable[[T], None]) -> None:
        """Check and store each state. Once it has yielded one, an observer must outlast transient errors."""
        feature = self._group.feature
        while True:
            try:
                state = await next_despite_cancellations(feature, observer)
            except TercetError as error:
                gave_up = bool(self.states) and is_transient(error)
                feature.check(not gave_up, f"an observer raised {error!r} instead of waiting")
                raise
            feature.check(self.states[-1:] != [state], f"an observer yielded {state} twice in a row")
            check(state)
            self.states.append(state)
            await self._group.pause()  # a compaction can overtake a slow reader

    async def until(self, what: str, condition: Callable[[T], object]) -> None:
        """Wait until the latest state satisfies the condition."""
        await self._group.until(
            f"an observer to show {what}", lambda: self.states and condition(self.states[-1])
        )
