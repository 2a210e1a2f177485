"""Check client sessions, timers and events with a counter that is not idempotent.

Each call adds 1, draws a random ticket, sets a timer and emits an event. The client retries by itself, some
calls are sent twice concurrently, and an unknown outcome does not end the check: the model lasts for the
whole run. One subscription delivers all events, which must show:

- The counter equals the successful calls, plus at most those whose outcome stayed unknown.
- No call is applied twice, a rejected call is not applied, and a retry returns the original result.
- A query sees every acknowledged call, and only calls whose events exist.
- A timer fires once unless it was cancelled or replaced: never early, and in the order of due times.
- Events arrive without a gap or a duplicate, and the replicated time never decreases.
"""

from __future__ import annotations

import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from tercet.core.errors import OutcomeUnknown, Rejected, TercetError
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CALL
from tercet.net.client.rpc.commands import OPEN_SESSION
from tercet.net.client.state_machines import EVENTS, EventsLost
from tercet.net.statemachine import layout
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.definition import definition_of
from tercet.net.statemachine.table import Table

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .requests import TIME_WAS_RESET, call, time_out, unique_number

__all__ = ["Meter", "run_exactly_once"]

_CALLERS: Final = (1, 4)
_CALLS: Final = 4  # per caller and iteration; 1 as a part of another workload
_PAUSE_MS: Final = 150
_DELAYS: Final = (0.0, 0.01, 0.1, 0.5)
_TICKETS: Final = 8  # in the pool
_WAIT_SECONDS: Final = 3.0  # for events, and in the final iteration for timers


@dataclass
class Change:
    """An event of ``Meter``: a call was ``added``, or its timer was ``moved``, ``fired`` or ``cancelled``."""

    kind: str
    client: int
    token: int
    time: float
    due: float = 0.0
    count: int = 0
    ticket: int = 0


class Undone(Rejected):
    """The call requested a rollback."""


class Meter(StateMachine):
    """A counter for each client."""

    counts: Table[int, int]
    tickets: set[int]
    padding: str = ""

    @command
    def add(self, client: int, token: int, delay: float, undo: bool) -> tuple[int, int]:
        """Increment the counter and set a timer. Return the count and a ticket, which is random."""
        count = self.counts[client] = self.counts.get(client, 0) + 1
        self.tickets |= {random.getrandbits(32) for _ in range(_TICKETS - len(self.tickets))}
        ticket = self.tickets.pop()
        self.set_timer(f"{client}/{token}", delay, self.fire, client, token, self.now() + delay)
        self.emit(Change("added", client, token, self.now(), self.now() + delay, count, ticket))
        if undo:
            raise Undone(token)
        return count, ticket

    @command
    def move(self, client: int, token: int, delay: float) -> None:
        """Set the timer of a call again, which replaces it if it has not fired."""
        self.set_timer(f"{client}/{token}", delay, self.fire, client, token, self.now() + delay)
        self.emit(Change("moved", client, token, self.now(), self.now() + delay))

    @command
    def fire(self, client: int, token: int, due: float) -> None:
        """Report a timer. Every second one needs space, so it must wait while the database is full."""
        self.padding = "" if self.padding else "x" * 200
        self.emit(Change("fired", client, token, self.now(), due))

    @command
    def cancel(self, client: int, token: int) -> None:
        """Cancel the timer of a call, if it is set."""
        if self.cancel_timer(f"{client}/{token}"):
            self.emit(Change("cancelled", client, token, self.now()))

    @query
    def read(self, client: int) -> tuple[int, int]:
        """Return the counter and the number of the last event."""
        return self.counts.get(client, 0), self.last_event()


@feature_workload(
    "exactly-once",
    checks="timer and event delivery",
    pause_ms=300,
    summary=(
        "A retried command is applied once, each timer fires once, and a subscription has no gap or "
        "duplicate."
    ),
    hosts=2,
    options={"machines": (definition_of(Meter),)},
    drawn=False,
)
async def run_exactly_once(feature: FeatureClient) -> None:
    """Make concurrent calls, and check everything that has happened so far."""
    key = f"g/{feature.kind}/meter/{feature.context.number}"
    model: _Model | None = feature.recorder.shared.get(key)
    if model is None or model.feature is not feature or model.has_lost_events:
        _, last_event = await call(feature, Meter.read, 0)
        model = feature.recorder.shared[key] = _Model(feature, last_event)
    caller = partial(model.call_repeatedly, _CALLS if feature.kind == "exactly-once" else 1)
    await feature.concurrently(*[caller] * feature.rng.randrange(*_CALLERS))
    await model.verify()
    if feature.is_final:
        await model.wait_for_timers()


class _Model:
    """The calls of one client, and the events of all clients."""

    def __init__(self, feature: FeatureClient, last_event: int) -> None:
        self.feature, self.rng = feature, feature.rng
        self.client = unique_number(feature)  # a restarted client gets a new counter
        self.has_lost_events = False
        self.tokens = 0
        self.results: dict[int, tuple[int, int]] = {}  # of the successful calls, by token
        self.unknown: set[int] = set()
        self.calls: dict[int, int] = {}  # the invocation times, by token
        self.added: dict[int, tuple[int, int]] = {}  # the count and ticket in each call's event, by token
        self.timers: dict[tuple[int, int], float] = {}  # the due times of the timers that are set
        self.number, self.time = last_event, 0.0  # of the last event
        self.events = feature.db.subscribe(Meter, Change, since=last_event)

    async def call_repeatedly(self, count: int) -> None:
        """Make calls, whatever their outcomes."""
        for _ in range(count):
            self.tokens += 1
            token = self.tokens
            arguments = self.client, token, self.rng.choice(_DELAYS), self.rng.random() < 0.1
            with suppress(Indeterminate):
                readers = [self._read_soon] * self.rng.choice((0, 0, 1))
                await self.feature.concurrently(partial(self._record_add, *arguments), *readers)
                match self.rng.randrange(5):
                    case 0:
                        await self.feature.request("cancel", self._cancel(token), value=token)
                    case 1 | 2:
                        moved = self.client, token, self.rng.choice(_DELAYS)
                        move = partial(self.feature.db.call, Meter.move, *moved)
                        await self.feature.request("move", move, value=token)
                    case 3:
                        await self._read()
            await self.feature.clock.sleep(self.rng.randrange(_PAUSE_MS) / 1000)

    async def _record_add(self, client: int, token: int, delay: float, undo: bool) -> None:
        await self.feature.request("meter.add", partial(self._add, client, token, delay, undo), value=token)
        self.calls[token] = self.feature.last_call

    async def _read_soon(self) -> None:
        """Read while the entry of a concurrent call is likely to be in flight."""
        await self.feature.clock.sleep(self.rng.choice((0.0, 0.0005, 0.002, 0.01)))
        await self._read()

    async def _read(self) -> tuple[int, int]:
        """Return the counter and the number of the last event, while other calls may be in flight."""
        feature, least = self.feature, max((count for count, _ in self.results.values()), default=0)
        read = partial(feature.db.call, Meter.read, self.client)
        count, last = await feature.expect_ok("read", read)
        feature.check(
            count >= least, f"a query read {count} after a call had returned {least}", violates="fresh read"
        )
        request = rpc.EventsRequest(machine="meter", only_last=True)
        events = await feature.expect_ok(
            "events", partial(feature.client.call, EVENTS, request, rpc.EventsResponse.FromString)
        )
        text = f"a query saw event {last}, but afterwards the last one was {events.last}"
        feature.check(events.last >= last, text, violates="committed read")
        return count, last

    def _cancel(self, token: int) -> Callable[[], Awaitable[None]]:
        return partial(self.feature.db.call, Meter.cancel, self.client, token)

    async def _add(self, client: int, token: int, delay: float, undo: bool) -> tuple[int, int] | Undone:
        arguments = client, token, delay, undo
        try:
            if not undo and self.rng.random() < 0.25:
                self.results[token] = await self._add_twice(token, json.dumps(arguments))
            else:
                self.results[token] = await self.feature.db.call(Meter.add, *arguments)
        except Undone as undone:
            self.feature.check_equal(f"the error of call {token}", undone.args, (token,))
            return undone
        except OutcomeUnknown:
            self.unknown.add(token)
            raise
        return self.results[token]

    async def _add_twice(self, token: int, arguments: str) -> tuple[int, int]:
        """Send a call and its retry at the same time, as a client with a very short timeout would."""
        client, request = (
            self.feature.client,
            rpc.CallRequest(machine="meter", method="add", arguments=arguments),
        )
        opened = await client.call(OPEN_SESSION, request, rpc.OpenSessionResponse.FromString, idempotent=True)
        request.session.MergeFrom(rpc.Session(id=opened.id, sequences=[1], first_pending=1))
        results: list[tuple[int, int]] = []

        async def send() -> None:
            with suppress(TercetError):
                results.append(
                    tuple(json.loads((await client.call(CALL, request, rpc.CallResponse.FromString)).result))
                )

        await self.feature.concurrently(send, send)
        if not results:
            raise OutcomeUnknown(f"both attempts of call {token} have failed")
        return results[-1]

    async def verify(self) -> None:
        """Compare the counter, the results and the events. No call is in flight."""
        check = self.feature.check
        count, last = await self._read()
        least, most = len(self.results), len(self.results) + len(self.unknown)
        calls = f"{least} calls that succeeded and {len(self.unknown)} with an unknown outcome"
        check(least <= count <= most, f"the counter is {count} after {calls}", violates="exactly-once")
        if self.rng.random() < 0.3:  # resume as a restarted program would
            self.events = self.feature.db.subscribe(Meter, Change, since=self.events.position)
        while self.number < last:
            await self._receive()
        check(self.number > last or count == len(self.added), f"{count} calls have {len(self.added)} events")
        for token, result in self.results.items():
            check(self.added.get(token) == result, f"call {token} returned {result}, unlike its event")

    async def wait_for_timers(self) -> None:
        """Wait until this client's timers have fired. The first call fails if an alarm stops them."""
        await self.feature.expect_ok("cancel", self._cancel(0))
        while any(client == self.client for client, _ in self.timers):
            await self._receive()

    async def _receive(self) -> None:
        with self.feature.clock.timeout(_WAIT_SECONDS * self.feature.timeout_scale) as scope:
            try:
                number, change = await anext(self.events)
            except EventsLost as gap:  # another workload has set a short retention
                _, last = await call(self.feature, Meter.read, 0)
                self.feature.check(last - self.number > layout.EVENTS_MAX, str(gap))
                self.has_lost_events = True
                raise Indeterminate(str(gap)) from gap
        if scope.cancelled_caught:
            await time_out(self.feature, f"event {self.number + 1}; {len(self.timers)} timers are set")
        self.feature.check_equal("the number of the next event", number, self.number + 1)
        if TIME_WAS_RESET not in self.feature.recorder.shared:
            self.feature.check(change.time >= self.time, f"the time went back from {self.time}: {change}")
        self.number, self.time = number, change.time
        self._check(change)

    def _check(self, change: Change) -> None:
        check, timer, token = self.feature.check, (change.client, change.token), change.token
        if change.kind in ("added", "moved"):
            self.timers[timer] = change.due
            if change.kind == "added" and change.client == self.client:
                counts = f"it returned {self.added.get(token)} and {change.count, change.ticket}"
                twice = f"call {token} was applied twice: {counts}"
                check(token not in self.added, twice, self.calls.get(token, 0), violates="exactly-once")
                check(token in self.results or token in self.unknown, f"rejected call {token} was applied")
                self.added[token] = change.count, change.ticket
            return
        if change.client != self.client and timer not in self.timers:
            return  # it may have been set before this subscription began
        check(timer in self.timers, f"timer {timer} {change.kind} after it had fired or was cancelled")
        due = self.timers.pop(timer)
        if change.kind == "fired" and TIME_WAS_RESET not in self.feature.recorder.shared:
            check(change.due == due, f"timer {timer} fired as it was set for {change.due}, not for {due}")
            check(change.time >= due, f"timer {timer} fired at {change.time}, before {due}")
            skipped = [other for other, earlier in self.timers.items() if earlier < due]
            check(not skipped, f"timers {skipped} were due before {timer}, but have not fired")
