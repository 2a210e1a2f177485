"""A node of the service that embeds a member. Its first argument is ``trio`` or ``asyncio``."""

from __future__ import annotations

import os
import sys
from contextlib import AsyncExitStack

import anyio

import tercet

from .loads import ITEMS, JOB_SLOTS, MODELS, PAGE_ROWS, Item, Model, Service
from tests.tools.bench.nodes import embed_member, serve_calls


class Shop(tercet.StateMachine):
    items: tercet.Table[int, Item]
    models: tercet.Table[int, Model]
    saved: tercet.Table[int, Model]
    counts: tercet.Table[int, int]
    jobs: tercet.JobTable[int, int]

    @tercet.command
    def fill(self) -> None:
        self.items.update(enumerate(ITEMS))
        self.models.update(enumerate(MODELS))

    @tercet.query
    def item(self, number: int) -> Item:
        return self.items[number]

    @tercet.query
    def item_page(self, first: int) -> list[Item]:
        return list(self.items.values(start=first, stop=first + PAGE_ROWS))

    @tercet.query
    def model_page(self, first: int) -> list[Model]:
        return list(self.models.values(start=first, stop=first + PAGE_ROWS))

    @tercet.command
    def add(self, key: int) -> int:
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]

    @tercet.command
    def save(self, model: Model) -> Model:
        model.stock = self.saved.get(model.number, model).stock + 1
        self.saved[model.number] = model
        return model

    @tercet.command
    def submit(self, jobs: list[int]) -> None:
        for number in jobs:
            self.jobs.add(number, number)

    @tercet.query
    def has_jobs(self) -> bool:
        return bool(self.jobs)


class _TercetService(Service):
    def __init__(self, db: tercet.Client, blocks: AsyncExitStack) -> None:
        super().__init__()
        self._db = db
        self._blocks = blocks

    async def is_leader(self) -> bool:
        await self.has_jobs()  # waits for the first election
        status = await self._db.status()
        return status.leader == status.header.member_id

    async def prepare(self) -> None:
        await self._db.call(Shop.fill)
        await self._blocks.enter_async_context(self._db.work(Shop.jobs, self._task, slots=JOB_SLOTS, ttl=30))

    async def _task(self, key: int, number: int, held: tercet.Attempt) -> None:
        self.on_job(number)

    async def pids(self) -> list[int]:
        return [os.getpid()]

    async def item(self, number: int) -> Item:
        return await self._db.call(Shop.item, number)

    async def item_page(self, first: int) -> list[Item]:
        return await self._db.call(Shop.item_page, first)

    async def model_page(self, first: int) -> list[Model]:
        return await self._db.call(Shop.model_page, first)

    async def add(self, key: int) -> int:
        return await self._db.call(Shop.add, key)

    async def save(self, model: Model) -> Model:
        return await self._db.call(Shop.save, model)

    async def submit(self, jobs: list[int]) -> None:
        await self._db.call(Shop.submit, jobs)

    async def has_jobs(self) -> bool:
        return await self._db.call(Shop.has_jobs)


async def _serve() -> None:
    async with embed_member(Shop, sys.argv[2:]) as db, AsyncExitStack() as blocks:
        await serve_calls(_TercetService(db, blocks))


if __name__ == "__main__":
    anyio.run(_serve, backend=sys.argv[1])
