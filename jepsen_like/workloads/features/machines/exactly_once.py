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
from tercet.net.client.machines.subscription import EVENTS, EventsLost
from tercet.net.client.rpc.batcher import CALL, OPEN_SESSION
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows import layout
from tercet.net.statemachine.rows.table import Table
from tercet.sim.common.objects import ObjectId

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate
from .requests import call, raise_timeout, unique_number, was_time_reset

_CALLERS_MAX: Final = 3
_CALLS_PER_CALLER: Final = 4  # in each iteration
_PAUSE_MS_MAX: Final = 150  # after a call
_TIMER_DELAYS_SECONDS: Final = (0.0, 0.01, 0.1, 0.5)
_TICKET_POOL_SIZE: Final = 8
_EVENT_TIMEOUT_SECONDS: Final = 3.0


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
        # Refill a pool with random numbers, and pop an arbitrary one as the ticket. If the cluster ran this
        # call twice, the two results would then differ.
        missing_tickets = _TICKET_POOL_SIZE - len(self.tickets)
        self.tickets |= {random.getrandbits(32) for _ in range(missing_tickets)}
        ticket = self.tickets.pop()
        due = self.now() + delay
        self.set_timer(f"{client}/{token}", delay, self.fire, client, token, due)
        self.emit(Change("added", client, token, self.now(), due, count, ticket))
        if undo:  # the cluster must discard all of the above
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
        # Alternate between shrinking and growing the state. A full database rejects only the growth.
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
    feature.involve(ObjectId.machine(Meter.machine_name))
    model = await _current_model(feature)
    # The workload in ``tables`` runs this function beside its own calls, and then makes fewer of these.
    is_part_of_other_workload = feature.kind != "exactly-once"
    # The model receives events only after its calls. If the run has lowered ``EVENTS_MAX``, these calls alone
    # can cause a legal gap in every attempt, but the final iteration must complete.
    must_avoid_gap = feature.is_final and model.follows_gap
    calls_per_caller = 1 if is_part_of_other_workload or must_avoid_gap else _CALLS_PER_CALLER
    caller_count = feature.rng.randint(1, _CALLERS_MAX)
    callers = [partial(model.call_repeatedly, calls_per_caller) for _ in range(caller_count)]
    await feature.concurrently(*callers)
    await model.verify()
    # All faults have healed in the final iteration, so only then must every timer fire in time.
    if feature.is_final:
        await model.wait_for_timers()


async def _current_model(feature: FeatureClient) -> _MeterModel:
    """Return the model of the previous iteration, or a new one after a restart or a gap in the events."""
    key = f"g/{feature.kind}/meter/{feature.context.number}"
    model: _MeterModel | None = feature.recorder.shared.get(key)
    # The shared dict outlives a restart of this client, but the restarted client has a new ``feature``.
    if model is not None and model.feature is feature and not model.has_lost_events:
        return model
    last_event = await _read_last_event(feature)
    model = _MeterModel(feature, last_event, follows_gap=model is not None and model.has_lost_events)
    feature.recorder.shared[key] = model
    return model


async def _read_last_event(feature: FeatureClient) -> int:
    """Return the number of the newest event of ``Meter``."""
    any_client = 0
    _count, last_event = await call(feature, Meter.read, any_client)
    return last_event


class _MeterModel:
    """The calls of one client, and the events of all clients.

    Each call of ``Meter.add`` has a sequential number, its token. It increments this client's counter, sets a
    timer, and emits an event. Its result is the new count and a random ticket, both of which the event
    repeats. So the events show which calls the cluster has applied, and with which result.
    """

    def __init__(self, feature: FeatureClient, last_event: int, *, follows_gap: bool) -> None:
        """Start with a new counter, and subscribe to the events after the number ``last_event``."""
        self.feature = feature
        self.rng = feature.rng
        self.client_id = unique_number(feature)  # selects the counter; a restarted client gets a new one
        self.follows_gap = follows_gap  # this model replaces one that has lost events

        # This client's calls, each identified by its token.
        self.last_token = 0
        self.invoked_at: dict[int, int] = {}  # the time of each call in the history
        self.returned_results: dict[int, tuple[int, int]] = {}  # the count and ticket of each successful call
        self.tokens_with_unknown_outcome: set[int] = set()

        # What the events have shown so far.
        self.results_in_events: dict[int, tuple[int, int]] = {}  # the count and ticket of each applied call
        self.due_times: dict[tuple[int, int], float] = {}  # of all set timers, by client ID and token
        self.last_event = last_event  # the number of the last event received
        self.last_event_time = 0.0  # its replicated time
        self.has_lost_events = False  # events have expired unread, so this model must be replaced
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
                await self._take_random_follow_up_action(token)
            pause_ms = self.rng.randrange(_PAUSE_MS_MAX)
            await self.feature.clock.sleep(pause_ms / 1000)

    async def _add_with_random_arguments(self, token: int) -> None:
        """Make one call of ``Meter.add``. A third of the calls race with a query.

        The race tests that a query never sees a write that is not committed yet.
        """
        timer_delay = self.rng.choice(_TIMER_DELAYS_SECONDS)
        # With ``undo``, the command raises after its writes, and the cluster must discard them.
        undo = self.rng.random() < 0.1
        add = partial(self._add_with_history_entry, token, timer_delay, undo)
        races_with_query = self.rng.choice((False, False, True))
        if races_with_query:
            await self.feature.concurrently(add, self._read_after_short_delay)
        else:
            await self.feature.concurrently(add)  # alone, but in its own task as in the race

    async def _take_random_follow_up_action(self, token: int) -> None:
        """After a call, cancel its timer, set that timer again, read the counter, or do nothing.

        The outcomes are not checked here. The model learns what has become of a timer from the events.
        """
        match self.rng.choice(("cancel", "move", "move", "read", "nothing")):
            case "cancel":
                cancel = partial(self.feature.db.call, Meter.cancel, self.client_id, token)
                await self.feature.request("cancel", cancel, value=token)
            case "move":
                delay = self.rng.choice(_TIMER_DELAYS_SECONDS)
                move = partial(self.feature.db.call, Meter.move, self.client_id, token, delay)
                await self.feature.request("move", move, value=token)
            case "read":
                await self._read_and_check_linearizable()

    async def _add_with_history_entry(self, token: int, delay: float, undo: bool) -> None:
        """Call ``Meter.add`` as an operation of the history, and remember when it was invoked."""
        # The report of a failure shows the arguments of this ``partial``.
        add = partial(self._add_and_record_outcome, self.client_id, token, delay, undo)
        await self.feature.request("meter.add", add, value=token)
        self.invoked_at[token] = self.feature.last_call

    async def _read_after_short_delay(self) -> None:
        """Check that a query sees no uncommitted write, by reading while a call is likely to be in flight."""
        await self.feature.clock.sleep(self.rng.choice((0.0, 0.0005, 0.002, 0.01)))
        await self._read_and_check_linearizable()

    async def _read_and_check_linearizable(self) -> tuple[int, int]:
        """Query and return the counter and the number of the last event.

        The query must see each call that has returned, and none that is still in flight and uncommitted.
        """
        feature = self.feature
        highest_returned = max((count for count, _ticket in self.returned_results.values()), default=0)
        count, last_event = await feature.expect_ok(
            "read", partial(feature.db.call, Meter.read, self.client_id)
        )
        text = f"a query read {count} after a call had returned {highest_returned}"
        feature.check(count >= highest_returned, text, violates="fresh read")
        # Each call emits an event. If the query has seen an uncommitted call, its last event is uncommitted.
        await self._check_event_is_committed(last_event)
        return count, last_event

    async def _check_event_is_committed(self, number: int) -> None:
        """Check that the event with this number, which a query has seen, is committed.

        The RPC ``Events`` serves only committed events, so its last event must not be an earlier one.
        """
        feature = self.feature
        request = rpc.EventsRequest(machine="meter", only_last=True)
        read_events = partial(feature.client.call, EVENTS, request, rpc.EventsResponse.FromString)
        committed = await feature.expect_ok("events", read_events)
        text = f"a query saw event {number}, but afterwards the last one was {committed.last}"
        feature.check(committed.last >= number, text, violates="committed read")

    async def _add_and_record_outcome(
        self, client: int, token: int, delay: float, undo: bool
    ) -> tuple[int, int] | Undone:
        """Call ``Meter.add``, and record in the model whether it has succeeded or has an unknown outcome.

        Args:
            client: Selects the counter.
            delay: The seconds until the call's timer fires.
            undo: Makes the command raise ``Undone`` with its token, after it has made its writes.

        Returns:
            The new count and the ticket, or the ``Undone`` that the call has raised.
        """
        arguments = (client, token, delay, undo)
        # The concurrent retry uses raw requests, and does not support a call that raises.
        sends_concurrent_retry = not undo and self.rng.random() < 0.25
        try:
            if sends_concurrent_retry:
                result = await self._add_with_concurrent_retry(token, json.dumps(arguments))
            else:
                result = await self.feature.db.call(Meter.add, *arguments)
        except Undone as undone:
            self.feature.check_equal(f"the error of call {token}", undone.args, (token,))
            return undone
        except OutcomeUnknown:
            self.tokens_with_unknown_outcome.add(token)
            raise
        self.returned_results[token] = result
        return result

    async def _add_with_concurrent_retry(self, token: int, arguments_json: str) -> tuple[int, int]:
        """Send a call of ``Meter.add`` and its retry at the same time, and return the count and the ticket.

        The cluster must apply only one of them. Otherwise there are two events, which ``verify`` detects.
        """
        request = await self._add_request_in_new_session(arguments_json)
        results: list[tuple[int, int]] = []

        async def attempt() -> None:
            with suppress(TercetError):  # one successful attempt is enough
                response = await self.feature.client.call(CALL, request, rpc.CallResponse.FromString)
                count, ticket = json.loads(response.result)
                results.append((count, ticket))

        await self.feature.concurrently(attempt, attempt)
        if not results:
            raise OutcomeUnknown(f"both attempts of call {token} have failed")
        return results[-1]  # either will do; ``verify`` compares it with the call's event

    async def _add_request_in_new_session(self, arguments_json: str) -> rpc.CallRequest:
        """Open a session, and return a request for ``Meter.add`` as the first call of that session.

        By its session and sequence number, the cluster recognizes each copy of the request as the same call.
        """
        client = self.feature.client
        request = rpc.CallRequest(machine="meter", method="add", arguments=arguments_json)
        # ``OpenSession`` takes the request of the first call. A retry only leaves a spare session.
        opened = await client.call(OPEN_SESSION, request, rpc.OpenSessionResponse.FromString, idempotent=True)
        request.session.MergeFrom(rpc.Session(id=opened.id, sequences=[1], first_pending=1))
        return request

    async def verify(self) -> None:
        """Check that the counter, the results of the calls and the events agree. No call may be in flight."""
        count, last_event = await self._read_and_check_linearizable()
        self._check_count_matches_outcomes(count)
        if self.rng.random() < 0.3:
            # Continue in a new subscription, as a restarted program would. No event may be lost or repeated.
            self.events = self.feature.db.subscribe(Meter, Change, since=self.events.position)
        while self.last_event < last_event:
            await self._receive_and_apply_event()
        self._check_events_match_calls(count, last_event)

    def _check_count_matches_outcomes(self, count: int) -> None:
        """Check that each successful call has counted once, and each with an unknown outcome at most once."""
        succeeded = len(self.returned_results)
        unknown = len(self.tokens_with_unknown_outcome)
        text = (
            f"the counter is {count} after {succeeded} calls that succeeded and {unknown} with an unknown "
            "outcome"
        )
        self.feature.check(succeeded <= count <= succeeded + unknown, text, violates="exactly-once")

    def _check_events_match_calls(self, count: int, last_event: int) -> None:
        """Check that each increment of the counter has an event, which repeats the result of its call.

        Args:
            count: The counter, as a query has read it.
            last_event: The number of the newest event at the time of that query. The model has already
                received all events up to this one, and perhaps later ones.
        """
        check = self.feature.check
        event_count = len(self.results_in_events)
        # Later events may belong to increments that ``count`` lacks, so the numbers cannot be compared then.
        has_later_events = self.last_event > last_event
        check(has_later_events or count == event_count, f"{count} calls have {event_count} events")
        for token, returned in self.returned_results.items():
            in_event = self.results_in_events.get(token)
            check(
                in_event == returned,
                f"call {token} returned {returned}, unlike its event",
                self.invoked_at.get(token, 0),
            )

    async def wait_for_timers(self) -> None:
        """Receive events, to check that each timer of this client eventually fires or is cancelled."""
        await self._end_iteration_if_alarm_is_active()  # no timer fires during an alarm
        while any(client_id == self.client_id for client_id, _token in self.due_times):
            await self._receive_and_apply_event()

    async def _end_iteration_if_alarm_is_active(self) -> None:
        """End the iteration by raising if the cluster has an alarm, such as NOSPACE for a full database.

        An alarm fails every command, so this calls one that has no effect.
        """
        unused_token = 0  # the tokens of calls start at 1
        cancel_nothing = partial(self.feature.db.call, Meter.cancel, self.client_id, unused_token)
        await self.feature.expect_ok("cancel", cancel_nothing)

    async def _receive_and_apply_event(self) -> None:
        """Receive the next event of any client, check it, and apply it to the model."""
        number, change = await self._next_event()
        self._check_order(number, change)
        self.last_event = number
        self.last_event_time = change.time
        sets_timer = change.kind in ("added", "moved")
        if sets_timer:
            self.due_times[change.client, change.token] = change.due
        else:  # the timer has fired or was cancelled
            self._record_end_of_timer(change)
        if change.kind == "added" and change.client == self.client_id:
            self._record_applied_call(change)

    async def _next_event(self) -> tuple[int, Change]:
        """Return the number and the content of the next event.

        Raises:
            Indeterminate: None has arrived in time, or it has legally expired before this client read it.
        """
        feature = self.feature
        # ``timeout_scale`` lengthens the wait on slow real hosts.
        with feature.clock.timeout(_EVENT_TIMEOUT_SECONDS * feature.timeout_scale) as scope:
            try:
                event = await anext(self.events)
            except EventsLost as gap:
                await self._check_lag_exceeds_retention(gap)
                self.has_lost_events = True
                raise Indeterminate(str(gap)) from gap
        if scope.cancelled_caught:
            next_event = f"event {self.last_event + 1}; {len(self.due_times)} timers are set"
            await raise_timeout(feature, waiting_for=next_event)
        return event

    async def _check_lag_exceeds_retention(self, gap: EventsLost) -> None:
        """Check that a gap is legal: the subscription must lag by more events than the cluster retains."""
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
        """Record the event that shows that the cluster has applied one of this client's calls.

        Check that the call has no earlier event, and that the cluster has not rejected it.
        """
        check = self.feature.check
        token = change.token
        result = (change.count, change.ticket)
        earlier_result = self.results_in_events.get(token)
        text = f"call {token} was applied twice: it returned {earlier_result} and {result}"
        invoked_at = self.invoked_at.get(token, 0)  # lets the report show the call
        check(earlier_result is None, text, invoked_at, violates="exactly-once")
        # Events are received only while this client has no call in flight. So a call that has neither
        # succeeded nor had an unknown outcome was rejected.
        may_have_been_applied = token in self.returned_results or token in self.tokens_with_unknown_outcome
        check(may_have_been_applied, f"rejected call {token} was applied", invoked_at)
        self.results_in_events[token] = result

    def _record_end_of_timer(self, change: Change) -> None:
        """Remove a timer that has fired or was cancelled from the model, and check that it was still set."""
        timer = (change.client, change.token)
        if change.client != self.client_id and timer not in self.due_times:
            return  # another client may have set it before this subscription began
        text = f"timer {timer} {change.kind} after it had fired or was cancelled"
        self.feature.check(timer in self.due_times, text)
        due = self.due_times.pop(timer)
        # Times are comparable only if no workload has set the replicated time back.
        if change.kind == "fired" and not was_time_reset(self.feature):
            self._check_firing_time(change, due)

    def _check_firing_time(self, fired: Change, due: float) -> None:
        """Check that a timer has fired for its latest due time, not early, and after all earlier timers."""
        check = self.feature.check
        timer = (fired.client, fired.token)
        # ``fired.due`` is the due time with which the firing timer was set, and ``due`` is that of the latest
        # ``set_timer``. They differ if a timer has fired although it was replaced.
        check(fired.due == due, f"timer {timer} fired as it was set for {fired.due}, not for {due}")
        check(fired.time >= due, f"timer {timer} fired at {fired.time}, before {due}")
        skipped = [other for other, other_due in self.due_times.items() if other_due < due]
        check(not skipped, f"timers {skipped} were due before {timer}, but have not fired")
