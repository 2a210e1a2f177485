"""Who has a key: takeovers, ``held``, ``ttl``, ``grace``, and instances without a key."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from typing import Any

import pytest

import tercet
from tercet import UNFENCED

from tests.support.net.client.remote import (
    FOREVER,
    LIBRARIES,
    Script,
    Site,
    Worker,
    now,
    on_library,
    on_site,
    serve_forever,
    sleep,
    until,
)

ROWS = "tercet/serve/"


class Writer:
    def __init__(self, db: Any) -> None:
        self.db = db

    @tercet.remote
    async def write(self, held: tercet.LockHandle, value: str, is_fenced: bool = True) -> int:
        await self.db.put("value", value, held=held if is_fenced else None)
        return held.revision


@on_site(*LIBRARIES)
@pytest.mark.parametrize("successor", ["caller", "callee"])
async def test_takeover_cancels_the_block_and_its_calls(site: Site, successor: str) -> None:
    old = Worker("old")
    server = await site.serve(site.callee, old, "w", ttl=60)
    call = site.start(site.caller.at("w").call, Worker.work)
    await until(lambda: old.running)
    async with getattr(site, successor).serve(Worker("new"), "w", ttl=60):
        assert type(await server.wait(1)) is tercet.LeaseLost
        assert "another instance has taken it, in the process app" in str(server.outcome)
        assert type(await call.wait(1)) is tercet.OutcomeUnknown
        assert old.cancelled == 1
        await sleep(3)  # the old block's exit must not remove its successor
        for db in (site.caller, site.callee):
            assert await db.at("w").call(Worker.whose) == "new"
        assert await site.caller.served(Worker) == ["w"]
    assert await site.caller.served(Worker) == []


@on_site()
async def test_deletion_of_its_row_ends_a_block_without_a_word_of_a_successor(site: Site) -> None:
    server = await site.serve(site.callee, Worker(), "w")
    await site.caller.delete(prefix=ROWS)
    assert str(await server.wait(1)).endswith("its lease has ended, or its row was deleted")
    await sleep(10)
    assert await site.caller.served(Worker) == []


@on_site()
async def test_exactly_one_of_simultaneous_blocks_remains(site: Site) -> None:
    clients = [site.caller, site.callee] * 3
    jobs = [site.start(serve_forever, db, Worker(str(index)), "w") for index, db in enumerate(clients)]
    await sleep(3)
    [survivor] = [index for index, job in enumerate(jobs) if not job.has_ended]
    assert {type(job.outcome) for job in jobs if job.has_ended} == {tercet.LeaseLost}
    assert await site.caller.at("w").call(Worker.whose) == str(survivor)
    assert len(await site.caller.range(prefix=ROWS)) == 1


@on_site("trio")
async def test_similar_keys_and_other_classes_are_separate(site: Site) -> None:
    keys = ["a", "a/", "a/b", "a%2Fb", "a0", "a\0", "%25", "é" * 90]
    async with AsyncExitStack() as stack:
        for key in keys:
            await stack.enter_async_context(site.callee.serve(Worker(key), key))
        await stack.enter_async_context(site.callee.serve(Script(lambda: sleep(0)), "a"))
        assert [await site.caller.at(key).call(Worker.whose) for key in keys] == keys
        assert await site.caller.served(Worker) == sorted(keys)
        assert await site.caller.served(Script) == ["a"]


@on_site()
async def test_writes_of_the_block_and_its_methods_need_held(site: Site) -> None:
    db = site.callee
    async with db.serve(Writer(db), "w") as held:
        assert await site.caller.at("w").call(Writer.write, "fenced") == held.revision
        with pytest.raises(tercet.RemoteError, match=r"TypeError: put has no `held`.*Writer that is served"):
            await site.caller.at("w").call(Writer.write, "unfenced", is_fenced=False)
        with pytest.raises(TypeError, match="has no `held`"):
            await db.put("value", "unfenced")
        async with db.serve(Worker(), "nested") as inner:
            assert inner.revision > held.revision
        assert not held.lost
        assert inner.lost
        with pytest.raises(tercet.Conflict):  # although its lease is still alive
            await db.put("value", "late", held=inner)
    assert await db.get("value") == "fenced"
    await db.put("value", "outside")


@on_site()
async def test_held_of_a_lock_is_the_only_fence(site: Site) -> None:
    db = site.callee
    async with db.lock("l") as lock:
        with pytest.raises(TypeError, match="serve has no `held`"):
            db.serve(Writer(db), "w")
        with pytest.raises(TypeError, match="needs a key"):
            db.serve(Worker(), held=lock)
        async with db.serve(Writer(db), "w", held=lock) as held:
            assert held is lock
            assert await site.caller.at("w").call(Writer.write, "") == lock.revision
            assert await site.leases() == 1
            with pytest.raises(TypeError, match="serve has no `held`"):
                db.serve(Worker(), "nested")
            for other in (site.caller, db):
                with pytest.raises(tercet.Conflict, match="with the `held` of a lock"):
                    await other.serve(Writer(db), "w", held=UNFENCED).__aenter__()
            assert await site.caller.at("w").call(Writer.write, "") == lock.revision
        assert not lock.lost
        assert await db.served(Writer) == []


@on_site()
async def test_held_takes_a_key_from_any_instance_unless_it_is_lost(site: Site) -> None:
    plain = await site.serve(site.caller, Worker("plain"), "w")
    async with site.callee.lease() as lease:
        first, second, lost = [
            tercet.LockHandle(key, await site.callee.put(key, "", lease=lease), lease)
            for key in (b"first", b"second", b"lost")
        ]
        await site.callee.delete("lost")
        refused = await site.serve(site.callee, Worker("lost"), "w", held=lost)
        assert type(refused.outcome) is tercet.Conflict
        assert await site.callee.at("w").call(Worker.whose) == "plain"
        fenced = await site.serve(site.callee, Worker("first"), "w", held=first)
        assert type(await plain.wait(1)) is tercet.LeaseLost
        async with site.caller.serve(Worker("second"), "w", held=second):
            assert type(await fenced.wait(1)) is tercet.LeaseLost


@on_site()
async def test_block_ends_with_the_lease_of_a_held_from_another_task(site: Site) -> None:
    handles = []

    async def hold() -> None:
        async with site.callee.lock("l") as lock:
            handles.append(lock)
            await sleep(FOREVER)

    site.start(hold)
    await until(lambda: handles)
    worker = Worker()
    server = await site.serve(site.callee, worker, "w", held=handles[0])
    site.start(site.callee.at("w").call, Worker.work)
    await until(lambda: worker.running)
    with site.world.cut("app"):
        assert type(await server.wait(6)) is tercet.LeaseLost
        assert not worker.running


@on_site()
async def test_methods_end_before_spread_moves_their_key(site: Site) -> None:
    workers = {"a": Worker("a"), "b": Worker("b")}
    overlaps = []

    async def node(db: Any, name: str) -> None:
        async def own(key: str, held: tercet.LockHandle) -> None:
            overlaps.extend(worker.name for worker in workers.values() if worker.running)
            await serve_forever(db, workers[name], key, held=held, grace=30)

        async with db.spread("s", ["w"], own, node=name):
            await sleep(FOREVER)

    first = site.start(node, site.callee, "a")
    long_call = site.start(site.caller.at("w").call, Worker.work, FOREVER, 1)
    await until(lambda: workers["a"].running)
    site.start(node, site.caller, "b")
    first.cancel()
    await until(lambda: workers["a"].cancelled, 1)
    assert await site.caller.at("w").call(Worker.whose) == "b"
    assert type(await long_call.wait()) is tercet.OutcomeUnknown
    assert not overlaps


@on_site()
async def test_longer_ttl_outlasts_an_outage_and_equal_ones_share_a_lease(site: Site) -> None:
    short = [await site.serve(site.callee, Worker(), key) for key in ("s1", "s2")]
    long = [await site.serve(site.callee, Worker(key), key, ttl=60) for key in ("l1", "l2")]
    assert await site.leases() == 2
    with site.world.cut("app"):
        assert {type(await job.wait(6)) for job in short} == {tercet.LeaseLost}
        await sleep(10)
    await sleep(15)
    assert not any(job.has_ended for job in long)
    assert await site.caller.at("l1").call(Worker.whose) == "l1"
    assert await site.caller.served(Worker) == ["l1", "l2"]


@on_site()
async def test_entry_with_a_key_needs_a_quorum_and_leaves_nothing_behind(site: Site) -> None:
    await site.serve(site.callee, Worker(), "keeps the lease", ttl=60)
    with site.world.cut("app"):
        for ttl in (60, 61):
            with pytest.raises((tercet.Unavailable, tercet.OutcomeUnknown)):
                await site.callee.serve(Worker(), "w", ttl=ttl).__aenter__()
    await sleep(15)
    assert await site.caller.served(Worker) == ["keeps the lease"]


@on_site()
@pytest.mark.parametrize("raised", [KeyError, tercet.LeaseLost])
async def test_row_of_an_exit_during_an_outage_is_removed_afterward(
    site: Site, raised: type[Exception]
) -> None:
    await site.serve(site.callee, Worker(), "keeps the lease", ttl=60)
    with pytest.raises(raised):
        async with site.callee.serve(Worker(), "w", ttl=60):
            fault = site.world.cut("app")
            left_at = now()
            if raised is KeyError:
                raise KeyError
    assert now() - left_at < (1.1 if raised is KeyError else 6.1)
    await sleep(12)
    fault.heal()
    await sleep(15)
    assert await site.caller.served(Worker) == ["keeps the lease"]


@on_site("asyncio")
async def test_blocked_loop_loses_its_keys_and_starts_no_waiting_call(site: Site) -> None:
    worker = Worker()
    server = await site.serve(site.callee, worker, "w")
    call = site.start(site.callee.at("w").call, Worker.work)
    await asyncio.sleep(0)
    time.sleep(8)  # noqa: ASYNC251
    assert type(await server.wait(1)) is tercet.LeaseLost
    assert type(await call.wait()) is tercet.Unavailable
    assert not worker.started


@on_site(*LIBRARIES)
async def test_grace_lets_short_calls_finish_while_new_ones_wait(site: Site) -> None:
    old = Worker("old")

    async def call_late() -> str:
        await sleep(2)
        return await site.caller.at("w").call(Worker.whose)

    async with site.callee.serve(old, "w", grace=3):
        short, long = [site.start(site.caller.at("w").call, Worker.work, seconds) for seconds in (2, 9)]
        late = site.start(call_late)
        await until(lambda: old.running == 2)
        ended_at = now()
    assert 3 <= now() - ended_at < 3.5
    async with site.callee.serve(Worker("new"), "w", grace=30):
        assert await late.wait() == "new"
        ended_at = now()
    assert now() - ended_at < 0.5
    assert (short.outcome, type(long.outcome)) == ("old", tercet.OutcomeUnknown)


@on_site()
async def test_method_may_write_during_the_grace(site: Site) -> None:
    async def write_late() -> int:
        await sleep(1)
        return await site.callee.put("value", "", held=held)

    async with site.callee.serve(Script(write_late), "s", grace=5) as held:
        call = site.start(site.caller.at("s").call, Script.run)
        await sleep(0.5)
    assert await call.wait() > held.revision


@on_site(*LIBRARIES)
async def test_exception_of_the_body_gives_no_grace_and_is_unchanged(site: Site) -> None:
    worker = Worker()
    for key in ("w", None):
        with pytest.raises(KeyError):
            async with site.callee.serve(worker, key, grace=30):
                site.start(site.caller.at((await site.caller.served(Worker))[0]).call, Worker.work)
                await until(lambda: worker.running)
                raised_at = now()
                raise KeyError
        assert not worker.running
        assert now() - raised_at < 0.5


@on_site()
async def test_each_client_has_its_own_key_without_one(site: Site) -> None:
    async with site.callee.serve(Worker("a")) as held, site.caller.serve(Worker("b")):
        assert held is None
        await site.callee.put("value", "it is no block with a `held`")
        keys = await site.caller.served(Worker)
        assert all(key.startswith("app:") for key in keys)
        assert sorted([await site.caller.at(key).call(Worker.whose) for key in keys]) == ["a", "b"]
        with pytest.raises(ValueError, match="already serves a Worker"):
            await site.callee.serve(Worker()).__aenter__()
        with pytest.raises(TypeError, match="must be served with a key"):
            site.callee.serve(Writer(None))
    assert await site.caller.served(Worker) == []


@on_site()
async def test_instance_without_a_key_survives_an_outage_and_a_deletion(site: Site) -> None:
    async with site.callee.serve(Worker("a")):
        [key] = await site.caller.served(Worker)
        with site.world.cut("app"):
            assert await site.callee.at(key).call(Worker.work, 20) == "a"
        await sleep(15)
        assert await site.caller.served(Worker) == [key]
        await site.caller.delete(prefix=ROWS)
        assert await site.caller.at(key).call(Worker.work, 1) == "a"
        assert await site.caller.served(Worker) == [key]


@on_site()
async def test_instance_without_a_key_begins_during_an_outage(site: Site) -> None:
    fault = site.world.cut("app")
    async with site.callee.serve(Worker()):
        fault.heal()
        await sleep(15)
        assert len(await site.caller.served(Worker)) == 1


@on_site()
async def test_instance_without_a_key_waits_while_another_has_its_name(site: Site) -> None:
    async with site.callee.serve(Worker("process")):
        [key] = await site.caller.served(Worker)
        async with site.caller.serve(Worker("keyed"), key):
            await sleep(40)
            assert await site.caller.at(key).call(Worker.whose) == "keyed"
        assert await site.caller.at(key).call(Worker.whose) == "process"


@pytest.mark.parametrize("library", LIBRARIES[:2])
def test_embedded_member_serves_under_its_name_and_replaces_its_former_process(library: str) -> None:
    starts = []

    async def node() -> None:
        starts.append(None)
        async with tercet.member("n1", peers={"n1": "n1"}) as db, db.serve(Worker(str(len(starts))), ttl=300):
            assert await db.at("n1").call(Worker.echo, bytes(300_000)) == bytes(300_000)
            await sleep(FOREVER)

    async def test(world: tercet.SimulatedWorld) -> None:
        program = world.host("n1").start(on_library(library, node))
        async with tercet.connect("n1:2379", timeout=20) as db:
            assert await db.at("n1").call(Worker.whose) == "1"
            program.kill()
            await sleep(10)
            assert await db.at("n1").call(Worker.whose) == "2"
            async with db.at("n1").stream(Worker.count, 3) as items:
                assert [item async for item in items] == [0, 1, 2]
            assert await db.served(Worker) == ["n1"]

    tercet.SimulatedWorld(1).run(test)
