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
from .requests import call, time_out, unique_number, was_time_reset

__all__ = ["Meter", "run_exactly_once"]

_CALLERS_MAX: Final = 3
_CALLS: Final = 4  # per caller and iteration; 1 as a part of another workload
_PAUSE_MS: Final = 150  # the bound of the random pause after a call
_DELAYS: Final = (0.0, 0.01, 0.1, 0.5)  # of a timer, in seconds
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
    """Increment this client's counter from concurrent tasks, and then check all its calls so far."""
    model = await _current_model(feature)
    # The workload ``machines`` also runs this function, with fewer calls.
    calls_per_caller = _CALLS if feature.kind == "exactly-once" else 1
    caller_count = feature.rng.randint(1, _CALLERS_MAX)
    callers = [partial(model.call_repeatedly, calls_per_caller) for _ in range(caller_count)]
    await feature.concurrently(*callers)
    await model.verify()
    # All faults have healed in the final iteration, so only then must every timer fire in time.
    if feature.is_final:
        await model.wait_for_timers()


async def _current_model(feature: FeatureClient) -> _Model:
    """Return the model of the previous iteration, or a new one after a restart or a gap in the events."""
    key = f"g/{feature.kind}/meter/{feature.context.number}"
    model: _Model | None = feature.recorder.shared.get(key)
    # The shared dict outlives a restart of this client, but the restarted client has a new ``feature``.
    if model is not None and model.feature is feature and not model.has_lost_events:
        return model
    last_event = await _read_last_event(feature)
    model = _Model(feature, last_event)
    feature.recorder.shared[key] = model
    return model


async def _read_last_event(feature: FeatureClient) -> int:
    """Return the number of the newest event of ``Meter``."""
    any_client = 0
    _count, last_event = await call(feature, Meter.read, any_client)
    return last_event


class _Model:
    """The calls of one client, and the events of all clients.

    Each call of ``Meter.add`` has a sequential number, its token. It increments this client's counter, sets a
    timer, and emits an event. Its result is the new count and a random ticket, both of which the event
    repeats. So the events show which calls the cluster has applied, and with which result.
    """

    def __init__(self, feature: FeatureClient, last_event: int) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.client = unique_number(feature)  # selects the counter; a restarted client gets a new one
        self.has_lost_events = False  # events have expired unread, so this model must be replaced
        self.last_token = 0  # the token of the latest call
        self.results: dict[int, tuple[int, int]] = {}  # each successful call's count and ticket, by token
        self.unknown: set[int] = set()  # the tokens of the calls with an unknown outcome
        self.invoked_at: dict[int, int] = {}  # the invocation times in the history, by token
        self.added: dict[int, tuple[int, int]] = {}  # the count and ticket in each call's event, by token
        self.timers: dict[tuple[int, int], float] = {}  # the due times of set timers, by client and token
        self.last_event = last_event  # the number of the last event received
        self.last_event_time = 0.0  # its replicated time
        self.events = feature.db.subscribe(Meter, Change, since=last_event)  # those of all clients

    async def call_repeatedly(self, count: int) -> None:
        """Make ``count`` calls of ``Meter.add`` with random pauses, whatever their outcomes.

        ``verify`` later checks that each successful call has counted once, and each other one at most once.
        """
        for _ in range(count):
            self.last_token += 1
            token = self.last_token
            # An unknown outcome does not end the check, because ``verify`` allows for both possibilities.
            with suppress(Indeterminate):
                await self._add_with_random_arguments(token)
                await self._follow_up(token)
            pause_ms = self.rng.randrange(_PAUSE_MS)
            await self.feature.clock.sleep(pause_ms / 1000)

    async def _add_with_random_arguments(self, token: int) -> None:
        """Make one call of ``Meter.add``. A third of the calls race with a query.

        The race tests that a query never sees a write that is not committed yet.
        """
        timer_delay = self.rng.choice(_DELAYS)
        # With ``undo``, the command raises after its writes, and the cluster must discard them.
        undo = self.rng.random() < 0.1
        add = partial(self._record_add, token, timer_delay, undo)
        races_with_query = self.rng.choice((False, False, True))
        if races_with_query:
            await self.feature.concurrently(add, self._read_soon)
        else:
            await self.feature.concurrently(add)

    async def _follow_up(self, token: int) -> None:
        """After a call, cancel its timer, set that timer again, read the counter, or do nothing.

        The outcomes are not checked here. The model learns what has become of a timer from the events.
        """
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
        """Check that a query sees no uncommitted write, by reading while a call is likely to be in flight."""
        await self.feature.clock.sleep(self.rng.choice((0.0, 0.0005, 0.002, 0.01)))
        await self._read()

    async def _read(self) -> tuple[int, int]:
        """Query the counter and the number of the last event, and check that the query is linearizable.

        Other calls may be in flight. The query must see all that have returned, and none that is uncommitted.
        """
        feature = self.feature
        highest_returned = max((count for count, _ticket in self.results.values()), default=0)
        count, last_event = await feature.expect_ok("read", partial(feature.db.call, Meter.read, self.client))
        text = f"a query read {count} after a call had returned {highest_returned}"
        feature.check(count >= highest_returned, text, violates="fresh read")
        await self._check_event_is_committed(last_event)
        return count, last_event

    async def _check_event_is_committed(self, number: int) -> None:
        """Check that ``Events``, which serves only committed events, has one that a query has seen."""
        feature = self.feature
        request = rpc.EventsRequest(machine="meter", only_last=True)
        read_events = partial(feature.client.call, EVENTS, request, rpc.EventsResponse.FromString)
        committed = await feature.expect_ok("events", read_events)
        text = f"a query saw event {number}, but afterwards the last one was {committed.last}"
        feature.check(committed.last >= number, text, violates="committed read")

    async def _add(self, client: int, token: int, delay: float, undo: bool) -> tuple[int, int] | Undone:
        """Call ``Meter.add``, and record in the model whether it has succeeded or has an unknown outcome.

        Args:
            client: Selects the counter.
            delay: The seconds until the call's timer fires.
            undo: Makes the command raise ``Undone`` with its token, after it has made its writes.

        Returns:
            The new count and the ticket, or the ``Undone`` that the call has raised.
        """
        arguments = (client, token, delay, undo)
        # ``_add_twice`` sends raw requests and expects a result, so it cannot make a call that raises.
        sends_twice = not undo and self.rng.random() < 0.25
        try:
            if sends_twice:
                result = await self._add_twice(token, json.dumps(arguments))
            else:
                result = await self.feature.db.call(Meter.add, *arguments)
        except Undone as undone:
            self.feature.check_equal(f"the error of call {token}", undone.args, (token,))
            return undone
        except OutcomeUnknown:
            self.unknown.add(token)
            raise
        self.results[token] = result
        return result

    async def _add_twice(self, token: int, arguments: str) -> tuple[int, int]:
        """Send a call and its retry at the same time, as a client with a very short timeout would.

        The cluster must apply only one of them. Otherwise there are two events, which ``verify`` detects.

        Args:
            arguments: Those of ``Meter.add``, as JSON.

        Returns:
            The new count and the ticket.
        """
        client = self.feature.client
        request = rpc.CallRequest(machine="meter", method="add", arguments=arguments)
        # The request that opens a session names the first method to be called, so ``request`` serves for
        # both. The client may retry the opening (``idempotent``), because a spare session does no harm.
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
        # If both attempts have succeeded, either result will do. ``verify`` compares it with the call's
        # event.
        return results[-1]

    async def verify(self) -> None:
        """Check that the counter, the results of the calls and the events agree. No call may be in flight."""
        count, last_event = await self._read()
        self._check_count_matches_outcomes(count)
        if self.rng.random() < 0.3:
            # Continue in a new subscription, as a restarted program would. No event may be lost or repeated.
            self.events = self.feature.db.subscribe(Meter, Change, since=self.events.position)
        while self.last_event < last_event:
            await self._receive()
        self._check_events_match_calls(count, last_event)

    def _check_count_matches_outcomes(self, count: int) -> None:
        """Check that each successful call has counted once, and each with an unknown outcome at most once."""
        succeeded = len(self.results)
        unknown = len(self.unknown)
        text = (
            f"the counter is {count} after {succeeded} calls that succeeded and {unknown} with an unknown "
            "outcome"
        )
        self.feature.check(succeeded <= count <= succeeded + unknown, text, violates="exactly-once")

    def _check_events_match_calls(self, count: int, last_event: int) -> None:
        """Check that each increment of the counter has an event, which repeats the result of its call.

        Args:
            count: The counter, as a query has read it.
            last_event: The last event that this query has seen. The model has received it.
        """
        check = self.feature.check
        # Events after ``last_event`` may belong to increments that the query has not seen.
        has_later_events = self.last_event > last_event
        check(has_later_events or count == len(self.added), f"{count} calls have {len(self.added)} events")
        for token, result in self.results.items():
            check(self.added.get(token) == result, f"call {token} returned {result}, unlike its event")

    async def wait_for_timers(self) -> None:
        """Receive events, to check that each timer of this client eventually fires or is cancelled."""
        # No timer fires while the cluster has an alarm, such as NOSPACE for a full database, so the wait
        # below would be in vain. An alarm also fails every command. So first cancel a timer that does not
        # exist: during an alarm, that call raises and ends this iteration.
        unused_token = 0  # the tokens of calls start at 1
        cancel_nothing = partial(self.feature.db.call, Meter.cancel, self.client, unused_token)
        await self.feature.expect_ok("cancel", cancel_nothing)
        while any(client == self.client for client, _token in self.timers):
            await self._receive()

    async def _receive(self) -> None:
        """Receive the next event of any client, check it, and apply it to the model."""
        number, change = await self._next_event()
        self._check_order(number, change)
        self.last_event = number
        self.last_event_time = change.time
        if change.kind in ("added", "moved"):
            self.timers[change.client, change.token] = change.due
        else:  # the timer has fired or was cancelled
            self._end_timer(change)
        if change.kind == "added" and change.client == self.client:
            self._record_applied_call(change)

    async def _next_event(self) -> tuple[int, Change]:
        """Return the number and the content of the next event.

        Raises:
            Indeterminate: None has arrived in time, or it has legally expired before this client read it.
        """
        feature = self.feature
        # ``timeout_scale`` lengthens the wait on slow real hosts.
        with feature.clock.timeout(_WAIT_SECONDS * feature.timeout_scale) as scope:
            try:
                event = await anext(self.events)
            except EventsLost as gap:
                await self._check_gap_is_justified(gap)
                self.has_lost_events = True
                raise Indeterminate(str(gap)) from gap
        if scope.cancelled_caught:
            next_event = f"event {self.last_event + 1}; {len(self.timers)} timers are set"
            await time_out(feature, waiting_for=next_event)  # always raises ``Indeterminate``
        return event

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
        if not was_time_reset(feature):
            text = f"the time went back from {self.last_event_time}: {change}"
            feature.check(change.time >= self.last_event_time, text)

    def _record_applied_call(self, change: Change) -> None:
        """Record the event of one of this client's calls. It must be the first, and of no rejected call."""
        check = self.feature.check
        token = change.token
        result = (change.count, change.ticket)
        text = f"call {token} was applied twice: it returned {self.added.get(token)} and {result}"
        invoked_at = self.invoked_at.get(token, 0)  # lets the report show the call
        check(token not in self.added, text, invoked_at, violates="exactly-once")
        # Events are received only while this client has no call in flight. So a call that has neither
        # succeeded nor had an unknown outcome was rejected.
        may_have_been_applied = token in self.results or token in self.unknown
        check(may_have_been_applied, f"rejected call {token} was applied")
        self.added[token] = result

    def _end_timer(self, change: Change) -> None:
        """Remove a timer that has fired or was cancelled from the model, and check that it was still set."""
        timer = (change.client, change.token)
        if change.client != self.client and timer not in self.timers:
            return  # another client may have set it before this subscription began
        text = f"timer {timer} {change.kind} after it had fired or was cancelled"
        self.feature.check(timer in self.timers, text)
        due = self.timers.pop(timer)
        # Times are comparable only if no workload has set the replicated time back.
        if change.kind == "fired" and not was_time_reset(self.feature):
            self._check_firing_time(change, due)

    def _check_firing_time(self, fired: Change, due: float) -> None:
        """Check that a timer has fired for its latest due time, not early, and after all earlier timers."""
        check = self.feature.check
        timer = (fired.client, fired.token)
        # The event repeats the due time that the timer was set with, so a replaced timer shows here.
        check(fired.due == due, f"timer {timer} fired as it was set for {fired.due}, not for {due}")
        check(fired.time >= due, f"timer {timer} fired at {fired.time}, before {due}")
        skipped = [other for other, other_due in self.timers.items() if other_due < due]
        check(not skipped, f"timers {skipped} were due before {timer}, but have not fired")
