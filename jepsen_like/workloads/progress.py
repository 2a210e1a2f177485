"""Check that requests complete while a fault lasts. ``campaign.lasting`` derives the bounds from the fault.

One client works in rounds. A round sends the same kind of request to every member at the same instant, so
members that hold back requests one after another pass, and members that do so together fail. A request is
retried after an error, until its bound has passed. A bulk writer runs next to the rounds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import cycle
from typing import Final, TypeVar

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.cluster import Cluster

from .features.base import Anomaly, FeatureClient, Indeterminate, run_feature
from .workload import INLINE, Workload

T = TypeVar("T")

#: The size of the values that the rounds write. Members let writes of up to 1 KiB bypass their write queue.
PROBE_BYTES: Final = 1_200
_NAME: Final = "progress"
PROPERTY: Final = "progress during a fault"
_LEASE_TTL: Final = 600  # seconds; longer than any run
_CALL_SECONDS: Final = 600.0  # the bounds end a call earlier
_ROUND_PAUSE_SECONDS: Final = 0.5
_RETRY_SECONDS: Final = 0.1
_COMPACTION_SECONDS: Final = 1.0


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """What the cluster must achieve while a fault lasts.

    Attributes:
        read_seconds: The bound for a linearizable read, a lease renewal and the creation of a watch.
        write_seconds: The bound for a put, and for its event to reach a watcher on the same member.
        failover_seconds: The additional time for one of the rounds, if the fault may depose the leader.
        excused_members: How many members may miss the bound in one round.
        may_be_full: Whether a rejection with NOSPACE completes a write.
    """

    read_seconds: float
    write_seconds: float
    failover_seconds: float = 0.0
    excused_members: int = 0
    may_be_full: bool = False


class BulkLoad(msgspec.Struct, frozen=True, kw_only=True):
    """The puts of a bulk writer, which also compacts the history every second.

    Attributes:
        writers: The number of puts in flight.
        keys: The number of keys that each writer overwrites in turn.
        value_bytes: The size of each value.
        pause_seconds: Each writer's pause after a put.
        timeout_seconds: After this time without a response, a writer continues on the next member.
        member: The position of the only member that the writers use. Then a put must succeed there within
            each ``timeout_seconds`` while the bounds apply. None: they begin on a random member.
        head_start_seconds: For how long the writers run before the bounds apply.
    """

    writers: int
    keys: int = 1
    value_bytes: int
    pause_seconds: float = 0.0
    timeout_seconds: float = 0.5
    member: int | None = None
    head_start_seconds: float = 0.0


def progress_workload(
    bounds: Bounds, load: BulkLoad | None, start_seconds: float, end_seconds: float
) -> Workload:
    """Return a feature workload that checks ``bounds`` between these times of a run."""

    async def iteration(feature: FeatureClient) -> None:
        if feature.is_final:
            return
        with feature.clock.timeout(end_seconds):
            load_seconds = start_seconds - (0.0 if load is None else load.head_start_seconds)
            if load_seconds:
                await feature.clock.sleep(load_seconds)
            await _ProgressCheck(feature, bounds, load).run()
        await feature.context.stop.wait()

    return Workload(_NAME, partial(run_feature, _NAME, iteration, gateway=False, checks=PROPERTY), INLINE)


class _ProgressCheck:
    """The rounds and the bulk writer of one run."""

    def __init__(self, feature: FeatureClient, bounds: Bounds, load: BulkLoad | None) -> None:
        self._feature = feature
        self._bounds = bounds
        self._load = load
        self._last_put_at = feature.now  # of the bulk writer, in true seconds
        self._prefix = feature.name().encode()
        self._clients: list[RpcClient] = []  # one for each member
        self._lease_id = 0  # of the lease that the rounds renew
        self._failover_seconds_left = bounds.failover_seconds

    async def run(self) -> None:
        """Run until cancelled. Raises ``Anomaly`` if a bound is exceeded."""
        load = self._load
        anomaly = None
        async with AsyncExitStack() as stack:
            self._clients = await self._open_clients(stack, _CALL_SECONDS)
            # Members queue the writes of each connection separately, so the bulk writer has its own.
            bulk_clients = [] if load is None else await self._open_clients(stack, load.timeout_seconds)
            async with trio.open_nursery() as nursery:
                if load is not None:
                    nursery.start_soon(self._write_in_bulk, bulk_clients, load)
                    if load.head_start_seconds:
                        await self._feature.clock.sleep(load.head_start_seconds)
                try:
                    await self._run_rounds()
                except Anomaly as error:  # the nursery would wrap it in an exception group
                    anomaly = error
                nursery.cancel_scope.cancel()
        if anomaly is not None:
            raise anomaly

    async def _open_clients(self, stack: AsyncExitStack, timeout: float) -> list[RpcClient]:
        """Return one client for each member."""
        context = self._feature.context
        members = range(len(context.endpoints))
        return [await stack.enter_async_context(context.client(member, timeout)) for member in members]

    # -- rounds

    async def _run_rounds(self) -> None:
        """Grant a lease, and then run one round of each kind of request in turn, until cancelled."""
        bounds = self._bounds
        await self._run_round("lease grant", self._grant, bounds.write_seconds)
        rounds = (
            ("linearizable read", self._read, bounds.read_seconds),
            ("write", self._write, bounds.write_seconds),
            ("lease renewal", self._renew, bounds.read_seconds),
            ("watched write", self._watch, bounds.read_seconds + bounds.write_seconds),
        )
        while True:
            for what, request, seconds in rounds:
                await self._feature.clock.sleep(_ROUND_PAUSE_SECONDS)
                await self._run_round(what, request, seconds)
                self._check_bulk_writer()

    def _check_bulk_writer(self) -> None:
        """Raise ``Anomaly`` if the bulk writer has only one member, and its puts fail there."""
        load = self._load
        if load is not None and load.member is not None:
            seconds = self._feature.now - self._last_put_at
            member = _member_of(self._clients[load.member])
            text = f"no put of {load.value_bytes} bytes has succeeded on {member} for {seconds:.3g} s"
            self._feature.check(seconds <= load.timeout_seconds, text)

    async def _run_round(
        self, what: str, request: Callable[[RpcClient], Awaitable[None]], seconds: float
    ) -> None:
        """Make a request on every member. Raise ``Anomaly`` if too many do not complete it in time."""
        feature = self._feature
        excused = self._bounds.excused_members
        began = feature.context.now()
        seconds += self._failover_seconds_left
        # The members that have not completed the request, with their last error.
        pending = dict.fromkeys(self._clients, "no response")

        async def complete(client: RpcClient) -> None:
            """Retry the request on one member. End the round once only excused members remain."""
            while client in pending:
                try:
                    await request(client)
                    del pending[client]
                except TercetError as error:
                    if self._bounds.may_be_full and isinstance(error, rpc_errors.DatabaseFull):
                        del pending[client]
                    else:
                        pending[client] = str(error)
                        await feature.clock.sleep(_RETRY_SECONDS)
            if len(pending) <= excused:
                nursery.cancel_scope.cancel()

        with feature.clock.timeout(seconds):
            async with trio.open_nursery() as nursery:
                for client in self._clients:
                    nursery.start_soon(complete, client)
        # If the faults have ended before the bound, this task is cancelled, and the round proves nothing.
        await trio.lowlevel.checkpoint_if_cancelled()
        unused_seconds = seconds - (feature.context.now() - began) / 1e9
        # The first round that exceeds its own bound has seen the failover.
        if unused_seconds < self._failover_seconds_left:
            self._failover_seconds_left = 0.0
        late = ", ".join(f"{_member_of(client)} ({error})" for client, error in pending.items())
        text = f"a {what} did not complete within {seconds:.3g} s on {late}"
        is_on_time = len(pending) <= excused
        calls = [] if is_on_time else self._unfinished_calls(began)
        feature.check(is_on_time, f"{text}; the fault excuses {excused} of the members", *calls)

    def _unfinished_calls(self, began: int) -> list[int]:
        """Return the invocation times of the calls since ``began`` that have not succeeded, all in ns."""
        call_names = [f"{_NAME}.{f}" for f in ("grant", "get", "put", "renew", "event")]
        return [
            operation.invoke
            for operation in self._feature.recorder.history().operations
            if operation.f in call_names and operation.invoke >= began and operation.outcome != "ok"
        ]

    async def _grant(self, client: RpcClient) -> None:
        # A grant that was forwarded to an unreachable leader would otherwise wait for the member's timeout.
        grant = partial(client.lease_grant, _LEASE_TTL, timeout=self._bounds.write_seconds)
        self._lease_id = (await self._call("grant", grant)).id

    async def _read(self, client: RpcClient) -> None:
        await self._call("get", partial(client.get, self._key_of(client), count_only=True))

    async def _write(self, client: RpcClient) -> None:
        await self._call("put", partial(client.put, self._key_of(client), bytes(PROBE_BYTES)))

    async def _renew(self, client: RpcClient) -> None:
        await self._call("renew", partial(client.lease_keep_alive_once, self._lease_id))

    async def _watch(self, client: RpcClient) -> None:
        async with client.watch(self._key_of(client)) as watch:
            await self._write(client)
            await self._call("event", watch.receive)

    async def _call(self, f: str, call: Callable[[], Awaitable[T]]) -> T:
        """Record a call in the history. Return its result, or raise its error."""
        outcome = await self._feature.attempt(f, call)
        if isinstance(outcome, TercetError):
            raise outcome
        return outcome

    def _key_of(self, client: RpcClient) -> bytes:
        return b"%s/%s" % (self._prefix, _member_of(client).encode())

    # -- the bulk writer

    async def _write_in_bulk(self, clients: list[RpcClient], load: BulkLoad) -> None:
        """Run the writers of ``load``, and compact their history periodically, until cancelled."""
        feature = self._feature
        first_member = feature.rng.randrange(len(clients)) if load.member is None else load.member
        last_put_revision = 0  # 0 if no put has succeeded since the last compaction

        async def write(writer: int) -> None:
            """Overwrite this writer's keys in turn. After an error, continue on the next member."""
            nonlocal last_put_revision
            member = first_member
            for number in cycle(range(load.keys)):
                key = b"%s/bulk/%d/%d" % (self._prefix, writer, number)
                put = partial(clients[member].put, key, bytes(load.value_bytes))
                try:
                    last_put_revision = (await self._call("bulk-put", put)).header.revision
                    self._last_put_at = feature.now
                except TercetError:
                    if load.member is None:
                        member = (member + 1) % len(clients)
                    await feature.clock.sleep(_RETRY_SECONDS)
                await feature.clock.sleep(load.pause_seconds)

        async with trio.open_nursery() as nursery:
            for writer in range(load.writers):
                nursery.start_soon(write, writer)
            while True:
                await feature.clock.sleep(_COMPACTION_SECONDS)
                revision = last_put_revision
                last_put_revision = 0
                if revision:
                    with suppress(Indeterminate):
                        await feature.compact(revision)


def _member_of(client: RpcClient) -> str:
    return Cluster.host_at(client.endpoints[0])
