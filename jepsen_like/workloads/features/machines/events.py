"""Compare named subscriptions and the retention of events with a model.

Each check takes a new lock and deletes the previous one, so the late requests of an earlier check fail.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine import layout, subscriptions, transaction
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command

from ..base import FeatureClient
from .requests import expect_ok, expect_status, inspect_all, retry, send, unique_number

__all__ = ["Feed", "check_subscriptions"]

_Change: Final = rpc.SubscriptionRequest
_LOCKS: Final = b"g/machine-calls/feed/"
_MODEL: Final = _LOCKS.decode()  # the key of the model in ``Recorder.shared``
_STEPS: Final = 8  # per check
_ACTIONS: Final = (_Change.OPEN, _Change.ACKNOWLEDGE, _Change.REMOVE)
#: The relative probabilities of the actions for a name that has no subscription, and for one that has.
_WEIGHTS_IF_NEW: Final = (8, 1, 1)
_WEIGHTS_IF_STORED: Final = (2, 5, 1)


@dataclass
class Posted:
    """An event that knows its number."""

    number: int


class Feed(StateMachine):
    """Emits events."""

    @command
    def post(self, last: int) -> int:
        """Emit the events up to the number ``last``, and return the number of the last event."""
        while self.last_event() < last:
            self.emit(Posted(self.last_event() + 1))
        return self.last_event()


async def check_subscriptions(feature: FeatureClient) -> None:
    """Emit events and change subscriptions at random, and check that the cluster behaves like a model."""
    # Successive checks share the model. It is removed here and stored again after the last step, so a step
    # with an unknown outcome discards it, and the next check reads the cluster's state anew.
    model: _Model | None = feature.recorder.shared.pop(_MODEL, None)
    if model is None or model.feature is not feature:  # the latter after a restart of this client
        model = _Model(feature)
        await model.load()
    emit = model.emit_events
    change = model.change_subscription
    for _ in range(_STEPS):
        step = feature.rng.choice((emit, emit, change, change, change))
        await step()
    feature.recorder.shared[_MODEL] = model
    await model.compare()


class _Expected(NamedTuple):
    """The status of a request for a subscription and, if that is OK, the subscription's position."""

    status: Status
    position: int = 0


class _Model:
    """The events that ``Feed`` retains, and the positions of its named subscriptions.

    A subscription's position is the number of the last event that it has acknowledged. The cluster retains
    the newest ``EVENTS_MAX`` events, and older ones while a subscription has not acknowledged them.
    """

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        # This model's requests are valid only while this lock exists. Its key sorts after those of all
        # earlier models, so that ``load`` can delete their locks as one range, and so make their late
        # requests fail.
        self.held = rpc.Held(key=_LOCKS + b"%016x" % unique_number(feature))
        self.first = 1  # the number of the oldest retained event
        self.last = 0  # the number of the newest event
        self.positions: dict[str, int] = {}  # by subscription, the last acknowledged event
        self.opened: set[str] = set()  # the subscriptions that were opened with this model's lock
        # The subscriptions whose removal has an unknown outcome. A removal needs no lock, so a delayed one
        # could take effect during the next model's checks. That model therefore repeats the removal first.
        # Names are never reused, so the delayed request then finds nothing to remove.
        self.removing: list[str] = feature.recorder.shared.setdefault("g/machine-calls/removing", [])

    async def load(self) -> None:
        """Make sure that no request of an earlier model can still change the state, and then read it."""
        await self._replace_earlier_locks()
        await self._complete_removals()
        await self._read_state()

    async def _replace_earlier_locks(self) -> None:
        """Delete the locks of earlier models, so that their late requests fail, and create this model's."""
        feature = self.feature
        delete_earlier_locks = partial(feature.client.delete, _LOCKS, range_end=self.held.key)
        await feature.expect_ok("delete", delete_earlier_locks)
        put = await feature.expect_ok("put", partial(feature.client.put, self.held.key, b""))
        self.held.create_revision = put.header.revision

    async def _complete_removals(self) -> None:
        """Repeat each removal whose outcome is unknown. It needs no lock, so it could take effect late."""
        while self.removing:
            request = _Change(machine="feed", name=self.removing[-1], action=_Change.REMOVE)
            await send(self.feature, "Subscription", request)  # may return NOT_FOUND
            self.removing.pop()

    async def _read_state(self) -> None:
        """Read the range of the retained events and the positions of the subscriptions."""
        feature = self.feature
        # ``Feed.post`` emits events until the newest has at least the number ``last``, and returns the number
        # of the newest. With 0, it therefore only reads that number.
        response = await expect_ok(feature, "Call", self._post_request(last=0))
        self.last = int(response.result)
        summary = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine="feed"))
        self.first = self.last - summary.event_count + 1
        self.positions = {stored.name: stored.position for stored in summary.subscriptions}

    def _post_request(self, last: int) -> rpc.CallRequest:
        """Return a request to emit the events up to the number ``last``. Repeating it is harmless."""
        return rpc.CallRequest(machine="feed", method="post", arguments=f"[{last}]", held=self.held)

    async def emit_events(self) -> None:
        """Emit a random number of events, but no more than the cluster allows.

        The cluster rejects events that would leave a subscription more than ``UNACKNOWLEDGED_MAX`` behind.
        If the drawn number goes beyond that limit, this checks the rejection, and then emits up to the limit.
        """
        new_last = self.last + self.rng.choice((1, 6, 13))
        if self.positions:
            last_allowed = min(self.positions.values()) + subscriptions.UNACKNOWLEDGED_MAX
            if new_last > last_allowed:
                await self._check_limit_is_enforced(last_allowed)
                new_last = last_allowed
        if new_last <= self.last:
            return  # the limit has already been reached
        await retry(partial(expect_ok, self.feature, "Call", self._post_request(new_last)))
        emitted_count = new_last - self.last
        self.last = new_last
        self._drop_old_events(emitted_count)

    async def _check_limit_is_enforced(self, last_allowed: int) -> None:
        """Check that the cluster refuses to emit the event after the number ``last_allowed``."""
        if last_allowed < layout.EVENTS_MAX:
            return  # the limit on unacknowledged events applies only beyond the usual retention
        one_too_many = self._post_request(last=last_allowed + 1)
        await expect_status(self.feature, "Call", one_too_many, Status.RESOURCE_EXHAUSTED)

    def _drop_old_events(self, emitted_count: int) -> None:
        """Drop the old events that the cluster deletes in a call that emits ``emitted_count`` events."""
        # The cluster retains the newest ``EVENTS_MAX`` events.
        first_to_keep = self.last - layout.EVENTS_MAX + 1
        # One call deletes only a few more events than it emits, so a backlog shrinks over several calls.
        dropped_max = emitted_count + transaction._BACKLOG_PER_CALL
        first_to_keep = min(first_to_keep, self.first + dropped_max)
        # It never deletes an event that a subscription has not acknowledged.
        if self.positions:
            first_unacknowledged = min(self.positions.values()) + 1
            first_to_keep = min(first_to_keep, first_unacknowledged)
        self.first = max(self.first, first_to_keep)

    async def change_subscription(self) -> None:
        """Open, advance or remove a random subscription, and compare the response with the model."""
        request = self._random_change()
        if request.action == _Change.REMOVE:  # needs no lock
            await self._remove(request)
        elif self.rng.random() < 0.1:
            await self._check_wrong_lock_is_rejected(request)
        else:
            await self._open_or_acknowledge(request)

    async def _remove(self, request: rpc.SubscriptionRequest) -> None:
        """Check that a removal returns the subscription's position or NOT_FOUND, and update the model."""
        expected = self._expected_outcome(request)
        # If the outcome is unknown, the request raises and the name stays in this list, so that the next
        # model repeats the removal.
        self.removing.append(request.name)
        response = await expect_status(self.feature, "Subscription", request, expected.status)
        self.removing.remove(request.name)
        if expected.status == Status.OK:
            self._compare_position(request.name, response.position, expected.position)
            del self.positions[request.name]

    async def _check_wrong_lock_is_rejected(self, request: rpc.SubscriptionRequest) -> None:
        """Make a request describe this model's lock wrongly, and check that the cluster rejects it."""
        request.held.lease = 1  # the lock's key has no lease
        await expect_status(self.feature, "Subscription", request, Status.FAILED_PRECONDITION)

    async def _open_or_acknowledge(self, request: rpc.SubscriptionRequest) -> None:
        """Check that opening or advancing a subscription has the expected outcome, and update the model."""
        expected = self._expected_outcome(request)
        response = await expect_status(self.feature, "Subscription", request, expected.status)
        if expected.status == Status.OK:
            self._compare_position(request.name, response.position, expected.position)
            self.positions[request.name] = expected.position
            self.opened.add(request.name)

    def _compare_position(self, name: str, actual: int, expected: int) -> None:
        self.feature.check_equal(f"the position of the subscription {name}", actual, expected)

    def _random_change(self) -> rpc.SubscriptionRequest:
        """Return a random request to open, advance or remove a subscription. It may be invalid."""
        rng = self.rng
        new_name = f"s{unique_number(self.feature)}"
        name = rng.choice([*self.positions, *self.positions, new_name])  # an existing one is twice as likely
        weights = _WEIGHTS_IF_STORED if name in self.positions else _WEIGHTS_IF_NEW
        (action,) = rng.choices(_ACTIONS, weights)

        # A subscription receives the events after its position, so the lowest valid one precedes them all.
        lowest_valid = self.first - 1
        highest_valid = self.last
        nearly_caught_up = self.last - 3
        position = rng.choice(
            (lowest_valid - 1, lowest_valid, nearly_caught_up, highest_valid, highest_valid + 1)
        )
        return _Change(
            machine="feed",
            name=name,
            action=action,
            held=self.held,
            position=max(0, position),  # the field is unsigned
            from_oldest=rng.random() < 0.3,  # makes a new subscription ignore ``position``
        )

    def _expected_outcome(self, request: rpc.SubscriptionRequest) -> _Expected:
        """Return the outcome that a request with a valid lock must have."""
        stored_position = self.positions.get(request.name)
        if stored_position is None:
            return self._expected_for_new_name(request)
        # Opening or removing an existing subscription returns its position unchanged.
        if request.action != _Change.ACKNOWLEDGE:
            return _Expected(Status.OK, stored_position)
        # An acknowledgment needs the lock with which the subscription was last opened. A subscription that
        # this model has not opened still belongs to the lock of an earlier model.
        if request.name not in self.opened:
            return _Expected(Status.FAILED_PRECONDITION)
        if request.position > self.last:
            return _Expected(Status.OUT_OF_RANGE)
        # An acknowledgment never moves the position back.
        return _Expected(Status.OK, max(request.position, stored_position))

    def _expected_for_new_name(self, request: rpc.SubscriptionRequest) -> _Expected:
        """Return the outcome that a request must have if its subscription does not exist."""
        if request.action != _Change.OPEN:
            return _Expected(Status.NOT_FOUND)
        if len(self.positions) >= subscriptions.SUBSCRIPTIONS_MAX:
            return _Expected(Status.RESOURCE_EXHAUSTED)
        # A subscription receives the events after its position, so ``first - 1`` gives it all retained ones.
        position = self.first - 1 if request.from_oldest else request.position
        if not self.first - 1 <= position <= self.last:
            return _Expected(Status.OUT_OF_RANGE)
        return _Expected(Status.OK, position)

    async def compare(self) -> None:
        """Read the subscriptions and the events, and compare them with the model."""
        await self._compare_subscriptions()
        if self.rng.random() < 0.3:
            await self._compare_inspected_events()
        else:
            await self._compare_delivered_events()

    async def _compare_subscriptions(self) -> None:
        """Compare the name, the position and the lag of each subscription."""
        summary = await expect_ok(self.feature, "Inspect", rpc.InspectRequest(machine="feed"))
        actual = [(stored.name, stored.position, stored.lag) for stored in summary.subscriptions]
        positions = sorted(self.positions.items())
        expected = [(name, position, self.last - position) for name, position in positions]
        self.feature.check_equal("the subscriptions", actual, expected)

    async def _compare_inspected_events(self) -> None:
        """Check that ``Inspect`` lists exactly the retained events, also across the end of a page."""
        retained = list(range(self.first, self.last + 1))
        more_than_half = len(retained) // 2 + 1
        newest_first = await inspect_all(
            self.feature, "events", page_size=more_than_half, machine="feed", part=rpc.InspectRequest.EVENTS
        )
        self.feature.check_equal("the events", _numbers(reversed(newest_first)), retained)

    async def _compare_delivered_events(self) -> None:
        """Check which events a subscriber receives that starts at, or next to, the oldest retained one."""
        feature = self.feature
        wanted = self.rng.choice((self.first + 1, self.first, self.first - 1))
        wanted = max(1, wanted)  # events are numbered from 1
        response = await expect_ok(feature, "Events", rpc.EventsRequest(machine="feed", after=wanted - 1))
        feature.check_equal("the retained events", (response.first, response.last), (self.first, self.last))
        # If the wanted event is gone, the cluster must send none, because later ones would hide the gap.
        was_dropped = wanted < self.first
        expected = [] if was_dropped else list(range(wanted, self.last + 1))
        feature.check_equal("the events", _numbers(response.events), expected)


def _numbers(events: Iterable[Any]) -> list[int]:
    """Return the number that each event of a response has in its ``Posted`` data."""
    return [json.loads(event.data)["number"] for event in events]
