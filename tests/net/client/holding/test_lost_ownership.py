"""Scopes whose key or lease is taken away: the body is cancelled, and the scope raises ``LeaseLost``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest
import trio

import tercet
from tercet.net.client.holding import ownership
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.watch import Watch

from tests.support.net.client.world import ClusterEnv, with_cluster

#: Seconds; long, so that no expiry explains what a test observes.
TTL = 60

Scope = Callable[[tercet.Client], AbstractAsyncContextManager[object]]
Eviction = Callable[[RpcClient, tercet.KeyValue[bytes]], Awaitable[object]]


@asynccontextmanager
async def take_job(db: tercet.Client) -> AsyncIterator[None]:
    await db.queue("x").put("job")
    async with db.queue("x").take(ttl=TTL):
        yield


@asynccontextmanager
async def lease_with_key(db: tercet.Client) -> AsyncIterator[None]:
    async with db.lease(TTL) as lease:
        await db.put("x/key", "", lease=lease)
        yield


RECIPES: dict[str, Scope] = {
    "lock": lambda db: db.lock("x", ttl=TTL),
    "semaphore": lambda db: db.semaphore("x", 2, ttl=TTL),
    "election": lambda db: db.election("x").campaign("me", ttl=TTL),
    "barrier": lambda db: db.barrier("x", 1, ttl=TTL),
    "job": take_job,
}
SCOPES: dict[str, Scope] = {**RECIPES, "lease": lease_with_key}
EVICTIONS: dict[str, Eviction] = {
    "delete": lambda client, row: client.delete(row.key),
    "revoke": lambda client, row: client.lease_revoke(row.lease),
    "detach": lambda client, row: client.put(row.key, b"no lease"),
}


async def evict(db: tercet.Client, eviction: str) -> None:
    """Act as an operator on the newest key below ``x/`` that has a lease."""
    leased = [row for row in await db.range(prefix=b"x/") if row.lease]
    await EVICTIONS[eviction](db._client, max(leased, key=lambda row: row.create_revision))


def block(setting: ClusterEnv, seconds: int) -> None:
    """Block the test's event loop, like ``time.sleep``."""
    setting.sim.host("app").stall(seconds * 1_000_000_000)


def assert_cancelled_within(seconds: float, scope: Scope, eviction: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with scope(db):
                    await setting.sim.sleep(0.5)
                    evicted_at = setting.sim.now
                    await evict(db, eviction)
                    await setting.sim.sleep(TTL)
            assert setting.sim.now - evicted_at < seconds
            assert await db._client.leases() == ()

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("eviction", EVICTIONS)
@pytest.mark.parametrize("recipe", RECIPES)
def test_evicted_holder_is_cancelled_promptly(recipe: str, eviction: str) -> None:
    assert_cancelled_within(0.2, RECIPES[recipe], eviction)


def test_revoked_lease_scope_is_cancelled_at_the_next_renewal() -> None:
    assert_cancelled_within(2.2, lease_with_key, "revoke")


async def receive_nothing(_: Watch) -> None:
    """Stand in for a watch that loses events."""
    await trio.sleep_forever()


def test_holder_notices_a_deletion_that_its_watch_misses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Watch, "receive", receive_nothing)
    assert_cancelled_within(TTL / 3 + 0.2, RECIPES["lock"], "delete")


def test_waiter_notices_a_release_that_its_watch_misses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Watch, "receive", receive_nothing)

    async def test(setting: ClusterEnv) -> None:
        async def wait(db: tercet.Client) -> None:
            async with db.lock("x", ttl=TTL, wait=40):
                pass

        async with setting.connect() as db, db.lock("x"):
            setting.start("waiter", wait)
            await setting.sim.sleep(1.0)
        await setting.wait_exited("waiter")

    with_cluster(test)


def test_holder_survives_compaction_reconnects_and_its_own_proclamations() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        async with setting.connect() as db, db.election("x").campaign("me", ttl=TTL) as leadership:
            await leadership.proclaim("busy")
            await db.put("other", "1", held=leadership)
            await db._client.compact(await db.put("other", "2", held=leadership))
            sim.network.reset_between(sim.host("app"), sim.host("n1"))
            await sim.sleep(TTL / 2)

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("scope", SCOPES)
def test_scope_raises_when_its_body_blocks_beyond_the_ttl(scope: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async with SCOPES[scope](db):
                block(setting, 1)
            with pytest.raises(tercet.LeaseLost):
                async with SCOPES[scope](db):
                    setting.sim.crash("n1")  # only the client's clock can detect the loss
                    block(setting, TTL)

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("scope", SCOPES)
def test_exception_of_a_body_that_blocks_beyond_the_ttl_propagates(scope: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(ZeroDivisionError):
                async with SCOPES[scope](db):
                    block(setting, TTL)
                    raise ZeroDivisionError

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("scope", "eviction"), [*((recipe, "delete") for recipe in RECIPES), ("lease", "revoke")]
)
def test_scope_raises_when_it_is_evicted_while_its_body_blocks(scope: str, eviction: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with SCOPES[scope](db):
                    setting.start("operator", lambda operator: evict(operator, eviction))
                    block(setting, 1)

    with_cluster(test)


def test_job_is_not_reported_done_when_its_claim_is_lost_just_before_completion(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    confirm_key = ownership.confirm_key

    async def confirm_then_delete(client: RpcClient, owned: ownership.KeyFence) -> None:
        await confirm_key(client, owned)
        await client.delete(owned.key)

    monkeypatch.setattr(ownership, "confirm_key", confirm_then_delete)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with take_job(db):
                    pass
            assert await db.queue("x").size() == 1

    with_cluster(test)


def test_lock_raises_when_it_cannot_confirm_ownership_at_exit() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=2) as db:
            with pytest.raises(tercet.LeaseLost, match="could not confirm"):
                async with db.lock("x", ttl=TTL):
                    setting.sim.crash("n1")
                    ended_at = setting.sim.now
            assert setting.sim.now - ended_at < 3.1

    with_cluster(test)


@pytest.mark.parametrize("error", [trio.Cancelled, GeneratorExit, KeyboardInterrupt])
def test_lock_does_not_wrap_base_exceptions_in_a_group(error: type[BaseException]) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with trio.CancelScope() as outer, pytest.raises(error):
                async with db.lock("x"):
                    if error is trio.Cancelled:
                        outer.cancel()
                        await trio.sleep_forever()
                    raise error

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("eviction", EVICTIONS)
def test_evicted_waiter_queues_again_and_does_not_overtake_the_holder(eviction: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        order: list[str] = []

        async def wait(db: tercet.Client) -> None:
            async with db.lock("x", ttl=TTL, wait=10):
                await setting.sim.sleep(0.1)
                order.append("waiter")

        async with setting.connect() as db, db.lock("x"):
            setting.start("waiter", wait)
            await setting.sim.sleep(0.5)
            await evict(db, eviction)
            await setting.sim.sleep(1.0)
            order.append("holder")
        await setting.wait_exited("waiter")
        assert order == ["holder", "waiter"]

    with_cluster(test)


@pytest.mark.parametrize("eviction", ["delete", "revoke"])
def test_evicted_registry_entry_is_restored(eviction: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.registry("x").register("web", "blue", ttl=TTL):
            await evict(db, eviction)
            await setting.sim.sleep(1.0)
            assert await db.registry("x").instances() == {"web": "blue"}

    with_cluster(test)


def test_replaced_registry_entry_returns_only_after_its_replacement_leaves() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.registry("x").register("web", "blue"):
            async with db.registry("x").register("web", "green"):
                replaced = await db.entry("x/web")
                await setting.sim.sleep(5.0)
                assert await db.entry("x/web") == replaced
            await setting.sim.sleep(1.0)
            assert await db.registry("x").instances() == {"web": "blue"}

    with_cluster(test)


@pytest.mark.parametrize("eviction", EVICTIONS)
def test_job_of_an_evicted_worker_is_delivered_again_with_a_higher_token(eviction: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.queue("x").put("job")
            with pytest.raises(tercet.LeaseLost):
                async with db.queue("x").take(ttl=TTL) as first:
                    await evict(db, eviction)
            with db._client.world.clock.timeout(5):
                async with db.queue("x").take(ttl=TTL) as second:
                    assert second.revision > first.revision
            assert await db.queue("x").size() == 0

    with_cluster(test)
