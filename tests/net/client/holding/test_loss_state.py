"""``held.lost``, ``held.check()`` and the cancellation of the body agree, in every client and thread."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet.net.client.rpc.lease import LeaseCalls
from tercet.sim.world.host import CURRENT_PROCESS

from tests.support.net.pairs import diagonal
from tests.support.plugins.tiers import nightly_except

#: Seconds; long, so that no expiry explains the loss of a key.
TTL = 60
RECIPES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda db: db.lock("x", ttl=TTL),
    "semaphore": lambda db: db.semaphore("x", 2, ttl=TTL),
    "election": lambda db: db.election("x").campaign("me", ttl=TTL),
    "job": lambda db: db.queue("x").take(ttl=TTL),
}


def run(program: Callable[[], object]) -> None:
    """Run ``program`` on a host, and check that it has not written the key "stale"."""

    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            await db.queue("x").put("job")
            await world.run_clients(program)
            await trio.sleep(1)
            assert await db.get("stale") is None

    tercet.SimulatedWorld(1, members=1, clients=1).run(test)


def evict_and_notice(held: tercet.LockHandle) -> None:
    assert not held.lost
    with tercet.connect_sync() as operator:
        operator.delete(held.key, held=tercet.UNFENCED)
    time.sleep(0.5)
    assert (held.lost, held.lease.lost) == (True, True)
    with pytest.raises(tercet.LeaseLost):
        held.check()


@pytest.mark.parametrize(
    ("client", "recipe"), diagonal(["trio", "asyncio", "sync"], RECIPES, others=pytest.mark.nightly)
)
def test_thread_notices_a_deleted_key(recipe: str, client: str) -> None:
    async def hold() -> None:
        to_thread: Any = trio.to_thread if client == "trio" else anyio.to_thread
        async with tercet.connect() as db:
            with pytest.raises(tercet.LeaseLost, match="was deleted"):
                async with RECIPES[recipe](db) as held:
                    await to_thread.run_sync(evict_and_notice, held)
                    await db.put("stale", "", held=tercet.UNFENCED)

    def hold_on_asyncio() -> None:
        asyncio.run(hold())

    def hold_blocking() -> None:
        with tercet.connect_sync() as db, pytest.raises(tercet.LeaseLost), RECIPES[recipe](db) as held:
            evict_and_notice(held)
            db.put("stale", "", held=tercet.UNFENCED)

    programs: dict[str, Any] = {"trio": hold, "asyncio": hold_on_asyncio, "sync": hold_blocking}
    run(programs[client])


@pytest.mark.parametrize("client", ["asyncio", "sync"])
def test_bridge_sends_nothing_between_a_loss_and_its_cancellation(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def expire_unnoticed(held: tercet.Lease) -> None:
        monkeypatch.setattr(held._alive, "alive_until", 0.0)
        assert held.lost

    async def hold() -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=5) as held:
                    await asyncio.sleep(0.1)
                    expire_unnoticed(held)
                    await db.put("stale", "")

    def hold_blocking() -> None:
        with tercet.connect_sync() as db, pytest.raises(tercet.LeaseLost), db.lease(ttl=5) as held:
            time.sleep(0.1)
            expire_unnoticed(held)
            db.put("stale", "")

    run(hold_blocking if client == "sync" else lambda: asyncio.run(hold()))


def test_cleanup_after_an_outer_cancellation_notices_a_deleted_key() -> None:
    async def hold() -> None:
        async with tercet.connect() as db:
            with trio.CancelScope() as outer, suppress(tercet.LeaseLost):
                async with db.lock("x", ttl=TTL) as held:
                    outer.cancel()
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(evict_and_notice, held)

    run(hold)


@pytest.mark.costly
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("recipe", nightly_except([*RECIPES, "lease"], ["lock"]))
def test_thread_keeps_its_lease_after_an_outer_cancellation(recipe: str, backend: str) -> None:
    enter = RECIPES.get(recipe, lambda db: db.lease(ttl=TTL))
    observed_losses = []

    def work(held: tercet.LockHandle) -> None:
        time.sleep(TTL + 5)
        observed_losses.append(held.lost)

    async def hold() -> None:
        with anyio.move_on_after(1) as timeout:
            async with tercet.connect() as db, enter(db) as held:
                await anyio.to_thread.run_sync(work, held)
                await anyio.sleep_forever()
        assert timeout.cancelled_caught

    run(hold if backend == "trio" else lambda: asyncio.run(hold()))
    assert observed_losses == [False]


async def block_until_lost(db: tercet.Client, held: tercet.LockHandle | tercet.Lease) -> None:
    try:
        CURRENT_PROCESS.get().host.stall(5_000_000_000)  # no task of the client can notice the expiry
        held.check()
    finally:
        await db.put("stale", "", held=tercet.UNFENCED)


@pytest.mark.parametrize("kind", ["lease", "lock"])
def test_body_is_cancelled_once_it_has_seen_an_expiry(kind: str) -> None:
    async def hold() -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=5) if kind == "lease" else db.lock("x", ttl=5) as held:
                    await block_until_lost(db, held)
            await trio.sleep(1)

    run(hold)


def test_spread_task_is_cancelled_once_it_has_seen_an_expiry() -> None:
    async def hold() -> None:
        async with tercet.connect() as db, db.spread("x", ["a"], lambda _, held: block_until_lost(db, held)):
            await trio.sleep(7)

    run(hold)


def test_late_renewal_does_not_undo_an_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    renew = LeaseCalls.lease_keep_alive_once

    async def renew_and_pause(*arguments: Any, **options: Any) -> int:
        ttl = await renew(*arguments, **options)
        monkeypatch.setattr(LeaseCalls, "lease_keep_alive_once", renew)
        CURRENT_PROCESS.get().host.stall(3_500_000_000)  # beyond the old deadline, but not the new one
        return ttl

    async def hold() -> None:
        async with tercet.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=5):
                    await trio.sleep(10)

    monkeypatch.setattr(LeaseCalls, "lease_keep_alive_once", renew_and_pause)
    run(hold)
