"""When ``Client.spread`` starts and ends tasks, in virtual time."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

import tercet
from tercet.net.client.recipes.spread import table_view

from tests.support.net.client.spread import Tasks, open_nodes, until
from tests.support.net.client.spread_table import Jobs
from tests.support.plugins.tiers import nightly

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


@pytest.mark.parametrize("seconds_to_fail", [nightly(0), 5])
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


def test_tasks_that_have_cost_the_lease_by_starting_together_all_run_under_the_next_one() -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def compute() -> None:
            await anyio.sleep(0.5)
            time.sleep(0.03)  # noqa: ASYNC251

        async def task(key: int, held: tercet.LockHandle) -> None:
            leases.add(held.lease.id)
            async with anyio.create_task_group() as children:  # these take no turns
                children.start_soon(compute)
            await tasks.run("x", key, held)

        async with db.spread("work", Jobs.rows, task, ttl=2):
            await anyio.sleep(15)
            assert (tasks.shares(), len(leases)) == ({"x": 80}, 2)

    leases: set[int] = set()
    run(scenario, "asyncio-connected", rows=80)


def test_tasks_that_compute_at_their_start_do_not_cost_the_lease_on_asyncio() -> None:
    async def scenario(db: tercet.Client, tasks: Any) -> None:
        async def task(key: int, held: tercet.LockHandle) -> None:
            time.sleep(0.03)  # noqa: ASYNC251
            await tasks.run("x", key, held)

        async with db.spread("work", Jobs.rows, task, ttl=2):
            await anyio.sleep(5)
            assert len(tasks.started) == len(tasks.running) == 80

    run(scenario, "asyncio-connected", rows=80)
