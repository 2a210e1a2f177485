"""The leader's evaluation: failures of user code, limits, the quota, timers, events and sessions."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import tercet
from tercet.core.rpc_errors import NO_LEADER, NO_SPACE, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.calls import sessions, transaction
from tercet.net.statemachine.calls.requests import Action, Calls
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.rows.event_log import EventLog
from tercet.net.statemachine.rows.layout import SESSIONS

from tests.support.net.statemachine.harness import Harness


class Unprintable(BaseException):
    def __str__(self) -> str:
        raise KeyboardInterrupt


class Odd(tercet.Rejected):
    pass


def throw(error: BaseException) -> None:
    raise error


def nest(depth: int) -> Any:
    value: Any = []
    for _ in range(depth):
        value = [value]
    return value


FAILURES: dict[str, tuple[Callable[[Any], Any], str]] = {
    "exit": (lambda m: sys.exit(3), "SystemExit: 3"),
    "interrupt": (lambda m: throw(KeyboardInterrupt()), "KeyboardInterrupt"),
    "memory": (lambda m: throw(MemoryError()), "MemoryError"),
    "stop iteration": (lambda m: next(iter(())), "StopIteration"),
    "group": (lambda m: throw(BaseExceptionGroup("g", [GeneratorExit()])), "BaseExceptionGroup"),
    "unprintable": (lambda m: throw(Unprintable()), "cannot be formatted"),
    "long number": (lambda m: throw(Odd(10**5000)), "cannot be formatted"),
    "surrogate": (lambda m: throw(ValueError("\ud800")), "ValueError: ?"),
    "long text": (lambda m: throw(ValueError("x" * 10**6)), "xxx"),
    "large error": (lambda m: throw(Odd(["x"] * 10**5)), "must be JSON values|'x'"),
    "nested status": (lambda m: throw(NO_LEADER), "no leader"),
    "recursion": (lambda m: throw(RecursionError()), "RecursionError"),
    "deep value": (lambda m: m.notes.update(a=nest(200)), "nested more than 128"),
    "large integer": (lambda m: setattr(m, "count", 2**64), "Shop.count cannot be stored"),
    "wrong key": (lambda m: m.notes.update({1: 1}), "a key of Shop.notes"),
    "wrong item": (lambda m: m.prices.update({1: "1"}), "Shop.prices"),
    "list as table": (lambda m: setattr(m, "prices", []), "Shop.prices"),
    "rounded element": (lambda m: m.instants.add(2**60 + 1), "Shop.instants"),
    "former value": (lambda m: m.former_value("count"), "former_value"),
    "test method": (lambda m: m.advance_time(1), "is for unit tests"),
    "infinite delay": (lambda m: m.set_timer("t", float("inf"), m.add), "finite"),
    "timedelta as delay": (lambda m: m.set_timer("t", timedelta(1), m.add), "must be a number of seconds"),
}


@dataclass
class Sold:
    number: int


@dataclass
class Order:
    quantity: int

    def __post_init__(self) -> None:
        if self.quantity < 1:
            raise Odd(self.quantity)


class Shop(tercet.StateMachine):
    count: int = 0
    log: list[str]
    noted: list[str]
    instants: set[float]
    notes: tercet.Table[str, Any]
    prices: tercet.Table[int, float]

    @tercet.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @tercet.command
    def fail(self, how: str) -> None:
        self.count, self.notes["failed"] = 99, 1
        self.emit(Sold(1))
        self.set_timer("failed", 0, self.add)
        FAILURES[how][0](self)

    @tercet.command
    def order(self, order: Order) -> None: ...

    @tercet.command
    def note(self, name: str, size: int, field: str = "notes") -> None:
        if field == "log":
            self.log.append("x" * size)
        elif size:
            self.notes[name] = "x" * size
            self.noted.append(name)
        else:
            del self.notes[name]
            self.emit(Sold(10**18))

    @tercet.command
    def later(self, name: str, delay: float, size: int) -> None:
        self.set_timer(name, delay, self.note, name, size)

    @tercet.command
    def set_and_cancel_twice(self) -> list[bool]:
        self.set_timer("t", 0, self.add)
        return [self.cancel_timer("t"), self.cancel_timer("t")]

    @tercet.command
    def sell(self, count: int) -> None:
        for _ in range(count):
            self.emit(Sold(self.last_event() + 1))

    @tercet.command
    def fill(self, first: int) -> None:
        self.prices.update(dict.fromkeys(range(first, first + 50), 1))  # an int is read back as a float

    @tercet.command
    def total(self, clear: bool) -> float:
        total = sum(self.prices.values())
        if clear:
            self.prices.clear()
        return total

    @tercet.query
    def read(self) -> list[str]:
        self.noted.append("dropped")
        return [name for name in self.noted if name in self.notes]


@pytest.mark.parametrize("how", FAILURES)
def test_any_exception_rejects_only_its_call(how: str) -> None:
    harness = Harness(Shop)
    before = harness.state()
    failure = harness.call("fail", how)
    assert (failure.code, failure.cause) == (Status.FAILED_PRECONDITION, rpc.CallFailure.UNEXPECTED)
    assert any(text in failure.message for text in FAILURES[how][1].split("|"))
    assert len(failure.to_message().SerializeToString()) < 10_000
    harness.time += 1
    assert harness.state() == before and harness.call("add") == 1


def test_timer_that_its_own_command_cancels_never_fires() -> None:
    harness = Harness(Shop)
    assert harness.call("set_and_cancel_twice") == [True, False]
    harness.time += 1
    assert harness.call("add") == 1


def test_argument_hook_can_raise_a_declared_error() -> None:
    assert '"Odd"' in Harness(Shop).call("order", {"quantity": 0}).exception


@pytest.mark.parametrize(("method", "arguments", "code", "text"), [
    ("note", "[1, 2]", Status.INVALID_ARGUMENT, "Expected `str`, got `int` - at `$.name`"),
    ("add", "[1]", Status.INVALID_ARGUMENT, "got 1 arguments, at most 0 expected"),
    ("add", "[", Status.INVALID_ARGUMENT, "Shop.add() -> int"),
    ("sub", "[]", Status.NOT_FOUND, "shop has no command or query 'sub'; available: add"),
])  # fmt: skip
def test_invalid_call_is_rejected(method: str, arguments: str, code: Status, text: str) -> None:
    (failure,) = Harness(Shop).request(Calls("shop", method, [arguments]))
    assert failure.code == code and text in failure.message


def test_changes_in_place_of_a_query_are_dropped() -> None:
    harness = Harness(Shop)
    before = harness.state()
    assert harness.call("read") == []
    assert harness.state() == before


@pytest.mark.parametrize("field", ["notes", "log"])
def test_large_write_is_rejected_with_its_field(field: str) -> None:
    failure = Harness(Shop, writes_max=2000).call("note", "a", 3000, field)
    assert failure.code == Status.RESOURCE_EXHAUSTED and f"of them to shop.{field}," in failure.message


def test_reading_or_clearing_a_large_table_is_a_small_write() -> None:
    harness = Harness(Shop, writes_max=2000)
    for first in range(0, 2000, 50):
        harness.call("fill", first)
    assert [harness.call("total", clear) for clear in (False, True, False)] == [2000, 2000, 0]
    harness.restart()


def test_request_with_large_writes_spans_several_entries() -> None:
    harness = Harness(Shop)
    first = harness.member.applied_index
    assert harness.request(Calls("shop", "note", [f'["{n}", 100000]' for n in range(9)])) == [None] * 9
    assert harness.member.applied_index - first == 3 and harness.call("read") == list("012345678")


def test_full_database_accepts_only_calls_and_timers_that_need_no_space() -> None:
    harness = Harness(Shop)
    for call in (("note", "a", 5), ("note", "b", 5), ("later", "b", 1, 0), ("later", "c", 2, 500)):
        harness.call(*call)
    harness.room, harness.time = 0, harness.time + 5
    assert harness.run().exceeds_quota and harness.call("read") == ["a"]
    assert harness.call("note", "d", 5) == Failure(NO_SPACE.code, NO_SPACE.message)
    assert (harness.call("add"), harness.call("note", "a", 0)) == (1, None)
    harness.restart()
    harness.room, harness.time = 1000, harness.time + 5
    assert harness.call("read") == ["c"], "a timer that needs space is late, not lost"


@pytest.mark.parametrize("restart", [False, True])
def test_timers_fire_once_in_order_and_a_replaced_one_only_at_its_new_time(restart: bool) -> None:
    harness = Harness(Shop)
    for name, delay, size in (("a", 1, 1), ("b", 3, 1), ("c", 2, 1), ("fails", 2, 0), ("a", 10, 1)):
        harness.call("later", name, delay, size)
    for seconds, fired in ((0.5, []), (5, ["c", "b"]), (5, ["c", "b", "a"])):
        harness.time += seconds
        if restart:
            harness.restart()
        assert harness.call("read") == fired
    assert list(harness.state()["shop/timers"]) == [b"fails"]


def test_event_log_retains_only_the_latest_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "EVENTS_MAX", 5)
    harness = Harness(Shop)
    for count in (3, 9, 1):
        harness.call("sell", count)
        harness.restart()
    log = EventLog(harness.member.custom.groups, "shop")
    assert (log.first, log.last, log.after(7)) == (9, 13, [])
    assert [one.data for one in log.after(11)] == ['{"number":12}', '{"number":13}']


# ---- sessions


def open_session(harness: Harness, number: int, user: str = "") -> None:
    harness.request(Calls("shop", "add", [], number), user, Action.OPEN_SESSION)


def add(harness: Harness, number: int, *sequences: int, first: int = 0, user: str = "") -> list[Any]:
    found = harness.request(Calls("shop", "add", [""] * len(sequences), number, list(sequences), first), user)
    return [rpc.CallFailure.Cause.Name(one.cause) if isinstance(one, Failure) else one for one in found]


@pytest.mark.costly
@given(st.lists(st.tuples(st.sets(st.integers(1, 8), min_size=1), st.integers(0, 8), st.booleans())))
def test_overlapping_batches_apply_each_command_once(batches: list[tuple[set[int], int, bool]]) -> None:
    harness, results, floor = Harness(Shop), dict[int, int](), 0
    open_session(harness, 1)
    for sequences, first, restart in batches:
        for sequence, found in zip(sequences, add(harness, 1, *sequences, first=first), strict=True):
            if found == "SESSION_EXPIRED":
                assert sequence < floor
            else:
                assert results.setdefault(sequence, len(results) + 1) == found
        floor = max(floor, first)
        if restart:
            harness.restart()
    assert harness.call("add") == len(results) + 1


def test_idle_session_expires() -> None:
    harness = Harness(Shop)
    open_session(harness, 1), open_session(harness, 2)  # type: ignore[func-returns-value]
    for sequence in (1, 2):
        harness.time += 0.6 * sessions.IDLE_SECONDS
        harness.restart()
        assert add(harness, 2, sequence) == [sequence]
    assert add(harness, 1, 1) == ["SESSION_EXPIRED"]


@pytest.mark.parametrize(("limit", "value", "cause"), [
    ("SESSIONS_MAX", 2, "SESSION_EXPIRED"), ("COMMANDS_MAX", 2, "SESSION_EXPIRED"),
    ("RESULT_BYTES_MAX", 40, "RESULT_DROPPED"),
])  # fmt: skip
def test_limit_fails_the_oldest_retry_of_the_same_user_only(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int, cause: str
) -> None:
    monkeypatch.setattr(sessions, limit, value)
    harness = Harness(Shop)
    for number, user in enumerate(("ann", "bob", "bob", "bob", "bob"), 1):
        open_session(harness, number, user)
        assert add(harness, number, 1, user=user) == [number]
    harness.restart()
    assert (add(harness, 1, 1, user="ann"), add(harness, 2, 1, user="bob")) == ([1], [cause])
    assert add(harness, 1, 1, user="bob") == ["SESSION_EXPIRED"], "a session belongs to its user"
    assert harness.call("add") == 6


def test_session_that_never_acknowledges_has_bounded_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "COMMANDS_PER_SESSION_MAX", 4)
    harness = Harness(Shop)
    open_session(harness, 1)
    for sequence in range(1, 20):
        add(harness, 1, sequence)
    assert len(harness.member.custom.groups[SESSIONS]) == 5
    assert add(harness, 1, 3, 19) == ["SESSION_EXPIRED", 19] and add(harness, 1, 20, 20) == ["REJECTED"] * 2


def test_result_that_is_not_utf_8_is_rejected() -> None:
    class Cache(tercet.StateMachine):
        @tercet.command
        def read(self) -> msgspec.Raw:
            return msgspec.Raw('"é"'.encode("latin-1"))

    assert "UnicodeDecodeError" in Harness(Cache).call("read").message


def test_timer_that_a_thread_sets_after_its_call_has_no_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    instances, run = [], transaction.Transaction.run

    class Late(tercet.StateMachine):
        @tercet.command
        def start(self) -> None:
            instances.append(self)

    def run_then_set_timer(call: transaction.Transaction) -> transaction.Outcome:
        outcome = run(call)
        instances[0].set_timer("late", 0, instances[0].start)
        return outcome

    harness = Harness(Late)
    monkeypatch.setattr(transaction.Transaction, "run", run_then_set_timer)
    harness.call("start")
    harness.run()
    assert len(instances) == 1
