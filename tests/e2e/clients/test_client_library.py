"""``tercet.connect`` against real servers. Every test runs against Tercet and etcd 3.4 to 3.7."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager

import pytest
import trio

import tercet

from tests.support.e2e.echo import check_call, check_cannot_relay
from tests.support.e2e.etcd_servers import cluster_of, etcd_cases
from tests.support.e2e.processes import CTL_TIMEOUT_FLAGS, TIMEOUT, Cluster, environment

Recipe = Callable[[tercet.Client, str], AbstractAsyncContextManager[tercet.LockHandle]]

#: In seconds; long enough that a busy host loses no lease.
TTL = 60
#: How to acquire each recipe, and how many holders it admits.
RECIPES: dict[str, tuple[Recipe, int]] = {
    "lock": (lambda db, name: db.lock(name, ttl=TTL), 1),
    "election": (lambda db, name: db.election(name).campaign("me", ttl=TTL), 1),
    "semaphore": (lambda db, name: db.semaphore(name, 2, ttl=TTL), 2),
}


@pytest.fixture(scope="module", params=["tercet", *etcd_cases(in_ci=["etcd34", "etcd37"])])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_of(request.param, tmp_path_factory.mktemp("library")) as running:
        if request.param != "tercet":
            series = running.members[0].status()["version"].split(".")[:2]
            assert "etcd" + "".join(series) == request.param
        yield running


def connect(cluster: Cluster) -> tercet.Client:
    return tercet.connect(cluster.endpoints, timeout=TIMEOUT)


@pytest.mark.costly
@pytest.mark.parametrize(("recipe", "acquisitions"), [("lock", 100), ("election", 40), ("semaphore", 40)])
async def test_four_contending_clients_never_overlap(
    cluster: Cluster, recipe: str, acquisitions: int
) -> None:
    acquire, size = RECIPES[recipe]
    inside: set[int] = set()
    occupancy: list[int] = []
    tokens: list[int] = []

    async def contend() -> None:
        async with connect(cluster) as db:
            for _ in range(acquisitions // 4):
                async with acquire(db, f"contended-{recipe}") as held:
                    inside.add(held.revision)
                    occupancy.append(len(inside))
                    tokens.append(held.revision)
                    await db.put("guarded", "x", held=held)
                    inside.remove(held.revision)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(contend)
    assert len(occupancy) == acquisitions
    assert sum(count > size for count in occupancy) == 0
    assert size > 1 or tokens == sorted(tokens)


@pytest.mark.costly
async def test_full_semaphore_rejects_a_contender_and_ignores_other_keys(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        await db.put("full/1", "an application's key")
        async with db.semaphore("full", 2, ttl=TTL, wait=0), db.semaphore("full", 2, ttl=TTL, wait=0):
            with pytest.raises(tercet.NotAcquired):
                async with db.semaphore("full", 2, ttl=TTL, wait=0):
                    pass


@pytest.mark.parametrize("eviction", ["delete", "revoke"])
@pytest.mark.parametrize("recipe", RECIPES)
async def test_evicted_holder_is_cancelled(cluster: Cluster, recipe: str, eviction: str) -> None:
    async with connect(cluster) as db:
        with pytest.raises(tercet.LeaseLost):
            async with RECIPES[recipe][0](db, "evicted") as held:
                if eviction == "delete":
                    await db.delete(held.key, held=tercet.UNFENCED)
                else:
                    await db._client.lease_revoke(held.lease.id)
                await trio.sleep(TTL / 4)  # ends before the periodic read, so only the watch can cancel it
                pytest.fail("the body was not cancelled")


@pytest.mark.needs("etcdctl")
async def test_scopes_raise_when_revoked_while_the_body_blocks(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        with pytest.raises(tercet.LeaseLost):
            async with db.lock("blocked", ttl=TTL) as held:
                cluster.etcdctl("lease", "revoke", f"{held.lease.id:x}")
        with pytest.raises(tercet.LeaseLost):
            async with db.lease(TTL) as lease:
                cluster.etcdctl("lease", "revoke", f"{lease.id:x}")


async def test_barrier_releases_its_parties_in_one_round(cluster: Cluster) -> None:
    steps: list[str] = []
    rounds: set[int] = set()

    async def party() -> None:
        async with connect(cluster) as db:
            steps.append("arrived")
            async with db.barrier("barrier", 3, ttl=TTL) as revision:
                rounds.add(revision)
                steps.append("inside")
            steps.append("left")

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(party)
    assert (steps, len(rounds)) == (["arrived"] * 3 + ["inside"] * 3 + ["left"] * 3, 1)


async def test_queue_hands_out_jobs_in_order_and_returns_failed_ones(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        queue = db.queue("queue")
        for value in "abc":
            await queue.put(value)
        async with queue.take(ttl=TTL) as first, queue.take(ttl=TTL) as second:
            assert (first.value, second.value, await queue.size()) == ("a", "b", 3)
        with pytest.raises(ZeroDivisionError):
            async with queue.take(ttl=TTL):
                raise ZeroDivisionError
        async with queue.take(ttl=TTL) as third:
            assert third.value == "c"
        assert await queue.size() == 0


async def test_registry_restores_a_deleted_entry(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        registry = db.registry("registry")
        async with registry.register("web", "blue", ttl=TTL), db.watch("registry/web") as changes:
            assert await registry.instances() == {"web": "blue"}
            await db.delete("registry/web")
            with trio.fail_after(TIMEOUT):
                assert [(await anext(changes)).value for _ in range(2)] == [None, "blue"]


async def test_election_reports_the_leader_and_its_proclamations(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        election = db.election("observed")
        leaders = election.leaders()
        assert await anext(leaders) is None
        async with election.campaign("first", ttl=TTL) as leadership:
            await leadership.proclaim("second")
            leader = await anext(leaders)
            assert leader is not None and (leader.value, leader.lease) == ("second", leadership.lease.id)


async def test_transaction_retries_when_a_range_that_it_read_changes(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        await db.put("rows/1", "")
        counts: list[int] = []

        async def count(txn: tercet.Transaction) -> None:
            counts.append(len(await txn.range(prefix="rows/")))
            if len(counts) == 1:
                await db.put("rows/2", "")
            elif len(counts) == 2:
                await db.delete("rows/1")
            txn.put("row-count", str(counts[-1]))

        await db.transaction(count)
        assert (counts, await db.get("row-count")) == ([1, 2, 1], "1")


async def test_ranges_conditions_and_compaction(cluster: Cluster) -> None:
    async with connect(cluster) as db, db.lease(TTL) as lease:
        first = await db.put("kv/a", "1", if_revision=0)
        last = await db.put("kv/b", "2", lease=lease)
        with pytest.raises(tercet.Conflict):
            await db.put("kv/a", "again", if_revision=0)
        rows = await db.range(prefix="kv/")
        assert list(rows) == [
            tercet.KeyValue("kv/a", "1", first, first, 1, 0),
            tercet.KeyValue("kv/b", "2", last, last, 1, lease.id),
        ]
        assert (rows.revision >= last, rows.more) == (True, False)
        assert (await db.range(prefix="kv/", limit=1)).more
        assert (await db.range(prefix="kv/", revision=first)).as_dict() == {"kv/a": "1"}
        key = tercet.Key("kv/a")
        assert await db.txn(when=[key.value == "1"], then=[key.put("3")])
        await db._client.compact(await db.put("kv/c", ""))
        with pytest.raises(tercet.Rejected, match="compacted"):
            await db.range(prefix="kv/", revision=first)
        with pytest.raises(tercet.Compacted):
            await anext(db.watch(prefix="kv/", since=first))
        assert await db.delete(prefix="kv/") == 3


def test_every_write_accepts_its_holder_and_rejects_a_former_one(cluster: Cluster) -> None:
    key = tercet.Key("fenced/a")
    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db:
        queue = db.queue("fenced/queue")
        with db.lock("fence", ttl=TTL) as held:
            assert db.txn(when=[key.missing], then=[key.put("1")], otherwise=[key.delete()], held=held)
            assert not db.txn(when=[key.missing], held=held)
            assert db.txn(when=[key.missing], then=[key.delete()], held=held).results == ()
            assert db.delete(prefix="fenced/", held=held) == 1
            result = db.txn(when=[key.exists], otherwise=[key.put("2"), key.get()], held=held)
            assert (result.succeeded, result.results[1].mod_revision) == (False, result.revision)
            queue.put("job", held=held)
        writes: list[Callable[[], object]] = [
            lambda: db.delete("fenced/a", held=held),
            lambda: db.delete(prefix="fenced/", held=held, idempotent=True),
            lambda: db.txn(then=[key.put("3")], held=held),
            lambda: db.txn(when=[key.missing], otherwise=[key.put("3")], held=held),
            lambda: db.txn(when=[key.exists], held=held),
            lambda: queue.put("late", held=held),
        ]
        for write in writes:
            with pytest.raises(tercet.Conflict, match="no longer held"):
                write()
        assert (db.get("fenced/a"), queue.size()) == ("2", 1)


async def test_same_code_runs_on_trio_and_asyncio(cluster: Cluster) -> None:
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


def test_asyncio_bridge_propagates_errors_cancellation_and_callbacks(cluster: Cluster) -> None:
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


def test_asyncio_blocked_loop_loses_its_lock_and_registration(cluster: Cluster) -> None:
    async def take_over() -> None:
        async with connect(cluster) as db, db.lock("hung", wait=TIMEOUT):
            with trio.fail_after(TIMEOUT):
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
            async with asyncio.timeout(TIMEOUT):
                async for instances in db.registry("hung-service").changes():
                    if instances:
                        break

    asyncio.run(main())


@pytest.mark.needs("etcdctl")
async def test_etcdctl_lock_waits_for_the_client_library_lock(cluster: Cluster) -> None:
    command = [
        "etcdctl",
        *CTL_TIMEOUT_FLAGS,
        "--endpoints",
        cluster.endpoints,
        "lock",
        "shared",
        "echo",
        "mine",
    ]
    variables = environment() | {"ETCDCTL_API": "3"}
    done: list[subprocess.CompletedProcess[bytes]] = []

    async def run_etcdctl_lock() -> None:
        done.append(await trio.run_process(command, capture_stdout=True, env=variables))

    async with connect(cluster) as db, trio.open_nursery() as nursery, db.lock("shared"):
        nursery.start_soon(run_etcdctl_lock)
        async for waiting in db.views(prefix="shared/"):
            if len(waiting) == 2:
                break
        assert done == []
    assert done[0].stdout == b"mine\n"


async def test_pages_stay_at_one_revision_until_it_is_compacted(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        keys = [b"pages/", b"pages/\0", b"pages/a", b"pages/a\0", b"pages/\xff", b"pages/\xff\xff"]
        for key in [*keys, b"pages0"]:
            revision = await db.put(key, "")
        assert not await db.range(prefix="pages/", after="q")
        assert len(await db.range(prefix="pages/", after="a")) == len(keys)
        abandoned = db.pages(prefix="pages/", size=1)
        await anext(abandoned)
        seen = []
        async for page in db.pages(prefix=b"pages/", size=2):
            seen.append(([row.key for row in page], page.revision))
            await db.delete(prefix="pages/")
            await db.put("pages/new", "")
        assert seen == [(keys[start : start + 2], revision) for start in (0, 2, 4)]
        assert [len(page) async for page in db.pages(prefix="no-pages/")] == [0]
        await db._client.compact(await db.put("pages0", ""))
        with pytest.raises(tercet.Rejected, match="compacted"):
            await anext(abandoned)


async def test_transactions_see_their_own_puts_and_range_deletes(cluster: Cluster) -> None:
    async def rewrite(txn: tercet.Transaction) -> dict[str, str]:
        txn.put("own/a/3", "dropped")
        txn.delete("own/b")
        assert list((await txn.range(prefix="own/")).as_dict()) == ["own/a/1", "own/a/2", "own/a/3", "own/c"]
        txn.delete(prefix="own/a/1")
        txn.delete(prefix="own/a/")
        txn.delete("own/a/1")
        for key in ("own/a/", "own/a/2", "own/a/2\0"):
            txn.put(key, "new")
        assert await txn.get("own/a/1") is None
        return (await txn.range(prefix="own/")).as_dict()

    async with connect(cluster) as db:
        for key in ("own/a/1", "own/a/2", "own/b", "own/c"):
            await db.put(key, "old")
        expected = {"own/a/": "new", "own/a/2": "new", "own/a/2\0": "new", "own/c": "old"}
        assert await db.transaction(rewrite) == (await db.range(prefix="own/")).as_dict() == expected
        own, inner = tercet.Prefix("own/"), tercet.Prefix("own/a/")
        done = await db.txn(when=[own.empty], otherwise=[inner.delete(), own.range()])
        assert (done.succeeded, done.results[0], done.results[1].as_dict()) == (False, 3, {"own/c": "old"})
        assert await db.txn(when=[inner.empty])


async def test_put_with_ttl_attaches_a_lease_and_leaks_none_on_conflict(cluster: Cluster) -> None:
    async with connect(cluster) as db:
        before = set(await db._client.leases())
        await db.put("expiring", "1", ttl=TTL)
        with pytest.raises(tercet.Conflict):
            await db.put("expiring", "2", ttl=TTL, if_revision=0)
        [lease] = set(await db._client.leases()) - before
        state = await db._client.lease_time_to_live(lease, keys=True)
        assert (state.granted_ttl, state.keys) == (TTL, (b"expiring",))


async def test_members_and_status_describe_the_cluster(cluster: Cluster) -> None:
    async with tercet.connect([cluster.endpoints], timeout=TIMEOUT) as db:
        [member], status = await db.members(), await db.status()
        assert member.id == status.leader == status.header.member_id
        assert member.client_urls and not member.is_learner and status.db_size > 0


def test_asyncio_and_sync_clients_change_the_membership(cluster: Cluster) -> None:
    url = "http://127.0.0.1:1"

    async def add() -> tercet.Member:
        async with tercet.connect(cluster.endpoints, timeout=TIMEOUT, auto_sync_interval=0.1) as db:
            return await db.add_member(url, learner=True)

    learner = asyncio.run(add())
    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT, auto_sync_interval=0.1) as db:
        try:
            assert learner.peer_urls == (url,) and learner in db.members()
            with pytest.raises(tercet.Rejected, match="in sync with leader"):
                db.promote_member(learner.id)
        finally:
            db.remove_member(learner.id)
        assert learner not in db.members()


def test_sync_client_runs_transactions_locks_and_watches_from_threads(cluster: Cluster) -> None:
    def add(txn: tercet.SyncTransaction) -> None:
        txn.put("sync/optimistic", str(int(txn.get("sync/optimistic") or "0") + 1))

    def work(_: int) -> None:
        db.transaction(add)
        with lock as held:
            db.put("sync/locked", str(int(db.get("sync/locked") or "0") + 1), held=held)

    with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db, db.watch("sync/locked") as changes:
        lock = db.lock("sync-lock", ttl=TTL)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(work, range(8)))
        assert [changes.next(TIMEOUT).value for _ in range(8)] == list("12345678")
        assert db.get("sync/optimistic") == "8"


@pytest.mark.costly
async def test_serializable_reads_return_the_members_state(cluster: Cluster) -> None:
    async with tercet.connect(cluster.members[0].endpoint, timeout=TIMEOUT) as db:
        await db.put("local/a", "1")  # this member has applied what it acknowledges
        assert await db.get("local/a", serializable=True) == "1"
        assert [page.as_dict() async for page in db.pages(prefix="local/", serializable=True)] == [
            {"local/a": "1"}
        ]


async def test_remote_call_runs_on_tercet_and_says_that_etcd_cannot_relay(cluster: Cluster) -> None:
    [member] = cluster.members
    if any(member.apply_versions()):
        await check_call([member.endpoint], [member.endpoint])
    else:
        await check_cannot_relay(member.endpoint)
