"""``tercet.connect`` to members that are programs: from Trio, from asyncio, and beside etcd's own tools."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import tercet

from .processes import PATIENCE, PATIENT_FLAGS, Cluster, environment


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("library")) as running:
        yield running


def connect(cluster: Cluster) -> tercet.Database:
    return tercet.connect(cluster.endpoints, timeout=PATIENCE)


async def test_the_same_code_runs_on_trio_and_on_asyncio(cluster: Cluster) -> None:
    async def use(name: str) -> list[str | None]:
        async with connect(cluster) as db:
            since = await db.put(f"{name}/a", "1")
            async with db.lock(name) as held:
                await db.put(f"{name}/b", "2", held=held)
            await db.delete(f"{name}/a")
            seen = []
            async for event in db.watch(prefix=f"{name}/", since=since):
                if event.key in (f"{name}/a", f"{name}/b"):
                    seen.append(event.value)
                if len(seen) == 2:
                    break
            return seen

    assert await use("trio") == ["2", None]
    assert await trio.to_thread.run_sync(asyncio.run, use("asyncio")) == ["2", None]


def test_asyncio_errors_cancellation_and_functions_cross_over(cluster: Cluster) -> None:
    async def main() -> None:
        async with connect(cluster) as db:
            with pytest.raises(KeyError, match="mine"):
                async with db.lock("l"):
                    raise KeyError("mine")
            async with db.lock("l", wait=0):
                with pytest.raises(tercet.NotAcquired):
                    async with db.lock("l", wait=0):
                        pass
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.1), db.lock("l"):
                        pass

            async def add(txn: tercet.Transaction) -> None:
                total = int(await txn.get("total") or "0")
                await asyncio.sleep(0.001)
                txn.put("total", str(total + 1))

            await asyncio.gather(*(db.transaction(add) for _ in range(5)))
            assert await db.get("total") == "5"

    asyncio.run(main())


def test_asyncio_a_body_is_cancelled_when_its_lease_is_lost(cluster: Cluster) -> None:
    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        async with connect(cluster) as db:
            with pytest.raises(tercet.LeaseLost):
                async with db.lock("l", ttl=2) as held:
                    await asyncio.to_thread(cluster.etcdctl, "lease", "revoke", f"{held.lease.id:x}")
                    await asyncio.sleep(PATIENCE)
            assert task.cancelling() == 0
            assert await db.get("l") is None

    asyncio.run(main())


def test_asyncio_blocked_loop_loses_its_lock_and_registration(cluster: Cluster) -> None:
    async def take_over() -> None:
        async with connect(cluster) as db, db.lock("hung", wait=PATIENCE):
            with trio.fail_after(PATIENCE):
                async for instances in db.registry("hung-service").changes():
                    if not instances:
                        break
            assert await db.registry("hung-service").instances() == {}

    async def main() -> None:
        async with connect(cluster) as db, db.registry("hung-service").register("a", ttl=2):
            with pytest.raises(tercet.LeaseLost):
                async with db.lock("hung", ttl=2):
                    with ThreadPoolExecutor() as pool:
                        pool.submit(trio.run, take_over).result()  # blocks the loop
            async with asyncio.timeout(PATIENCE):
                async for instances in db.registry("hung-service").changes():
                    if instances:
                        break

    asyncio.run(main())


@pytest.mark.needs("etcdctl")
async def test_etcdctl_stands_in_the_same_line(cluster: Cluster) -> None:
    command = ["etcdctl", *PATIENT_FLAGS, "--endpoints", cluster.endpoints, "lock", "shared", "echo", "mine"]
    variables = environment() | {"ETCDCTL_API": "3"}
    done: list[subprocess.CompletedProcess[bytes]] = []

    async def wait_for_it() -> None:
        done.append(await trio.run_process(command, capture_stdout=True, env=variables))

    async with connect(cluster) as db, trio.open_nursery() as nursery, db.lock("shared"):
        nursery.start_soon(wait_for_it)
        async for waiting in db.views(prefix="shared/"):
            if len(waiting) == 2:
                break
        assert done == []
    assert done[0].stdout == b"mine\n"
