"""Start the operations of each load on their schedule, and record samples (``history.load``)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from tercet.jepsen_like.history.format import Operation
from tercet.jepsen_like.history.load import (
    LATENCY_SECONDS_MAX,
    SAMPLE,
    Sample,
    has_recovered,
    is_recovery_due,
)
from tercet.net.client.client import rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.machines.subscription import EVENTS
from tercet.net.client.rpc.channel import Call, GrpcChannel
from tercet.net.client.rpc.client import RpcClient
from tercet.net.embed.in_process import StreamingCall, UnaryCall
from tercet.sim.faults.operator import LOGIN

from ..features.base import OpenClient
from ..recorder import Recorder
from .kinds import LOAD_KINDS, Service

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

FIXED_RATE: Final = "fixed-rate"
#: A load drops new operations while the arrivals of this many seconds are pending. This bounds the time that
#: a recovery needs, however long the faults last. It exceeds the timeout of a call.
BACKLOG_SECONDS_MAX: Final = 6.0
_SAMPLE_NS: Final = 490_000_000  # at least, because a sample ends with an arrival


class Loads(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The loads of a run, and the ``Workload.client`` that runs them.

    Attributes:
        kinds: Keys of ``LOAD_KINDS``. They are divided among the client hosts.
        is_embedded: Whether each load runs in a member's process, on the client of ``tercet.member``.
        has_auth: Whether authentication is enabled, also after healing.
    """

    kinds: tuple[str, ...] = tuple(LOAD_KINDS)
    is_embedded: bool = False
    has_auth: bool = False

    async def __call__(self, recorder: Recorder, context: ClientContext, _pause_ms: int) -> None:
        """Run this host's loads until each has recovered after ``context.stop``, or has failed to."""
        async with trio.open_nursery() as nursery:
            for name in self.kinds[context.number % context.count :: context.count]:
                nursery.start_soon(self._run_load, name, recorder, context)

    async def _run_load(self, name: str, recorder: Recorder, context: ClientContext) -> None:
        async def program(client: RpcClient) -> None:
            await _Load(name, recorder, context, client).run()

        if self.is_embedded:
            await context.run_embedded(program, LOGIN)
            return
        urls = context.client().endpoints  # each host begins with another member
        db = connect(urls, user=LOGIN.name, password=LOGIN.password, secret=False, world=context.world)
        # Entering ``db`` itself would log in, and so fail during a fault.
        async with rpc_client_of(db) as client:
            await program(client)


class _Load:
    """One load during the life of its process."""

    def __init__(self, name: str, recorder: Recorder, context: ClientContext, client: RpcClient) -> None:
        self._name = name
        self._kind = LOAD_KINDS[name]
        self._recorder = recorder
        self._context = context
        self._clock = client.world.clock
        self._requests = _RequestCounter(client)
        prefix = f"g/{name}/{recorder.unique_number(context.now()):x}"
        self._service = Service(OpenClient(client), self._clock, prefix)
        self._began = context.now()
        self._arrivals = 0
        self._pending: set[int] = set()  # the numbers of the operations
        # Of the operations that have ended during the current sample:
        self._on_time = 0
        self._missed = 0
        self._highest_latency = 0

    def _age(self, number: int) -> int:
        """Return the ns since the scheduled time of an operation. They are negative before that time."""
        return self._context.now() - self._began - round((number + 1) * 1e9 / self._kind.rate)

    async def run(self) -> None:
        """Run until the load has recovered after healing, or its time for that is over."""
        samples: list[Sample] = []
        async with trio.open_nursery() as nursery:
            for consumer in self._kind.consumers:
                nursery.start_soon(consumer, self._service)
            while not has_recovered(samples) and not is_recovery_due(samples):
                samples.append(await self._run_sample(nursery))
                self._record(samples[-1])
            # The last operations get their time too, so that the history does not show them as lost.
            with self._clock.timeout(LATENCY_SECONDS_MAX):
                while self._pending:
                    await self._clock.sleep(1 / self._kind.rate)
            nursery.cancel_scope.cancel()

    def _record(self, sample: Sample) -> None:
        returned = self._recorder.time(self._context.now())
        process = self._context.number
        self._recorder.note(Operation(process, SAMPLE, sample.end, returned, "ok", self._name, tuple(sample)))

    async def _run_sample(self, nursery: trio.Nursery) -> Sample:
        """Start the operations of one interval, and return its measurements."""
        begin = self._context.now()
        is_healed = self._context.stop.is_set()
        earlier_arrivals = self._arrivals
        backlog = len(self._pending) + len(self._kind.consumers)
        self._on_time = self._missed = self._highest_latency = 0
        while self._context.now() < begin + _SAMPLE_NS:
            await self._clock.sleep(max(0.001, -self._age(self._arrivals) / 1e9))
            while self._age(self._arrivals) >= 0:  # many are due if this process was paused
                if len(self._pending) < BACKLOG_SECONDS_MAX * self._kind.rate:
                    self._pending.add(self._arrivals)
                    nursery.start_soon(self._run_operation, self._arrivals)
                else:
                    self._missed += 1
                self._arrivals += 1
        return Sample(
            begin=begin,
            end=self._recorder.time(self._context.now()),
            is_healed=int(is_healed),
            offered=self._arrivals - earlier_arrivals,
            on_time=self._on_time,
            missed=self._missed,
            backlog=backlog,
            requests=self._requests.take_successes(),
            latency=max([self._highest_latency, *map(self._age, self._pending)]),
        )

    async def _run_operation(self, number: int) -> None:
        async def perform() -> bool:
            await self._kind.operation(self._service, number)
            return True

        operation = Operation(self._context.number, self._name, 0, value=number)
        has_succeeded, _ = await self._recorder.call_once(operation, perform, self._context.now)
        self._pending.remove(number)
        latency = self._age(number)
        self._highest_latency = max(self._highest_latency, latency)
        if has_succeeded and latency <= LATENCY_SECONDS_MAX * 1e9:
            self._on_time += 1
        else:
            self._missed += 1


class _RequestCounter:
    """Observes the RPCs that a client starts on any of its channels, including retries and logins."""

    def __init__(self, client: RpcClient) -> None:
        self._calls: list[Call] = []
        self._client = client
        self._connection = client.connection
        vars(client)["connection"] = self._observed_connection

    async def _observed_connection(self) -> GrpcChannel:
        channel = await self._connection()
        self._observe(channel)
        return channel

    def _observe(self, channel: GrpcChannel) -> None:
        def start(path: str, *args: Any, **named: Any) -> Call:
            call = type(channel).start(channel, path, *args, **named)
            # A subscription polls most often without a backlog, and also for the events of other loads.
            if path != EVENTS:
                self._calls.append(call)
            return call

        vars(channel)["start"] = start

    def take_successes(self) -> int:
        """Return the number of RPCs that have succeeded since the previous call."""
        if channel := self._client.current_connection:  # a dial may have succeeded after its caller has left
            self._observe(channel)
        successes = sum(map(_has_succeeded, self._calls))
        self._calls = [call for call in self._calls if not call.ended]
        return successes


def _has_succeeded(call: Call) -> bool:
    """Return whether an RPC has ended with a successful response of its own."""
    # A request to a silent member ends with the response to its hedge, which is counted as another RPC.
    is_in_process = isinstance(call, UnaryCall | StreamingCall)
    return call.ended and call.error is None and (call.has_data or is_in_process)
