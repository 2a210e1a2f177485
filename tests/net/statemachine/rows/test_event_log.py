"""The numbers of events, their retention and the positions of subscribers, across gaps."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest
from msgspec.msgpack import encode

import tercet
from tercet.core.group import Group
from tercet.core.machine_rows import ALL_MACHINES, EVENT_FLOORS, Fence
from tercet.core.revision_raise import TARGET_MAX
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.calls import transaction
from tercet.net.statemachine.calls.requests import SubscriptionChange
from tercet.net.statemachine.calls.subscriptions import change_subscription
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.rows.event_log import (
    EventLog,
    check_gap_row,
    floor_writes,
    highest_number,
    number_after,
)
from tercet.net.statemachine.rows.layout import PendingRows, event_key

from tests.support.net.statemachine.harness import Harness

KEPT = 5
UNACKNOWLEDGED = 8
CONSUMER = Fence(b"lock", 1, 1)


@dataclass
class Rang:
    number: int


class Bell(tercet.StateMachine):
    events = (Rang,)

    @tercet.command
    def ring(self, count: int) -> list[int]:
        numbers = []
        for index in range(count):
            self.emit(Rang(index))
            numbers.append(self.last_event())
        return numbers

    @tercet.query
    def last(self) -> int:
        return self.last_event()


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Harness:
    monkeypatch.setattr(transaction, "EVENTS_MAX", KEPT)
    monkeypatch.setattr(transaction, "UNACKNOWLEDGED_MAX", UNACKNOWLEDGED)
    return Harness(Bell)


def raise_floor(harness: Harness, floor: int) -> None:
    harness.member.custom.raise_event_floor(floor)
    for (_, key), value in harness.member.take_changes().items():
        assert value is not None
        harness.backend[key] = value
    harness.restart()


def log_of(harness: Harness) -> EventLog:
    return EventLog(harness.member.custom.groups, "bell")


def change(harness: Harness, action: rpc.SubscriptionRequest.Action.ValueType, position: int) -> object:
    request = SubscriptionChange(name="mail", action=action, position=position)
    outcome = change_subscription(harness.evaluator._rows, "bell", request, CONSUMER)
    harness.run()
    return outcome


@pytest.mark.parametrize("seed", range(5))
def test_log_agrees_with_the_list_of_all_emitted_numbers(harness: Harness, seed: int) -> None:
    rng = random.Random(seed)
    emitted = [0]
    floor = 0
    for _ in range(25):
        if rng.random() < 0.4:
            floor = max(floor, emitted[-1] + rng.choice((0, 1, 4)))
            raise_floor(harness, floor)
        else:
            start = emitted[-1] + 1 if emitted[-1] >= floor else floor + 2
            expected = list(range(start, start + rng.choice((1, 1, 2, KEPT + 1))))
            assert harness.call("ring", len(expected)) == expected
            emitted += expected
        assert harness.call("last") == emitted[-1]

        log = log_of(harness)
        before_oldest, *retained = emitted[-KEPT - 1 :]
        assert list(log.numbers()) == retained
        assert list(harness.state().get("bell/events", ())) == [event_key(number) for number in retained]
        assert all(gap.following in retained for gap in log.gaps)
        valid = {before_oldest, *retained, *(number - 1 for number in retained)}
        assert set(filter(log.can_resume, range(emitted[-1] + 10))) == valid
        for position in range(before_oldest, emitted[-1] + 1):
            assert log.count_after(position) == sum(number > position for number in retained)


def test_gap_is_no_backlog_and_unacknowledged_events_outlast_it(harness: Harness) -> None:
    harness.call("ring", 3)
    assert change(harness, rpc.SubscriptionRequest.OPEN, 1) == 1
    raise_floor(harness, 998)
    assert harness.call("ring", 6) == list(range(1000, 1006))
    assert list(log_of(harness).numbers()) == [2, 3, *range(1000, 1006)]
    assert "has not acknowledged 8," in harness.call("ring", 1).message

    assert change(harness, rpc.SubscriptionRequest.ACKNOWLEDGE, 500) == 999
    harness.call("ring", 1)
    assert list(log_of(harness).numbers()) == list(range(1000, 1007))


def test_subscription_behind_the_oldest_event_keeps_all_events(harness: Harness) -> None:
    harness.call("ring", KEPT + 1)
    harness.evaluator._rows.write("bell/subscriptions", b"imported", encode([0, None]))
    harness.run()
    harness.call("ring", 1)
    assert log_of(harness).count == KEPT + 1


def test_new_subscription_starts_before_a_gap_but_not_in_it(harness: Harness) -> None:
    harness.call("ring", 3)
    raise_floor(harness, 998)
    harness.call("ring", 1)
    for position in (4, 998):
        failure = change(harness, rpc.SubscriptionRequest.OPEN, position)
        assert isinstance(failure, Failure) and f"bell has no event {position}" in failure.message
    assert change(harness, rpc.SubscriptionRequest.OPEN, 3) == 999


def rows_with(last: int, **floors: int) -> PendingRows:
    floor_rows = Group({name.encode(): encode(floor) for name, floor in floors.items()})
    return PendingRows({"bell/events": Group({event_key(last): b"event"}), EVENT_FLOORS: floor_rows})


def test_floor_of_a_name_never_falls_and_affects_no_other_name() -> None:
    assert floor_writes(rows_with(7, bell=6), "bell") == [(EVENT_FLOORS, b"bell", encode(7))]
    assert floor_writes(rows_with(7, bell=9), "bell") == []
    assert floor_writes(rows_with(7), "other") == []
    assert floor_writes(rows_with(2**64 - 1), "bell") == [(EVENT_FLOORS, b"bell", encode(TARGET_MAX))]
    assert number_after(7, rows_with(7, other=50), "bell") == 8
    rows = rows_with(7, bell=50)
    for floor, expected in ((20, 52), (70, 72)):
        rows.write(EVENT_FLOORS, ALL_MACHINES, encode(floor))
        assert number_after(7, rows, "bell") == expected


def test_highest_number_covers_events_and_floors() -> None:
    assert highest_number({"bell": Group({b"field": b"value"})}) == 0
    assert highest_number(rows_with(7, deleted=5)) == 7
    assert highest_number(rows_with(7, deleted=9)) == 9


@pytest.mark.parametrize(("key", "previous"), [(b"\x09", 1), (event_key(9), 8), (event_key(9), -1)])
def test_malformed_gap_is_rejected(key: bytes, previous: int) -> None:
    check_gap_row(event_key(9), encode(7))
    with pytest.raises(ValueError, match="not a gap"):
        check_gap_row(key, encode(previous))
