"""At its limit of idempotency keys, a user's new keys are rejected, and none ends before its day."""

from __future__ import annotations

import json
from math import inf
from typing import Any

import msgspec
import pytest

import tercet
from tercet.core.auth.values import Identity
from tercet.net.statemachine.calls import idempotency
from tercet.net.statemachine.calls.idempotency import QUOTA_BYTES_PER_KEY, RETENTION_SECONDS, TOO_MANY_KEYS
from tercet.net.statemachine.calls.requests import Calls, Options, Request
from tercet.net.statemachine.errors import Failure
from tercet.net.statemachine.evaluator.batch import Progress

from tests.support.net.statemachine.harness import Harness


class Till(tercet.StateMachine):
    charges: int = 0

    @tercet.command
    def charge(self) -> int:
        self.charges += 1
        return self.charges


def charge(harness: Harness, key: str, user: str = "") -> Any:
    calls = Calls("till", "charge", [""])
    progress = Progress(Request(Identity(user, 0), [calls], 0, options=Options(idempotency_key=key)))
    harness.run(progress)
    outcome = progress.outcomes[0][0]
    return outcome if isinstance(outcome, Failure) else json.loads(outcome)


def till_with_keys(keys: str, quota_bytes: float) -> Harness:
    """Return a leader that restarts daily. The ``keys`` were used one second apart, before the quota."""
    harness = Harness(Till)
    harness.restarts_daily = True
    for key in keys:
        harness.time += 1
        charge(harness, key)
    harness.quota_bytes = quota_bytes
    return harness


def key_count(harness: Harness) -> int:
    state = harness.state()
    assert len(state["till/keys"]) == len(state["till/key-index"])
    return len(state["till/keys"])


def test_limit_rejects_only_the_new_keys_of_its_user() -> None:
    harness = till_with_keys("ab", 3 * QUOTA_BYTES_PER_KEY)
    assert charge(harness, "c") == 3
    assert charge(harness, "d") == TOO_MANY_KEYS
    assert [charge(harness, key) for key in "abc"] == [1, 2, 3]
    assert charge(harness, "d", user="ann") == 4
    assert harness.call("charge") == 5
    harness.quota_bytes += QUOTA_BYTES_PER_KEY
    assert charge(harness, "d") == 6


def test_new_key_replaces_only_one_that_is_a_day_old_and_only_at_the_limit() -> None:
    harness = till_with_keys("abc", 4 * QUOTA_BYTES_PER_KEY)
    harness.time += RETENTION_SECONDS - 1  # "a" and "b" are a day old
    assert charge(harness, "d") == 4
    assert charge(harness, "a") == 1
    assert charge(harness, "e") == 5
    assert charge(harness, "b") == 2
    assert charge(harness, "f") == 6
    assert charge(harness, "g") == TOO_MANY_KEYS
    assert charge(harness, "c") == 3
    assert key_count(harness) == 4


def test_keys_beyond_a_lowered_quota_last_their_day_and_then_drain_in_steps() -> None:
    harness = till_with_keys("abcdef", 3 * QUOTA_BYTES_PER_KEY)
    assert charge(harness, "g") == TOO_MANY_KEYS
    assert charge(harness, "a") == 1
    harness.time += RETENTION_SECONDS - 5  # only "a" is a day old
    assert charge(harness, "g") == 7
    assert charge(harness, "b") == 2
    harness.time += 5
    for key, count in zip("hij", (5, 4, 4), strict=True):
        assert isinstance(charge(harness, key), int)
        assert key_count(harness) == count


def test_without_a_quota_no_key_is_rejected_but_old_ones_are_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(idempotency, "_KEYS_BEFORE_REPLACING", 2)
    harness = till_with_keys("abc", inf)
    assert [charge(harness, key) for key in "abcd"] == [1, 2, 3, 4]
    harness.time += RETENTION_SECONDS
    assert charge(harness, "e") == 5
    assert key_count(harness) == 3


def test_day_old_keys_do_not_pile_up_to_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "_KEYS_BEFORE_REPLACING", 2)
    harness = till_with_keys("", 5 * QUOTA_BYTES_PER_KEY)
    assert [charge(harness, key) for key in "abcdea"] == [1, 2, 3, 4, 5, 1]
    assert charge(harness, "f") == TOO_MANY_KEYS
    for key, count in zip("fghij", (4, 3, 2, 2, 2), strict=True):
        harness.time += RETENTION_SECONDS
        assert isinstance(charge(harness, key), int)
        assert key_count(harness) == count


def test_import_accepts_any_count() -> None:
    usage = msgspec.msgpack.encode(idempotency._Usage(end=50_000_000))
    idempotency.check_imported_key_row("/key-users", bytes(16), usage)


@pytest.mark.parametrize("is_embedded", [False, True])
def test_client_raises_database_full_without_an_alarm(
    monkeypatch: pytest.MonkeyPatch, is_embedded: bool
) -> None:
    monkeypatch.setattr(idempotency, "QUOTA_BYTES_PER_KEY", 1 << 30)  # half of the default quota

    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", machines=[Till]) if is_embedded else tercet.connect(timeout=20) as db:
            assert [await db.call(Till.charge, idempotency_key=key) for key in "ab"] == [1, 2]
            for method in (Till.charge, "till.charge"):
                with pytest.raises(tercet.DatabaseFull, match="too many idempotency keys"):
                    await db.call(method, idempotency_key="c")
            assert await db.call(Till.charge, idempotency_key="a") == 1
            assert await db.call(Till.charge) == 3
            await db.put("key", "value")
            assert (await db.health()).state.value == "healthy"

    if is_embedded:
        tercet.SimulatedWorld(1, clients=0).run(test)
    else:
        tercet.SimulatedWorld(1, members=3, machines=[Till]).run(test)


def test_member_without_a_quota_accepts_keys() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", machines=[Till], quota_backend_bytes=-1) as db:
            assert [await db.call(Till.charge, idempotency_key=key) for key in "abca"] == [1, 2, 3, 1]

    tercet.SimulatedWorld(1, clients=0).run(test)
