"""A connected client exports the metrics of its tasks."""

from __future__ import annotations

import logging

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

import tercet

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.jobs import Queue, wait_for_counts
from tests.support.net.statemachine.operations import options


@pytest.fixture(autouse=True)
def silence_tasks(caplog: pytest.LogCaptureFixture) -> None:
    for logger in ("tercet.work", "tercet.spread"):
        caplog.set_level(logging.CRITICAL, logger)  # a log record would read the real time


async def scrape(db: tercet.Client, block: str) -> dict[str, float]:
    """Return the values by name and reason. All must belong to this process and to ``block``."""
    values = {}
    for family in text_string_to_metric_families(await db.metrics()):
        for sample in family.samples:
            assert family.type == ("counter" if sample.name.endswith("_total") else "gauge")
            assert (sample.labels["process"], sample.labels["block"]) == ("app", block)
            values[f"{sample.name} {sample.labels.get('reason', '')}".strip()] = sample.value
    return values


def test_spread_is_exported_only_by_its_own_client_and_blocks_of_one_name_add_up() -> None:
    async def task(key: str, held: tercet.LockHandle) -> None:
        await trio.sleep_forever()

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db, env.connect() as other:
            async with db.spread("feeds", ["a"], task, node="x"), db.spread("feeds", ["b"], task, node="y"):
                await trio.sleep(3)
                assert (await scrape(db, "feeds"))["tercet_spread_tasks"] == 2
            assert await scrape(db, "feeds") == {
                "tercet_spread_tasks": 0,
                "tercet_spread_task_starts_total": 2,
                "tercet_spread_task_ends_total failed": 0,
                "tercet_spread_task_ends_total left": 2,
            }
            assert await other.metrics() == ""

    with_cluster(main)


def test_worker_exports_zeros_and_then_each_ending_without_a_cluster() -> None:
    async def task(key: int, value: str, held: tercet.Attempt) -> None:
        if value == "endless":
            await trio.sleep_forever()
        if held.attempt == 1:
            raise ConnectionError

    async def main(env: ClusterEnv) -> None:
        async with env.connect() as db:
            async with db.work(Queue.jobs, task, slots=2):
                assert await scrape(db, "queue.jobs") == {
                    "tercet_work_tasks": 0,
                    "tercet_work_task_starts_total": 0,
                    "tercet_work_task_ends_total failed": 0,
                }
                await db.call(Queue.add, [1])
                await wait_for_counts(db, jobs=0)
                await db.call(Queue.add, [2], "endless")
                await trio.sleep(1)
                assert (await scrape(db, "queue.jobs"))["tercet_work_tasks"] == 1
            env.sim.pause("n1")
            assert await scrape(db, "queue.jobs") == {
                "tercet_work_tasks": 0,
                "tercet_work_task_starts_total": 3,
                "tercet_work_task_ends_total failed": 1,
                "tercet_work_task_ends_total returned": 1,
                "tercet_work_task_ends_total cancelled": 1,
            }
            env.sim.resume("n1")

    with_cluster(main, options=options(Queue))
