"""``Client.spread`` over a table on Trio and asyncio: embedded, through ``connect``, and against etcd."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest

import tercet
from tercet.net.client.recipes.spread import table_view

from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import TIMEOUT
from tests.support.net.client.blocks.member import TTL, member_options
from tests.support.net.client.spread import Tasks, until
from tests.support.net.client.spread_table import Jobs, until_keys

pytestmark = [pytest.mark.costly, pytest.mark.parametrize("library", ["trio", "asyncio"])]

Scenario = Callable[[tercet.Client], Awaitable[None]]
Run = Callable[[Scenario], None]


@pytest.fixture(params=["embedded", "connected"])
def run(request: pytest.FixtureRequest, library: str, tmp_path: Path) -> Run:
    async def main(scenario: Scenario) -> None:
        with member_options(tmp_path) as options:
            async with (
                tercet.member(machines=[Jobs], **options) as embedded,
                tercet.connect(options["listen_client_urls"], timeout=TIMEOUT) as connected,
            ):
                await scenario(embedded if request.param == "embedded" else connected)

    return partial(anyio.run, main, backend=library)


def test_task_that_deletes_its_row_gets_the_result_and_runs_once(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.common.turns.SLICE_SECONDS", 1e-6)  # each result waits for a turn

    async def scenario(db: tercet.Client) -> None:
        tasks: Any = Tasks()

        async def finish(key: int, held: tercet.LockHandle) -> None:
            await db.call(Jobs.change, [], [key], held=held)
            await tasks.run("x", key, held)

        async with db.spread("work", Jobs.rows, finish, ttl=TTL):
            await db.call(Jobs.change, list(range(200)), [])
            await until(lambda: len(tasks.started) == 200 and not tasks.running)
        assert sorted(task.key for task in tasks.started) == list(range(200))

    run(scenario)


def test_deletion_during_continuous_writes_keeps_the_bucket(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(db: tercet.Client) -> None:
        tasks: Any = Tasks()

        async def write(held: tercet.LockHandle) -> None:
            while True:
                await db.put("key", "value", held=held)

        async def call(held: tercet.LockHandle) -> None:
            while True:
                await db.call(Jobs.change, [], [], held=held)

        async def task(key: int, held: tercet.LockHandle) -> None:
            async with anyio.create_task_group() as writers:
                writers.start_soon(write, held)
                writers.start_soon(call, held)
                await tasks.run("x", key, held)

        async with db.spread("work", Jobs.rows, task, ttl=TTL):
            for key in range(10):
                await db.call(Jobs.change, [key], [])
                await until_keys(tasks, key)
                await db.call(Jobs.clear)
                await until_keys(tasks)
        assert len({task.held.revision for task in tasks.started}) == 1

    monkeypatch.setattr(table_view, "BUCKETS", 1)
    run(scenario)


@pytest.mark.parametrize("server", etcd_cases(in_ci=["etcd37"]))
def test_etcd_rejects_a_table_before_the_node_joins(server: str, library: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with tercet.connect(cluster.endpoints, timeout=TIMEOUT) as db:
            with pytest.raises(tercet.Rejected, match="with etcd, pass a list of keys"):
                async with db.spread("work", Jobs.rows, Tasks().run, "x"):
                    pytest.fail("the body has started")
            assert (await db.status()).header.revision == 1

    with cluster_of(server, tmp_path) as cluster:
        anyio.run(main, backend=library)
