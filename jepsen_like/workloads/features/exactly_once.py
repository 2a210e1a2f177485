"""Check client sessions, timers and events with a counter that is not idempotent.

Each call adds 1, sets a timer and emits an event. The client retries by itself, and an unknown outcome does
not end the check: the model lasts for the whole run. One subscription delivers all events, which must show:

- The counter equals the successful calls, plus at most those whose outcome stayed unknown.
- No call is applied twice, a rejected call is not applied, and a retry returns the original result.
- A timer fires once unless it was cancelled: never early, and in the order of due times.
- Events arrive without a gap or a duplicate, and the replicated time never decreases.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from tercet.core.errors import OutcomeUnknown, Rejected
from tercet.core.statemachine.declare import StateMachine, command, query
from tercet.core.statemachine.definition import definition_of
from tercet.net.client.state_machines import Subscription, call_machine

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate

__all__ = ["Meter", "run_exactly_once"]

_CALLERS: Final = (1, 5)
_CALLS: Final = 4  # per caller and iteration
_PAUSE_MS: Final = 150
_DELAYS: Final = (0.0, 0.01, 0.1, 0.5)
_WAIT_SECONDS: Final = 3.0  # for events, and in the final iteration for timers


@dataclass
class Change:
    """An event of ``Meter``: a call was ``added``, or its timer has ``fired`` or was ``cancelled``."""

    kind: str
    client: int
    token: int
    time: float
    due: float = 0.0
    count: int = 0


class Undone(Rejected):
    """The call requested a rollback."""


class Meter(StateMachine):
    """A counter for each client."""

    counts: dict[int, int]

    @command
    def add(self, client: int, token: int, delay: float, undo: bool) -> int:
        """Increment the counter, set a timer, and return the count."""
        count = self.counts[client] = self.counts.get(client, 0) + 1
        self.set_timer(f"{client}/{token}", delay, self.fire, client, token)
        self.emit(Change("added", client, token, self.now(), self.now() + delay, count))
        if undo:
            raise Undone(token)
        return count

    @command
    def fire(self, client: int, token: int) -> None:
        """Report a timer."""
        self.emit(Change("fired", client, token, self.now()))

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
    if key not in feature.recorder.shared:
        feature.recorder.shared[key] = _Model(feature)
    model: _Model = feature.recorder.shared[key]
    await feature.concurrently(*[model.call_repeatedly] * feature.rng.randrange(*_CALLERS))
    await model.verify()
    if feature.is_final:
        await model.wait_for_timers()


class _Model:
    """The calls of one client, and the events of all clients."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.rng = feature, feature.rng
        self.client = feature.context.number * 2 + (feature.kind == "machines")  # both workloads may run
        self.tokens = 0
        self.results: dict[int, int] = {}  # of the successful calls, by token
        self.unknown: set[int] = set()
        self.calls: dict[int, int] = {}  # the invocation times, by token
        self.added: dict[int, int] = {}  # the count in each call's event, by token
        self.timers: dict[tuple[int, int], float] = {}  # the due times of the timers that are set
        self.number, self.time = 0, 0.0  # of the last event
        self.events = Subscription(feature.client, Meter, [Change], 0)

    async def call_repeatedly(self) -> None:
        """Make calls, whatever their outcomes."""
        for _ in range(_CALLS):
            self.tokens += 1
            token = self.tokens
            arguments = self.client, token, self.rng.choice(_DELAYS), self.rng.random() < 0.1
            with suppress(Indeterminate):
                await self.feature.request("meter.add", partial(self._add, *arguments), value=token)
                self.calls[token] = self.feature.last_call
                if self.rng.random() < 0.2:
                    await self.feature.request("cancel", self._cancel(token), value=token)
            await self.feature.clock.sleep(self.rng.randrange(_PAUSE_MS) / 1000)

    def _cancel(self, token: int) -> Callable[[], Awaitable[None]]:
        return partial(call_machine, self.feature.client, Meter.cancel, (self.client, token), {})

    async def _add(self, client: int, token: int, delay: float, undo: bool) -> int | Undone:
        arguments = client, token, delay, undo
        try:
            self.results[token] = await call_machine(self.feature.client, Meter.add, arguments, {})
        except Undone as undone:
            self.feature.check_equal(f"the error of call {token}", undone.args, (token,))
            return undone
        except OutcomeUnknown:
            self.unknown.add(token)
            raise
        return self.results[token]

    async def verify(self) -> None:
        """Compare the counter, the results and the events. No call is in flight."""
        check = self.feature.check
        read = partial(call_machine, self.feature.client, Meter.read, (self.client,), {})
        count, last = await self.feature.expect_ok("read", read)
        least, most = len(self.results), len(self.results) + len(self.unknown)
        calls = f"{least} calls that succeeded and {len(self.unknown)} with an unknown outcome"
        check(least <= count <= most, f"exactly-once violated: the counter is {count} after {calls}")
        if self.rng.random() < 0.3:  # resume as a restarted program would
            self.events = Subscription(self.feature.client, Meter, [Change], self.number)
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
            number, change = await anext(self.events)
        if scope.cancelled_caught:
            raise Indeterminate(f"event {self.number + 1} did not arrive; {len(self.timers)} timers are set")
        self.feature.check_equal("the number of the next event", number, self.number + 1)
        self.feature.check(change.time >= self.time, f"the time went back from {self.time}: {change}")
        self.number, self.time = number, change.time
        self._check(change)

    def _check(self, change: Change) -> None:
        check, timer, token = self.feature.check, (change.client, change.token), change.token
        if change.kind == "added":
            self.timers[timer] = change.due
            if change.client == self.client:
                counts = f"the counter became {self.added.get(token)} and {change.count}"
                twice = f"exactly-once violated: call {token} was applied twice, and {counts}"
                check(token not in self.added, twice, self.calls.get(token, 0))
                check(token in self.results or token in self.unknown, f"rejected call {token} was applied")
                self.added[token] = change.count
            return
        check(timer in self.timers, f"timer {timer} {change.kind} after it had fired or was cancelled")
        due = self.timers.pop(timer)
        if change.kind == "fired":
            check(change.time >= due, f"timer {timer} fired at {change.time}, before {due}")
            skipped = [other for other, earlier in self.timers.items() if earlier < due]
            check(not skipped, f"timers {skipped} were due before {timer}, but have not fired")
