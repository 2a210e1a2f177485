"""Run cells of the table of fences on one simulated cluster.

In a *round*, many calls run concurrently, each with its own client. A proxy stops each call at a chosen
request. Once all have stopped, their holders lose their holds, and the requests continue or fail.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

import trio

import tercet
from tercet.core.rpc_errors import TIMEOUT
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.client import rpc_client_of
from tercet.net.client.rpc.client import open_client
from tercet.net.client.rpc.errors import NotProcessed
from tercet.net.client.rpc.values import Put
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.world import World
from tercet.sim.simulation import Simulation

from .fence_holders import LOSSES, TTL, Holder, do_nothing
from .fenced_calls import CALLS, Arguments, Call, Ledger, Retry
from .proxy import Proxy, Request, forward, urls
from tests.support.simulated_cluster import run_checked

#: Virtual seconds that cover the round trips by which a holder or the leader reacts to a loss.
_SETTLE_SECONDS = 0.2
_TIMEOUT_SECONDS = 60
_STOPPED_RPCS = ("Range", "Txn", "Call", "CallMany", "Subscription")


class Moment(NamedTuple):
    """When a hold is lost, relative to a call.

    Attributes:
        stops: Returns the numbers of a row's requests, from 1, at which to try the loss. 0: before the call.
        before: Handles the stopped request before the loss.
        after: Handles it after the loss.
        is_lasting: ``after`` also handles the call's later requests.
        is_unknown: The client cannot know whether that request was applied.
        is_applied: ``before`` has applied it.
        meanwhile: Runs before the loss, while the calls are stopped.
    """

    stops: Callable[[Call], Iterable[int]] = lambda call: [call.requests]
    before: Callable[[Request], Awaitable[object]] = do_nothing
    after: Callable[[Request], Awaitable[None]] = forward
    is_lasting: bool = False
    is_unknown: bool = False
    is_applied: bool = False
    meanwhile: Callable[[Rounds], Awaitable[object]] = do_nothing


async def time_out(request: Request) -> None:
    request.end(TIMEOUT)


def fail_each_command(cause: Any) -> Callable[[Request], Awaitable[None]]:
    """Respond as a member that runs none of a request's commands, for a ``CallFailure.Cause``."""

    async def handle(request: Request) -> None:
        if request.method == "Call":
            request.respond(rpc.CallResponse(failure={"cause": cause}))
        else:
            response = rpc.CallManyResponse()
            for calls in rpc.CallManyRequest.FromString(request.messages[0]).calls_with_options:
                positions = range(len(calls.arguments))
                failures = [rpc.CallFailure(cause=cause, position=position) for position in positions]
                response.groups.add(results=[""] * len(positions), failures=failures)
            request.respond(response)
        request.end()

    return handle


@dataclass
class Cell:
    """One call with one holder, and its progress."""

    row: str
    holder: Holder
    loss: str
    stop: int
    tag: str
    rpcs: list[str] = field(default_factory=list)  # of its requests with the tag
    stopped: trio.Event = field(default_factory=trio.Event)  # also set at its end
    error: Exception | None = None

    @property
    def call(self) -> Call:
        return CALLS[self.row]

    @property
    def is_unprotected(self) -> bool:
        """Whether the holder cannot fence the call, which is therefore a usage error."""
        return self.holder.kind == "job" and not self.call.is_command

    def expected_error(self, moment: Moment) -> type[Exception] | None:
        retry = self.call.retry
        if self.is_unprotected:
            return TypeError
        if moment.is_unknown and retry is Retry.NEVER:
            return tercet.OutcomeUnknown
        if self.loss == "none" or (moment.is_applied and retry is Retry.EXACTLY_ONCE):
            return None
        return tercet.OutcomeUnknown if moment.is_unknown and retry is Retry.IDEMPOTENT else tercet.Conflict


def rows_for(kind: str) -> list[str]:
    """Return the rows that a kind of holder can be tried with."""
    takes_held = kind != "subscription"  # it gives the application no handle
    return [row for row, call in CALLS.items() if call.only_for == kind or (takes_held and not call.only_for)]


class Rounds(Proxy):
    """A proxy that stops calls, and an operator that bypasses it."""

    def __init__(self, simulation: Simulation, db: tercet.Client, lease: tercet.Lease, *proxy: Any) -> None:
        super().__init__(*proxy)
        self.simulation = simulation
        self.db = db
        self.cells: list[Cell] = []  # of the current round
        self._lease = lease
        self._numbers = count()
        self._moment = Moment()
        self._has_lost = trio.Event()

    async def run(
        self, moment: Moment, holds: Iterable[tuple[str, str]], rows: Container[str] = CALLS
    ) -> None:
        """Run one round with each pair of a kind and a loss in ``holds``, and check all its cells."""
        prefix = f"round{next(self._numbers)}."
        losses = {Holder(kind, f"{prefix}holder{next(self._numbers)}."): loss for kind, loss in holds}
        cells = [
            Cell(row, holder, loss, stop, self._new_tag(prefix, holder))
            for holder, loss in losses.items()
            for row in rows_for(holder.kind)
            if row in rows
            for stop in moment.stops(CALLS[row])
        ]
        self._moment = moment
        self._has_lost = trio.Event()
        async with trio.open_nursery() as holders:
            try:
                for holder in losses:
                    holders.start_soon(self._hold, holder)
                for holder in losses:
                    await holder.acquired.wait()
                await self._create_old_keys(cells)
                self.cells = cells
                problems = await self._run_cells(prefix, losses)
            finally:
                self.cells = []
                for holder in losses:
                    holder.released.set()
            holders.cancel_scope.cancel()
        assert cells
        assert not problems, "\n".join(problems)

    def _new_tag(self, prefix: str, holder: Holder) -> str:
        # The only text in an acknowledgment is the name of its subscription.
        return holder.name if holder.kind == "subscription" else f"{prefix}cell{next(self._numbers)}."

    async def _run_cells(self, prefix: str, losses: dict[Holder, str]) -> list[str]:
        moment = self._moment
        at_start = await self._read(prefix)
        async with trio.open_nursery() as calls:
            for cell in self.cells:
                calls.start_soon(self._call, cell)
            for cell in self.cells:
                await cell.stopped.wait()
            await moment.meanwhile(self)
            before_loss = await self._read(prefix)
            for holder, loss in losses.items():
                await LOSSES[loss](self.db, holder)
            if moment.is_applied:  # as a successor, so that a repeated deletion shows
                await self._create_old_keys([cell for cell in self.cells if cell.loss != "none"])
            await trio.sleep(_SETTLE_SECONDS)
            after_loss = await self._read(prefix)
            self._has_lost.set()
        await trio.sleep(_SETTLE_SECONDS)
        at_end = await self._read(prefix)

        problems = []
        for cell in self.cells:
            has_written_early = any(cell.tag in row for row in at_start ^ before_loss)
            has_written_late = any(cell.tag in row for row in after_loss ^ at_end)
            if problem := self._problem(cell, has_written_early, has_written_late):
                where = f"{cell.row} | {cell.holder.kind} | {cell.loss} | request {cell.stop}"
                problems.append(f"{where}: {problem}")
        return problems

    def _problem(self, cell: Cell, has_written_early: bool, has_written_late: bool) -> str:
        """Return what is wrong with a cell that has written before or after the loss; "" if nothing is."""
        call = cell.call
        expected = cell.expected_error(self._moment)
        is_applied = self._moment.is_applied and not cell.is_unprotected
        if has_written_late and cell.loss != "none":
            return "it has written after the loss"
        if not isinstance(cell.error, expected or type(None)):
            return f"expected {expected}, got {cell.error!r}"
        if has_written_early != (call.writes and is_applied):
            return f"has written before the loss: {has_written_early}"
        if not is_applied and has_written_late != (call.writes and expected is None):
            return f"has written after it was stopped: {has_written_late}"
        if expected is None and cell.rpcs[call.requests - 1 : call.requests] != [call.rpc]:
            return f"the row does not describe its requests {cell.rpcs}"
        if call.is_command and self._moment.after is forward and len(cell.rpcs) > 1:
            return "the leader has not noticed the loss before it evaluated the command"
        return ""

    async def _create_old_keys(self, cells: list[Cell]) -> None:
        puts = [Put(f"{cell.tag}old".encode(), b"") for cell in cells if cell.call.deletes]
        await self.direct.txn(success=puts, idempotent=True)

    async def _read(self, prefix: str) -> set[str]:
        """Describe each key, entry and subscription of a round, except for a queue's counter."""
        keys = [row for row in await self.db.range(prefix=prefix) if not row.key.endswith(".")]
        entries = await self.db.call(Ledger.read, prefix)
        request = rpc.InspectRequest(machine="ledger")
        machine = await self.direct.call(
            "/tercetpb.Machines/Inspect", request, rpc.InspectResponse.FromString
        )
        positions = [(one.name, one.position) for one in machine.subscriptions]
        return {repr(row) for row in (*keys, *entries.items(), *positions)}

    def _connect(self) -> tercet.Client:
        return tercet.Client(open_client(self.world, urls("a"), request_timeout=_TIMEOUT_SECONDS))

    async def _hold(self, holder: Holder) -> None:
        # This proxy cannot carry the link that an instance needs.
        direct = tercet.Client(open_client(self.direct.world, self.direct.endpoints))
        async with direct if holder.kind == "instance" else self._connect() as db:
            await holder.hold(db)
            await trio.sleep_forever()  # the handle of a leadership still uses this client

    async def _call(self, cell: Cell) -> None:
        if cell.stop == 0:
            cell.stopped.set()
            await self._has_lost.wait()
        async with self._connect() as db:
            try:
                await cell.call.run(Arguments(db, cell.holder.held, cell.tag, self._lease))
            except (tercet.TercetError, TypeError) as error:
                cell.error = error
        cell.stopped.set()

    def handle(self, request: Request) -> None:
        self.nursery.start_soon(self._serve, request)

    async def _serve(self, request: Request) -> None:
        with request.scope:
            try:
                await self._stop_if_chosen(request)
            except (tercet.TercetError, NotProcessed):  # the member has restarted
                request.link.close()

    async def _stop_if_chosen(self, request: Request) -> None:
        text = request.messages[0].decode("latin-1") if request.method in _STOPPED_RPCS else ""
        cell = next((cell for cell in self.cells if cell.tag in text), None)
        handle: Callable[[Request], Awaitable[None]] = forward
        if cell is not None:
            cell.rpcs.append(request.method)
            if len(cell.rpcs) == cell.stop:
                await self._moment.before(request)
                cell.stopped.set()
            if len(cell.rpcs) == cell.stop or self._moment.is_lasting:
                handle = self._moment.after
            if len(cell.rpcs) >= cell.stop:  # an early retry or a hedge waits too
                await self._has_lost.wait()
        self.upstream = await self.direct.connection()
        await handle(request)


def with_rounds(test: Callable[[Rounds], Awaitable[None]], members: int = 1) -> None:
    """Run ``test`` with a new cluster. The proxy and the operator use its first leader."""
    options = {
        "machines": (definition_of(Ledger),),
        "heartbeat_interval_ms": 400,
        "election_timeout_ms": 2000,
    }
    simulation = Simulation(3, members=members, options=options, probes=False, hypothetical=False)

    async def program(_: World) -> None:
        cluster = simulation.cluster
        async with (
            tercet.connect(cluster.client_url(cluster.leader() or ""), timeout=_TIMEOUT_SECONDS) as db,
            db.lease(TTL) as lease,
            trio.open_nursery() as nursery,
        ):
            direct = rpc_client_of(db)
            with trio.fail_after(TTL / 2):
                await test(Rounds(simulation, db, lease, direct, await direct.connection(), nursery))
            nursery.cancel_scope.cancel()

    run_checked(simulation, lambda: simulation.sim.start("app", program).done.wait())
