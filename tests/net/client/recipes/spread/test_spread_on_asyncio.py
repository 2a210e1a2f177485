"""How the tasks of ``Client.spread`` end on asyncio, in virtual time."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock
from weakref import WeakSet

import anyio
import pytest

import tercet
from tercet.net.client.bridges.asyncio_cancellation import IGNORES_ANYIO

from tests.support.net.client.spread import until
from tests.support.net.pairs import diagonal

pytestmark = pytest.mark.costly

TTL = 2
Work = Callable[[], Awaitable[None]]


def run(scenario: Callable[[tercet.Client], Awaitable[None]], has_anyio: bool = True) -> None:
    async def main() -> None:
        IGNORES_ANYIO.set(not has_anyio)
        async with tercet.connect() as db:
            await scenario(db)

    @tercet.simulate(members=1, clients=1, faults="none", seeds=1)
    async def simulated(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(lambda: asyncio.run(main()))

    simulated()


async def directly(work: Work) -> None:
    await work()


async def in_a_group(work: Any) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work())


@pytest.mark.parametrize(
    ("drops_cancellation", "call"),
    diagonal([False, True], [directly, in_a_group], others=pytest.mark.nightly),
)
def test_cleanup_can_outlast_the_ttl(call: Any, drops_cancellation: bool) -> None:
    async def work(db: tercet.Client, held: tercet.LockHandle) -> None:
        if drops_cancellation:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.wait_for(asyncio.sleep(3 * TTL), 60)
            await db.put("checkpoint", "saved", held=held)

    async def scenario(db: tercet.Client) -> None:
        async with db.spread("work", ["a"], lambda key, held: call(partial(work, db, held)), ttl=TTL):
            await asyncio.sleep(1)
            left_at = time.monotonic()
        assert time.monotonic() - left_at < 5 * TTL
        assert await db.get("checkpoint") == "saved"

    run(scenario)


async def sleep_in_a_shield() -> None:
    with anyio.CancelScope(shield=True):
        await asyncio.sleep(1.5 * TTL)
    await asyncio.sleep(60)


async def sleep_in_threads() -> None:
    while True:
        await anyio.to_thread.run_sync(time.sleep, 1.5 * TTL)


async def poll_in_a_thread() -> None:
    def poll() -> None:
        for _ in range(120):
            anyio.from_thread.check_cancelled()
            time.sleep(0.5)

    await anyio.to_thread.run_sync(poll)


async def sleep_in_an_anyio_group(body: Work) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(sleep_in_threads)
        await body()
    await asyncio.sleep(60)


def test_cleanup_can_wait_and_write_after_a_cancellation_in_a_shield() -> None:
    works: dict[str, Work] = {
        "shield": sleep_in_a_shield,
        "threads": sleep_in_threads,
        "polling thread": poll_in_a_thread,
        "shielded child": partial(sleep_in_an_anyio_group, anyio.sleep_forever),
        "shielded parent": partial(sleep_in_an_anyio_group, sleep_in_a_shield),
    }

    async def task(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
        try:
            await works[key]()
        finally:
            await asyncio.sleep(TTL)
            await db.put(f"saved/{key}", str(time.monotonic()), held=held)

    async def scenario(db: tercet.Client) -> None:
        async with db.spread("work", works, task, db, ttl=TTL):
            await asyncio.sleep(1)
            left_at = time.monotonic()
        saved = await db.range(prefix="saved/")
        delays = {row.key.removeprefix("saved/"): float(row.value) - left_at for row in saved}
        assert delays.keys() == works.keys()
        assert delays.pop("polling thread") < 1.5 * TTL
        assert all(1.5 * TTL < delay < 3 * TTL for delay in delays.values()), delays

    run(scenario)


@pytest.mark.parametrize("work", [partial(asyncio.sleep, 60), sleep_in_a_shield], ids=["sleep", "shield"])
def test_loss_during_a_cleanup_interrupts_it(work: Work) -> None:
    async def task(db: tercet.Client, key: str, held: tercet.LockHandle) -> None:
        try:
            await work()
        finally:
            await db._rpc.lease_revoke(held.lease.id)
            await asyncio.sleep(60)

    async def scenario(db: tercet.Client) -> None:
        async with db.spread("work", ["a"], task, db, ttl=30):
            await asyncio.sleep(1)
            left_at = time.monotonic()
        assert time.monotonic() - left_at < 3 * TTL

    run(scenario)


async def with_a_timeout(work: Work) -> None:
    await asyncio.wait_for(work(), 60)


async def in_a_shield(work: Work) -> None:
    with anyio.CancelScope(shield=True):
        await with_a_timeout(work)


@pytest.mark.parametrize("has_anyio", [False, True])
@pytest.mark.parametrize("is_cleanup", [False, True])
def test_task_of_a_lost_lease_sends_only_shielded_calls(is_cleanup: bool, has_anyio: bool) -> None:
    async def scenario(db: tercet.Client) -> None:
        async def task(call: Any, ended: asyncio.Event, key: str, held: tercet.LockHandle) -> None:
            if ended.is_set():
                return
            try:
                with suppress(asyncio.CancelledError):
                    await db._rpc.lease_revoke(held.lease.id)
                    if is_cleanup:
                        await asyncio.sleep(60)
                time.sleep(TTL)  # noqa: ASYNC251 - the loss is known before the loop can deliver it
                asyncio.get_running_loop().call_soon(let_trio_run, 3)
                await call(partial(db.put, call.__name__, "stale", held=tercet.UNFENCED))
            finally:
                ended.set()

        def let_trio_run(iterations: int) -> None:
            time.sleep(0.01)
            if iterations:
                asyncio.get_running_loop().call_soon(let_trio_run, iterations - 1)

        sent = []
        shielded = [in_a_shield] if has_anyio else []
        for call in [directly, with_a_timeout, in_a_group, *shielded]:
            ended = asyncio.Event()
            async with db.spread("work", ["a"], task, call, ended, ttl=TTL):
                await ended.wait()
                await asyncio.sleep(0.5)
            if await db.get(call.__name__):
                sent.append(call)
        assert sent == shielded

    run(scenario, has_anyio)


@pytest.mark.parametrize("has_anyio", [False, True])
def test_tasks_of_a_lost_lease_share_their_scans(has_anyio: bool) -> None:
    keys = list(map(str, range(60)))

    async def scenario(db: tercet.Client) -> None:
        leases: list[int] = []
        ended: list[str] = []

        async def work(key: str, held: tercet.LockHandle) -> None:
            leases.append(held.lease.id)
            try:
                await asyncio.sleep(600)
            finally:
                if held.lease.id == leases[0]:
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(600)
                    ended.append(key)

        async with db.spread("work", keys, lambda key, held: in_a_group(partial(work, key, held))):
            await until(lambda: len(leases) == len(keys))
            with mock.patch.object(asyncio, "all_tasks", wraps=asyncio.all_tasks) as scans:
                await db._rpc.lease_revoke(leases[0])
                await until(lambda: len(ended) == len(keys), 3)
        assert 0 < scans.call_count <= len(keys) / 4

    run(scenario, has_anyio)


def test_thread_of_anyio_ends_before_its_successor_starts() -> None:
    async def scenario(db: tercet.Client) -> None:
        steps: dict[str, list[str]] = {"a": [], "b": []}

        def upload(node: str, key: str, held: tercet.LockHandle) -> None:
            steps[key].append(f"{node} starts")
            while not held.lost:
                time.sleep(4 * TTL)
            steps[key].append(f"{node} ends")

        async with db.spread("work", steps, anyio.to_thread.run_sync, upload, "x", ttl=TTL):
            await until(lambda: all(steps.values()))
            async with db.spread("work", steps, anyio.to_thread.run_sync, upload, "y", ttl=TTL):
                await asyncio.sleep(6 * TTL)
                assert sorted(steps.values()) == [["x starts"], ["x starts", "x ends", "y starts"]]

    run(scenario)


def test_task_that_awaits_a_cancelled_future_fails_unlike_one_that_is_cancelled() -> None:
    async def scenario(cancel_task: bool, db: tercet.Client) -> None:
        async def task(key: str, held: tercet.LockHandle) -> None:
            future: asyncio.Future[None] = asyncio.Future()
            target: Any = asyncio.current_task() if cancel_task else future
            target.cancel()
            await future

        async with db.spread("work", ["a"], task):
            await asyncio.sleep(1)

    run(partial(scenario, True))
    with pytest.raises(Exception, match="but was not cancelled"):
        run(partial(scenario, False))


def test_variables_of_a_cancelled_task_are_freed_without_the_garbage_collector() -> None:
    events = WeakSet[asyncio.Event]()

    async def work(key: str, held: tercet.LockHandle) -> None:
        events.add(event := asyncio.Event())
        await event.wait()

    async def scenario(db: tercet.Client) -> None:
        gc.disable()
        try:
            async with db.spread("work", ["a"], work):
                await asyncio.sleep(1)
                assert events
            assert not events
        finally:
            gc.enable()

    run(scenario)
