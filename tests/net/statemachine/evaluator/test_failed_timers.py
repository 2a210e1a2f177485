"""Timers that fail, in the evaluator and in unit tests."""

from __future__ import annotations

import decimal
from decimal import Decimal
from itertools import pairwise
from typing import Any

import msgspec
import pytest

import tercet
from tercet.core.rpc_errors import Status
from tercet.net.statemachine.calls.requests import Action, Calls
from tercet.net.statemachine.rows import timers
from tercet.net.statemachine.rows.layout import Timer
from tercet.net.statemachine.rows.timers import TIMER_FAILURES_MAX, suspended_count

from tests.support.net.statemachine.harness import Harness


class Jobs(tercet.StateMachine):
    done: list[str]
    problem: str = ""

    @tercet.command
    def work(self, name: str) -> None:
        if self.problem == "bug":
            raise KeyError(name)
        if self.problem == "rejected":
            raise tercet.Rejected(name)
        self.done.append(name)

    @tercet.command
    def later(self, name: str, delay: float) -> None:
        self.set_timer(name, delay, self.work, name)

    @tercet.command
    def set_problem(self, problem: str) -> None:
        self.problem = problem

    @tercet.query
    def read(self) -> list[str]:
        return self.done


def stored(harness: Harness, name: str) -> Timer:
    return msgspec.msgpack.decode(harness.state()["jobs/timers"][name.encode()], type=Timer)


def change(harness: Harness, action: Action, *names: str) -> list[Any]:
    return harness.request(Calls("jobs", "", list(names)), action=action)


@pytest.mark.parametrize("delay", [-0.5, -1e12])
def test_negative_delay_counts_as_zero(delay: float) -> None:
    harness = Harness(Jobs)
    assert harness.call("later", "a", delay) is None
    assert harness.call("read") == ["a"]

    jobs = Jobs()
    jobs.later("a", delay)
    jobs.advance_time(0)
    assert (jobs.read(), jobs.now()) == (["a"], 0)


def test_failing_timer_backs_off_is_suspended_and_runs_after_a_retry() -> None:
    harness = Harness(Jobs)
    harness.call("set_problem", "bug"), harness.call("later", "a", 1), harness.call("later", "far", 10**6)
    times = []
    while not (timer := stored(harness, "a")).is_suspended:
        harness.time = timer.due
        times.append(timer.due)
        harness.run()
    delays = [later - earlier for earlier, later in pairwise(times)]
    assert len(times) == TIMER_FAILURES_MAX and delays == sorted(set(delays)) and "KeyError" in timer.error
    harness.call("set_problem", "")
    harness.time += 1000
    harness.restart()
    assert harness.call("read") == [] and suspended_count(harness.member.custom.groups, "jobs") == 1
    retried, early, unknown = change(harness, Action.RETRY_TIMERS, "a", "far", "none")
    assert (retried, early.code, unknown.code) == (None, Status.FAILED_PRECONDITION, Status.NOT_FOUND)
    assert harness.call("read") == ["a"] and change(harness, Action.CANCEL_TIMERS, "far") == [None]
    assert [name for name in harness.state() if "/" in name] == ["jobs/attempts"]


def test_timer_that_raises_rejected_ends() -> None:
    harness = Harness(Jobs)
    harness.call("set_problem", "rejected"), harness.call("later", "a", 0)
    harness.run()
    assert "jobs/timers" not in harness.state()


class WithoutCommand(Jobs, name="jobs"):
    work = None  # type: ignore[assignment]


class WithParameter(Jobs, name="jobs"):
    @tercet.command
    def later(self, name: str, seconds: float) -> None:
        self.set_timer(name, seconds, self.work, name, True)

    @tercet.command
    def work(self, name: str, is_urgent: bool = False) -> None:
        self.done.append(name)


@pytest.mark.parametrize(("newer", "older"), [(Jobs, WithoutCommand), (WithParameter, Jobs)])
def test_timer_survives_a_leader_whose_class_cannot_run_it(newer: type[Jobs], older: type[Jobs]) -> None:
    harness = Harness(newer)
    harness.call("later", "a", 1)
    harness.time += 2
    harness.deploy(older)
    assert harness.call("read") == [] and stored(harness, "a").failures == 1
    harness.time += 1
    harness.deploy(newer)
    assert harness.call("read") == ["a"]


def test_new_leader_decodes_no_timer_that_is_not_due(monkeypatch: pytest.MonkeyPatch) -> None:
    harness, decoded, decode = Harness(Jobs), [], timers._decode
    harness.request(Calls("jobs", "later", [f'["{n}", {n + 1}]' for n in range(500)]))
    monkeypatch.setattr(timers, "_decode", lambda data: decoded.append(data) or decode(data))  # type: ignore[func-returns-value]
    harness.time += 1
    harness.restart()
    assert harness.call("read") == ["0"] and len(set(decoded)) == 1


@pytest.mark.parametrize(
    ("problem", "error", "done"), [("bug", KeyError, ["a"]), ("rejected", tercet.Rejected, [])]
)
def test_unit_test_keeps_a_timer_that_fails(problem: str, error: type[Exception], done: list[str]) -> None:
    jobs = Jobs()
    jobs.problem = problem
    jobs.later("a", 1)
    with pytest.raises(error):
        jobs.advance_time(10)
    jobs.problem = ""
    jobs.advance_time(10)
    assert jobs.done == done


def test_each_call_gets_the_decimal_context_of_the_class_definition() -> None:
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):

        class Ledger(tercet.StateMachine):
            @tercet.command
            def book(self) -> str:
                rounded = Decimal("2.665").quantize(Decimal("0.01"))
                decimal.getcontext().rounding = decimal.ROUND_DOWN
                return str(rounded)

    assert [Ledger().book(), Ledger().book()] == ["2.67"] * 2
    assert decimal.getcontext().rounding == decimal.ROUND_HALF_EVEN
    harness = Harness(Ledger)
    assert [harness.call("book"), harness.call("book")] == ["2.67"] * 2


def test_firing_timer_does_not_count_as_set() -> None:
    class Alarm(tercet.StateMachine):
        was_set: list[bool]

        @tercet.command
        def start(self) -> None:
            self.set_timer("ring", 1, self.ring)

        @tercet.command
        def ring(self) -> list[bool]:
            self.was_set.append(self.cancel_timer("ring"))
            return self.was_set

    harness = Harness(Alarm)
    harness.call("start")
    harness.time += 1
    assert harness.call("ring") == [False, False]
