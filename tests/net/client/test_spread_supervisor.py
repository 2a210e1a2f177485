"""When ``Client.spread`` starts and ends tasks, in virtual time. See also tests/core/test_row_schedule.py."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

import tercet
from tercet.core.row_schedule import BATCH_MIN
from tercet.net.client.recipes.spread import supervisor, table_view

from tests.support.net.client.spread import Tasks, open_nodes, until
from tests.support.net.client.spread_table import Jobs, until_keys

pytestmark = pytest.mark.costly

Scenario = Callable[[tercet.Client, Any], Awaitable[None]]
everywhere = pytest.mark.parametrize(
    "setup", ["trio-connected", "trio-embedded", "asyncio-connected", "asyncio-embedded"]
)


@pytest.fixture(autouse=True)
def few_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_view, "BUCKETS", 2)


def run(scenario: Scenario, setup: str = "trio-connected", *, rows: int = 0) -> None:
    """Run a scenario with a client, a ``Tasks``, and a table whose keys are ``range(rows)``."""
    library, access = setup.split("-")
    is_embedded = access == "embedded"
    tasks = Tasks()

    async def main() -> None:
        client = tercet.member("c1", peers={"c1": "c1"}, machines=[Jobs]) if is_embedded else tercet.connect()
        async with client as db:
            await db.call(Jobs.change, list(range(rows)), [])
            await scenario(db, tasks)

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(lambda: anyio.run(main, backend=library))

    cluster: Any = {"members": 0} if is_embedded else {"members": 1, "machines": [Jobs]}
    tercet.SimulatedWorld(0, clients=1, **cluster).run(test)
    assert (tasks.overlaps, tasks.running) == ([], [])


@everywhere
def test_exit_lets_the_running_jobs_finish_and_starts_no_others(setup: str) -> None:
    started: list[int] = []

    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def job(key: int, held: tercet.LockHandle) -> None:
            started.append(key)
            await anyio.sleep(3)  # longer than the TTL
            await db.call(Jobs.change, [], [key], held=held)

        with anyio.fail_after(7):
            async with db.spread("work", Jobs.rows, job, ttl=2, limit=2, grace=60):
                await anyio.sleep(4)
        assert len(started) == 4
        async with db.spread("work", Jobs.rows, tasks.run, "x"):
            await until_keys(tasks, *sorted(set(range(6)) - set(started)))

    run(scenario, setup, rows=6)


@everywhere
def test_key_moves_after_the_grace_period(setup: str) -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", ["a", "b"], tasks.run, "x", grace=1):
            await tasks.until_shares(x=2)
            async with db.spread("work", ["a", "b"], tasks.run, "y"):
                await anyio.sleep(0.9)
                assert [task.held.lost for task in tasks.started] == [False, False]
                await tasks.until_shares(0.3, x=1, y=1)

    run(scenario, setup)


@everywhere
@pytest.mark.parametrize("during", ["move", "exit"])
@pytest.mark.parametrize("cause", ["loss", "cancellation"])
def test_grace_period_ends_early(setup: str, during: str, cause: str) -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def take_part() -> None:
            async with db.spread("work", ["a", "b"], tasks.run, "x", ttl=60, grace=60):
                await tasks.until_shares(x=2)
                if during == "move":
                    async with db.spread("work", ["a", "b"], tasks.run, "y"):
                        await anyio.sleep_forever()

        with anyio.fail_after(5):
            async with anyio.create_task_group() as group:
                group.start_soon(take_part)
                await anyio.sleep(1)
                assert tasks.shares() == {"x": 2}
                ends_at = anyio.current_time() + 0.5
                if cause == "loss":
                    await db._rpc.lease_revoke(tasks.running[0].held.lease.id)
                    await until(lambda: "x" not in tasks.shares())
                group.cancel_scope.cancel()
        assert anyio.current_time() < ends_at

    run(scenario, setup)


@everywhere
def test_exception_of_the_body_gives_no_grace_period(setup: str) -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        started_at = anyio.current_time()
        with pytest.raises(ZeroDivisionError):
            async with db.spread("work", ["a"], tasks.run, "x", grace=60):
                await tasks.until_shares(x=1)
                raise ZeroDivisionError
        assert anyio.current_time() < started_at + 1

    run(scenario, setup)


def test_asyncio_timeout_ends_the_grace_period_of_an_exit() -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        started_at = anyio.current_time()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1), db.spread("work", ["a"], tasks.run, "x", grace=60):
                await tasks.until_shares(x=1)
        assert anyio.current_time() < started_at + 1.5
        assert not await db.range(prefix="tercet/spread/")

    run(scenario, "asyncio-connected")


def test_grace_period_of_a_node_without_contact_ends_with_its_lease() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, anyio.create_task_group() as group:
            tasks = Tasks()
            async with db.spread("work", ["a"], tasks.run, "x", ttl=2, grace=60):
                await tasks.until_shares(x=1)
                world.inflict("pause", "leader")
                group.start_soon(until, lambda: not tasks.running, 2)

    tercet.SimulatedWorld(0, members=1).run(test)


@pytest.mark.parametrize("setup", ["trio-connected", "asyncio-connected"])
def test_first_tasks_get_a_response_before_most_others_start(setup: str) -> None:
    steps: list[str] = []

    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def task(key: int, held: tercet.LockHandle) -> None:
            steps.append("start")
            await db.get("input")
            steps.append("response")
            await tasks.run("x", key, held)

        async with db.spread("work", Jobs.rows, task):
            await tasks.until_shares(x=60)

    run(scenario, setup, rows=60)
    assert steps.index("response") <= 4 * BATCH_MIN


@pytest.mark.parametrize("seconds_to_fail", [0, 5])
def test_rows_leave_a_node_on_which_they_fail(seconds_to_fail: int) -> None:
    async def fail(key: int, held: tercet.LockHandle) -> None:
        await anyio.sleep(seconds_to_fail)
        raise ConnectionError

    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async with (
            db.spread("work", Jobs.rows, fail, node="x") as work,
            db.spread("work", Jobs.rows, tasks.run, "y"),
        ):
            await tasks.until_shares(3 * seconds_to_fail + 2, y=6)
            assert {"x": "ConnectionError"} in (await work.placement()).failing.values()

    run(scenario, rows=6)


def test_node_that_is_added_after_an_outage_gets_its_share() -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        recovers_at = anyio.current_time() + 1.5

        async def task(key: str, held: tercet.LockHandle) -> None:
            if anyio.current_time() < recovers_at:
                raise ConnectionError
            await tasks.run("x", key, held)

        async with db.spread("work", ["a", "b"], task, ttl=2) as work:
            await tasks.until_shares(x=2)
            assert (await work.placement()).failing.keys() == {"a", "b"}
            async with db.spread("work", ["a", "b"], tasks.run, "y", ttl=2):
                await tasks.until_shares(3, x=1, y=1)

    run(scenario)


@everywhere
def test_cancelled_write_is_applied_and_restarts_no_other_row(setup: str) -> None:
    values: list[str | None] = []

    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def task(key: int, held: tercet.LockHandle) -> None:
            if key != 0:
                await tasks.run("x", key, held)
            values.append(await db.get("result"))
            with anyio.move_on_after(0.0001) as timeout:
                await db.put("result", str(len(values)), held=held)
            assert timeout.cancelled_caught

        async with db.spread("work", Jobs.rows, task):
            await until(lambda: len(values) == 3)
        assert len(tasks.started) == 7

    run(scenario, setup, rows=8)
    assert values == [None, "1", "2"]


def test_next_write_and_next_run_wait_for_a_cancelled_call() -> None:
    steps: list[str] = []

    async def send_slowly() -> None:
        await anyio.sleep(1)
        steps.append("response")

    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def task(key: str, held: tercet.LockHandle) -> None:
            steps.append("start")
            for _ in range(2):
                await db.put("result", "", held=held)
                steps.append("write")
                with anyio.move_on_after(0.1):
                    await held.fenced_call(send_slowly)

        async with db.spread("work", ["a"], task):
            await until(lambda: len(steps) >= 6)

    run(scenario)
    assert steps[:6] == ["start", "write", "response", "write", "response", "start"]


@pytest.mark.parametrize(("end", "shares"), [("departure", {"x": 2, "new": 2}), ("expiry", {"x": 4})])
def test_new_node_settles_early_only_after_a_departure(end: str, shares: dict[str, int]) -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async with open_nodes(db) as nodes:
            await nodes.join("x", ttl=2)
            await nodes.join("old", ttl=2)
            await anyio.sleep(3)
            await nodes.join("new")
            await anyio.sleep(0.1)
            if end == "expiry":
                old = next(task for task in nodes.running if task.node == "old")
                await db._rpc.lease_revoke(old.held.lease.id)
            nodes.leave("old")
            await anyio.sleep(1)
            assert nodes.shares() == shares

    run(scenario)


@pytest.mark.parametrize(("rows", "warnings"), [(2, 0), (3, 1)])
def test_full_node_warns_if_rows_wait(
    rows: int, warnings: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async with db.spread("work", Jobs.rows, tasks.run, "x", limit=2):
            await anyio.sleep(5)

    monkeypatch.setattr(supervisor, "FULL_WARNING_SECONDS", 3)
    run(scenario, rows=rows)
    assert caplog.text.count("is at its limit") == warnings
