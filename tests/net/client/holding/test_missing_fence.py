"""Inside a block, a write without ``held`` raises ``TypeError``: on Trio, asyncio and the blocking client."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet import UNFENCED
from tercet.net.client.holding.fencing import Block, require_fence

Scenario = Callable[[tercet.Client], Awaitable[None]]


@dataclass
class Mailed:
    pass


class Pages(tercet.StateMachine):
    pending: tercet.JobTable[int, str]
    mails: int = 0
    events = (Mailed,)

    @tercet.command
    def submit(self) -> None:
        self.pending.add(1, "text")

    @tercet.command
    def finish(self) -> None:
        del self.pending[1]

    @tercet.command
    def mail(self) -> None:
        self.mails += 1
        self.emit(Mailed())

    @tercet.query
    def count(self) -> int:
        return self.mails


#: By the words that the message has for it, how to enter a block. The queue "b" must have an item.
SCOPES: dict[str, Callable[[Any], Any]] = {
    "lock 'b'": lambda db: db.lock("b"),
    "semaphore 'b'": lambda db: db.semaphore("b", 2),
    "election 'b'": lambda db: db.election("b").campaign("me"),
    "queue 'b'": lambda db: db.queue("b").take(),
}
on_both_loops = pytest.mark.parametrize("library", ["trio", "asyncio"])


def run_program(program: Callable[[], object]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(program)

    tercet.SimulatedWorld(1, members=1, clients=1, machines=[Pages]).run(test)


def run(library: str, scenario: Scenario) -> None:
    async def main() -> None:
        async with tercet.connect() as db:
            await scenario(db)

    run_program(main if library == "trio" else lambda: asyncio.run(main()))


def run_blocking(scenario: Callable[[tercet.SyncClient], None]) -> None:
    def main() -> None:
        with tercet.connect_sync() as db:
            scenario(db)

    run_program(main)


def missing_held(block: str = "") -> Any:
    return pytest.raises(TypeError, match=rf"has no `held`.*{block}.*held=held.*held=tercet\.UNFENCED")


def writes_of(db: Any) -> list[Callable[..., Any]]:
    """Return each kind of write, for a client of any kind."""

    def change(txn: Any) -> None:
        txn.put("key", "value")

    async def change_async(txn: Any) -> None:
        change(txn)

    return [
        partial(db.put, "key", "value"),
        partial(db.put, "key", "value", ttl=60),
        partial(db.delete, "key"),
        partial(db.txn, then=[tercet.Key("key").put("value")]),
        partial(db.txn, when=[tercet.Key("absent").exists], otherwise=[tercet.Key("key").delete()]),
        partial(db.transaction, change if isinstance(db, tercet.SyncClient) else change_async),
        partial(db.queue("other").put, "item"),
        partial(db.call, Pages.mail),
    ]


async def check_writes(db: tercet.Client, block: str, *fences: object) -> None:
    """Check that each write is rejected without ``held``, and applied with each of ``fences``."""
    for write in writes_of(db):
        revision = (await db.range("key")).revision
        mails = await db.call(Pages.count)
        for omission in (write, partial(write, held=None)):
            with missing_held(block):
                await omission()
        assert (await db.range("key")).revision == revision
        assert await db.call(Pages.count) == mails
        for fence in fences:
            await write(held=fence)
    assert await db.call(Pages.count) == mails + len(fences)


@on_both_loops
def test_each_write_in_each_scope_needs_a_handle_or_unfenced(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        for block, enter in SCOPES.items():
            await db.queue("b").put("item")
            async with enter(db) as held:
                await check_writes(db, block, held, UNFENCED)

    run(library, scenario)


def test_each_blocking_write_in_each_scope_needs_a_handle_or_unfenced() -> None:
    def scenario(db: tercet.SyncClient) -> None:
        for block, enter in SCOPES.items():
            db.queue("b").put("item")
            with enter(db) as held:
                for write in writes_of(db):
                    revision = db.range("key").revision
                    with missing_held(block):
                        write()
                    assert db.range("key").revision == revision
                    write(held=held)
                    write(held=UNFENCED)
        assert db.call(Pages.count) == 2 * len(SCOPES)

    run_blocking(scenario)


@on_both_loops
def test_task_of_spread_is_a_block_but_the_body_is_none(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async def task(key: str, held: tercet.LockHandle) -> None:
            await check_writes(db, "spread 'feeds'", held, UNFENCED)
            checked.set()
            await anyio.Event().wait()

        checked = anyio.Event()
        async with db.spread("feeds", ["news"], task):
            await checked.wait()
            await db.put("body", "")

    run(library, scenario)


@on_both_loops
def test_task_of_a_job_needs_unfenced_for_what_its_handle_cannot_protect(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async def task(key: int, value: str, held: tercet.Attempt) -> None:
            await check_writes(db, r"pages\.pending", UNFENCED)
            with pytest.raises(TypeError, match=r"no keys.*held=tercet\.UNFENCED"):
                await db.put("key", "value", held=held)
            with pytest.raises(TypeError, match=r"not of other.*held=tercet\.UNFENCED"):
                await db.call("other.change", held=held)
            await db.call(Pages.finish, held=held)
            with missing_held():
                await db.call(Pages.mail)
            with pytest.raises(tercet.Conflict):
                await db.call(Pages.mail, held=held)
            await db.call(Pages.mail, held=UNFENCED)
            checked.set()

        checked = anyio.Event()
        async with db.work(Pages.pending, task, slots=1):
            await db.call(Pages.submit)  # the body is no block
            await checked.wait()
            assert await db.call(Pages.count) == 2

    run(library, scenario)


@on_both_loops
def test_reads_and_calls_by_name_need_no_fence(library: str) -> None:
    async def read(txn: tercet.Transaction) -> str | None:
        return await txn.get("key")

    async def scenario(db: tercet.Client) -> None:
        async with db.lock("b"):
            assert await db.transaction(read) is None
            assert await db.txn(when=[tercet.Key("key").missing], then=[tercet.Key("key").get()])
            await db.call("pages.mail")
            await db.call("pages.mail", held=UNFENCED)
            assert await db.call(Pages.count) == await db.call(Pages.count, held=UNFENCED) == 2

    run(library, scenario)


@on_both_loops
def test_any_handle_satisfies_nested_blocks_and_none_is_added(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async with db.lock("outer") as outer:
            with pytest.raises(tercet.LeaseLost):
                async with db.lock("inner") as inner:
                    with missing_held("lock 'inner'"):
                        await db.put("key", "")
                    with anyio.CancelScope(shield=True):
                        await db.delete(inner.key, held=inner)
                        await db.put("outer", "applied", held=outer)
                        await db.put("unfenced", "applied", held=UNFENCED)
            assert await db.get("outer") == await db.get("unfenced") == "applied"
            with missing_held("lock 'outer'"):
                await db.put("key", "")

    run(library, scenario)


@on_both_loops
def test_check_covers_child_tasks_threads_and_other_clients(library: str) -> None:
    async def write() -> None:
        async with tercet.connect() as other:
            with missing_held():
                await other.put("key", "")
        async with tercet.member("solo") as other_cluster:
            with missing_held():
                await other_cluster.put("key", "")

    def write_blocking() -> None:
        with tercet.connect_sync() as other, missing_held():
            other.put("key", "")

    async def scenario(db: tercet.Client) -> None:
        async with db.lock("b"), anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            to_thread: Any = trio.to_thread if library == "trio" else anyio.to_thread
            await to_thread.run_sync(write_blocking)
            if library == "asyncio":
                await asyncio.to_thread(write_blocking)

    run(library, scenario)


def check_other_clients_accept(held: tercet.LockHandle) -> None:
    """In a thread of the block: make each write through a new client of each kind."""

    async def write_async() -> None:
        async with tercet.connect() as other:
            for write in writes_of(other):
                await write(held=held)

    trio.run(write_async)
    asyncio.run(write_async())
    with tercet.connect_sync() as other:
        for write in writes_of(other):
            write(held=held)


@pytest.mark.parametrize("block", SCOPES)
def test_handle_of_asyncio_fences_the_writes_of_other_clients(block: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        await db.queue("b").put("item")
        async with SCOPES[block](db) as held:
            await asyncio.to_thread(check_other_clients_accept, held)
        assert await db.call(Pages.count) == 3

    run("asyncio", scenario)


@pytest.mark.parametrize("block", SCOPES)
def test_blocking_handle_fences_the_writes_of_other_clients(block: str) -> None:
    def scenario(db: tercet.SyncClient) -> None:
        db.queue("b").put("item")
        with SCOPES[block](db) as held:
            check_other_clients_accept(held)
        assert db.call(Pages.count) == 3
        with tercet.connect_sync() as other, pytest.raises(tercet.Conflict):
            other.put("key", "late", held=held)

    run_blocking(scenario)


def test_held_of_another_type_is_rejected_with_both_remedies() -> None:
    async def scenario(db: tercet.Client) -> None:
        async with db.lock("b") as held:
            revision = (await db.range("key")).revision
            for write in writes_of(db):
                for mistake in (False, "UNFENCED", held.revision, held.lease):
                    with pytest.raises(TypeError, match=r"held must be the handle.*tercet\.UNFENCED"):
                        await write(held=mistake)
            assert (await db.range("key")).revision == revision

    run("trio", scenario)


@on_both_loops
def test_check_covers_a_shielded_cleanup_after_a_loss(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        with suppress(tercet.LeaseLost):
            async with db.lock("b") as held:
                try:
                    await db.delete(held.key, held=held)
                    await anyio.Event().wait()
                finally:
                    with anyio.CancelScope(shield=True):
                        await anyio.sleep(3)  # on asyncio, the bridge releases the lock meanwhile
                        with missing_held():
                            await db.put("key", "stale")
        await db.put("key", "after the block")

    run(library, scenario)


def test_check_covers_a_blocking_body_after_a_loss() -> None:
    def scenario(db: tercet.SyncClient) -> None:
        with tercet.connect_sync() as other, pytest.raises(tercet.LeaseLost), db.lock("b") as held:
            other.delete(held.key, held=UNFENCED)
            time.sleep(3)
            with missing_held():
                other.put("key", "stale")  # a call of ``db`` would raise ``LeaseLost``
        db.put("key", "after the block")

    run_blocking(scenario)


@on_both_loops
def test_check_ends_with_the_block_in_a_task_that_has_inherited_it(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async def flush() -> None:
            with missing_held():
                await db.put("key", "during")
            has_tried.set()
            await has_left.wait()
            await db.put("key", "after")

        has_tried = anyio.Event()
        has_left = anyio.Event()
        async with anyio.create_task_group() as shared:
            async with db.lock("b"):
                shared.start_soon(flush)
                await has_tried.wait()
            has_left.set()
        assert await db.get("key") == "after"

    run(library, scenario)


def test_block_does_not_reach_an_earlier_task_or_an_executor() -> None:
    def write_blocking() -> None:
        with tercet.connect_sync() as other:
            other.put("executor", "")

    async def scenario(db: tercet.Client) -> None:
        async def write() -> None:
            await has_entered.wait()
            await db.put("earlier", "")

        has_entered = asyncio.Event()
        await asyncio.get_running_loop().run_in_executor(None, int)  # a new thread may inherit the context
        earlier = asyncio.create_task(write())
        async with db.lock("b"):
            has_entered.set()
            await earlier
            await asyncio.get_running_loop().run_in_executor(None, write_blocking)

    run("asyncio", scenario)


def test_simulated_host_begins_outside_all_blocks() -> None:
    async def write() -> None:
        async with tercet.connect() as db:
            await db.put("key", "value")

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db, db.lock("b"):
            await world.run_clients(write)
            assert await db.get("key") == "value"

    tercet.SimulatedWorld(1, members=1, clients=1).run(test)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_process_begins_outside_all_blocks() -> None:
    with Block("a block"):
        child = os.fork()
        if child == 0:
            status = 1
            try:
                require_fence(None, "put")
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        with missing_held():
            require_fence(None, "put")


@on_both_loops
def test_scopes_without_a_handle_are_no_blocks(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async with (
            db.subscribe(Pages, Mailed, name="reader"),
            db.lease(),
            db.barrier("barrier", 1),
            db.registry("web").register("me"),
        ):
            await db.put("key", "value")

    run(library, scenario)


@on_both_loops
def test_recipes_make_their_own_writes_inside_a_block(library: str) -> None:
    async def scenario(db: tercet.Client) -> None:
        async def render(key: int, value: str, held: tercet.Attempt) -> None:
            has_rendered.set()

        async def poll(key: str, held: tercet.LockHandle) -> None:
            has_polled.set()
            await anyio.Event().wait()

        has_rendered = anyio.Event()
        has_polled = anyio.Event()
        async with db.election("outer").campaign("me") as leader:
            await leader.proclaim("busy")
            await db.call(Pages.mail, held=leader)
            async with db.subscribe(Pages, Mailed, name="reader") as events:
                number, _ = await anext(events)
                await events.acknowledge(number)

            await db.queue("b").put("item", held=leader)
            for enter in SCOPES.values():
                async with enter(db):
                    pass
            assert await db.queue("b").size() == 0
            async with db.lock("b", wait=0), db.barrier("barrier", 1), db.registry("web").register("me"):
                pass

            await db.call(Pages.submit, held=leader)
            async with db.work(Pages.pending, render, slots=1, grace=5), db.spread("feeds", ["news"], poll):
                await has_rendered.wait()
                await has_polled.wait()
            await db.call(Pages.submit, held=leader)  # it would fail if the worker had not reported the job

    run(library, scenario)
