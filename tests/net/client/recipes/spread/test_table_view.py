"""A node's copy of the keys of a table."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    NO_SPACE,
    PERMISSION_DENIED,
    RpcRejected,
    Status,
)
from tercet.net.client.recipes.spread import table_view
from tercet.net.client.recipes.spread.runner import Runner
from tercet.net.client.recipes.spread.table_view import TableView, bucket_names
from tercet.net.server.services import machine_table_keys

from tests.support.net.client.recipes import (
    RecipeEnv,
    recipe_test,
    settle,
)
from tests.support.net.client.spread import Tasks
from tests.support.net.client.spread_table import Jobs

UNIMPLEMENTED = RpcRejected(Status.UNIMPLEMENTED, "unknown service")
NO_LEADER = tercet.Unavailable("no leader")


class Missing(tercet.StateMachine):
    rows: tercet.Table[str, str]


class Copy:
    def __init__(self, env: RecipeEnv, table: Any = Jobs.rows) -> None:
        runner = Runner(env.client.world, "work", "x", partial(Tasks().run, "x"), has_table=True)
        self.changes: list[tuple[Any, bool]] = []
        self.view = TableView(env.client, runner, table, self._on_change)

    def _on_change(self, bucket: str, row: bytes, exists: bool) -> None:
        assert (row in self.view.of(bucket)) == exists
        self.changes.append((self.view.decode(row), exists))

    def keys(self) -> set[object]:
        return {self.view.decode(row) for bucket in bucket_names() for row in self.view.of(bucket)}


@pytest.mark.parametrize("changes_max", [1, 100])
@recipe_test
async def test_each_change_is_reported_once(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch, changes_max: int
) -> None:
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", changes_max)
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 2)
    await env.other.call(Jobs.change, list(range(7)), [])
    copy = Copy(env)
    async with copy.view.following():
        await copy.view.catch_up()
        assert copy.keys() == set(range(7))
        copy.changes.clear()
        await env.other.call(Jobs.change, [1, 7], [0, 5], "new")
        await copy.view.catch_up()
        assert sorted(copy.changes) == [(0, False), (5, False), (7, True)]
    assert env.log.warnings == []


@pytest.mark.parametrize(("timeout", "wait_ms"), [(4, 2000), (60, 10_000)])
@recipe_test
async def test_callers_of_catch_up_share_one_request_between_long_polls(
    env: RecipeEnv, timeout: int, wait_ms: int
) -> None:
    env.client.request_timeout = timeout
    await env.other.call(Jobs.change, [1], [])
    copy = Copy(env)
    async with copy.view.following():
        assert copy.keys() == {1}
        for _ in range(2):
            await settle()
            assert len(env.client.take_calls()) == 2
            assert env.client.requests["TableKeys"][-1].wait_ms == wait_ms
            with trio.fail_after(0.1):
                async with trio.open_nursery() as nursery:
                    for _ in range(3):
                        nursery.start_soon(copy.view.catch_up)
                        await trio.sleep(0.003)
    assert env.log.warnings == []


@recipe_test
async def test_catch_up_ignores_a_response_that_is_in_flight(env: RecipeEnv) -> None:
    await env.other.call(Jobs.change, [1], [])
    copy = Copy(env)
    with env.client.delaying("TableKeys response"):
        await env.enter(copy.view.following())
        await env.other.call(Jobs.clear)
    await copy.view.catch_up()
    assert copy.keys() == set()


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (UNIMPLEMENTED, tercet.Rejected),
        (RpcRejected(Status.PERMISSION_DENIED, "denied"), RpcRejected),
        (tercet.ClusterMismatch("other"), tercet.ClusterMismatch),
        (NO_SPACE, "inside"),
        (NO_LEADER, "inside"),
    ],
)
@recipe_test
async def test_first_request_raises_only_what_a_retry_cannot_fix(
    env: RecipeEnv, error: Exception, state: object
) -> None:
    env.client.errors["TableKeys"] = [error] * 10
    view = Copy(env).view
    assert (await env.enter(view.following())).state == state
    assert env.client.errors["TableKeys"] and not view.is_rejected
    assert bool(env.log.warnings) == (error is NO_SPACE)
    assert hasattr(error, "__notes__") == (state is RpcRejected)


@pytest.mark.parametrize("error", [UNIMPLEMENTED, PERMISSION_DENIED])
@recipe_test
async def test_later_rejection_lasts_until_a_request_succeeds(env: RecipeEnv, error: Exception) -> None:
    await env.other.call(Jobs.change, [], [])
    view = Copy(env).view
    await env.enter(view.following())
    for key in range(2):
        env.client.errors["TableKeys"] = [error, NO_LEADER, NO_LEADER]
        await env.other.call(Jobs.change, [key], [])
        await settle()
        rejected = [view.is_rejected]
        await trio.sleep(0.35)
        assert [*rejected, view.is_rejected] == [True, False]


@recipe_test
async def test_missing_table_is_reported_only_after_a_long_poll(env: RecipeEnv) -> None:
    env.client.request_timeout = 1
    view = Copy(env, Missing.rows).view
    async with view.following():
        await view.catch_up()
        assert env.log.warnings == []
        await trio.sleep(0.7)
        assert len(env.log.warnings) == 1
    with pytest.raises((TypeError, ValueError)):
        Copy(env).view.decode(b"snews\0")


@recipe_test
async def test_other_tasks_run_while_a_long_response_is_applied(
    env: RecipeEnv, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table_view, "_KEYS_PER_ITERATION", 3)
    await env.other.call(Jobs.change, list(range(8)), [])
    copy = Copy(env)
    sizes = set()

    class Steps(trio.abc.Instrument):
        def after_task_step(self, task: trio.lowlevel.Task) -> None:
            sizes.add(len(copy.changes))

    trio.lowlevel.add_instrument(Steps())
    await env.enter(copy.view.following())
    assert sizes == {0, 3, 6, 8}
