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
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.calls import subscriptions, transaction
from tercet.net.statemachine.declare import command
from tercet.net.statemachine.rows import layout
from tercet.sim.common.objects import ObjectId

from ..base import FeatureClient, retry_if_unknown
from .requests import (
    expect_ok,
    expect_status,
    inspect_all_pages,
    send_allowing_rejection,
    unique_number,
)

_LOCK_PREFIX: Final = b"g/machine-events/feed/"
_SHARED_MODEL_KEY: Final = _LOCK_PREFIX.decode()  # in ``Recorder.shared``
_STEPS_PER_CHECK: Final = 8
_ACTIONS: Final = (
    rpc.SubscriptionRequest.OPEN,
    rpc.SubscriptionRequest.ACKNOWLEDGE,
    rpc.SubscriptionRequest.REMOVE,
)
#: The relative probabilities of the actions for a name that has no subscription, and for one that has.
_ACTION_WEIGHTS_IF_NEW: Final = (8, 1, 1)
_ACTION_WEIGHTS_IF_EXISTING: Final = (2, 5, 1)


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
    feature.involve(ObjectId.machine(Feed.machine_name))
    model = await _take_shared_model(feature)
    emit = model.emit_events
    change = model.change_subscription
    for _ in range(_STEPS_PER_CHECK):
        step = feature.rng.choice((emit, emit, change, change, change))
        await step()
    # Put the model back for the next check. If a step has raised because its outcome is unknown, the model
    # may be wrong. This line is then skipped, and the next check loads a new model from the cluster.
    feature.recorder.shared[_SHARED_MODEL_KEY] = model
    await model.compare()


async def _take_shared_model(feature: FeatureClient) -> _FeedModel:
    """Remove the previous check's model from the shared state, and return it.

    The caller puts it back only after all its steps have known outcomes, so a stored model is always exact.
    If there is none, or this client has restarted since then, load a new model from the cluster.
    """
    previous: _FeedModel | None = feature.recorder.shared.pop(_SHARED_MODEL_KEY, None)
    if previous is not None and previous.feature is feature:  # a restarted client has a new ``feature``
        return previous
    model = _FeedModel(feature)
    await model.load()
    return model


class _ExpectedOutcome(NamedTuple):
    """The status of a request for a subscription and, if that is OK, the subscription's position."""

    status: Status
    position: int = 0


class _FeedModel:
    """The events that ``Feed`` retains, and the positions of its named subscriptions.

    A subscription's position is the number of the last event that it has acknowledged. The cluster retains
    the newest ``EVENTS_MAX`` events, and older ones while a subscription has not acknowledged them.
    """

    def __init__(self, feature: FeatureClient) -> None:
        """Start with an empty model and the key of a new lock; ``load`` then reads the cluster's state."""
        self.feature = feature
        self.rng = feature.rng
        # This model's requests take effect only while this lock exists. ``load`` deletes the locks of earlier
        # models, so that their delayed requests fail. Those keys sort before this one, and so form one range.
        self.lock = rpc.Held(key=_LOCK_PREFIX + b"%016x" % unique_number(feature))
        self.first_event = 1  # the number of the oldest retained event
        self.last_event = 0  # the number of the newest event
        self.positions: dict[str, int] = {}  # by subscription, the last acknowledged event
        # The subscriptions that this model has opened with ``lock``. It may acknowledge only in these.
        self.opened_with_own_lock: set[str] = set()
        # The subscriptions whose removal has an unknown outcome. The next model repeats those removals.
        self.unconfirmed_removals: list[str] = feature.recorder.shared.setdefault(
            "g/machine-events/removing", []
        )

    async def load(self) -> None:
        """Make sure that no request of an earlier model can still change the state, and then read it."""
        await self._replace_earlier_locks()
        await self._repeat_unconfirmed_removals()
        await self._read_state()

    async def _replace_earlier_locks(self) -> None:
        """Create this model's lock, after deleting those of the models that it replaces.

        A model's requests are valid only while its lock exists. So a delayed request of an earlier model can
        no longer change the state that this model is about to load.
        """
        feature = self.feature
        # The keys of the earlier locks all sort below that of this one.
        delete_earlier_locks = partial(feature.client.delete, _LOCK_PREFIX, range_end=self.lock.key)
        await feature.expect_ok("delete", delete_earlier_locks)
        put = await feature.expect_ok("put", partial(feature.client.put, self.lock.key, b""))
        self.lock.create_revision = put.header.revision

    async def _repeat_unconfirmed_removals(self) -> None:
        """Repeat each removal of a subscription whose outcome an earlier model has not learned.

        A removal needs no lock, so the delayed original could otherwise take effect during this model's
        checks. Names are never reused, so after the repetition it finds nothing to remove.
        """
        while self.unconfirmed_removals:
            request = rpc.SubscriptionRequest(
                machine="feed", name=self.unconfirmed_removals[-1], action=rpc.SubscriptionRequest.REMOVE
            )
            await send_allowing_rejection(self.feature, "Subscription", request)  # may return NOT_FOUND
            self.unconfirmed_removals.pop()

    async def _read_state(self) -> None:
        """Read the range of the retained events and the positions of the subscriptions."""
        feature = self.feature
        # With ``last=0``, the command emits nothing, and only returns the number of the newest event.
        response = await expect_ok(feature, "Call", self._emit_request(last=0))
        self.last_event = int(response.result)
        summary = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine="feed"))
        self.first_event = self.last_event - summary.event_count + 1
        self.positions = {stored.name: stored.position for stored in summary.subscriptions}

    def _emit_request(self, last: int) -> rpc.CallRequest:
        """Return a request to emit the events up to the number ``last``. Repeating it is harmless."""
        return rpc.CallRequest(machine="feed", method="post", arguments=f"[{last}]", held=self.lock)

    async def emit_events(self) -> None:
        """Emit a random number of events, but no more than the cluster allows.

        The cluster rejects events that would leave a subscription more than ``UNACKNOWLEDGED_MAX`` behind.
        If the drawn number goes beyond that limit, this checks the rejection, and then emits up to the limit.
        """
        new_last = self.last_event + self.rng.choice((1, 6, 13))
        if self.positions:
            last_allowed = min(self.positions.values()) + subscriptions.UNACKNOWLEDGED_MAX
            if new_last > last_allowed:
                await self._check_unacknowledged_limit_is_enforced(last_allowed)
                new_last = last_allowed
        if new_last <= self.last_event:
            return  # the limit has already been reached
        await retry_if_unknown(partial(expect_ok, self.feature, "Call", self._emit_request(new_last)))
        emitted_count = new_last - self.last_event
        self.last_event = new_last
        self._drop_old_events(emitted_count)

    async def _check_unacknowledged_limit_is_enforced(self, last_allowed: int) -> None:
        """Check that the cluster refuses to emit the event after the number ``last_allowed``."""
        if last_allowed < layout.EVENTS_MAX:
            # The cluster checks the limit only when it looks for old events to delete. That begins once more
            # than ``EVENTS_MAX`` events have been emitted.
            return
        one_too_many = self._emit_request(last=last_allowed + 1)
        await expect_status(self.feature, "Call", one_too_many, Status.RESOURCE_EXHAUSTED)

    def _drop_old_events(self, emitted_count: int) -> None:
        """Advance ``first_event`` past the old events that the cluster deletes when a call emits new ones.

        Args:
            emitted_count: The number of events of that call. ``last_event`` already includes them.
        """
        # The cluster retains the newest ``EVENTS_MAX`` events.
        first_to_keep = self.last_event - layout.EVENTS_MAX + 1
        # One call deletes only a few more events than it emits, so a backlog shrinks over several calls.
        dropped_max = emitted_count + transaction.backlog_per_call()
        first_to_keep = min(first_to_keep, self.first_event + dropped_max)
        # It never deletes an event that a subscription has not acknowledged.
        if self.positions:
            first_unacknowledged = min(self.positions.values()) + 1
            first_to_keep = min(first_to_keep, first_unacknowledged)
        self.first_event = max(self.first_event, first_to_keep)

    async def change_subscription(self) -> None:
        """Open, advance or remove a random subscription, and compare the response with the model."""
        request = self._random_change()
        if request.action == rpc.SubscriptionRequest.REMOVE:  # unlike the others, it needs no consumer's lock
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
        self.unconfirmed_removals.append(request.name)
        response = await expect_status(self.feature, "Subscription", request, expected.status)
        self.unconfirmed_removals.remove(request.name)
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
            self.opened_with_own_lock.add(request.name)

    def _compare_position(self, name: str, actual: int, expected: int) -> None:
        self.feature.check_equal(f"the position of the subscription {name}", actual, expected)

    def _random_change(self) -> rpc.SubscriptionRequest:
        """Return a random request to open, advance or remove a subscription. It may be invalid."""
        rng = self.rng
        existing_names = list(self.positions)
        new_name = f"s{unique_number(self.feature)}"
        name = rng.choice([*existing_names, *existing_names, new_name])  # an existing one is twice as likely
        weights = _ACTION_WEIGHTS_IF_NEW if name == new_name else _ACTION_WEIGHTS_IF_EXISTING
        (action,) = rng.choices(_ACTIONS, weights)
        return rpc.SubscriptionRequest(
            machine="feed",
            name=name,
            action=action,
            held=self.lock,
            position=self._random_position(),
            from_oldest=rng.random() < 0.3,  # makes a new subscription ignore ``position``
        )

    def _random_position(self) -> int:
        """Return a position for a subscription near either end of the valid range, possibly just outside."""
        # A subscription receives the events after its position, so the lowest valid one precedes them all.
        lowest_valid = self.first_event - 1
        highest_valid = self.last_event
        nearly_caught_up = self.last_event - 3
        candidates = (lowest_valid - 1, lowest_valid, nearly_caught_up, highest_valid, highest_valid + 1)
        return max(0, self.rng.choice(candidates))  # a request cannot carry a negative position

    def _expected_outcome(self, request: rpc.SubscriptionRequest) -> _ExpectedOutcome:
        """Return the outcome that a request with a valid lock must have."""
        stored_position = self.positions.get(request.name)
        if stored_position is None:
            return self._expected_for_new_name(request)
        # Opening or removing an existing subscription returns its position unchanged.
        if request.action != rpc.SubscriptionRequest.ACKNOWLEDGE:
            return _ExpectedOutcome(Status.OK, stored_position)
        # An acknowledgment needs the lock with which the subscription was last opened. Each instance of this
        # model has its own lock. A subscription that it has not opened still needs an earlier instance's.
        if request.name not in self.opened_with_own_lock:
            return _ExpectedOutcome(Status.FAILED_PRECONDITION)
        if request.position > self.last_event:
            return _ExpectedOutcome(Status.OUT_OF_RANGE)
        # An acknowledgment never moves the position back.
        return _ExpectedOutcome(Status.OK, max(request.position, stored_position))

    def _expected_for_new_name(self, request: rpc.SubscriptionRequest) -> _ExpectedOutcome:
        """Return the outcome that a request must have if its subscription does not exist."""
        if request.action != rpc.SubscriptionRequest.OPEN:
            return _ExpectedOutcome(Status.NOT_FOUND)
        if len(self.positions) >= subscriptions.SUBSCRIPTIONS_MAX:
            return _ExpectedOutcome(Status.RESOURCE_EXHAUSTED)
        # A subscription receives the events after its position, so the lowest valid one precedes them all.
        lowest_valid = self.first_event - 1
        position = lowest_valid if request.from_oldest else request.position
        if not lowest_valid <= position <= self.last_event:
            return _ExpectedOutcome(Status.OUT_OF_RANGE)
        return _ExpectedOutcome(Status.OK, position)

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
        expected = [(name, position, self.last_event - position) for name, position in positions]
        self.feature.check_equal("the subscriptions", actual, expected)

    async def _compare_inspected_events(self) -> None:
        """Check that ``Inspect`` lists exactly the retained events, also across the end of a page."""
        retained = list(range(self.first_event, self.last_event + 1))
        more_than_half = len(retained) // 2 + 1
        newest_first = await inspect_all_pages(
            self.feature, "events", page_size=more_than_half, machine="feed", part=rpc.InspectRequest.EVENTS
        )
        self.feature.check_equal("the events", _event_numbers(reversed(newest_first)), retained)

    async def _compare_delivered_events(self) -> None:
        """Request the events from about the oldest retained one on, and compare them with the model."""
        feature = self.feature
        first_wanted = self.rng.choice((self.first_event + 1, self.first_event, self.first_event - 1))
        first_wanted = max(1, first_wanted)  # events are numbered from 1
        response = await expect_ok(
            feature, "Events", rpc.EventsRequest(machine="feed", after=first_wanted - 1)
        )
        feature.check_equal(
            "the retained events", (response.first, response.last), (self.first_event, self.last_event)
        )
        # If that first event is gone, the cluster must send none, because later ones would hide the gap.
        was_dropped = first_wanted < self.first_event
        expected = [] if was_dropped else list(range(first_wanted, self.last_event + 1))
        feature.check_equal("the events", _event_numbers(response.events), expected)


def _event_numbers(events: Iterable[Any]) -> list[int]:
    """Return the number that each event of a response has in its ``Posted`` data."""
    return [json.loads(event.data)["number"] for event in events]
