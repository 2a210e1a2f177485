"""Check the public client's subscriptions, while they lose responses and connections and are cancelled.

The number of an event determines its class and its content, so the next event of any position is known.

The state machine ``Journal`` emits events of two classes, ``Story`` and ``Comment``, numbered from 1. A
position is the number of the last event that a subscriber has passed. The cluster stores the position of a
named subscription, and a consumer advances it by acknowledging events. A lock admits one consumer at a time,
whose turn lasts until it leaves ``async with`` or loses the lock. A participant is a client whose connection
goes through a proxy that injects faults.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from tercet.core.errors import Rejected, TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.conflict import Conflict
from tercet.net.client.lease import LeaseLost
from tercet.net.client.observe import is_transient
from tercet.net.client.state_machines import EventsLost, NamedSubscription, Subscription
from tercet.net.statemachine import layout
from tercet.net.statemachine.subscriptions import pseudo_method_name

from ..base import Anomaly, FeatureClient
from ..client_group import (
    ClientGroup,
    Participant,
    expect_usage_error,
    next_despite_cancellations,
    open_group,
)
from .journal import Comment, Journal, Story, is_story
from .requests import call, expect_ok, retry

__all__ = ["check_named_subscription", "check_subscription"]

_NAME: Final = "reader"  # of the named subscription
_TTL: Final = 4  # seconds, of the lease of a consumer's lock
_TIMEOUT_SECONDS: Final = 1.0
#: The events that exist when the named subscription is created. Each retention is longer.
_FIRST_EVENTS: Final = 6
#: At most this many events are unacknowledged, which is below the smallest ``UNACKNOWLEDGED_MAX``.
_BACKLOG_MAX: Final = 30
_IDLE_SECONDS: Final = 0.1  # a consumer that has caught up may wait this long before it acknowledges
_ROUNDS: Final = 3  # of emitting events under faults, per iteration
#: It has the name of ``Story``, so a subscription selects those events, but it cannot decode them.
_INCOMPATIBLE_STORY: Final = make_dataclass("Story", [("title", str)])


def _next_story(position: int) -> int:
    """Return the number of the first ``Story`` event after ``position``."""
    number = position + 1
    while not is_story(number):
        number += 1
    return number


@dataclass
class _Progress:
    """How far the events and the named subscription have advanced. It outlives iterations and clients."""

    creation_since: int | None  # the ``since`` argument with which a consumer creates the subscription
    acknowledged: int  # the highest event whose acknowledgment is known to have succeeded
    attempted: int  # the highest event that a consumer has tried to acknowledge
    last_event: int = 0  # the last event that is known to exist
    is_created: bool = False  # a consumer has opened the subscription


def _draw_initial_progress(rng: Random) -> _Progress:
    """Choose where the named subscription will start. The events up to there count as acknowledged."""
    position = rng.choice((None, 0, 2, _FIRST_EVENTS))
    if position is None:
        # Without ``since``, a named subscription starts before the first event.
        return _Progress(creation_since=None, acknowledged=0, attempted=0)
    return _Progress(creation_since=position, acknowledged=position, attempted=position)


def _shared_progress(feature: FeatureClient) -> _Progress:
    """Return the progress that all iterations of the run share. The first call stores a random one."""
    initial = _draw_initial_progress(feature.rng)
    progress: _Progress = feature.recorder.shared.setdefault("g/machine-client/known", initial)
    return progress


async def _post(feature: FeatureClient, progress: _Progress, count: int) -> None:
    """Emit ``count`` more events, or fewer if more than ``_BACKLOG_MAX`` would be unacknowledged."""
    last = min(progress.last_event + count, progress.acknowledged + _BACKLOG_MAX)
    progress.last_event = await retry(partial(call, feature, Journal.post, last))


# -- named subscriptions --------------------------------------------------------------------------


async def check_named_subscription(feature: FeatureClient) -> None:
    """Check that a named subscription delivers each event at least once, and none after its acknowledgment.

    Two consumers take turns. Each may stop or be evicted before it has acknowledged its events.
    """
    async with open_group(feature, size=2, request_timeout=_TIMEOUT_SECONDS) as group:
        await _NamedModel(group).run()


class _NamedModel:
    """Runs two consumers that compete for one named subscription, and checks what each of them receives.

    A consumer's turn lasts while it holds the subscription's lock. The consumers subscribe only to the events
    of the class ``Story``, and skip those of the class ``Comment``. Each turn must continue after the last
    acknowledged story, so a story that a consumer has received but not acknowledged is delivered again.
    """

    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.progress = _shared_progress(self.feature)
        self.abandonments_left = 3  # the number of turns that may still end without an acknowledgment
        self.has_begun = False  # a consumer has had its turn

    async def run(self) -> None:
        """Emit events while the consumers suffer faults, and wait until they have acknowledged them."""
        await self._check_usage_errors()
        await self._start_consumers()
        for _ in range(_ROUNDS):
            # The consumers may be offline or lose responses while these events are emitted. ``disturbing``
            # would by default also compact the history of the keys, which does not affect the events of a
            # state machine.
            async with self.group.disturbing(*self.group.participants, compacts=False):
                await _post(self.feature, self.progress, count=self.rng.choice((1, 3, 6, 13)))
            await self.group.pause()
        await self._wait_for_acknowledgments()
        await self._check_skipped_events_are_acknowledged()

    async def _start_consumers(self) -> None:
        """Start a consumer for each client, and wait until one of them has its turn."""
        progress = self.progress
        # A consumer creates the subscription at a position of up to ``_FIRST_EVENTS``, and the cluster
        # rejects a position beyond the last event. So emit those events first. Even with a count of 0,
        # ``_post`` updates ``progress.last_event``.
        missing_events = 0 if progress.is_created else _FIRST_EVENTS - progress.last_event
        await _post(self.feature, progress, count=missing_events)
        for participant in self.group.participants:
            self.group.start(self._consume, participant)
        await self.group.until("the turn of a consumer", lambda: self.has_begun)

    async def _check_skipped_events_are_acknowledged(self) -> None:
        """Check that the stored position also advances past a last event that the consumers skip, a comment.

        The consumers never receive a comment, so their clients must acknowledge it for them.
        """
        while is_story(self.progress.last_event):
            await _post(self.feature, self.progress, count=1)
        await self._wait_for_acknowledgments()
        await self.group.read_until("the acknowledgment of skipped events", self._check_stored_position)

    async def _wait_for_acknowledgments(self) -> None:
        """Wait until the consumers have acknowledged every story that is known to exist."""
        progress = self.progress
        await self.group.until(
            f"the acknowledgment of the events up to {progress.last_event}",
            lambda: _next_story(progress.acknowledged) > progress.last_event,
        )

    async def _check_stored_position(self) -> bool:
        """Check that the stored position has skipped no story. Return whether it is at the last event."""
        summary = await expect_ok(self.feature, "Inspect", rpc.InspectRequest(machine="journal"))
        (stored,) = summary.subscriptions
        attempted = self.progress.attempted
        # ``attempted`` is the highest event that a consumer has tried to acknowledge. The client library also
        # acknowledges the comments that it skips, so the stored position may be higher, but it must stay
        # below the next story.
        first_unacknowledged_story = _next_story(attempted)
        text = f"the stored position is {stored.position}, but only {attempted} was acknowledged"
        self.feature.check(stored.position < first_unacknowledged_story, text)
        return bool(stored.position >= self.progress.last_event)

    def _subscribe(self, participant: Participant) -> NamedSubscription[Story]:
        """Return a new handle. Once the subscription exists, the client must ignore ``since``."""
        if self.progress.is_created:
            since = self.rng.choice((None, 0, self.progress.last_event))
        else:
            since = self.progress.creation_since
        return participant.db.subscribe(Journal, Story, name=_NAME, since=since, ttl=_TTL)

    async def _consume(self, participant: Participant) -> None:
        """Take turns forever. Each uses either the previous handle of the subscription, or a new one."""
        events = self._subscribe(participant)
        while True:
            # These errors mean that the consumer has lost its lock, which faults can cause.
            with suppress(LeaseLost, Conflict):
                await self._take_turn(events)
            if self.rng.random() < 0.4:
                events = self._subscribe(participant)

    async def _take_turn(self, events: NamedSubscription[Story]) -> None:
        """Wait for the subscription's lock, and receive stories until this consumer's turn ends.

        This tests that a turn does not begin before the last acknowledged event.
        """
        async with events:
            acknowledged_before = self.progress.acknowledged
            start = events.position
            self.progress.is_created = True
            self.has_begun = True
            # Entering a subscription that is already open must fail.
            await expect_usage_error(self.feature, RuntimeError, "a second entry", events.__aenter__)
            await self._receive_stories(events)
        # A turn must not deliver acknowledged events again. But if this consumer lost its lock right after it
        # had learned ``start``, the other one may have acknowledged more before ``acknowledged_before`` was
        # read. A lost lock makes the block above raise, so this check is skipped in that case.
        text = f"a consumer began after event {start}, but {acknowledged_before} had been acknowledged"
        self.feature.check(start is not None and start >= acknowledged_before, text)

    async def _receive_stories(self, events: NamedSubscription[Story]) -> None:
        """Receive stories in order and acknowledge some, until this consumer abandons or loses its turn."""
        position = events.position or 0  # never None, because the caller has entered the subscription
        self._record_start(position)
        while True:
            try:
                position = await self._receive_story(events, after=position)
            except EventsLost:
                # The cluster retains unacknowledged events. So this is legal only if the other consumer has
                # taken over and acknowledged them, before this one has noticed the loss of its lock.
                await self._check_turn_was_lost(events, "unacknowledged events were dropped")
                return
            is_last_story = _next_story(position) > self.progress.last_event
            if self._wants_to_abandon(is_last_story):
                self.abandonments_left -= 1
                await self._abandon(events, position)
                return
            # The last story is always acknowledged, because ``run`` waits for that.
            if is_last_story or self.rng.random() < 0.3:
                await self._check_early_acknowledgment_fails(events, undelivered=position + 1)
                await self._acknowledge(events, position)

    def _wants_to_abandon(self, is_last_story: bool) -> bool:
        """Decide at random whether a consumer leaves without acknowledging the story that it has received."""
        if self.abandonments_left == 0:
            return False
        probability = 0.4 if is_last_story else 0.15
        return self.rng.random() < probability

    def _record_start(self, position: int) -> None:
        """Check that a turn's first position skips no unacknowledged story, and count it as acknowledged."""
        progress = self.progress
        text = f"a consumer began after event {position}, but only {progress.attempted} was acknowledged"
        self.feature.check(position < _next_story(progress.attempted), text, violates="at-least-once")
        # The previous consumer may have lost its turn before it got the response to an acknowledgment.
        progress.acknowledged = max(progress.acknowledged, position)

    async def _receive_story(self, events: NamedSubscription[Story], after: int) -> int:
        """Receive an event, check that it is the first story after ``after``, and return its number."""
        feature = self.feature
        number, story = await next_despite_cancellations(feature, events)
        feature.record("receive", key=_NAME, value=number)
        expected = _next_story(after)
        feature.check_equal(f"the event after {after}", (number, story), (expected, Story(expected)))
        return expected

    async def _check_early_acknowledgment_fails(
        self, events: NamedSubscription[Story], undelivered: int
    ) -> None:
        """Check that the client refuses to acknowledge an event that it has not delivered yet."""
        acknowledge = partial(events.acknowledge, undelivered)
        await expect_usage_error(self.feature, ValueError, "an early acknowledgment", acknowledge)

    async def _acknowledge(self, events: NamedSubscription[Story], number: int) -> None:
        """Acknowledge an event, and record first the attempt and then its success."""
        self.progress.attempted = max(self.progress.attempted, number)
        await events.acknowledge(number)
        self.progress.acknowledged = max(self.progress.acknowledged, number)
        self.feature.record("acknowledge", key=_NAME, value=number)

    async def _abandon(self, events: NamedSubscription[Story], position: int) -> None:
        """Prepare to end a turn in a random way, without acknowledging the story at ``position``.

        This tests that the next turn delivers that story again.
        """
        match self.rng.choice(("evict", "read on", "read on", "leave at once")):
            case "evict":
                await self._evict_and_acknowledge(events, position)
            case "read on":
                await self._read_without_acknowledging(events)

    async def _evict_and_acknowledge(self, events: NamedSubscription[Story], position: int) -> NoReturn:
        """Delete the consumer's lock, and check that its acknowledgment then fails.

        Raises:
            LeaseLost, Conflict: The check has passed. ``_consume`` catches these, and begins a new turn.
        """
        feature = self.feature
        # The keys of the subscription's lock are below this prefix, so deleting them evicts the consumer.
        lock_prefix = f"machine/journal/{pseudo_method_name(_NAME)}/"
        await feature.expect_ok("delete", partial(feature.db.delete, prefix=lock_prefix), key=lock_prefix)
        await events.acknowledge(position)
        raise Anomaly(f"an evicted consumer has acknowledged event {position}", violates="fencing")

    async def _read_without_acknowledging(self, events: NamedSubscription[Story]) -> None:
        """Receive stories for a while. The next turn shows if the client has wrongly acknowledged any."""
        # Events may be lost if the other consumer has taken over meanwhile.
        with self.feature.clock.timeout(_IDLE_SECONDS), suppress(EventsLost):
            async for _ in events:
                pass

    async def _check_turn_was_lost(self, events: NamedSubscription[Story], problem: str) -> None:
        """Check that a consumer has lost its turn, which excuses ``problem``: acknowledging must raise."""
        # If the turn was lost, this raises an error that ``_consume`` expects. Event 0 moves no position.
        await events.acknowledge(0)
        raise Anomaly(f"the consumer of {_NAME!r} still has its turn, but {problem}")

    async def _check_usage_errors(self) -> None:
        """Check that each misuse of ``subscribe`` raises the documented exception."""
        subscribe: Any = self.feature.db.subscribe
        unopened = subscribe(Journal, Story, name=_NAME)
        misuses: dict[str, tuple[type[Exception], Any]] = {
            "a number as an event class": (TypeError, partial(subscribe, Journal, 0)),
            "an event class as the machine": (TypeError, partial(subscribe, Story, Story)),
            "since=-1": (ValueError, partial(subscribe, Journal, Story, since=-1)),
            "an invalid name": (Rejected, partial(subscribe, Journal, Story, name="-")),
            "an iteration without async with": (RuntimeError, unopened.__anext__),
        }
        for what, (expected, misuse) in misuses.items():
            await expect_usage_error(self.feature, expected, what, misuse)


# -- subscriptions without a name -----------------------------------------------------------------


async def check_subscription(feature: FeatureClient) -> None:
    """Check that subscriptions without a name deliver every event, and that an impossible one raises."""
    progress = _shared_progress(feature)
    async with open_group(feature, size=1, request_timeout=_TIMEOUT_SECONDS) as group:
        await _check_delivery(group, progress)
        # Restart the deadline for progress, and check one kind of subscription that must fail.
        group.begin_step("the error of a subscription")
        check = feature.rng.choice((_check_future_start, _check_incompatible_class, _check_unknown_machine))
        await check(group)


async def _check_delivery(group: ClientGroup, progress: _Progress) -> None:
    """Check that two readers receive every new event in order, although their client suffers faults."""
    feature = group.feature
    (participant,) = group.participants
    participant.proxy.losses_left = 4  # the proxy may lose this many responses

    past_event = feature.rng.randint(0, progress.last_event)
    reader_of_new_events = _Reader(group, progress, since=None)
    reader_of_past_events = _Reader(group, progress, since=past_event)
    readers = (reader_of_new_events, reader_of_past_events)
    for reader in readers:
        group.start(reader.run)  # checks each event that it receives
    await group.until("the start of a subscription", lambda: all(reader.has_begun for reader in readers))

    for _ in range(_ROUNDS):
        # The client may be offline or lose responses while these events are emitted. ``disturbing`` would by
        # default also compact the history of the keys, which does not affect the events of a state machine.
        async with group.disturbing(participant, compacts=False):
            await _post(feature, progress, count=feature.rng.choice((1, 3, 6)))
        await group.pause()
    await group.until(
        f"the events up to {progress.last_event}",
        lambda: all(reader.has_caught_up() for reader in readers),
    )


class _Reader:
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
        return self.position + 1 if self.wants_comments else _next_story(self.position)

    def has_caught_up(self) -> bool:
        return self._next_event_number() > self.progress.last_event

    def _subscribe(self, since: int | None) -> Subscription[Any]:
        """Return a new subscription, which names the state machine by its class or by its name."""
        machine = self.feature.rng.choice((Journal, "journal"))
        others = [Comment] if self.wants_comments else []
        return self.db.subscribe(machine, Story, *others, since=since)

    async def run(self) -> None:
        """Receive events forever. A gap is legal only if this reader is further behind than the retention."""
        events = await self._begin()
        while True:
            try:
                await self._receive(events)
            except EventsLost as gap:
                await self._check_gap_is_justified(gap)
                # Continue with the oldest event that the cluster still has.
                self.position = gap.first - 1
                events = self._subscribe(self.position)
            # Sometimes resume from the position in a new subscription, as a restarted program would.
            if self.feature.rng.random() < 0.15:
                events = self._subscribe(events.position)

    async def _begin(self) -> Subscription[Any]:
        """Return the first subscription, after checking that it does not start too early."""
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

    async def _check_gap_is_justified(self, gap: EventsLost) -> None:
        """Check that this reader is further behind than the number of events that the cluster retains."""
        # ``post(0)`` emits nothing, and returns the number of the last event.
        last_event = await call(self.feature, Journal.post, 0)
        lag = last_event - self.position
        self.feature.check(lag > layout.EVENTS_MAX, f"{gap}, but the last one is {last_event}")

    async def _receive(self, events: Subscription[Any]) -> None:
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


async def _check_future_start(group: ClientGroup) -> None:
    """Check that a subscription from beyond the last event raises ``EventsLost``, as after a restore."""
    (participant,) = group.participants
    future_event = 1 << 40
    with suppress(EventsLost):
        event = await anext(participant.db.subscribe(Journal, Story, since=future_event))
        raise Anomaly(f"a subscription from a future event delivered {event}")


async def _check_incompatible_class(group: ClientGroup) -> None:
    """Subscribe to stories with a class that cannot decode them, and check that the first one is rejected.

    The subscription must raise ``Rejected``, and stay before that story, so that it is not lost.
    """
    feature = group.feature
    (participant,) = group.participants
    since = _shared_progress(feature).last_event - 5  # any 5 events include a story
    events: Subscription[Any] = participant.db.subscribe(Journal, _INCOMPATIBLE_STORY, since=since)
    try:
        event = await anext(events)
    except Rejected:
        # The subscription skips comments, so its position may have passed those before the story.
        position = events.position or 0
        feature.check(position < _next_story(since), f"an undecodable event was skipped up to {position}")
    else:
        raise Anomaly(f"a subscription decoded {event} with an incompatible class")


async def _check_unknown_machine(group: ClientGroup) -> None:
    """Check that a subscription to an unknown state machine raises NOT_FOUND instead of waiting."""
    try:
        event = await anext(group.participants[0].db.subscribe("missing", Story, since=0))
    except RpcError as error:
        if error.code != Status.NOT_FOUND:
            raise
    else:
        raise Anomaly(f"an unknown state machine has emitted {event}")
