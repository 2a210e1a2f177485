"""``Client.spread`` over a table, in virtual time. ``tests/e2e/clients`` uses real servers."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
import trio

import tercet
from tercet.core import group
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.recipes.spread import table_view
from tercet.net.server.services import machine_table_keys
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.spread import Tasks, until
from tests.support.net.client.spread_table import Jobs, until_keys
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import enable_auth
from tests.support.net.statemachine.operations import options, rename, send

pytestmark = pytest.mark.costly


@pytest.fixture(autouse=True)
def log(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collect the block's messages without log records, whose timestamps ``with_cluster`` does not allow."""
    messages: list[str] = []
    logger = logging.getLogger("tercet.spread")
    monkeypatch.setattr(logger, "_log", lambda _level, text, values, **_: messages.append(text % values))
    return messages


@pytest.fixture(autouse=True)
def few_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_view, "BUCKETS", 4)


def run(test: Callable[[ClusterEnv, tercet.Client, Any], Awaitable[None]], rows: int) -> None:
    """Run a test with a client, a ``Tasks``, and a table whose keys are ``range(rows)``."""

    async def main(env: ClusterEnv) -> None:
        tasks = Tasks()
        async with env.connect() as db:
            await db.call(Jobs.change, list(range(rows)), [])
            await test(env, db, tasks)
        assert (tasks.overlaps, tasks.running) == ([], [])

    with_cluster(main, options=options(Jobs))


async def write_with_unknown_outcome(db: tercet.Client, held: tercet.LockHandle) -> None:
    with pytest.raises(tercet.OutcomeUnknown):
        await held.fenced_call(partial(db._client.put, b"late", b"write", timeout=1e-6))


def test_bucket_of_a_row_is_the_same_in_every_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert table_view.bucket_of(b"snews\0") == "bucket-106"


def test_tasks_follow_the_rows_without_writes_or_restarts(log: list[str]) -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, tasks.run, "x"), db.spread("work", Jobs.rows, tasks.run, "y"):
            await trio.sleep(8)
            assert tasks.shares().keys() == {"x", "y"}
            revision = (await db.status()).header.revision
            tasks.started.clear()
            await db.call(Jobs.change, [1, 2, 20], [0], "another value")
            await until_keys(tasks, *range(1, 21), seconds=0.1)
            await db.call(Jobs.clear)
            await until_keys(tasks, seconds=0.1)
            await db.call(Jobs.change, [1], [])
            await until_keys(tasks, 1, seconds=0.1)
            assert [task.key for task in tasks.started] == [20, 1]
            assert (await db.status()).header.revision == revision

    run(test, rows=20)
    assert log == []


@pytest.mark.parametrize("limit", [(machine_table_keys, "CHANGES_MAX"), (group, "COMPARED_NODES_MAX")])
def test_listing_after_a_gap_restarts_no_task(monkeypatch: pytest.MonkeyPatch, limit: Any) -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, tasks.run, "x"):
            await until_keys(tasks, *range(30))
            await db.call(Jobs.change, list(range(30, 40)), list(range(5)))
            for key in range(5, 10):  # these rows are on pages that the node has already read
                await db.call(Jobs.change, [], [key])
            await until_keys(tasks, *range(10, 40), seconds=1)
            assert len(tasks.started) == 40

    monkeypatch.setattr(*limit, 1)
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 3)
    run(test, rows=30)


@pytest.mark.parametrize("successor", ["same node", "other node"])
def test_row_that_its_task_has_deleted_gets_no_run_from_a_stale_view(
    monkeypatch: pytest.MonkeyPatch, successor: str
) -> None:
    poll = table_view.TableView._poll

    async def poll_slowly(view: table_view.TableView) -> Any:
        response = await poll(view)
        await trio.sleep(2)
        return response

    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        runs: list[int] = []
        may_finish = trio.Event()

        async def finish(key: int, held: tercet.LockHandle) -> None:
            runs.append(key)
            await may_finish.wait()
            await db.call(Jobs.change, [], [key], held=held)

        async with db.spread("work", Jobs.rows, finish):
            async with db.spread("work", Jobs.rows, finish):
                await trio.sleep(15)
                runs.clear()
                may_finish.set()
                await trio.sleep(6 if successor == "same node" else 0.2)
            await trio.sleep(6)
        assert runs == []

    monkeypatch.setattr(table_view.TableView, "_poll", poll_slowly)
    run(test, rows=12)


def test_return_and_failure_back_off_for_one_row(log: list[str]) -> None:
    starts: dict[int, list[float]] = {key: [] for key in range(12)}

    async def task(key: int, held: tercet.LockHandle) -> None:
        starts[key].append(trio.current_time())
        if key == 0:
            raise tercet.Rejected("no")
        if key != 1:
            await trio.sleep_forever()

    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, task):
            await trio.sleep(13)

    run(test, rows=12)
    failing, returning, *others = ([b - a for a, b in pairwise(times)] for times in starts.values())
    for pauses in (failing, returning):
        for pause, longest in zip(pauses[:6], [0.25, 0.5, 1, 2, 4, 4], strict=True):
            assert longest / 2 <= pause <= longest + 0.1
    assert not any(others)
    assert log and not any("task of 1" in message for message in log)


def test_write_of_unknown_outcome_gives_only_its_bucket_a_new_token(log: list[str]) -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        abandoned: list[tercet.LockHandle] = []

        async def task(key: int, held: tercet.LockHandle) -> None:
            if key != 0 or abandoned:
                await tasks.run("x", key, held)
            await trio.sleep(1)
            abandoned.append(held)
            await write_with_unknown_outcome(db, held)

        async with db.spread("work", Jobs.rows, task):
            await until_keys(tasks, *range(20), seconds=3)
            [old] = abandoned
            for _node, _key, held in tasks.running:
                assert (held.revision > old.revision) == (held.key == old.key)

    run(test, rows=20)
    [warning] = log
    assert "task of 0 " in warning and "unknown outcome" in warning


def test_task_that_always_abandons_a_write_does_not_claim_its_bucket_in_a_busy_loop() -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        tokens = set()

        async def task(key: int, held: tercet.LockHandle) -> None:
            tokens.add(held.revision)
            await write_with_unknown_outcome(db, held)

        async with db.spread("work", Jobs.rows, task):
            await trio.sleep(2)
        assert 4 <= len(tokens) <= 8

    run(test, rows=1)


def test_row_that_is_inserted_again_waits_for_its_own_cleanup_only() -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        tasks.cleanup_seconds = 3
        async with db.spread("work", Jobs.rows, tasks.run, "x"):
            await until_keys(tasks, 0)
            await db.call(Jobs.clear)
            await until(lambda: tasks.started[0].held.lost, 0.1)
            await db.call(Jobs.change, list(range(20)), [])
            await until_keys(tasks, *range(20), seconds=0.1)
            await until(lambda: tasks.started[-1].key == 0, 3.1)

    run(test, rows=1)


@pytest.mark.parametrize("reason", ["row-deleted", "left"])
def test_warning_names_the_row_whose_task_is_slow_to_end(log: list[str], reason: str) -> None:
    async def task(key: int, held: tercet.LockHandle) -> None:
        with trio.CancelScope(shield=key == 7):
            await trio.sleep(3)

    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, task):
            await trio.sleep(1)
            if reason == "row-deleted":
                await db.call(Jobs.clear)
                await trio.sleep(3)

    run(test, rows=12)
    [warning] = log
    assert f"the task of 7 in spread 'work' was cancelled ({reason}), but has not ended" in warning


@pytest.mark.parametrize("level", ["INFO", "DEBUG"])
def test_rows_that_do_not_fail_are_logged_only_at_debug(log: list[str], caplog: Any, level: str) -> None:
    async def task(key: int, held: tercet.LockHandle) -> None:
        if key == 0:
            raise tercet.Rejected("no")

    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, task, node="x"):
            await trio.sleep(1)

    caplog.set_level(level, "tercet.spread")
    run(test, rows=2)
    assert any("failed" in message for message in log)
    assert any("returned" in message for message in log) == (level == "DEBUG")


def test_tasks_follow_the_rows_of_a_restored_cluster() -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, tasks.run, "x"):
            await until_keys(tasks, 0, 1)
            snapshot = await save_snapshot(db)
            await db.call(Jobs.change, [2], [0])
            await until_keys(tasks, 1, 2)
            await restore_snapshot(env, snapshot)
            await until_keys(tasks, 0, 1)
            await restore_snapshot(env, snapshot, "other")
            await trio.sleep(15)

    async def expect_mismatch(*arguments: Any) -> None:
        with pytest.raises(tercet.ClusterMismatch):
            await test(*arguments)

    run(expect_mismatch, rows=2)


def test_missing_state_machine_has_no_tasks_and_is_reported(log: list[str]) -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, tasks.run, "x"):
            await until_keys(tasks, 0, 1)
            await send(db, rename("jobs", "aside"))
            await until_keys(tasks, seconds=1)
            await trio.sleep(1)
            await send(db, rename("aside", "jobs", 2, replace=True))
            await until_keys(tasks, 0, 1, seconds=1)

    run(test, rows=2)
    assert "jobs was renamed to aside" in log[0]


def test_node_that_may_not_read_the_table_keeps_no_bucket() -> None:
    async def grant(root: tercet.Client, kind: str, prefix: bytes = b"machine/jobs") -> None:
        permission: Any = {"permType": kind, "key": prefix + b"/", "range_end": prefix + b"0"}
        request = rpc.AuthRoleGrantPermissionRequest(name="y", perm=permission)
        await call_unary(root._client, "Auth/RoleGrantPermission", request)

    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        await call_unary(db._client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="y", password="y"))
        await call_unary(db._client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="y"))
        await call_unary(db._client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="y", role="y"))
        await grant(db, "READWRITE", b"tercet/spread/work")
        await enable_auth(db._client)
        async with (
            env.connect(user=LOGIN[0], password=LOGIN[1]) as root,
            env.connect(user="y", password="y") as user,
            root.spread("work", Jobs.rows, tasks.run, "x"),
        ):
            with pytest.raises(tercet.Rejected, match="read permission on the prefix machine/jobs/"):
                async with user.spread("work", Jobs.rows, tasks.run, "y"):
                    pytest.fail("the body has started")
            await grant(root, "READ")
            async with user.spread("work", Jobs.rows, tasks.run, "y"):
                await until(lambda: "y" in tasks.shares())
                await grant(root, "WRITE")
                await tasks.until_shares(7, x=20)
                await grant(root, "READ")
                await until(lambda: "y" in tasks.shares())

    run(test, rows=20)


def test_task_that_is_not_async_ends_the_block() -> None:
    async def test(env: ClusterEnv, db: tercet.Client, tasks: Any) -> None:
        with pytest.raises(TypeError, match="use `async def`"):
            async with db.spread("work", Jobs.rows, lambda key, held: None):
                await trio.sleep(5)

    run(test, rows=20)


class Renamed(tercet.StateMachine, name="jobs", version=2):
    items: tercet.Table[int, str] = tercet.field(formerly="rows")

    @tercet.command
    def add(self, key: int) -> None:
        self.items[key] = ""


class Color(Enum):
    RED = "red"


class Rekeyed(tercet.StateMachine, name="jobs", version=2):
    rows: tercet.Table[tuple[Color, int], str]

    def upgrade(self, version: int) -> None:
        self.rows = {(Color.RED, key): value for key, value in self.former_value("rows").items()}


@tercet.simulate(members=3, machines=[Jobs], faults="none", seeds=1)
async def test_nodes_of_both_releases_follow_a_renamed_field(world: tercet.SimulatedWorld) -> None:
    tasks: Any = Tasks()
    async with (
        tercet.connect() as db,
        db.spread("work", Jobs.rows, tasks.run, "old"),
        db.spread("work", Renamed.items, tasks.run, "new"),
    ):
        await db.call(Jobs.change, list(range(20)), [])
        await trio.sleep(8)
        await until_keys(tasks, *range(20))
        await world.deploy(Renamed)
        await db.call(Renamed.add, 20)
        await until_keys(tasks, *range(21))
        assert tasks.shares().keys() == {"old", "new"}


@tercet.simulate(members=1, machines=[Jobs], faults="none", seeds=1)
async def test_task_gets_only_keys_of_its_declared_type(world: tercet.SimulatedWorld, log: list[str]) -> None:
    old: Any = Tasks()
    new: Any = Tasks()
    async with (
        tercet.connect() as db,
        db.spread("old", Jobs.rows, old.run, "x"),
        db.spread("new", Rekeyed.rows, new.run, "x"),
    ):
        await db.call(Jobs.change, [7], [])
        await until_keys(old, 7)
        await world.deploy(Rekeyed)
        await until_keys(new, (Color.RED, 7))
        await until_keys(old)
    assert {task.key for task in old.started} == {7}
    assert {task.key for task in new.started} == {(Color.RED, 7)}
    assert any("the key of rows is int key for the sender, but tuple" in message for message in log)
