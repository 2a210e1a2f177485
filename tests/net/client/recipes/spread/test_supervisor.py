"""When a node starts and ends the runs of its rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.recipes.spread import table_view
from tercet.net.client.recipes.spread.supervisor import FAILURES_MAX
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
async def test_runs_follow_the_rows(env: RecipeEnv) -> None:
    tasks = Tasks()
    await env.other.call(Jobs.change, [], [])
    async with env.db.spread("work", Jobs.rows, tasks.run, "x"):
        await settle()
        await env.other.call(Jobs.change, [1, 2, 3], [])
        await until_keys(tasks, 1, 2, 3, seconds=0.1)
        tasks.cleanup_seconds = 2
        await env.other.call(Jobs.change, [], [1])
        await until_keys(tasks, 2, 3, seconds=2.1)
        tasks.cleanup_seconds = 0
        [warning] = env.log.warnings
        assert "row-deleted" in warning and env.end_reasons() == [Reason.ROW_DELETED]


@contextmanager
def stalled(env: RecipeEnv) -> Iterator[None]:
    """Pause the member, so that it then applies the waiting commands together."""
    env.sim.pause("n1")
    yield
    env.sim.resume("n1")


@pytest.mark.parametrize("is_one_entry", [False, True])
@recipe_test
async def test_row_that_is_inserted_again_gets_a_new_task(env: RecipeEnv, is_one_entry: bool) -> None:
    tasks = Tasks()
    await env.other.call(Jobs.change, [1, 2], [])
    async with env.db.spread("work", Jobs.rows, tasks.run, "x"):
        await until_keys(tasks, 1, 2)
        await settle()
        with env.client.delaying("TableKeys response"):
            await env.other.call(Jobs.change, [2, 3], [], "an update restarts nothing")
            async with trio.open_nursery() as calls:
                with stalled(env) if is_one_entry else nullcontext():
                    for put, delete in [([], [1]), ([1], [])]:
                        calls.start_soon(env.other.call, Jobs.change, put, delete)
                        await trio.sleep(0.05)
        await settle()
        assert sorted(task.key for task in tasks.started) == [1, 1, 2, 3]


@pytest.mark.parametrize("is_one_entry", [False, True])
@recipe_test
async def test_cleared_row_gets_a_new_task_unless_the_same_command_has_restored_it(
    env: RecipeEnv, is_one_entry: bool
) -> None:
    tasks = Tasks()
    await env.other.call(Jobs.change, [1, 2, 3], [])
    async with env.db.spread("work", Jobs.rows, tasks.run, "x"):
        await until_keys(tasks, 1, 2, 3)
        await settle()
        with env.client.delaying("TableKeys response"):
            async with trio.open_nursery() as calls:
                with stalled(env) if is_one_entry else nullcontext():
                    calls.start_soon(env.other.call, Jobs.clear, (2,))
                    await trio.sleep(0.05)
                    calls.start_soon(env.other.call, Jobs.change, [1, 2], [], "an update restarts nothing")
                    await trio.sleep(0.05)
        await settle()
        assert sorted(task.key for task in tasks.started) == [1, 1, 2, 3]
        await until_keys(tasks, 1, 2)


@recipe_test
async def test_task_gets_the_result_of_deleting_its_own_row(env: RecipeEnv) -> None:
    async def delete(key: int) -> None:
        await env.other.call(Jobs.change, [], [key], held=tercet.UNFENCED)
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
    await env.enter(env.db.spread("work", Jobs.rows, work_for, 0.2))
    with env.client.delaying("TableKeys response"):
        await env.other.call(Jobs.clear)
        if has_new_claim:
            await env.other.delete(prefix=PREFIX + "owners/")
        await trio.sleep(1)
        assert len(env.end_reasons()) == 2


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


@recipe_test
async def test_row_does_not_start_if_its_claim_is_lost_while_it_waits(env: RecipeEnv) -> None:
    tokens: list[int] = []

    async def task(key: int, held: Any) -> None:
        tokens.append(held.revision)
        if len(tokens) == 1:
            held.claim.lose(Reason.ACCESS_DENIED)
        await trio.sleep_forever()

    await env.other.call(Jobs.change, [1, 2], [])
    async with env.db.spread("work", Jobs.rows, task):
        await until(lambda: len(tokens) >= 3, 1)
    assert tokens[0] < tokens[1] == tokens[2]


@recipe_test
async def test_row_that_is_inserted_again_does_not_wait_for_its_old_pause(env: RecipeEnv) -> None:
    await env.other.call(Jobs.change, [1], [])
    async with env.db.spread("work", Jobs.rows, work_for, 0):
        await until(lambda: len(env.end_reasons()) == 4)
        await settle()
        await env.other.call(Jobs.clear)
        await settle()
        await env.other.call(Jobs.change, [1], [])
        await until(lambda: len(env.end_reasons()) == 6, 0.4)


@pytest.mark.parametrize("has_older_task", [False, True])
@recipe_test
async def test_third_consecutive_failure_declines_unless_an_older_task_runs(
    env: RecipeEnv, has_older_task: bool
) -> None:
    async def task(key: int, held: tercet.LockHandle) -> None:
        if key == 1:
            await trio.sleep_forever()
        if len(env.end_reasons()) != 1:
            raise OSError

    await env.other.call(Jobs.change, [1] if has_older_task else [], [])
    async with env.db.spread("work", Jobs.rows, task) as work:
        await settle()
        await env.other.call(Jobs.change, [2], [])
        await until(lambda: len(env.end_reasons()) == 4)
        await trio.sleep(0.6)
        assert not (await work.placement()).failing
        await until(lambda: len(env.end_reasons()) == 5)
        await trio.sleep(0.6)
        assert bool((await work.placement()).failing) != has_older_task


async def set_full(env: RecipeEnv, is_full: bool) -> None:
    request = rpc.AlarmRequest(action="ACTIVATE" if is_full else "DEACTIVATE", alarm="NOSPACE", memberID=1)
    await env.rpc.call(
        "/etcdserverpb.Maintenance/Alarm", request, rpc.AlarmResponse.FromString, idempotent=True
    )


@recipe_test
async def test_failing_key_stays_while_the_database_is_full(env: RecipeEnv) -> None:
    async def fail(key: str, held: tercet.LockHandle) -> None:
        raise OSError

    tasks = Tasks()
    await env.enter(env.db.spread("work", ["a"], fail))
    await env.enter(env.other.spread("work", ["a"], tasks.run, "y"))
    await set_full(env, True)
    await until(lambda: len(env.end_reasons()) > FAILURES_MAX, 2)
    await set_full(env, False)
    await tasks.until_shares(3, y=1)


@recipe_test
async def test_shares_stay_uneven_while_the_database_is_full(env: RecipeEnv) -> None:
    tasks = Tasks()
    await env.enter(env.db.spread("work", ["a", "b"], tasks.run, "x"))
    with env.client.delaying("events"):
        await env.enter(env.other.spread("work", ["a", "b"], tasks.run, "y"))
        await set_full(env, True)
    await trio.sleep(1)
    assert tasks.shares() == {"x": 2}
    await set_full(env, False)
    await tasks.until_shares(1, x=1, y=1)


@recipe_test
async def test_unknown_write_stops_only_its_row_while_the_database_is_full(env: RecipeEnv) -> None:
    async def task(key: Any, held: tercet.LockHandle) -> None:
        if key == 1 and not env.end_reasons():
            await set_full(env, True)
            await held.fenced_call(fail_with_unknown_outcome)
        await tasks.run("x", key, held)

    tasks = Tasks()
    await env.other.call(Jobs.change, [1, 2], [])
    async with env.db.spread("work", Jobs.rows, task):
        await trio.sleep(1)
        await until_keys(tasks, 2, seconds=0.1)
        await set_full(env, False)
        await until_keys(tasks, 1, 2, seconds=4)
        assert all(task.held.revision > tasks.started[0].held.revision for task in tasks.running)
