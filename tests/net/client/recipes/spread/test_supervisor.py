"""When a node starts and ends the runs of its rows."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import pairwise
from math import inf
from typing import Any

import pytest
import trio

import tercet
from tercet.core.row_schedule import BATCH_MIN, FAILURES_MAX
from tercet.net.client.recipes.spread import supervisor, table_view
from tercet.net.common.task_events import Reason

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
)
from tests.support.net.client.spread import PREFIX, Tasks, until
from tests.support.net.client.spread_table import Jobs, until_keys


@pytest.fixture(autouse=True)
def one_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_view, "BUCKETS", 1)


async def work_for(seconds: float, key: int, held: tercet.LockHandle) -> None:
    await trio.sleep(seconds)


async def fail_with_unknown_outcome() -> None:
    raise tercet.OutcomeUnknown("no response")


@recipe_test
async def test_invalid_options(env: RecipeEnv) -> None:
    invalid: dict[type[Exception], list[dict[str, Any]]] = {
        TypeError: [{"limit": True}, {"limit": 1.0}, {"grace": True}, {"grace": "1"}],
        ValueError: [{"limit": 0}, {"grace": -1}, {"grace": inf}],
    }
    for error, cases in invalid.items():
        for options in cases:
            with pytest.raises(error, match=next(iter(options))):
                env.db.spread("work", ["a"], Tasks().run, "x", **options)


@pytest.mark.parametrize(
    ("grace", "reason", "seconds"), [(0, Reason.LEFT, 0), (0.5, Reason.LEFT, 0.5), (5, Reason.RETURNED, 1)]
)
@recipe_test
async def test_exit_waits_for_the_running_row_or_the_grace_period(
    env: RecipeEnv, grace: float, reason: Reason, seconds: float
) -> None:
    await env.other.call(Jobs.change, [1, 2], [])
    probe: Any = env.client.world.probe
    async with env.db.spread("work", Jobs.rows, work_for, 2.2, limit=1, grace=grace):
        await trio.sleep(1.2)
        assert probe.gauges["tercet_spread_waiting_rows"] == 1
        left_at = trio.current_time()
    assert seconds <= trio.current_time() - left_at < seconds + 0.2
    assert (env.end_reasons(), probe.gauges["tercet_spread_waiting_rows"]) == ([reason], 0)


@recipe_test
async def test_runs_follow_the_rows(env: RecipeEnv) -> None:
    tasks = Tasks()
    await env.other.call(Jobs.change, [], [])
    async with env.db.spread("work", Jobs.rows, tasks.run, "x", limit=1):
        await settle()
        await env.other.call(Jobs.change, [1, 2, 3], [])
        await until_keys(tasks, 1, seconds=0.1)
        tasks.cleanup_seconds = 2
        await env.other.call(Jobs.change, [], [1, 2])
        await until_keys(tasks, 3, seconds=2.1)
        tasks.cleanup_seconds = 0
        [warning] = env.log.warnings
        assert "row-deleted" in warning and env.end_reasons() == [Reason.ROW_DELETED]


@recipe_test
async def test_task_gets_the_result_of_deleting_its_own_row(env: RecipeEnv) -> None:
    async def delete(key: int) -> None:
        await env.other.call(Jobs.change, [], [key])
        await settle()

    async def task(key: int, held: tercet.LockHandle) -> None:
        await held.fenced_call(partial(delete, key))
        done.append(key)

    done: list[int] = []
    await env.other.call(Jobs.change, [1], [])
    async with env.db.spread("work", Jobs.rows, task):
        await until(lambda: done, 0.5)


@pytest.mark.parametrize("has_new_claim", [False, True])
@recipe_test
async def test_stale_rows_get_no_second_run(env: RecipeEnv, has_new_claim: bool) -> None:
    await env.other.call(Jobs.change, [1, 2], [])
    await env.enter(env.db.spread("work", Jobs.rows, work_for, 0.2, limit=1))
    with env.client.delaying("TableKeys response"):
        await env.other.call(Jobs.clear)
        if has_new_claim:
            await env.other.delete(prefix=PREFIX + "owners/")
        await trio.sleep(1)
        assert len(env.end_reasons()) == (1 if has_new_claim else 2)


@pytest.mark.parametrize(("error", "tokens"), [("OSError", 1), ("OutcomeUnknown", FAILURES_MAX), (None, 1)])
@recipe_test
async def test_key_is_declined_after_failures_or_unknown_writes(
    env: RecipeEnv, error: str | None, tokens: int
) -> None:
    async def late_failure() -> None:
        await settle()
        await fail_with_unknown_outcome()

    async def task(key: str, held: tercet.LockHandle) -> None:
        if len(env.end_reasons()) == FAILURES_MAX:
            await trio.sleep_forever()
        assert not (await tercet.Spread(env.rpc, "work", "x").placement()).failing
        if error == "OSError":
            raise OSError
        if error == "OutcomeUnknown":
            with trio.move_on_after(0.01):
                await held.fenced_call(late_failure)

    async with env.db.spread("work", ["a"], task, node="x") as work:
        await trio.sleep(2)
        assert (await work.placement()).failing == ({"a": {"x": error}} if error else {})
        assert len(env.end_reasons()) == FAILURES_MAX
        assert len({event.token for event in env.task_events if event.kind == "end"}) == tokens
        assert any("owners/a" in warning for warning in env.log.warnings) == (error == "OutcomeUnknown")


@recipe_test
async def test_unknown_write_of_a_lost_claim_is_no_failure(env: RecipeEnv) -> None:
    async def task(key: str, held: tercet.LockHandle) -> None:
        with suppress(tercet.OutcomeUnknown):
            await held.fenced_call(fail_with_unknown_outcome)
        with trio.CancelScope(shield=True):
            await trio.sleep(0.2)

    async with env.db.spread("work", ["a"], task):
        await settle()
    assert (env.end_reasons(), env.log.warnings) == ([Reason.LEFT], [])


@pytest.mark.parametrize("is_slow", [False, True])
@recipe_test
async def test_batches_of_starts_grow_while_round_trips_are_fast(env: RecipeEnv, is_slow: bool) -> None:
    tasks = Tasks()
    started: list[int] = []

    async def wait_for_application() -> None:
        await trio.sleep(0.2 if is_slow and len(started) > 1 else 0.06)
        started.append(len(tasks.started))

    vars(env.client)["wait_for_application"] = wait_for_application
    async with env.db.spread("work", list(map(str, range(25))), tasks.run, "x"):
        await tasks.until_shares(2, x=25)
    growth = [later - earlier - BATCH_MIN for earlier, later in pairwise(started)]
    assert growth[:4] == ([0, 1, 0, 0] if is_slow else [0, 1, 2, 3])
    assert env.client.calls.count("Range") >= len(started)


@pytest.mark.parametrize(("keys", "warnings"), [("a", 0), ("ab", 2)])
@recipe_test
async def test_full_node_warns_periodically_if_rows_wait(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch, keys: str, warnings: int
) -> None:
    monkeypatch.setattr(supervisor, "FULL_WARNING_SECONDS", 1.5)
    monkeypatch.setattr("tercet.net.common.warning_limiter.INTERVAL_SECONDS", 0.1)
    async with env.db.spread("work", list(keys), Tasks().run, "x", limit=1):
        await trio.sleep(4.5)
    assert len(env.log.warnings) == warnings


@recipe_test
async def test_row_does_not_start_if_its_claim_is_lost_within_its_batch(env: RecipeEnv) -> None:
    tokens: list[int] = []

    async def task(key: int, held: Any) -> None:
        tokens.append(held.revision)
        if len(tokens) == 1:
            held.claim.cancel(Reason.PAUSED)
        await trio.sleep_forever()

    await env.other.call(Jobs.change, [1, 2], [])
    async with env.db.spread("work", Jobs.rows, task):
        await until(lambda: len(tokens) >= 3, 1)
    assert tokens[0] < tokens[1] == tokens[2]
