"""The outcomes that idempotency keys and sessions store, and their limits."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import msgspec
import pydantic
import pytest

import tercet
from tercet.core.auth.values import Identity
from tercet.net.statemachine.calls import idempotency, outcome_space
from tercet.net.statemachine.calls.requests import Action, Calls, Options, Request
from tercet.net.statemachine.calls.sessions import DROPPED
from tercet.net.statemachine.errors import RESPONSE_FULL, Failure
from tercet.net.statemachine.evaluator import call_runner
from tercet.net.statemachine.evaluator.batch import Progress
from tercet.net.values.arguments import arguments_to_stable_json

from tests.support.net.statemachine.harness import Harness


class Desk(tercet.StateMachine):
    count: int = 0

    @tercet.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @tercet.command
    def tag(self, tags: set[str], order: list[int]) -> int:
        return self.add()

    @tercet.command
    def report(self, size: int) -> str:
        return str(self.add()).ljust(size)

    @tercet.command
    def need(self, declared: bool) -> int:
        if not self.count:
            raise tercet.Rejected("empty") if declared else KeyError("bug")
        return self.count


def keyed(harness: Harness, key: str, method: str = "add", arguments: str = "", user: str = "") -> Any:
    calls = Calls("desk", method, [arguments])
    progress = Progress(Request(Identity(user, 0), [calls], 0, options=Options(idempotency_key=key)))
    harness.run(progress)
    found = progress.outcomes[0][0]
    return found if isinstance(found, Failure) else json.loads(found)


def test_key_returns_its_outcome_under_a_new_leader_and_only_for_the_same_call() -> None:
    harness = Harness(Desk)
    assert keyed(harness, "a", "tag", '{"tags":["x"],"order":[1,2]}') == 1
    harness.restart()
    assert keyed(harness, "a", "tag", '{"order": [1, 2], "tags": ["x"]}') == 1
    message = keyed(harness, "a", "tag", '{"tags":["x"],"order":[2,1]}').message
    assert "used with other arguments, and that first call was applied" in message
    assert "new key" not in message
    assert "used with the command tag" in keyed(harness, "a").message
    assert keyed(harness, "a", user="ann") == 2


def test_key_stores_a_declared_rejection_but_not_a_bug() -> None:
    harness = Harness(Desk)
    rejected = keyed(harness, "a", "need", "[true]")
    assert "KeyError" in keyed(harness, "b", "need", "[false]").message
    harness.call("add")
    assert keyed(harness, "a", "need", "[true]") == rejected
    assert "first call was rejected" in keyed(harness, "a").message
    assert keyed(harness, "b", "need", "[false]") == 1


def test_keys_expire_in_bounded_steps_and_leave_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "_STEP_KEYS", 2)
    harness = Harness(Desk)
    for number in range(5):
        keyed(harness, f"{number}", user=f"{number % 2}")
    harness.time += idempotency.RETENTION_SECONDS - 1
    assert keyed(harness, "0", user="0") == 1
    harness.time += 1
    for left in (3, 1, 0):
        harness.run()
        assert len(harness.state().get("desk/keys", ())) == left
    assert list(harness.state()) == ["desk"]


def test_limits_of_a_user_drop_its_oldest_outcomes_but_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "OUTCOME_BYTES_MAX", 250)
    harness = Harness(Desk)
    other = keyed(harness, "a", "report", "[100]", user="ann")
    results = [keyed(harness, key, "report", "[100]") for key in "abc"]
    assert [keyed(harness, key, "report", "[100]") for key in "abc"] == [DROPPED, *results[1:]]
    assert keyed(harness, "d") == 5 and keyed(harness, "a", "report", "[100]") == DROPPED
    assert keyed(harness, "a", "report", "[100]", user="ann") == other


def test_repeated_retries_count_toward_the_result_limit_of_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_runner, "BATCH_RESPONSE_BYTES", 2500)
    harness = Harness(Desk)
    harness.request(Calls("desk", "report", [], 7), action=Action.OPEN_SESSION)
    first, second = (Calls("desk", "report", ["[1000]"], 7, [sequence], 1) for sequence in (1, 2))
    harness.request(first)
    progress = Progress(Request(Identity("", 0), [*[first] * 10, second], 0))
    harness.run(progress)
    failures = [one.message for (one,) in progress.outcomes if isinstance(one, Failure)]
    assert failures == [RESPONSE_FULL.message] * 8
    assert [harness.request(one)[0].strip() for one in (first, second)] == ["1", "2"]


def renamed(self: Desk, labels: set[str], ranks: list[int]) -> None: ...
def reordered(self: Desk, order: list[int], tags: set[str]) -> None: ...
def extended(self: Desk, tags: set[str], order: list[int], note: str) -> None: ...
def shortened(self: Desk, tags: set[str]) -> None: ...
def retyped(self: Desk, tags: list[str], order: frozenset[int] = frozenset()) -> None: ...


@pytest.mark.costly
@pytest.mark.parametrize("arguments", ['[["y", "x"], [2, 1]]', '{"tags": ["y", "x"], "order": [2, 1]}'])
@pytest.mark.parametrize("function", [renamed, reordered, extended, shortened, retyped, None])
def test_key_returns_its_result_under_a_release_that_changes_the_command(
    function: Any, arguments: str
) -> None:
    harness = Harness(Desk)
    assert keyed(harness, "k", "tag", arguments) == 1
    command = None
    if function is not None:
        function.__name__ = "tag"
        command = tercet.command(function)
    assert not harness.deploy(type("Desk", (Desk,), {"tag": command}, version=2))
    assert keyed(harness, "k", "tag", arguments) == 1


@dataclass(frozen=True, slots=True)
class Trip:
    stops: frozenset[int]


class Tour(msgspec.Struct, frozen=True, rename="upper"):
    trips: set[Trip]


class Booking(pydantic.BaseModel):
    tour: Any
    note: str = ""


def test_arguments_of_a_key_have_sorted_sets_and_keep_all_other_orders() -> None:
    tour = Tour({Trip(frozenset([8, 0])), Trip(frozenset([9, 1]))})
    data = arguments_to_stable_json([{"b": [2, 1], "a": Booking(tour=tour)}])
    assert data == b'[{"b":[2,1],"a":{"tour":{"TRIPS":[{"stops":[0,8]},{"stops":[1,9]}]}}}]'
    assert tour.trips == {Trip(frozenset([0, 8])), Trip(frozenset([1, 9]))}


def test_small_quota_limits_the_outcomes_of_keys() -> None:
    harness = Harness(Desk)
    harness.quota_bytes = 8 << 20  # 512 KiB of outcomes
    results = [keyed(harness, key, "report", "[200000]") for key in "abc"]
    keyed(harness, "too large", "report", "[600000]")
    assert [keyed(harness, key, "report", "[200000]") for key in "abc"] == [DROPPED, *results[1:]]
    assert keyed(harness, "too large", "report", "[600000]") == DROPPED


def test_outcomes_beyond_a_lowered_quota_give_way_without_a_new_key() -> None:
    harness = Harness(Desk)
    results = [keyed(harness, key, "report", "[200000]") for key in "abc"]
    harness.quota_bytes = 8 << 20
    harness.room = 0
    harness.restart()
    harness.run()
    assert [keyed(harness, key, "report", "[200000]") for key in "abc"] == [DROPPED, *results[1:]]


def test_small_quota_limits_the_results_of_sessions() -> None:
    harness = Harness(Desk)
    harness.quota_bytes = 8 << 20
    harness.request(Calls("desk", "report", [], 7), action=Action.OPEN_SESSION)
    sizes = [200_000, 200_000, 200_000, 600_000]
    calls = [Calls("desk", "report", [f"[{size}]"], 7, [number], 1) for number, size in enumerate(sizes, 1)]
    results = [harness.request(one) for one in calls]
    assert [harness.request(one) for one in calls] == [[DROPPED], *results[1:3], [DROPPED]]


def users_with_outcome(harness: Harness, users: str, key: str = "a") -> str:
    """Return those of the users who still get the outcome of this key."""
    return "".join(user for user in users if keyed(harness, key, "report", "[200000]", user) != DROPPED)


def test_outcomes_of_all_users_take_a_quarter_of_the_quota_even_within_one_second() -> None:
    harness = Harness(Desk)
    harness.quota_bytes = 8 << 20  # 2 MiB for all users, which is 10 outcomes
    modest = keyed(harness, "a", user="modest")
    users = "abcdefghijklmnopqrst"
    assert users_with_outcome(harness, users) == users
    assert len(users_with_outcome(harness, users)) <= 13
    harness.time += 1
    assert len(users_with_outcome(harness, users)) == 10
    assert keyed(harness, "a", user="modest") == modest
    assert harness.call("add") == 22  # no command has run again


def test_largest_holder_of_any_state_machine_gives_way_in_bounded_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outcome_space, "_STEP_KEYS", 1)
    rows = Harness(Desk).evaluator._rows
    machines = [idempotency.IdempotencyKeys(rows, name, 8 << 20) for name in "abcdef"]
    for keys, size in zip(machines, [200, 250, 200, 240, 200, 200], strict=True):
        for key in "xy":
            keys.record(idempotency.KeyedCall("", key, "report", ""), b"1" * size * 1000, 0.0, 1, 0)
    assert [outcome_space.drop_shared_excess(machines, 8 << 20) for _ in range(3)] == [True, True, False]
    sizes = [sum(keys.outcome_bytes_by_user().values()) // 1000 for keys in machines]
    assert sizes == [400, 250, 400, 240, 400, 400]


def test_next_entry_continues_to_drop_a_shared_excess(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcome_space, "_STEP_KEYS", 1)
    harness = Harness(Desk)
    users_with_outcome(harness, "abcdefghijkl")
    harness.quota_bytes = 8 << 20
    keys = idempotency.IdempotencyKeys(harness.evaluator._rows, "desk", harness.quota_bytes)
    for remaining in (11, 10, 10):
        harness.run()
        assert sum(map(bool, keys.outcome_bytes_by_user().values())) == remaining


def test_writes_cause_one_early_check_for_each_share_of_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(Desk)
    harness.quota_bytes = 8 << 20
    harness.run()
    check = Mock(wraps=outcome_space.drop_shared_excess)
    monkeypatch.setattr("tercet.net.statemachine.evaluator.evaluator.drop_shared_excess", check)
    keyed(harness, "a", "report", "[400000]")
    keyed(harness, "b", "report", "[400000]")
    check.reset_mock()
    for _ in range(3):
        harness.run()
    assert check.call_count == 1  # each check reads the rows of all users
