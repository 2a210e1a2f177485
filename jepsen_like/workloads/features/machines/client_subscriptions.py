"""Check the public client's subscriptions, while they lose responses and connections and are cancelled.

The number of an event determines its class and its content, so the next event of any position is known.

The state machine ``Journal`` emits events of two classes, ``Story`` and ``Comment``, numbered from 1. A
position is the number of the last event that a subscriber has passed. The cluster stores the position of a
named subscription, and a consumer advances it by acknowledging events. A lock admits one consumer at a time,
whose turn lasts until it leaves ``async with`` or loses the lock.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from tercet.core.errors import TercetError
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.client.holding.severity import is_transient
from tercet.net.client.machines.subscription import EventsLost, Subscription
from tercet.net.client.recipes.named_subscription import NamedSubscription
from tercet.net.statemachine.calls.subscriptions import pseudo_method_name
from tercet.net.statemachine.rows import layout

from ..base import Anomaly, FeatureClient, retry_if_unknown
from ..client_group import ClientGroup, Participant, next_despite_cancellations, open_group
from .journal import Comment, Journal, Story, is_story
from .requests import call, expect_ok

_SUBSCRIPTION_NAME: Final = "reader"
_LOCK_TTL_SECONDS: Final = 4
_REQUEST_TIMEOUT_SECONDS: Final = 1.0
#: The events that exist when the named subscription is created. Each retention is longer.
_INITIAL_EVENT_COUNT: Final = 6
#: At most this many events are unacknowledged, which is below the smallest ``UNACKNOWLEDGED_MAX``.
_BACKLOG_MAX: Final = 30
_READ_ON_SECONDS: Final = 0.1  # how long a consumer keeps reading without acknowledging
_ROUNDS_PER_ITERATION: Final = 3  # of emitting events under faults


def _first_story_after(position: int) -> int:
    """Return the number of the first ``Story`` event after ``position``."""
    number = position + 1
    while not is_story(number):
        number += 1
    return number


@dataclass
class _Progress:
    """How far the events and the named subscription have advanced. It outlives iterations and clients."""

    since_at_creation: int | None  # the ``since`` argument with which a consumer creates the subscription
    highest_acknowledged: int  # the last event whose acknowledgment is known to have succeeded
    highest_ack_attempt: int  # the last event that a consumer has tried to acknowledge
    last_event: int = 0  # the last event that is known to exist
    subscription_exists: bool = False  # a consumer has opened the subscription


def _draw_initial_progress(rng: Random) -> _Progress:
    """Choose where the named subscription will start. The events up to there count as acknowledged."""
    position = rng.choice((None, 0, 2, _INITIAL_EVENT_COUNT))
    if position is None:
        # Without ``since``, a named subscription starts before the first event.
        return _Progress(since_at_creation=None, highest_acknowledged=0, highest_ack_attempt=0)
    return _Progress(since_at_creation=position, highest_acknowledged=position, highest_ack_attempt=position)


def _shared_progress(feature: FeatureClient) -> _Progress:
    """Return the progress that all iterations of the run share. The first call stores a random one."""
    initial = _draw_initial_progress(feature.rng)
    progress: _Progress = feature.recorder.shared.setdefault("g/machine-client/known", initial)
    return progress


async def _emit_events(feature: FeatureClient, progress: _Progress, count: int) -> None:
    """Emit up to ``count`` more events, and update ``progress.last_event``, even if ``count`` is 0.

    Emit fewer if more than ``_BACKLOG_MAX`` events would be unacknowledged.
    """
    # ``post`` emits the events up to the number ``last``, so it is safe to retry.
    last = min(progress.last_event + count, progress.highest_acknowledged + _BACKLOG_MAX)
    progress.last_event = await retry_if_unknown(partial(call, feature, Journal.post, last))


# -- named subscriptions --------------------------------------------------------------------------


async def check_named_subscription(feature: FeatureClient) -> None:
    """Check that a named subscription delivers each event at least once, and none after its acknowledgment.

    Two consumers take turns. Each may stop or be evicted before it has acknowledged its events.
    """
    async with open_group(feature, size=2, request_timeout=_REQUEST_TIMEOUT_SECONDS) as group:
        await _CompetingConsumers(group).run()


class _CompetingConsumers:
    """Runs two consumers that compete for one named subscription, and checks what each of them receives.

    The consumers subscribe only to stories. Each turn must continue after the last acknowledged story, so a
    story that a consumer has received but not acknowledged is delivered again.
    """

    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.progress = _shared_progress(self.feature)
        self.abandonments_left = 3  # the number of turns that may still end without an acknowledgment
        self.has_any_consumer_begun = False

    async def run(self) -> None:
        """Emit events while the consumers suffer faults, and wait until they have acknowledged them."""
        await self._start_consumers()
        for _ in range(_ROUNDS_PER_ITERATION):
            # The consumers may be offline or lose responses while these events are emitted.
            async with self.group.disturbing(*self.group.participants, compacts=False):
                await _emit_events(self.feature, self.progress, count=self.rng.choice((1, 3, 6, 13)))
            await self.group.pause()
        await self._wait_for_acknowledgments()
        await self._check_skipped_events_are_acknowledged()

    async def _start_consumers(self) -> None:
        """Start a consumer for each client, and wait until one of them holds the subscription's lock."""
        progress = self.progress
        # The first consumer creates the subscription at a position of up to ``_INITIAL_EVENT_COUNT``, so that
        # many events must exist by then. With a count of 0, the call only refreshes ``progress.last_event``.
        missing_events = 0 if progress.subscription_exists else _INITIAL_EVENT_COUNT - progress.last_event
        await _emit_events(self.feature, progress, count=missing_events)
        for participant in self.group.participants:
            self.group.start(self._consume_forever, participant)
        await self.group.until("the turn of a consumer", lambda: self.has_any_consumer_begun)

    async def _check_skipped_events_are_acknowledged(self) -> None:
        """Make the last event a comment, and check that the stored position advances past it.

        The consumers subscribe only to stories, so their client library must acknowledge the comment.
        """
        while is_story(self.progress.last_event):
            await _emit_events(self.feature, self.progress, count=1)
        await self._wait_for_acknowledgments()
        await self.group.read_until("the acknowledgment of skipped events", self._is_stored_position_at_end)

    async def _wait_for_acknowledgments(self) -> None:
        """Wait until the consumers have acknowledged every ``Story`` event that is known to exist."""
        progress = self.progress
        # The newest events may be comments, so the acknowledgments need not reach ``last_event`` itself. They
        # are complete once the next story would come after it.
        await self.group.until(
            f"the acknowledgment of the events up to {progress.last_event}",
            lambda: _first_story_after(progress.highest_acknowledged) > progress.last_event,
        )

    async def _is_stored_position_at_end(self) -> bool:
        """Read and check the subscription's stored position, and return whether it is at the last event."""
        summary = await expect_ok(self.feature, "Inspect", rpc.InspectRequest(machine="journal"))
        (stored,) = summary.subscriptions
        self._check_no_story_was_skipped(stored.position)
        return bool(stored.position >= self.progress.last_event)

    def _check_no_story_was_skipped(self, stored_position: int) -> None:
        """Check that the subscription's stored position has not passed a story that is unacknowledged.

        The client library acknowledges comments itself, so the position may be just before the next story.
        """
        # An acknowledgment may have taken effect without a response, so every attempt counts.
        attempted = self.progress.highest_ack_attempt
        text = f"the stored position is {stored_position}, but only {attempted} was acknowledged"
        self.feature.check(stored_position < _first_story_after(attempted), text)

    def _subscribe(self, participant: Participant) -> NamedSubscription[Story]:
        """Return a new handle of the named subscription for this participant.

        ``since`` sets the start of a new subscription. An existing one must resume after its last
        acknowledged event instead. To test that, ``since`` is arbitrary once the subscription exists.
        """
        if self.progress.subscription_exists:
            since = self.rng.choice((None, 0, self.progress.last_event))
        else:
            since = self.progress.since_at_creation
        return participant.db.subscribe(
            Journal, Story, name=_SUBSCRIPTION_NAME, since=since, ttl=_LOCK_TTL_SECONDS
        )

    async def _consume_forever(self, participant: Participant) -> None:
        """Compete for the subscription's lock again and again, sometimes with a new handle."""
        events = self._subscribe(participant)
        while True:
            # These errors mean that the consumer has lost its lock, which faults can cause.
            with suppress(LeaseLost, Conflict):
                await self._consume_while_holding_lock(events)
            if self.rng.random() < 0.4:
                events = self._subscribe(participant)

    async def _consume_while_holding_lock(self, events: NamedSubscription[Story]) -> None:
        """Take the subscription's lock, and receive events until this consumer stops or loses the lock.

        This tests that a consumer does not begin before the last acknowledged event.
        """
        async with events:  # waits for the lock
            acknowledged_before = self.progress.highest_acknowledged
            start = events.position
            self.progress.subscription_exists = True
            self.has_any_consumer_begun = True
            await self._receive_stories(events)
        # If this consumer has lost the lock, ``acknowledged_before`` may include later acknowledgments of the
        # other consumer. Leaving the block raises in that case, so the check comes after the block.
        text = f"a consumer began after event {start}, but {acknowledged_before} had been acknowledged"
        self.feature.check(start is not None and start >= acknowledged_before, text)

    async def _receive_stories(self, events: NamedSubscription[Story]) -> None:
        """Receive ``Story`` events in order and acknowledge some.

        This ends when the consumer loses the subscription's lock, or decides to leave without acknowledging
        a story. The next consumer must then receive that story again.
        """
        position = events.position or 0  # never None, because the caller has entered the subscription
        self._check_and_record_start(position)
        while True:
            try:
                position = await self._receive_story(events, after=position)
            except EventsLost:
                # The cluster retains unacknowledged events. So this is legal only if the other consumer has
                # taken over and acknowledged them, before this one has noticed the loss of its lock. The
                # check raises in either case, which ends the loop.
                await self._check_lock_was_lost(events, "unacknowledged events were dropped")
            is_last_story = _first_story_after(position) > self.progress.last_event
            if self._wants_to_abandon(is_last_story):
                self.abandonments_left -= 1
                await self._act_before_abandoning(events, position)
                return
            # The last story is always acknowledged, because ``run`` waits for that.
            if is_last_story or self.rng.random() < 0.3:
                await self._acknowledge(events, position)

    def _wants_to_abandon(self, is_last_story: bool) -> bool:
        """Decide at random whether a consumer leaves without acknowledging the story that it has received.

        That tests whether the next consumer receives the story again. The last story is the last
        chance for this test, so it has a higher probability.
        """
        if self.abandonments_left == 0:
            return False
        probability = 0.4 if is_last_story else 0.15
        return self.rng.random() < probability

    def _check_and_record_start(self, position: int) -> None:
        """Check that a consumer that begins after the event ``position`` skips no unacknowledged story.

        Consumers receive only the events of the class ``Story``, so ``position`` may be past other events.
        """
        progress = self.progress
        attempted = progress.highest_ack_attempt
        text = f"a consumer began after event {position}, but only {attempted} was acknowledged"
        self.feature.check(position < _first_story_after(attempted), text, violates="at-least-once")
        # The start proves that the cluster has stored ``position``. The workload may not know that yet, if
        # the previous consumer lost its lock before it got the response to its acknowledgment.
        progress.highest_acknowledged = max(progress.highest_acknowledged, position)

    async def _receive_story(self, events: NamedSubscription[Story], after: int) -> int:
        """Receive an event, check that it is the first story after ``after``, and return its number."""
        feature = self.feature
        number, story = await next_despite_cancellations(feature, events)
        feature.record("receive", key=_SUBSCRIPTION_NAME, value=number)
        expected = _first_story_after(after)
        feature.check_equal(f"the event after {after}", (number, story), (expected, Story(expected)))
        return expected

    async def _acknowledge(self, events: NamedSubscription[Story], number: int) -> None:
        """Acknowledge an event, and record first the attempt and then its success."""
        self.progress.highest_ack_attempt = max(self.progress.highest_ack_attempt, number)
        await events.acknowledge(number)
        self.progress.highest_acknowledged = max(self.progress.highest_acknowledged, number)
        self.feature.record("acknowledge", key=_SUBSCRIPTION_NAME, value=number)

    async def _act_before_abandoning(self, events: NamedSubscription[Story], position: int) -> None:
        """Take a random last action before a consumer leaves the story at ``position`` unacknowledged.

        Whatever the action, the next consumer must receive that story again.
        """
        match self.rng.choice(("evict", "read on", "read on", "leave at once")):
            case "evict":
                await self._check_evicted_consumer_cannot_acknowledge(events, position)
            case "read on":
                await self._read_without_acknowledging(events)
            case "leave at once":
                pass

    async def _check_evicted_consumer_cannot_acknowledge(
        self, events: NamedSubscription[Story], position: int
    ) -> NoReturn:
        """Delete the consumer's lock, and check that its acknowledgment then fails.

        Raises:
            LeaseLost, Conflict: The check has passed. ``_consume_forever`` catches these.
        """
        feature = self.feature
        # The keys of the subscription's lock are below this prefix, so deleting them evicts the consumer.
        lock_prefix = f"machine/journal/{pseudo_method_name(_SUBSCRIPTION_NAME)}/"
        await feature.expect_ok("delete", partial(feature.db.delete, prefix=lock_prefix), key=lock_prefix)
        await events.acknowledge(position)
        raise Anomaly(f"an evicted consumer has acknowledged event {position}", violates="fencing")

    async def _read_without_acknowledging(self, events: NamedSubscription[Story]) -> None:
        """Receive further stories for a while, to test that the client does not acknowledge them by itself.

        If it did, the next consumer would begin after those stories, and fail its check of the position.
        """
        # ``EventsLost`` is legal: the other consumer may have taken over and acknowledged the next events.
        with self.feature.clock.timeout(_READ_ON_SECONDS), suppress(EventsLost):
            async for _ in events:
                pass

    async def _check_lock_was_lost(self, events: NamedSubscription[Story], problem: str) -> NoReturn:
        """Check that a consumer has lost the subscription's lock, which is the only excuse for ``problem``.

        Raises:
            LeaseLost, Conflict: The check has passed. ``_consume_forever`` catches these.
            Anomaly: The consumer still holds the lock.
        """
        await events.acknowledge(0)  # needs the lock, but never moves the position
        raise Anomaly(f"the consumer of {_SUBSCRIPTION_NAME!r} still has its turn, but {problem}")


# -- subscriptions without a name -----------------------------------------------------------------


async def check_subscription(feature: FeatureClient) -> None:
    """Check that subscriptions without a name deliver every event."""
    progress = _shared_progress(feature)
    async with open_group(feature, size=1, request_timeout=_REQUEST_TIMEOUT_SECONDS) as group:
        await _check_delivery(group, progress)


async def _check_delivery(group: ClientGroup, progress: _Progress) -> None:
    """Check that two readers receive every new event in order, although their client suffers faults."""
    feature = group.feature
    (participant,) = group.participants
    participant.proxy.losses_left = 4  # the proxy may lose this many responses

    past_event = feature.rng.randint(0, progress.last_event)
    reader_of_new_events = _EventReader(group, progress, since=None)
    reader_of_past_events = _EventReader(group, progress, since=past_event)
    readers = (reader_of_new_events, reader_of_past_events)
    for reader in readers:
        group.start(reader.run)  # checks each event that it receives
    await group.until("the start of a subscription", lambda: all(reader.has_begun for reader in readers))

    for _ in range(_ROUNDS_PER_ITERATION):
        # The client may be offline or lose responses while these events are emitted.
        async with group.disturbing(participant, compacts=False):
            await _emit_events(feature, progress, count=feature.rng.choice((1, 3, 6)))
        await group.pause()
    await group.until(
        f"the events up to {progress.last_event}",
        lambda: all(reader.has_caught_up() for reader in readers),
    )


class _EventReader:
    """Checks the events of a subscription, which it sometimes resumes as a restarted program would."""

    def __init__(self, group: ClientGroup, progress: _Progress, since: int | None) -> None:
        self.feature = group.feature
        self.db = group.participants[0].db  # the client under test
        self.progress = progress  # has the number of the last event
        self.since = since  # the first subscription starts after this event; None means the newest one
        self.wants_comments = self.feature.rng.random() < 0.4  # whether it also subscribes to ``Comment``
        self.position = 0  # the number of the last event received, or of the one after which it has started
        self.has_begun = False  # whether the first subscription has started, and has set ``position``

    def _next_event_number(self) -> int:
        """Return the number of the next event that this reader must receive."""
        return self.position + 1 if self.wants_comments else _first_story_after(self.position)

    def has_caught_up(self) -> bool:
        """Return whether this reader has received all of its events that are known to exist."""
        return self._next_event_number() > self.progress.last_event

    def _subscribe(self, since: int | None) -> Subscription[Any]:
        """Return a new subscription, which names the state machine by its class or by its name."""
        machine = self.feature.rng.choice((Journal, "journal"))
        if self.wants_comments:
            return self.db.subscribe(machine, Story, Comment, since=since)
        return self.db.subscribe(machine, Story, since=since)

    async def run(self) -> None:
        """Receive events forever. A gap is legal only if this reader is further behind than the retention."""
        events = await self._open_first_subscription()
        while True:
            try:
                await self._receive_and_check(events)
            except EventsLost as gap:
                await self._check_lag_exceeds_retention(gap)
                # Continue with the oldest event that the cluster still has.
                self.position = gap.first - 1
                events = self._subscribe(self.position)
            # Sometimes resume from the position in a new subscription, as a restarted program would.
            if self.feature.rng.random() < 0.15:
                events = self._subscribe(events.position)

    async def _open_first_subscription(self) -> Subscription[Any]:
        """Open and return a subscription, record its starting position, and check that it is not too low."""
        # Without ``since``, a subscription that has no name starts after the newest event.
        earliest_start = self.progress.last_event if self.since is None else self.since
        # Entering determines the starting position. The subscription remains usable after the block.
        async with self._subscribe(self.since) as events:
            assert events.position is not None
            self.position = events.position
            text = f"a subscription began at {self.position}, before {earliest_start}"
            self.feature.check(self.position >= earliest_start, text)
            self.has_begun = True
        return events

    async def _check_lag_exceeds_retention(self, gap: EventsLost) -> None:
        """Check that this reader is further behind than the number of events that the cluster retains."""
        # ``post(0)`` emits nothing, and returns the number of the last event.
        last_event = await call(self.feature, Journal.post, 0)
        lag = last_event - self.position
        self.feature.check(lag > layout.EVENTS_MAX, f"{gap}, but the last one is {last_event}")

    async def _receive_and_check(self, events: Subscription[Any]) -> None:
        """Receive one event and check its number and content. A transient error must not reach the reader."""
        try:
            number, event = await next_despite_cancellations(self.feature, events)
        except TercetError as error:
            self.feature.check(not is_transient(error), f"a subscription raised {error!r} instead of waiting")
            raise
        expected = self._next_event_number()
        content = Story(expected) if is_story(expected) else Comment(expected)
        self.feature.check_equal(f"the event after {self.position}", (number, event), (expected, content))
        self.position = number
