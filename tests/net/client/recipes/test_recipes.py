"""The barrier, queue and registry recipes."""

from __future__ import annotations

from functools import partial

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import open_client

from tests.support.net.client.world import ClusterEnv, with_cluster


def test_barrier_parties_enter_and_leave_together() -> None:
    async def test(setting: ClusterEnv) -> None:
        log: list[tuple[int, str]] = []

        async def program(number: int, db: tercet.Client) -> None:
            await setting.sim.sleep(number * 0.4)
            async with db.barrier("phase", 3) as revision:
                log.append((revision, "in"))
                await setting.sim.sleep(number * 0.1)
                log.append((revision, "out"))
            log.append((revision, "gone"))

        hosts = [f"p{number}" for number in range(6)]
        for number, host in enumerate(hosts):
            setting.start(host, partial(program, number))
        await setting.wait_exited(*hosts)
        rounds = sorted({revision for revision, _ in log})
        assert len(rounds) == 2
        for revision in rounds:
            steps = [step for of, step in log if of == revision]
            assert (sorted(steps[:6]), steps[6:]) == (["in"] * 3 + ["out"] * 3, ["gone"] * 3)

    with_cluster(test)


def test_barrier_does_not_wait_for_a_dead_party() -> None:
    async def test(setting: ClusterEnv) -> None:
        async def die(db: tercet.Client) -> None:
            async with db.barrier("phase", 2, ttl=2):
                await trio.sleep_forever()

        setting.start("victim", die)
        async with setting.connect() as db, db.barrier("phase", 2):
            setting.sim.crash("victim")
        with pytest.raises(ValueError, match="between 1 and 128, got 0"):
            async with setting.connect() as db, db.barrier("phase", 0):
                pass

    with_cluster(test)


@pytest.mark.costly
def test_queue_delivers_each_job_once_and_in_order_without_faults() -> None:
    async def test(setting: ClusterEnv) -> None:
        done: list[str] = []

        async def work(db: tercet.Client) -> None:
            while True:
                async with db.queue("jobs").take() as job:
                    done.append(job.value)

        async with setting.connect() as db:
            queue = db.queue("jobs")
            for number in range(10):
                await queue.put(str(number))
            assert await queue.size() == 10
            setting.start("w", work)
            await setting.sim.sleep(2.0)
            assert done == [str(number) for number in range(10)]
            setting.start("v", work)
            for number in range(10, 30):
                await queue.put(str(number))
            await setting.sim.sleep(2.0)
            assert sorted(done, key=int) == [str(number) for number in range(30)]
            assert await queue.size() == 0

    with_cluster(test)


def test_job_is_redelivered_when_its_worker_dies_or_raises() -> None:
    async def test(setting: ClusterEnv) -> None:
        taken = trio.Event()

        async def die(db: tercet.Client) -> None:
            async with db.queue("jobs").take(ttl=2):
                taken.set()
                await trio.sleep_forever()

        async with setting.connect() as db:
            queue = db.queue("jobs")
            await queue.put("precious")
            setting.start("victim", die)
            await taken.wait()
            setting.sim.kill("victim")
            with pytest.raises(ZeroDivisionError):
                async with queue.take() as job:
                    first = job.revision
                    raise ZeroDivisionError
            async with queue.take() as job:
                assert (job.value, job.revision > first) == ("precious", True)
            assert await queue.size() == 0

    with_cluster(test)


def test_waiting_worker_gets_a_job_after_its_lease_expired() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim, done = setting.sim, list[str]()

        async def work(db: tercet.Client) -> None:
            async with db.queue("jobs").take(ttl=2) as job:
                done.append(job.value)

        setting.start("w", work)
        await sim.sleep(1.0)
        links = sim.network.links(["w"], ["n1"])
        for link in links:
            link.cut += 1
        await sim.sleep(20.0)
        for link in links:
            link.cut -= 1
        async with setting.connect() as db:
            await db.queue("jobs").put("late")
            await setting.wait_exited("w")
            assert done == ["late"] and await db.queue("jobs").size() == 0

    with_cluster(test)


def test_instance_keeps_running_while_its_registration_is_rejected() -> None:
    async def test(setting: ClusterEnv) -> None:
        sim = setting.sim
        alarm = partial(rpc.AlarmRequest, memberID=1, alarm=rpc.NOSPACE)

        async def serve(db: tercet.Client) -> None:
            async with db.registry("web").register("10.0.0.1:80", ttl=2):
                await trio.sleep_forever()

        setting.start("w", serve)
        await sim.sleep(1.0)
        async with open_client(sim.world_for("app"), setting.cluster.endpoints) as client:
            for action in (rpc.AlarmRequest.ACTIVATE, rpc.AlarmRequest.DEACTIVATE):
                path = "/etcdserverpb.Maintenance/Alarm"
                await client.call(path, alarm(action=action), rpc.AlarmResponse.FromString)
                for lease in await client.leases():
                    await client.lease_revoke(lease)
                await sim.sleep(5.0)
        async with setting.connect() as db:
            assert await db.registry("web").instances() == {"10.0.0.1:80": ""}

    with_cluster(test)


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_register_propagates_base_exceptions_and_removes_the_entry(end: type[BaseException]) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            with pytest.raises(end):
                async with db.registry("web").register("10.0.0.1:80"):
                    raise end
            assert await db.registry("web").instances() == {}

    with_cluster(test)


def test_registry_tracks_live_instances() -> None:
    async def test(setting: ClusterEnv) -> None:
        async def serve(db: tercet.Client) -> None:
            async with db.registry("web").register("10.0.0.1:80", "blue", ttl=2):
                await trio.sleep_forever()

        seen: list[dict[str, str]] = []

        async def balance(db: tercet.Client) -> None:
            async for instances in db.registry("web").changes():
                seen.append(instances)

        setting.start("balancer", balance)
        setting.start("s", serve)
        await setting.sim.sleep(1.0)
        links = setting.sim.network.links(["s"], ["n1"])
        for link in links:
            link.cut += 1
        await setting.sim.sleep(6.0)
        for link in links:
            link.cut -= 1
        await setting.sim.sleep(6.0)
        setting.sim.kill("s")
        await setting.sim.sleep(6.0)
        registered = {"10.0.0.1:80": "blue"}
        assert seen == [{}, registered, {}, registered, {}]

    with_cluster(test)
