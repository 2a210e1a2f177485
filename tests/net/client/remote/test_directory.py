"""The rows of instances and a client's copy of them, while requests and events are late or lost."""

from __future__ import annotations

import pytest
import trio

import tercet
from tercet.core.rpc_errors import TIMEOUT
from tercet.net.client.remote.directory import CACHE_SECONDS

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.recipes import RecipeEnv, recipe_test, settle, states
from tests.support.net.client.remote import Worker, background, serve_forever, until
from tests.support.net.client.world import ClusterEnv, with_cluster


async def deliver_late(env: RecipeEnv, request: object) -> None:
    """Send a recorded takeover again, as a network that has delayed it would."""
    await env.rpc.call("/etcdserverpb.KV/Txn", request, bytes)
    await settle()


@recipe_test
async def test_late_takeover_displaces_no_successor(env: RecipeEnv) -> None:
    await env.enter(env.db.serve(Worker(), "keeps the lease"))
    first = await env.enter(env.db.serve(Worker("first"), "w"))
    takeover = env.client.requests["Txn"][-1]
    second = await env.enter(env.other.serve(Worker("second"), "w"))
    await deliver_late(env, takeover)
    assert states(first, second) == [tercet.LeaseLost, "inside"]
    assert await env.db.at("w").call(Worker.whose) == "second"


@recipe_test
async def test_row_of_a_late_takeover_is_removed_and_revives_no_held(env: RecipeEnv) -> None:
    class Other:
        @tercet.remote
        async def run(self) -> None: ...

    await env.enter(env.db.serve(Other(), "keeps the lease"))
    block = await env.enter(env.db.serve(Worker(), "w"))
    takeover = env.client.requests["Txn"][-1]
    await block.leave()
    await deliver_late(env, takeover)
    assert await env.other.served(Worker) == []
    with pytest.raises(tercet.Conflict):
        await env.db.put("value", "", held=block.handle)


@recipe_test
async def test_takeover_whose_response_is_lost_is_applied_once(env: RecipeEnv) -> None:
    old = await env.enter(env.other.serve(Worker("old"), "w"))
    env.client.loses_responses = True
    new = await env.enter(env.db.serve(Worker("new"), "w"))
    await trio.sleep(2)
    assert states(old, new) == [tercet.LeaseLost, "inside"]
    [row] = await env.other.range(prefix="tercet/serve/")
    assert row.create_revision == row.mod_revision == new.handle.revision


@recipe_test
async def test_failed_takeover_raises_and_leaves_no_lease(env: RecipeEnv) -> None:
    env.client.errors["Txn"] = [TIMEOUT.fresh()]
    block = await env.enter(env.db.serve(Worker(), "w"))
    assert issubclass(block.state, tercet.OutcomeUnknown)
    assert not await env.rpc.leases()


@recipe_test
@pytest.mark.parametrize("end", ["takeover", "deletion"])
async def test_block_that_loses_its_key_before_its_response_never_begins(env: RecipeEnv, end: str) -> None:
    await env.enter(env.db.serve(Worker(), "loads the directory"))
    with env.client.delaying("Txn response"):
        block = await env.enter(env.db.serve(Worker(), "w"))
        if end == "takeover":
            await env.enter(env.other.serve(Worker(), "w"))
        else:
            await env.other.delete(prefix="tercet/serve/Worker/w/")
        await settle()
    await settle()
    assert (block.state, block.handle) == (tercet.LeaseLost, None)


@recipe_test
@pytest.mark.parametrize("step", ["Range response", "events"])
async def test_directory_that_trails_a_new_block_does_not_end_it(env: RecipeEnv, step: str) -> None:
    await env.enter(env.other.serve(Worker("old"), "w"))
    with env.client.delaying(step):
        first = await env.enter(env.db.serve(Worker("first"), "w"))
        await first.leave()
        second = await env.enter(env.db.serve(Worker("second"), "w"))
        assert await env.db.at("w").call(Worker.whose) == "second"
    await settle()
    assert states(first, second) == ["left", "inside"]
    assert await env.db.at("w").call(Worker.whose) == "second"


@recipe_test
async def test_former_owner_gets_calls_until_it_learns_of_the_takeover_but_cannot_write(
    env: RecipeEnv,
) -> None:
    old = await env.enter(env.db.serve(Worker("old"), "w"))
    with env.client.delaying("events"):
        await env.enter(env.other.serve(Worker("new"), "w"))
        assert await env.db.at("w").call(Worker.whose) == "old"
        with pytest.raises(tercet.Conflict):
            await env.db.put("value", "", held=old.handle)
    await settle()
    assert old.state is tercet.LeaseLost


@recipe_test
async def test_body_that_returns_before_it_learns_of_the_takeover_raises(env: RecipeEnv) -> None:
    old = await env.enter(env.db.serve(Worker("old"), "w"))
    with env.client.delaying("events"):
        await env.enter(env.other.serve(Worker("new"), "w"))
        await old.leave()
        assert old.state is tercet.LeaseLost


@recipe_test
async def test_stale_directory_neither_takes_a_key_with_held_nor_reports_a_false_conflict(
    env: RecipeEnv,
) -> None:
    await env.enter(env.db.serve(Worker(), "loads the directory"))
    lock = await env.enter(env.other.lock("l"))
    with env.client.delaying("events"):
        owner = await env.enter(env.other.serve(Worker(), "w", held=lock.handle))
        refused = await env.enter(env.db.serve(Worker(), "w"))
    await settle()
    assert states(owner, refused) == ["inside", tercet.Conflict]
    with env.client.delaying("events"):
        await owner.leave()
        assert (await env.enter(env.db.serve(Worker(), "w"))).state == "inside"


@recipe_test
async def test_takeover_during_the_grace_ends_it(env: RecipeEnv) -> None:
    worker = Worker()
    block = await env.enter(env.db.serve(worker, "w", grace=30))
    async with background() as start:
        start(env.other.at("w").call, Worker.work)
        await until(lambda: worker.running)
        await block.leave()
        assert block.state == "leaving"
        await env.enter(env.other.serve(Worker(), "w"))
    assert (block.state, worker.running) == (tercet.LeaseLost, 0)


@recipe_test
async def test_call_with_a_stale_route_waits_for_the_successor(env: RecipeEnv) -> None:
    old = await env.enter(env.other.serve(Worker("old"), "w"))
    assert await env.db.at("w").call(Worker.whose) == "old"
    async with background() as start:
        with env.client.delaying("events"):
            await old.leave()
            await env.enter(env.other.serve(Worker("new"), "w"))
            call = start(env.db.at("w").call, Worker.whose)
            await trio.sleep(2)
        assert await call.wait(0.2) == "new"


@recipe_test
async def test_row_that_serve_has_not_written_is_no_instance(env: RecipeEnv) -> None:
    block = await env.enter(env.db.serve(Worker("real"), "w"))
    lease = (await env.enter(env.other.lease(60))).handle
    for row in (b"", b"w", b"w/x", b"\xff/" + b"0" * 16 + b"-1"):
        await env.other.put(b"tercet/serve/Worker/" + row, b"\xff", lease=lease)
    await env.other.put("tercet/serve/Worker/w/" + "0" * 16 + "-1", "held without a lease")
    assert await env.other.served(Worker) == ["w"]
    assert await env.other.at("w").call(Worker.whose) == "real"
    successor = await env.enter(env.other.serve(Worker(), "w"))
    assert states(block, successor) == [tercet.LeaseLost, "inside"]


@recipe_test
async def test_row_without_a_lease_keeps_nobody_from_its_key(env: RecipeEnv) -> None:
    await env.other.put("tercet/serve/Worker/w/" + "0" * 16 + "-1", "held but without a lease")
    with env.client.delaying("Range"):  # so the first attempt fails, and reads that row
        assert (await env.enter(env.db.serve(Worker(), "w"))).state == "inside"


@recipe_test
async def test_no_method_starts_with_a_held_that_is_known_to_be_lost(env: RecipeEnv) -> None:
    await env.enter(env.db.serve(Worker(), "keeps the lease"))
    owner = await env.enter(env.db.serve(Worker(), "owner"))
    await env.enter(env.db.serve(Worker(), "w", held=owner.handle))
    await owner.leave()
    with pytest.raises(tercet.Unavailable):
        await env.other.at("w").call(Worker.whose)


def test_changes_that_were_compacted_during_an_outage_are_noticed() -> None:
    async def test(env: ClusterEnv) -> None:
        async def take_over(db: tercet.Client) -> None:
            async with db.serve(Worker("new"), "taken"):
                await db._rpc.compact(await db.put("later", "", held=tercet.UNFENCED))
                compacted.set()
                await trio.sleep_forever()

        compacted = trio.Event()
        async with env.connect() as db, background() as start:
            taken, kept = [
                start(lambda key: serve_forever(db, Worker("old"), key, ttl=60), key)
                for key in ("taken", "kept")
            ]
            await trio.sleep(1)
            link = env.sim.network.link(env.sim.host("app"), env.sim.host("n1"))
            link.cut += 1
            env.sim.network.reset_between(env.sim.host("app"), env.sim.host("n1"))
            env.start("other", take_over)
            await compacted.wait()
            link.cut -= 1
            assert type(await taken.wait()) is tercet.LeaseLost
            assert [await db.at(key).call(Worker.whose) for key in ("taken", "kept")] == ["new", "old"]
            assert not kept.has_ended

    with_cluster(test)


def test_restore_ends_the_newer_keys_and_revives_no_instance() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, env.connect() as caller, background() as start:
            process = start(serve_forever, db, Worker("process"))
            async with db.serve(Worker(), "ended"):
                await trio.sleep(1)
                snapshot = await save_snapshot(db)
            for _ in range(10):
                await db.put("later", "")
            newer = start(serve_forever, db, Worker("newer"), "newer")
            assert await caller.at("newer").call(Worker.whose) == "newer"
            await restore_snapshot(env, snapshot)
            assert type(await newer.wait()) is tercet.LeaseLost
            await trio.sleep(8)
            [key] = await caller.served(Worker)
            assert await caller.at(key).call(Worker.whose) == "process"
            assert not process.has_ended
            async with db.serve(Worker("after"), "newer"):
                assert await caller.at("newer").call(Worker.work, 1) == "after"

    with_cluster(test)


def test_unused_copy_is_dropped_and_loaded_again() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, env.connect() as caller:
            for name in ("first", "second"):
                async with db.serve(Worker(name), "w"):
                    assert await caller.at("w").call(Worker.whose) == name
                directory = caller._remote()._keys.directory("Worker")
                assert directory.revision
                await trio.sleep(2 * CACHE_SECONDS + 1)
                assert not directory.revision

    with_cluster(test, options={"heartbeat_interval_ms": 1000, "election_timeout_ms": 5000})


def test_known_and_new_callers_need_no_quorum_but_served_does() -> None:
    async def test(env: ClusterEnv) -> None:
        url = env.cluster.client_url("n1")
        async with tercet.connect(url) as db, tercet.connect(url) as known, background() as start:
            start(lambda: serve_forever(db, Worker("w"), "w", ttl=60))
            assert await known.at("w").call(Worker.whose) == "w"
            env.sim.kill("n2")
            env.sim.kill("n3")
            await trio.sleep(10)
            async with tercet.connect(url) as new:
                for caller in (known, new):
                    assert await caller.at("w").call(Worker.whose) == "w"
            with pytest.raises((tercet.Unavailable, tercet.OutcomeUnknown)):
                await known.served(Worker)

    with_cluster(test, members=3)
