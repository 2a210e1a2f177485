"""The node of the service that uses asyncpg and PgQueuer. Its argument is the server's port."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import astuple
from typing import Final

import asyncpg
import pgqueuer

from .loads import ITEMS, JOB_SLOTS, PAGE_ROWS, Item, Model, Service
from tests.tools.bench.nodes import serve_calls

_CONNECTIONS: Final = 16
_JOBS_PER_FETCH: Final = 100
_SCHEMA: Final = """
    CREATE TABLE items (number int PRIMARY KEY, name text, price float8, tags text[], stock int);
    CREATE TABLE saved (LIKE items INCLUDING ALL);
    CREATE TABLE counts (key int PRIMARY KEY, count int);
"""
_PAGE: Final = f"SELECT * FROM items WHERE number >= $1 AND number < $1 + {PAGE_ROWS} ORDER BY number"
_ADD: Final = """
    INSERT INTO counts VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET count = counts.count + 1 RETURNING count
"""
_SAVE: Final = """
    INSERT INTO saved VALUES ($1, $2, $3, $4, 1)
    ON CONFLICT (number) DO UPDATE SET name = $2, price = $3, tags = $4, stock = saved.stock + 1 RETURNING *
"""


class _PostgreSQLService(Service):
    def __init__(self, pool: asyncpg.Pool, tasks: asyncio.TaskGroup) -> None:
        super().__init__()
        self._pool = pool
        self._tasks = tasks
        self._queue = pgqueuer.Queries(pgqueuer.AsyncpgPoolDriver(pool))

    async def prepare(self) -> None:
        await self._pool.execute(_SCHEMA)
        await self._pool.copy_records_to_table("items", records=map(astuple, ITEMS))
        await self._pool.execute("ANALYZE items")
        await self._queue.install()
        # With a connection of its own, the worker does not wait for the pool behind the callers.
        worker = pgqueuer.QueueManager(pgqueuer.Queries(pgqueuer.AsyncpgDriver(await self._pool.acquire())))
        worker.entrypoint("job")(self._task)
        self._tasks.create_task(worker.run(batch_size=_JOBS_PER_FETCH, max_concurrent_tasks=JOB_SLOTS))

    async def _task(self, job: pgqueuer.Job) -> None:
        self.on_job(int(job.payload))

    async def pids(self) -> list[int]:
        processes = await self._pool.fetch("SELECT pid FROM pg_stat_activity")  # includes background ones
        return [os.getpid(), *(process["pid"] for process in processes)]

    async def item(self, number: int) -> Item:
        return Item(*await self._pool.fetchrow("SELECT * FROM items WHERE number = $1", number))

    async def item_page(self, first: int) -> list[Item]:
        return [Item(*row) for row in await self._pool.fetch(_PAGE, first)]

    async def model_page(self, first: int) -> list[Model]:
        return [Model(**row) for row in await self._pool.fetch(_PAGE, first)]

    async def add(self, key: int) -> int:
        return int(await self._pool.fetchval(_ADD, key))

    async def save(self, model: Model) -> Model:
        return Model(**await self._pool.fetchrow(_SAVE, model.number, model.name, model.price, model.tags))

    async def submit(self, jobs: list[int]) -> None:
        payloads = [str(number).encode() for number in jobs]
        await self._queue.enqueue(["job"] * len(jobs), payloads, priority=[0] * len(jobs))

    async def has_jobs(self) -> bool:
        return bool(await self._pool.fetchval("SELECT EXISTS (SELECT FROM pgqueuer)"))


async def _keep_session(connection: asyncpg.Connection) -> None:
    """Replace the pool's reset of a released connection, which would add a round trip to each call."""


async def _serve() -> None:
    url = f"postgresql://postgres@127.0.0.1:{sys.argv[1]}"
    pool = await asyncpg.create_pool(url, min_size=_CONNECTIONS, max_size=_CONNECTIONS, reset=_keep_session)
    async with asyncio.TaskGroup() as tasks:
        await serve_calls(_PostgreSQLService(pool, tasks))


if __name__ == "__main__":
    asyncio.run(_serve())
