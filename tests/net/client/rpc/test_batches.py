"""Watches and subscriptions deliver from batches, with the same guarantees on every interface."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, make_dataclass
from typing import Any

import anyio
import pytest

import tercet
from tercet.net.client.bridges.item_buffer import ItemBuffer
from tercet.net.client.machines import subscription
from tercet.net.client.rpc.batches import BatchedIterator

from tests.support.plugins.tiers import costly_except

COUNT = 100


@dataclass
class Sold:
    item: int | str


@dataclass
class Closed:
    """An event that the subscribers skip."""


class Shop(tercet.StateMachine):
    @tercet.command
    def sell(self, items: list[int | str]) -> None:
        for item in items:
            self.emit(Sold(item))

    @tercet.command
    def close(self) -> None:
        self.emit(Closed())


#: Each has ``COUNT`` items, which arrive in one response.
ITERATORS: dict[str, Callable[[Any], Any]] = {
    "watch": lambda db: db.watch(prefix="k/", since=1),
    "subscription": lambda db: db.subscribe(Shop, Sold, since=0),
    "named": lambda db: db.subscribe(Shop, Sold, name="reader"),
}
on_bridges = pytest.mark.parametrize("interface", ["asyncio", "blocking"])
everywhere = pytest.mark.parametrize("interface", ["trio", "asyncio", "blocking"])


def index_of(item: Any) -> int:
    return int(item[1].item if isinstance(item, tuple) else item.value)


async def step(items: Any) -> Any:
    return await anext(items) if hasattr(type(items), "__anext__") else next(items)


async def result_of(call: Any) -> Any:
    return await call if isinstance(call, Awaitable) else call


@asynccontextmanager
async def entered(interface: str, scope: Any) -> AsyncIterator[Any]:
    if interface == "blocking":
        with scope as value:
            yield value
    else:
        async with scope as value:
            yield value


def finish(coroutine: Any) -> None:
    """Run a coroutine that only blocks, without an event loop."""
    with pytest.raises(StopIteration):
        coroutine.send(None)


def on_trio(items: Any) -> Any:
    """Return the iterator for which a proxy stands."""
    return items if isinstance(items, BatchedIterator) else items._buffer._source


def run(interface: str, test: Callable[[Any], Awaitable[None]]) -> None:
    """Run ``test`` with an open client of a simulated member that has the items of ``ITERATORS``."""

    async def use_client() -> None:
        connect = tercet.connect_sync if interface == "blocking" else tercet.connect
        async with entered(interface, connect()) as db:
            await test(db)

    def program() -> None:
        (finish if interface == "blocking" else asyncio.run)(use_client())

    async def main(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.txn(then=[tercet.Key(f"k/{index:03}").put(str(index)) for index in range(COUNT)])
            await db.call(Shop.sell, list(range(COUNT)))
        await world.run_clients(use_client if interface == "trio" else program)

    tercet.SimulatedWorld(1, members=1, clients=1, machines=[Shop]).run(main)


@pytest.fixture
def batch_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of items that are ready after each call of an iterator to the Trio thread."""
    sizes: list[int] = []
    fill = ItemBuffer.fill

    async def record(buffer: ItemBuffer) -> None:
        await fill(buffer)
        sizes.append(len(buffer.items))

    monkeypatch.setattr(ItemBuffer, "fill", record)
    return sizes


@on_bridges
@pytest.mark.parametrize("kind", ITERATORS)
def test_response_crosses_threads_once(interface: str, kind: str, batch_sizes: list[int]) -> None:
    async def test(db: Any) -> None:
        async with entered(interface, ITERATORS[kind](db)) as items:
            assert [index_of(await step(items)) for _ in range(COUNT)] == list(range(COUNT))

    run(interface, test)
    assert batch_sizes == [COUNT]


@on_bridges
def test_pages_are_not_read_ahead(interface: str, batch_sizes: list[int]) -> None:
    async def test(db: Any) -> None:
        pages = db.pages(prefix="k/", size=40)
        assert [len(await step(pages)) for _ in range(3)] == [40, 40, 20]

    run(interface, test)
    assert batch_sizes == [1, 1, 1]


@on_bridges
def test_batch_of_a_subscription_is_bounded(
    interface: str, batch_sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(db: Any) -> None:
        sales = db.subscribe(Shop, Sold, since=0)
        for number in range(1, COUNT + 1):
            assert await step(sales) == (number, Sold(number - 1))
            assert sales.position == number

    monkeypatch.setattr(subscription, "BATCH_EVENTS_MAX", 40)
    run(interface, test)
    assert batch_sizes == [40, 40, 20]


@pytest.mark.parametrize("kind", costly_except(ITERATORS, ["watch"]))
def test_cancelled_steps_lose_and_repeat_nothing(kind: str) -> None:
    async def test(db: Any) -> None:
        delivered: list[int] = []
        cancellations = 0
        async with ITERATORS[kind](db) as items:
            while len(delivered) < COUNT:
                task = asyncio.ensure_future(anext(items))
                await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                cancellations += task.cancelled()
                assert kind == "watch" or items.position == len(delivered) + (not task.cancelled())
                delivered.append(index_of(await anext(items) if task.cancelled() else task.result()))
                await asyncio.sleep(len(delivered) % 2)  # every second step then waits for Trio
        assert delivered == list(range(COUNT))
        assert cancellations >= COUNT // 2

    run("asyncio", test)


@pytest.mark.parametrize("kind", ITERATORS)
def test_blocking_step_that_times_out_loses_nothing(kind: str) -> None:
    async def test(db: Any) -> None:
        with ITERATORS[kind](db) as items:
            assert [index_of(items.next(timeout=1)) for _ in range(COUNT)] == list(range(COUNT))
            with pytest.raises(TimeoutError):
                items.next(timeout=0.1)
            db.put("k/last", str(COUNT))
            db.call(Shop.sell, [COUNT], held=tercet.UNFENCED)
            assert index_of(items.next(timeout=1)) == COUNT

    run("blocking", test)


@everywhere
def test_error_follows_the_events_before_it(interface: str) -> None:
    async def test(db: Any) -> None:
        await result_of(db.call(Shop.sell, ["tea", 1]))
        sales = db.subscribe(Shop, make_dataclass("Sold", [("item", int)]), since=0)
        assert [index_of(await step(sales)) for _ in range(COUNT)] == list(range(COUNT))
        for _ in range(2):
            with pytest.raises(tercet.Rejected, match=f"event {COUNT + 1} of shop is not a valid Sold"):
                await step(sales)
            assert sales.position == COUNT

    run(interface, test)


@everywhere
def test_events_of_a_replaced_cluster_are_not_delivered(interface: str) -> None:
    async def test(db: Any) -> None:
        sales = db.subscribe(Shop, Sold, since=0)
        await step(sales)
        subscription = on_trio(sales)
        subscription._client.restores += 1  # as when the client follows a restore
        with pytest.raises(tercet.EventsLost):
            await step(sales)
        assert sales.position == 1

    run(interface, test)


@everywhere
def test_named_subscription_acknowledges_only_delivered_events(interface: str) -> None:
    async def test(db: Any) -> None:
        await result_of(db.call(Shop.close))
        async with entered(interface, ITERATORS["named"](db)) as sales:
            await step(sales)
            await step(sales)
            with pytest.raises(ValueError, match="the last delivered one is 2"):
                await result_of(sales.acknowledge(3))
            await result_of(sales.acknowledge(2))
        assert sales.position == 2
        with pytest.raises(RuntimeError, match="use a named subscription inside"):
            await step(sales)
        async with entered(interface, sales):
            assert await step(sales) == (3, Sold(2))

    run(interface, test)


@everywhere
def test_closed_watch_is_established_again_before_it_continues(interface: str) -> None:
    async def test(db: Any) -> None:
        async with entered(interface, ITERATORS["watch"](db)) as events:
            await step(events)
        stream = on_trio(events)
        call_while_closed = stream._watch._call
        assert index_of(await step(events)) == 1
        assert call_while_closed is None and stream._watch._call is not None
        await result_of(db.put("k/last", str(COUNT)))
        assert [index_of(await step(events)) for _ in range(2, COUNT + 1)] == list(range(2, COUNT + 1))

    run(interface, test)


def test_step_that_outlives_the_block_of_its_watch_leaves_no_stream_behind() -> None:
    async def test(db: Any) -> None:
        async with anyio.create_task_group() as tasks:
            async with db.watch("key") as events:
                tasks.start_soon(step, events)
                await anyio.sleep(1)
            await anyio.sleep(1)
            reopened = events._watch._call
            await db.put("key", "")
        async with events:
            pass
        assert reopened.ended

    run("trio", test)


@on_bridges
@pytest.mark.parametrize("kind", ["watch", "subscription"])
def test_closed_client_delivers_no_received_item(interface: str, kind: str) -> None:
    async def test(_: Any) -> None:
        connect = tercet.connect_sync if interface == "blocking" else tercet.connect
        async with entered(interface, connect()) as db:
            items = ITERATORS[kind](db)
            await step(items)
        with pytest.raises(RuntimeError, match="the client is closed"):
            await step(items)

    run(interface, test)


@everywhere
def test_consumer_that_has_lost_its_turn_gets_no_received_event(interface: str) -> None:
    async def test(db: Any) -> None:
        async with entered(interface, ITERATORS["named"](db)) as sales:
            await step(sales)
            subscription = on_trio(sales)
            with pytest.MonkeyPatch.context() as patch:  # the handle shows a loss before the block ends
                patch.setattr(subscription._held.lease, "has_ended", True)
                with pytest.raises(tercet.LeaseLost):
                    await step(sales)
            assert sales.position == 1

    run(interface, test)
