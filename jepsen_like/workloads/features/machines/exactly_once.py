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

_CALLERS_MAX: Final = 3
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
        count = self.counts.get(client, 0) + 1
        self.counts[client] = count
        # Refill the pool and pop from the set, so that running this call again would return another ticket.
        missing_tickets = _TICKETS - len(self.tickets)
        self.tickets |= {random.getrandbits(32) for _ in range(missing_tickets)}
        ticket = self.tickets.pop()
        due = self.now() + delay
        self.set_timer(f"{client}/{token}", delay, self.fire, client, token, due)
        self.emit(Change("added", client, token, self.now(), due, count, ticket))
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
    # The model lasts across iterations, unless the client has restarted or its subscription has a gap.
    if model is None or model.feature is not feature or model.has_lost_events:
        last_event = await _read_last_event(feature)
        model = _Model(feature, last_event)
        feature.recorder.shared[key] = model
    # The workload ``machines`` also runs this function, with fewer calls.
    calls_per_caller = _CALLS if feature.kind == "exactly-once" else 1
    caller_count = feature.rng.randint(1, _CALLERS_MAX)
    callers = [partial(model.call_repeatedly, calls_per_caller) for _ in range(caller_count)]
    await feature.concurrently(*callers)
    await model.verify()
    # All faults have healed in the final iteration, so only then must every timer fire in time.
    if feature.is_final:
        await model.wait_for_timers()


async def _read_last_event(feature: FeatureClient) -> int:
    """Return the number of the newest event of ``Meter``."""
    any_client = 0
    _count, last_event = await call(feature, Meter.read, any_client)
    return last_event


class _Model:
    """The calls of one client, and the events of all clients.

    Each call of ``Meter.add`` has a sequential number, its token. The result of a call is the
    new count and a ticket.
    """

    def __init__(self, feature: FeatureClient, last_event: int) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.client = unique_number(feature)  # a restarted client gets a new counter
        self.has_lost_events = False  # the subscription has a legal gap, so this model must be replaced
        self.last_token = 0  # of the latest call
        self.results: dict[int, tuple[int, int]] = {}  # of the successful calls, by token
        self.unknown: set[int] = set()  # the tokens of the calls with an unknown outcome
        self.invoked_at: dict[int, int] = {}  # the invocation times in the history, by token
        self.added: dict[int, tuple[int, int]] = {}  # the count and ticket in each call's event, by token
        self.timers: dict[tuple[int, int], float] = {}  # the due times of set timers, by client and token
        self.last_event = last_event  # the number of the last event received
        self.last_event_time = 0.0  # its replicated time
        self.events = feature.db.subscribe(Meter, Change, since=last_event)  # those of all clients

    async def call_repeatedly(self, count: int) -> None:
        """Make ``count`` calls of ``Meter.add`` with random pauses, whatever their outcomes."""
        for _ in range(count):
            self.last_token += 1
            token = self.last_token
            # ``_add`` has recorded an unknown outcome in the model, which allows for it, so the calls can go
            # on.
            with suppress(Indeterminate):
                await self._add_with_random_arguments(token)
                await self._follow_up(token)
            pause_ms = self.rng.randrange(_PAUSE_MS)
            await self.feature.clock.sleep(pause_ms / 1000)

    async def _add_with_random_arguments(self, token: int) -> None:
        """Make one call, sometimes concurrently with a query."""
        delay = self.rng.choice(_DELAYS)
        # With ``undo``, the command raises after its writes, and the cluster must discard them.
        undo = self.rng.random() < 0.1
        add = partial(self._record_add, token, delay, undo)
        has_reader = self.rng.choice((False, False, True))
        if has_reader:
            await self.feature.concurrently(add, self._read_soon)
        else:
            await self.feature.concurrently(add)

    async def _follow_up(self, token: int) -> None:
        """Cancel or move the timer of a call, read the counter, or do nothing."""
        match self.rng.choice(("cancel", "move", "move", "read", "nothing")):
            case "cancel":
                cancel = partial(self.feature.db.call, Meter.cancel, self.client, token)
                await self.feature.request("cancel", cancel, value=token)
            case "move":
                delay = self.rng.choice(_DELAYS)
                move = partial(self.feature.db.call, Meter.move, self.client, token, delay)
                await self.feature.request("move", move, value=token)
            case "read":
                await self._read()

    async def _record_add(self, token: int, delay: float, undo: bool) -> None:
        """Make a call as an operation of the history, and remember when it was invoked."""
        add = partial(self._add, self.client, token, delay, undo)  # a report shows these arguments
        await self.feature.request("meter.add", add, value=token)
        self.invoked_at[token] = self.feature.last_call

    async def _read_soon(self) -> None:
        """Read while the entry of a concurrent call is likely to be in flight."""
        await self.feature.clock.sleep(self.rng.choice((0.0, 0.0005, 0.002, 0.01)))
        await self._read()

    async def _read(self) -> tuple[int, int]:
        """Return the counter and the number of the last event, while other calls may be in flight.

        Check that the query sees every acknowledged call, and no event that is not committed.
        """
        feature = self.feature
        highest_returned = max((count for count, _ in self.results.values()), default=0)
        count, last_event = await feature.expect_ok("read", partial(feature.db.call, Meter.read, self.client))
        text = f"a query read {count} after a call had returned {highest_returned}"
        feature.check(count >= highest_returned, text, violates="fresh read")

        # Events are served only once they are committed, so the query must not have been ahead of them.
        request = rpc.EventsRequest(machine="meter", only_last=True)
        read_events = partial(feature.client.call, EVENTS, request, rpc.EventsResponse.FromString)
        events = await feature.expect_ok("events", read_events)
        text = f"a query saw event {last_event}, but afterwards the last one was {events.last}"
        feature.check(events.last >= last_event, text, violates="committed read")
        return count, last_event

    async def _add(self, client: int, token: int, delay: float, undo: bool) -> tuple[int, int] | Undone:
        """Call ``Meter.add``, and record its outcome in the model. Return its result or its rejection.

        ``delay`` is that of the call's timer. With ``undo``, the command raises ``Undone`` after its writes.
        """
        arguments = (client, token, delay, undo)
        try:
            # A quarter of the normal calls are sent twice at once, and must still be applied only once.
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
        client = self.feature.client
        request = rpc.CallRequest(machine="meter", method="add", arguments=arguments)
        opened = await client.call(OPEN_SESSION, request, rpc.OpenSessionResponse.FromString, idempotent=True)
        # Both attempts have the same sequence number in a new session, which marks them as the same call.
        request.session.MergeFrom(rpc.Session(id=opened.id, sequences=[1], first_pending=1))
        results: list[tuple[int, int]] = []

        async def send() -> None:
            # One successful attempt is enough. If both fail, the outcome is unknown.
            with suppress(TercetError):
                response = await client.call(CALL, request, rpc.CallResponse.FromString)
                count, ticket = json.loads(response.result)
                results.append((count, ticket))

        await self.feature.concurrently(send, send)
        if not results:
            raise OutcomeUnknown(f"both attempts of call {token} have failed")
        # ``verify`` compares this with the call's event. A second run would show as a second event.
        return results[-1]

    async def verify(self) -> None:
        """Compare the counter, the results and the events. No call is in flight."""
        check = self.feature.check
        count, last_event = await self._read()
        succeeded = len(self.results)
        unknown = len(self.unknown)
        check(
            succeeded <= count <= succeeded + unknown,
            f"the counter is {count} after {succeeded} calls that succeeded and {unknown} with an unknown "
            "outcome",
            violates="exactly-once",
        )
        if self.rng.random() < 0.3:  # resume as a restarted program would
            self.events = self.feature.db.subscribe(Meter, Change, since=self.events.position)
        # Catch up with the events that the query has seen. This fills ``added``.
        while self.last_event < last_event:
            await self._receive()
        # The counter must match the events, unless the model has received newer ones than the query saw.
        has_later_events = self.last_event > last_event
        check(has_later_events or count == len(self.added), f"{count} calls have {len(self.added)} events")
        for token, result in self.results.items():
            check(self.added.get(token) == result, f"call {token} returned {result}, unlike its event")

    async def wait_for_timers(self) -> None:
        """Wait until this client's timers have fired."""
        # An alarm stops timers. It also fails this call, which has no effect otherwise, and so ends the wait.
        unused_token = 0
        cancel_nothing = partial(self.feature.db.call, Meter.cancel, self.client, unused_token)
        await self.feature.expect_ok("cancel", cancel_nothing)
        while any(client == self.client for client, _ in self.timers):
            await self._receive()

    async def _receive(self) -> None:
        """Receive the next event, and check its number, its time and its content."""
        feature = self.feature
        # ``timeout_scale`` lengthens the wait on slow real hosts.
        with feature.clock.timeout(_WAIT_SECONDS * feature.timeout_scale) as scope:
            try:
                number, change = await anext(self.events)
            except EventsLost as gap:
                await self._check_gap_is_justified(gap)
                self.has_lost_events = True
                raise Indeterminate(str(gap)) from gap
        if scope.cancelled_caught:
            await time_out(feature, f"event {self.last_event + 1}; {len(self.timers)} timers are set")
        self._check_order(number, change)
        self.last_event = number
        self.last_event_time = change.time
        if change.kind in ("fired", "cancelled"):
            self._check_timer_end(change)
        else:  # an "added" or "moved" event sets a timer
            self.timers[change.client, change.token] = change.due
        if change.kind == "added" and change.client == self.client:
            self._check_added(change)

    async def _check_gap_is_justified(self, gap: EventsLost) -> None:
        """Check that the subscription is further behind than the retention, which a run may shorten."""
        newest_event = await _read_last_event(self.feature)
        lag = newest_event - self.last_event
        self.feature.check(lag > layout.EVENTS_MAX, str(gap))

    def _check_order(self, number: int, change: Change) -> None:
        """Check that an event has the next number, and that its time is not before that of the last one."""
        feature = self.feature
        feature.check_equal("the number of the next event", number, self.last_event + 1)
        # Another workload may have called ``ResetTime``, after which the replicated time can go back.
        if TIME_WAS_RESET not in feature.recorder.shared:
            text = f"the time went back from {self.last_event_time}: {change}"
            feature.check(change.time >= self.last_event_time, text)

    def _check_added(self, change: Change) -> None:
        """Check and record the event of one of this client's calls. A call has at most one."""
        check = self.feature.check
        token = change.token
        result = (change.count, change.ticket)
        text = f"call {token} was applied twice: it returned {self.added.get(token)} and {result}"
        check(token not in self.added, text, self.invoked_at.get(token, 0), violates="exactly-once")
        check(token in self.results or token in self.unknown, f"rejected call {token} was applied")
        self.added[token] = result

    def _check_timer_end(self, change: Change) -> None:
        """Check that a timer that has fired or was cancelled was set, and that it has fired in order."""
        check = self.feature.check
        timer = (change.client, change.token)
        if change.client != self.client and timer not in self.timers:
            return  # it may have been set before this subscription began
        check(timer in self.timers, f"timer {timer} {change.kind} after it had fired or was cancelled")
        due = self.timers.pop(timer)
        # Times are comparable only if no workload has called ``ResetTime``.
        if change.kind == "fired" and TIME_WAS_RESET not in self.feature.recorder.shared:
            # The event repeats the due time that the timer was set with, so a replaced timer shows here.
            check(change.due == due, f"timer {timer} fired as it was set for {change.due}, not for {due}")
            check(change.time >= due, f"timer {timer} fired at {change.time}, before {due}")
            skipped = [other for other, other_due in self.timers.items() if other_due < due]
            check(not skipped, f"timers {skipped} were due before {timer}, but have not fired")
