"""Check the public client's subscriptions, while they lose responses and connections and are cancelled.

The number of an event determines its class and its content, so the next event of any position is known.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from functools import partial
from itertools import count
from typing import Any, Final

from tercet.core.errors import Rejected, TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.conflict import Conflict
from tercet.net.client.lease import LeaseLost
from tercet.net.client.observe import is_transient
from tercet.net.client.state_machines import EventsLost, NamedSubscription, Subscription
from tercet.net.statemachine import layout
from tercet.net.statemachine.subscriptions import method_of

from ..base import Anomaly, FeatureClient
from ..client_group import (
    ClientGroup,
    Participant,
    expect_usage_error,
    next_despite_cancellations,
    open_group,
)
from .journal import Comment, Journal, Story, is_story
from .requests import call, expect, retry

__all__ = ["check_named_subscription", "check_subscription"]

_NAME: Final = "reader"
_TTL: Final = 4
_TIMEOUT_SECONDS: Final = 1.0
#: The events that exist when the named subscription is created. Each retention is longer.
_FIRST_EVENTS: Final = 6
#: At most this many events are unacknowledged, which is below the smallest ``UNACKNOWLEDGED_MAX``.
_BACKLOG_MAX: Final = 30
_IDLE_SECONDS: Final = 0.1  # a consumer that has caught up may wait this long before it acknowledges
_INCOMPATIBLE_STORY: Final = make_dataclass("Story", [("title", str)])


def _next_story(position: int) -> int:
    return next(filter(is_story, count(position + 1)))


@dataclass
class _Known:
    """The state of the named subscription, which outlives iterations and clients."""

    since: int | None  # its start
    acknowledged: int  # the position is at least this
    attempted: int  # no story after this one has been acknowledged
    last: int = 0  # the last event that is known to exist
    exists: bool = False  # it has been opened


def _known(feature: FeatureClient) -> _Known:
    since = feature.rng.choice((None, 0, 2, _FIRST_EVENTS))
    known: _Known = feature.recorder.shared.setdefault(
        "g/machine-client/known", _Known(since, since or 0, since or 0)
    )
    return known


async def _post(feature: FeatureClient, known: _Known, events: int) -> None:
    last = min(known.last + events, known.acknowledged + _BACKLOG_MAX)
    known.last = await retry(partial(call, feature, Journal.post, last))


# -- named subscriptions --------------------------------------------------------------------------


async def check_named_subscription(feature: FeatureClient) -> None:
    """Let two consumers take turns. Each may stop or be evicted before it has acknowledged its events."""
    async with open_group(feature, 2, request_timeout=_TIMEOUT_SECONDS) as group:
        await _NamedModel(group).run()


class _NamedModel:
    def __init__(self, group: ClientGroup) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.known = _known(self.feature)
        self.mishaps_left = 3  # the number of turns that may still end without an acknowledgment
        self.has_begun = False  # a consumer has had its turn

    async def run(self) -> None:
        group = self.group
        known = self.known
        await self._check_usage_errors()
        await _post(self.feature, known, 0 if known.exists else _FIRST_EVENTS - known.last)
        for participant in group.participants:
            group.start(self._consume, participant)
        await group.until("the turn of a consumer", lambda: self.has_begun)
        for _ in range(3):
            async with group.disturbing(*group.participants, compacts=False):
                await _post(self.feature, known, self.rng.choice((1, 3, 6, 13)))
            await group.pause()
        await self._wait_for_acknowledgments()
        while is_story(known.last):
            await _post(self.feature, known, 1)
        await self._wait_for_acknowledgments()
        await group.read_until("the acknowledgment of skipped events", self._has_no_lag)

    async def _wait_for_acknowledgments(self) -> None:
        known = self.known
        await self.group.until(
            f"the acknowledgment of the events up to {known.last}",
            lambda: _next_story(known.acknowledged) > known.last,
        )

    async def _has_no_lag(self) -> bool:
        summary = await expect(self.feature, "Inspect", rpc.InspectRequest(machine="journal"))
        (stored,) = summary.subscriptions
        text = f"the stored position is {stored.position}, but only {self.known.attempted} was acknowledged"
        self.feature.check(stored.position < _next_story(self.known.attempted), text)
        return bool(stored.position >= self.known.last)

    def _subscribe(self, participant: Participant) -> NamedSubscription[Story]:
        since = self.rng.choice((None, 0, self.known.last)) if self.known.exists else self.known.since
        return participant.db.subscribe(Journal, Story, name=_NAME, since=since, ttl=_TTL)

    async def _consume(self, participant: Participant) -> None:
        events = self._subscribe(participant)
        while True:
            with suppress(LeaseLost, Conflict):
                async with events:
                    least = self.known.acknowledged
                    position = events.position
                    self.known.exists = True
                    self.has_begun = True
                    await expect_usage_error(self.feature, RuntimeError, "a second entry", events.__aenter__)
                    await self._take_turn(events)
                # The normal exit proves that no other consumer has moved the position since the entry.
                text = f"a consumer began after event {position}, but {least} had been acknowledged"
                self.feature.check(position is not None and position >= least, text)
            if self.rng.random() < 0.4:
                events = self._subscribe(participant)

    async def _take_turn(self, events: NamedSubscription[Story]) -> None:
        feature = self.feature
        position = events.position or 0
        text = f"a consumer began after event {position}, but only {self.known.attempted} was acknowledged"
        feature.check(position < _next_story(self.known.attempted), text, violates="at-least-once")
        # The previous consumer may have lost its turn before it got the response to an acknowledgment.
        self.known.acknowledged = max(self.known.acknowledged, position)
        while True:
            try:
                number, story = await next_despite_cancellations(feature, events)
            except EventsLost:
                # Another consumer can have moved on, if this one has not noticed the loss of its turn.
                return await self._check_turn_was_lost(events, "unacknowledged events were dropped")
            feature.record("receive", key=_NAME, value=number)
            expected = _next_story(position)
            feature.check_equal(f"the event after {position}", (number, story), (expected, Story(expected)))
            position = number
            is_last = _next_story(position) > self.known.last
            if self.mishaps_left and self.rng.random() < (0.4 if is_last else 0.15):
                self.mishaps_left -= 1
                return await self._abandon(events, position)
            if is_last or self.rng.random() < 0.3:
                await expect_usage_error(
                    feature, ValueError, "an early acknowledgment", partial(events.acknowledge, number + 1)
                )
                await self._acknowledge(events, number)

    async def _acknowledge(self, events: NamedSubscription[Story], number: int) -> None:
        self.known.attempted = max(self.known.attempted, number)
        await events.acknowledge(number)
        self.known.acknowledged = max(self.known.acknowledged, number)
        self.feature.record("acknowledge", key=_NAME, value=number)

    async def _abandon(self, events: NamedSubscription[Story], position: int) -> None:
        """End the turn without an acknowledgment: immediately, after reading on, or by an eviction."""
        feature = self.feature
        match self.rng.randrange(4):
            case 0:
                prefix = f"machine/journal/{method_of(_NAME)}/"
                await feature.expect_ok("delete", partial(feature.db.delete, prefix=prefix), key=prefix)
                await events.acknowledge(position)
                raise Anomaly(f"an evicted consumer has acknowledged event {position}", violates="fencing")
            case 1 | 2:
                with feature.clock.timeout(_IDLE_SECONDS), suppress(EventsLost):
                    async for _ in events:
                        pass

    async def _check_turn_was_lost(self, events: NamedSubscription[Story], problem: str) -> None:
        await events.acknowledge(0)
        raise Anomaly(f"the consumer of {_NAME!r} still has its turn, but {problem}")

    async def _check_usage_errors(self) -> None:
        subscribe: Any = self.feature.db.subscribe
        closed = subscribe(Journal, Story, name=_NAME)
        misuses: dict[str, tuple[type[Exception], Any]] = {
            "a number as an event class": (TypeError, partial(subscribe, Journal, 0)),
            "an event class as the machine": (TypeError, partial(subscribe, Story, Story)),
            "since=-1": (ValueError, partial(subscribe, Journal, Story, since=-1)),
            "an invalid name": (Rejected, partial(subscribe, Journal, Story, name="-")),
            "an iteration without async with": (RuntimeError, closed.__anext__),
        }
        for what, (expected, misuse) in misuses.items():
            await expect_usage_error(self.feature, expected, what, misuse)


# -- subscriptions without a name -----------------------------------------------------------------


async def check_subscription(feature: FeatureClient) -> None:
    """Follow the events from several starting points, and check the errors of impossible subscriptions."""
    known = _known(feature)
    async with open_group(feature, 1, request_timeout=_TIMEOUT_SECONDS) as group:
        (participant,) = group.participants
        participant.proxy.losses_left = 4
        readers = [_Reader(group, known, since) for since in (None, feature.rng.randint(0, known.last))]
        for reader in readers:
            group.start(reader.run)
        await group.until("the start of a subscription", lambda: all(reader.has_begun for reader in readers))
        for _ in range(3):
            async with group.disturbing(participant, compacts=False):
                await _post(feature, known, feature.rng.choice((1, 3, 6)))
            await group.pause()
        await group.until(f"the events up to {known.last}", lambda: all(map(_Reader.has_caught_up, readers)))
        group.begin_step("the error of a subscription")
        await feature.rng.choice((_check_future_start, _check_incompatible_class, _check_unknown_machine))(
            group
        )


class _Reader:
    """Checks the events of a subscription, which it sometimes resumes as a restarted program would."""

    def __init__(self, group: ClientGroup, known: _Known, since: int | None) -> None:
        self.feature = group.feature
        self.db = group.participants[0].db
        self.known = known
        self.since = since  # where the first subscription starts
        self.has_comments = self.feature.rng.random() < 0.4  # it subscribes to both classes
        self.position = 0  # the last event that it has received, or its start
        self.has_begun = False  # ``position`` is set

    def _expected(self) -> int:
        return self.position + 1 if self.has_comments else _next_story(self.position)

    def has_caught_up(self) -> bool:
        return self._expected() > self.known.last

    def _subscribe(self, since: int | None) -> Subscription[Any]:
        machine = self.feature.rng.choice((Journal, "journal"))
        others = [Comment] if self.has_comments else []
        return self.db.subscribe(machine, Story, *others, since=since)

    async def run(self) -> None:
        feature = self.feature
        least = self.known.last if self.since is None else self.since
        async with self._subscribe(self.since) as events:
            assert events.position is not None
            self.position = events.position
            feature.check(self.position >= least, f"a subscription began at {self.position}, before {least}")
            self.has_begun = True
        while True:
            try:
                await self._receive(events)
            except EventsLost as gap:
                last = await call(feature, Journal.post, 0)
                feature.check(last - self.position > layout.EVENTS_MAX, f"{gap}, but the last one is {last}")
                self.position = gap.first - 1
                events = self._subscribe(self.position)
            if feature.rng.random() < 0.15:
                events = self._subscribe(events.position)

    async def _receive(self, events: Subscription[Any]) -> None:
        try:
            number, event = await next_despite_cancellations(self.feature, events)
        except TercetError as error:
            self.feature.check(not is_transient(error), f"a subscription raised {error!r} instead of waiting")
            raise
        expected = self._expected()
        content = Story(expected) if is_story(expected) else Comment(expected)
        self.feature.check_equal(f"the event after {self.position}", (number, event), (expected, content))
        self.position = number


async def _check_future_start(group: ClientGroup) -> None:
    """A position beyond the last event means that the state was restored."""
    with suppress(EventsLost):
        event = await anext(group.participants[0].db.subscribe(Journal, Story, since=1 << 40))
        raise Anomaly(f"a subscription from a future event delivered {event}")


async def _check_incompatible_class(group: ClientGroup) -> None:
    """An event that cannot be decoded is an error, and is not skipped."""
    since = _known(group.feature).last - 5  # any 5 events include a story
    events: Subscription[Any] = group.participants[0].db.subscribe(Journal, _INCOMPATIBLE_STORY, since=since)
    with suppress(Rejected):
        raise Anomaly(f"a subscription decoded {await anext(events)} with an incompatible class")
    position = events.position or 0
    group.feature.check(position < _next_story(since), f"an undecodable event was skipped up to {position}")


async def _check_unknown_machine(group: ClientGroup) -> None:
    """A definite error ends the wait for the next event."""
    try:
        event = await anext(group.participants[0].db.subscribe("missing", Story, since=0))
    except RpcError as error:
        if error.code != Status.NOT_FOUND:
            raise
    else:
        raise Anomaly(f"an unknown state machine has emitted {event}")
