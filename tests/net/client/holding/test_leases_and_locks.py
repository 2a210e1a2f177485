"""Leases, locks, semaphores and elections: acquisition, release and expiry."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import tercet
from tercet.net.client.rpc.client import RpcClient
from tercet.net.world import World

from tests.support.net.client.world import ClusterEnv, with_cluster


def test_lease_keys_are_deleted_when_the_body_exits() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async with db.lease(ttl=3) as lease:
                await db.put("here", "i am", lease=lease)
                await setting.sim.sleep(10.0)
                assert await db.get("here") == "i am"
                assert 0 < lease.remaining < 3
            assert await db.get("here") is None
            with pytest.raises(ValueError, match="whole number of seconds >= 1, got 0"):
                async with db.lease(ttl=0):
                    pass

    with_cluster(test)


def test_lease_is_usable_after_a_lookup_that_takes_longer_than_its_ttl() -> None:
    async def test(setting: ClusterEnv) -> None:
        setting.sim.network.names.delay = 3.0
        async with setting.connect(timeout=10) as db, db.lease(ttl=2) as lease:
            await db.put("here", "i am", lease=lease)
            await setting.sim.sleep(3.0)
            assert await db.get("here") == "i am"

    with_cluster(test)


def test_lease_is_revoked_at_exit_after_a_slow_lookup() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=10) as db:
            async with db.lease(ttl=60) as lease:
                await db.put("here", "i am", lease=lease)
                setting.sim.network.names.delay = 3.0
                db._client.rotate()
            assert await db.get("here") is None

    with_cluster(test)


@pytest.mark.parametrize(
    ("ttl", "cancel_after", "seconds"), [(60, 99, 11), (5, 99, 4.5), (60, 0, 1), (60, 2, 2)]
)
def test_exit_without_a_cluster_ends_with_the_timeout_the_lease_or_a_cancellation(
    ttl: int, cancel_after: float, seconds: float
) -> None:
    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        async with setting.connect(timeout=10) as db:
            with trio.CancelScope() as scope:
                async with db.lease(ttl=ttl):
                    cut_at = sim.now
                    for link in sim.network.links(["app"], ["n1"]):
                        link.cut += 1
                    scope.deadline = trio.current_time() + cancel_after
                    await trio.lowlevel.checkpoint()
            assert sim.now - cut_at == pytest.approx(seconds, abs=0.3)

    with_cluster(test)


def test_body_is_cancelled_when_its_lease_is_lost() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        async with setting.connect() as db:
            with pytest.raises(tercet.LeaseLost, match="or not renewed within its 4 s"):
                async with db.lease(ttl=4):
                    cut_at = sim.now
                    for link in sim.network.links(["app"], ["n1"]):
                        link.cut += 1
                    await trio.sleep_forever()
            assert 2.0 < sim.now - cut_at < 4.0

    with_cluster(test)


@pytest.mark.parametrize("pause_at", [1.1, 1.3])
def test_client_paused_beyond_the_ttl_loses_its_lease_on_resume(pause_at: float) -> None:
    """A renewal response that arrived during the pause counts only from when its request was sent."""

    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        for source, target in (("app", "n1"), ("n1", "app")):
            sim.network.links([source], [target])[0].extra_latency = 200_000_000
        woken: list[float] = []

        async def pause_app(_: World) -> None:
            await sim.sleep(pause_at)
            sim.pause("app")
            await sim.sleep(3.5)
            woken.append(sim.now)
            sim.resume("app")

        async with setting.connect() as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=3):
                    sim.start("nurse", pause_app)
                    await trio.sleep_forever()
            assert sim.now - woken[0] < 0.01

    with_cluster(test)


def test_body_exception_propagates_and_releases_the_lock() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(KeyError, match="mine"):
                async with db.lock("l"):
                    raise KeyError("mine")
            async with db.lock("l", wait=0):
                pass

    with_cluster(test)


@pytest.mark.costly
def test_lock_is_exclusive_and_fencing_tokens_increase() -> None:
    async def test(setting: ClusterEnv) -> None:
        inside: list[str] = []
        tokens: list[int] = []

        async def program(db: tercet.Client) -> None:
            for _ in range(5):
                async with db.lock("jobs/7") as held:
                    inside.append("")
                    assert len(inside) == 1
                    tokens.append(held.revision)
                    await setting.sim.sleep(0.01)
                    inside.pop()

        hosts = ("a", "b", "c")
        for host in hosts:
            setting.start(host, program)
        await setting.wait_exited(*hosts)
        assert len(tokens) == 15
        assert tokens == sorted(tokens)

    with_cluster(test)


def test_lock_raises_not_acquired_after_the_wait_timeout() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, db.lock("l"):
            for wait in (0, 0.5):
                before = setting.sim.now
                with pytest.raises(tercet.NotAcquired, match="'l' is held by another client"):
                    async with db.lock("l", wait=wait):
                        raise AssertionError("held twice")
                assert wait <= setting.sim.now - before < wait + 0.2

    with_cluster(test)


def test_lock_is_released_when_its_holder_dies() -> None:
    async def test(setting: ClusterEnv) -> None:
        holding = trio.Event()

        async def hold(db: tercet.Client) -> None:
            async with db.lock("l", ttl=3):
                holding.set()
                await trio.sleep_forever()

        setting.start("victim", hold)
        await holding.wait()
        setting.sim.crash("victim")
        died_at = setting.sim.now
        async with setting.connect() as db, db.lock("l"):
            assert 1.5 < setting.sim.now - died_at < 5.0

    with_cluster(test, members=3)


def test_waiter_gets_a_new_lease_when_its_first_is_revoked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(setting: ClusterEnv) -> None:
        grant, granted = RpcClient.lease_grant, []

        async def grant_and_revoke(client: RpcClient, ttl: int, **options: Any) -> Any:
            granted.append(lease := await grant(client, ttl, **options))
            if len(granted) % 2:
                await client.lease_revoke(lease.id)
            return lease

        monkeypatch.setattr(RpcClient, "lease_grant", grant_and_revoke)
        async with setting.connect() as db:
            async with db.lock("l") as held:
                assert held.lease.id == granted[1].id
            await db.queue("jobs").put("1")
            async with db.queue("jobs").take() as job:
                assert (job.value, len(granted)) == ("1", 4)

    with_cluster(test)


def test_waiter_acquires_the_lock_after_its_lease_expired() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim, held = setting.sim, list[float]()

        async def wait(db: tercet.Client) -> None:
            async with db.lock("l", ttl=2):
                held.append(sim.now)

        async with setting.connect() as db:
            async with db.lock("l"):
                setting.start("w", wait)
                await sim.sleep(1.0)
                links = sim.network.links(["w"], ["n1"])
                for link in links:
                    link.cut += 1
                await sim.sleep(10.0)
                for link in links:
                    link.cut -= 1
                await sim.sleep(5.0)
                released = sim.now
            await setting.wait_exited("w")
            assert released <= held[0] < released + 0.5

    with_cluster(test)


def test_unrelated_keys_under_the_name_do_not_block_a_lock() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.put("jobs/1", "an older key of the application")
            async with db.lock("jobs", wait=0), db.semaphore("jobs/", 2, wait=0):
                await db.put("jobs/2", "", held=tercet.UNFENCED)
            async with db.election("jobs").campaign("me"):
                leader = await db.election("jobs").leader()
                assert leader is not None and leader.value == "me"

    with_cluster(test)


def test_semaphore_admits_exactly_size_holders() -> None:
    async def test(setting: ClusterEnv) -> None:
        inside: list[str] = []
        peak = 0

        async def program(db: tercet.Client) -> None:
            nonlocal peak
            async with db.semaphore("gpu", 2):
                inside.append("")
                peak = max(peak, len(inside))
                await setting.sim.sleep(0.3)
                inside.pop()

        hosts = ("a", "b", "c", "d", "e")
        for host in hosts:
            setting.start(host, program)
        await setting.wait_exited(*hosts)
        assert peak == 2

    with_cluster(test)


def test_observer_sees_each_leader_and_each_proclamation() -> None:
    async def test(setting: ClusterEnv) -> None:
        seen: list[str | None] = []

        async def observe(db: tercet.Client) -> None:
            async for leader in db.election("boss").leaders():
                seen.append(None if leader is None else leader.value)
                if leader is not None and leader.value == "b":
                    return

        async def lead(db: tercet.Client) -> None:
            await setting.sim.sleep(0.5)
            async with db.election("boss").campaign("a") as leadership:
                setting.start("b", follow)
                await setting.sim.sleep(1.0)
                await leadership.proclaim("a, still")
                await setting.sim.sleep(1.0)

        async def follow(db: tercet.Client) -> None:
            async with db.election("boss").campaign("b"):
                await setting.wait_exited("onlooker")

        setting.start("onlooker", observe)
        setting.start("a", lead)
        await setting.wait_exited("onlooker", "a", "b")
        assert seen == [None, "a", "a, still", "b"]
        async with setting.connect() as db:
            assert await db.election("boss").leader() is None

    with_cluster(test)
