"""A ``serve`` ends with its ``held``, and gets its grace before a planned loss."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import Any

import pytest
import trio

import tercet

from tests.support.net.client.remote import (
    FOREVER,
    Broken,
    Job,
    Script,
    Site,
    Worker,
    clean_up,
    now,
    on_site,
    serve_forever,
    sleep,
    until,
)


@on_site()
@pytest.mark.parametrize("source", ["serve", "spread"])
async def test_block_in_another_task_ends_with_a_held_whose_lease_remains(site: Site, source: str) -> None:
    db = site.callee
    handles: list[tercet.LockHandle] = []

    async def hold(key: str, held: tercet.LockHandle) -> None:
        handles.append(held)
        try:
            await sleep(FOREVER)
        finally:
            await clean_up(2)

    async def own() -> None:
        block = db.serve(Script(now), "k") if source == "serve" else db.spread("s", ["k"], hold)
        async with block as held:
            await (hold("k", held) if source == "serve" else sleep(FOREVER))

    await site.serve(db, Script(now), "keeps the lease")
    site.start(own)
    await until(lambda: handles)
    server = await site.serve(db, Worker(), "w", held=handles[0])
    await site.caller.delete(handles[0].key)
    assert type(await server.wait(1)) is tercet.LeaseLost
    await sleep(0.5)
    assert not handles[0].lease.lost and await db.served(Worker) == []


@on_site("asyncio", "trio")
@pytest.mark.parametrize("other", ["lock", "spread"])
async def test_block_inside_another_block_does_not_wait_for_the_task_of_its_held(
    site: Site, other: str
) -> None:
    db = site.callee
    handles: list[tercet.LockHandle] = []
    servers = []

    async def own(key: str, held: tercet.LockHandle) -> None:
        handles.append(held)
        try:
            await sleep(FOREVER)
        finally:
            await clean_up(3)

    async def serve(*_: object) -> None:
        servers.append(await site.serve(db, Worker(), "w", held=handles[0]))
        await sleep(FOREVER)

    async def run_other_block() -> None:
        async with db.lock("l") if other == "lock" else db.spread("other", ["k"], serve):
            await (serve() if other == "lock" else sleep(FOREVER))

    async with db.spread("s", ["k"], own):
        await until(lambda: handles)
        site.start(run_other_block)
        await until(lambda: servers)
        left_at = now()
        ended_at = site.start(end_time_of, servers[0])
    assert await ended_at.wait() - left_at < 1
    assert type(servers[0].outcome) is tercet.LeaseLost


async def end_time_of(job: Job) -> float:
    await job.wait()
    return now()


@on_site("trio")
async def test_block_that_its_task_cannot_cancel_ends_with_the_held(site: Site) -> None:
    db = site.callee

    async def own(key: str, held: tercet.LockHandle) -> None:
        with trio.CancelScope(shield=True):  # as if it ran in a thread
            await serve_forever(db, Worker(), key, held=held)

    async with db.spread("s", ["w"], own):
        await site.caller.at("w").call(Worker.whose)
        left_at = now()
    assert now() - left_at < 1


@on_site("asyncio", "trio")
async def test_block_in_a_task_ends_with_it_and_its_cleanup_may_write(site: Site) -> None:
    db = site.callee
    outlasting = []

    async def own(key: str, held: tercet.LockHandle) -> None:
        outlasting.append(await site.serve(db, Worker(), "outlasting", held=held))
        async with db.serve(Worker(), key, held=held):
            try:
                await sleep(FOREVER)
            finally:
                if site.library != "trio":
                    await sleep(1)
                    await db.put("cleanup", "done", held=held)

    async with db.spread("s", ["w"], own):
        assert await site.caller.at("w").call(Worker.whose) == ""
    assert type(await outlasting[0].wait(1)) is tercet.LeaseLost
    assert await db.get("cleanup") == (None if site.library == "trio" else "done")


@on_site()
@pytest.mark.parametrize(("grace", "seconds"), [(30, 3), (1, 1), (0, 0)])
async def test_node_that_leaves_lets_calls_write_within_the_grace(
    site: Site, grace: int, seconds: int
) -> None:
    db = site.callee
    started = []

    async def own(key: str, held: tercet.LockHandle) -> None:
        async def write_late() -> None:
            started.append(key)
            await sleep(3)
            await db.put("value", "written", held=held)

        await serve_forever(db, Script(write_late), key, held=held, grace=grace)

    async with db.spread("s", ["busy", "idle"], own):
        call = site.start(site.caller.at("busy").call, Script.run)
        await until(lambda: started)
        new_call = site.start(call_after, 0.5, site.caller, "busy")
        served = site.start(served_after, 0.5, site.caller)
        left_at = now()
    assert now() - left_at == pytest.approx(seconds, abs=0.4)
    assert type(await call.wait()) is (type(None) if grace == 30 else tercet.OutcomeUnknown)
    assert await served.wait() == (["busy"] if grace else [])
    assert started == ["busy"] and not new_call.has_ended


@on_site()
async def test_node_that_leaves_and_closes_its_client_first_sends_its_results(site: Site) -> None:
    started = []

    async def read_late() -> bytes:
        started.append(True)
        await sleep(1)
        return bytes(1 << 20)

    async with site.connect() as db:

        async def own(key: str, held: tercet.LockHandle) -> None:
            await serve_forever(db, Script(read_late), key, held=held, grace=30)

        async with db.spread("s", ["k"], own):
            calls = [site.start(site.caller.at("k").call, Script.run) for _ in range(24)]
            await until(lambda: len(started) == len(calls))
    assert {type(await call.wait()) for call in calls} == {bytes}


@on_site()
@pytest.mark.parametrize("source", ["serve", "spread"])
async def test_later_results_of_another_key_do_not_prolong_the_grace(site: Site, source: str) -> None:
    db = site.callee

    async def fetch_forever() -> None:
        while True:
            await site.caller.at("other").call(Worker.echo, bytes(20_000))
            await sleep(0.01)

    async def own(key: str, held: tercet.LockHandle) -> None:
        await serve_forever(db, Worker(), key, held=held, grace=1)

    await site.serve(db, Worker(), "other")
    site.start(fetch_forever)
    async with db.serve(Worker(), "w", grace=1) if source == "serve" else db.spread("s", ["w"], own):
        await site.caller.at("w").call(Worker.whose)
        await sleep(0.1)
        left_at = now()
    assert now() - left_at < 0.5


async def call_after(seconds: float, db: Any, key: str) -> None:
    await sleep(seconds)
    await db.at(key).call(Script.run)


async def served_after(seconds: float, db: Any) -> Any:
    await sleep(seconds)
    return await db.served(Script)


@on_site("trio")
async def test_key_that_moves_to_a_new_node_fails_no_call(site: Site) -> None:
    async def node(db: Any, name: str) -> None:
        async def own(key: str, held: tercet.LockHandle) -> None:
            await serve_forever(db, Worker(name), key, held=held, grace=30)

        async with db.spread("s", ["a", "b"], own, node=name, ttl=2):
            await sleep(FOREVER)

    site.start(node, site.callee, "old")
    calls = [site.start(site.caller.at(key).call, Worker.work, 6) for key in "ab"]
    await sleep(1)
    site.start(node, site.caller, "new")
    assert [await call.wait() for call in calls] == ["old", "old"]
    assert sorted([await site.caller.at(key).call(Worker.whose) for key in "ab"]) == ["new", "old"]


@on_site()
@pytest.mark.parametrize("key", ["k", None])
async def test_exit_after_an_error_waits_one_second_for_a_silent_member(site: Site, key: str | None) -> None:
    with ExitStack() as faults, pytest.raises(Broken):
        async with site.callee.serve(Worker(), key, grace=30):
            faults.enter_context(site.world.pause("n1"))
            left_at = now()
            raise Broken
    assert now() - left_at == pytest.approx(1, abs=0.1)


@on_site("trio")
@pytest.mark.parametrize("is_lost", [False, True])
async def test_exit_under_a_remaining_lease_waits_only_for_a_row_that_it_has(
    site: Site, is_lost: bool
) -> None:
    await site.serve(site.callee, Script(now), "keeps the lease")
    with ExitStack() as faults, suppress(Broken, tercet.LeaseLost):
        async with site.callee.serve(Worker(), "k") as held:
            try:
                if is_lost:
                    await site.caller.delete(held.key, held=tercet.UNFENCED)
                    await sleep(FOREVER)
                raise Broken
            finally:
                faults.enter_context(site.world.pause("n1"))
                left_at = now()
    assert now() - left_at == pytest.approx(0 if is_lost else 1, abs=0.1)


@on_site()
@pytest.mark.parametrize("source", ["election", "semaphore", "queue"])
async def test_block_ends_with_the_block_of_another_client(site: Site, source: str) -> None:
    db = site.caller
    await db.queue("q").put("item")
    blocks = {
        "election": lambda: db.election("e").campaign("me"),
        "semaphore": lambda: db.semaphore("s", 2),
        "queue": lambda: db.queue("q").take(),
    }
    async with blocks[source]() as held:
        server = await site.serve(site.callee, Worker(), "w", held=held)
    assert type(await server.wait(0.2)) is tercet.LeaseLost
    assert await db.served(Worker) == []
