"""The end of a client or of a loop, several loops on one client, and that nothing is left behind."""

from __future__ import annotations

import asyncio
import gc
import re
import threading
import weakref
from collections import Counter
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote import callee
from tercet.net.client.holding.fencing import Block
from tercet.net.client.rpc.lifetime import ClientClosed

from tests.support.net.client.remote import (
    FOREVER,
    LIBRARIES,
    Site,
    Worker,
    move_on_after,
    on_site,
    read_all,
    serve_forever,
    sleep,
    until,
)


@on_site(*LIBRARIES)
async def test_closing_a_client_ends_its_calls_at_once(site: Site) -> None:
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        async with site.connect(timeout=30) as db:
            target = db.at("w")
            call = site.start(target.call, Worker.work)
            stream = site.start(read_all, db, "w", Worker.count, 5, FOREVER)
            waiting = site.start(db.at("nobody").call, Worker.work)
            await until(lambda: worker.running == 2)
        for job in (call, stream):
            assert type(await job.wait(0.5)) is tercet.OutcomeUnknown
        assert type(await waiting.wait(0.5)) is ClientClosed
        await until(lambda: not worker.running, 0.5)
        with pytest.raises(ClientClosed):
            await target.call(Worker.whose)


@on_site(*LIBRARIES)
@pytest.mark.parametrize("key", ["w", None])
async def test_closing_a_client_ends_its_blocks_in_other_tasks(site: Site, key: str | None) -> None:
    worker = Worker()
    async with site.connect() as db:
        server = await site.serve(db, worker, key)
        [name] = await db.served(Worker)
        call = site.start(site.caller.at(name).call, Worker.work)
        await until(lambda: worker.running)
    assert type(await server.wait(2)) in (ClientClosed, tercet.LeaseLost)
    assert type(await call.wait(1)) is tercet.OutcomeUnknown
    assert not worker.running
    await sleep(6 if site.library == "trio" else 1)  # on Trio, the client does not wait for the block's exit
    assert await site.caller.served(Worker) == []


@on_site()
async def test_client_that_is_opened_again_calls_and_serves(site: Site) -> None:
    client = site.connect()
    for name in ("first", "second"):
        async with client as db, db.serve(Worker(name), "w"):
            assert await db.at("w").call(Worker.whose) == await site.caller.at("w").call(Worker.whose) == name


def samples(text: str) -> dict[str, float]:
    """Return the samples of calls, without the label of the process."""
    lines = [re.sub(r',?process="[^"]*"', "", line) for line in text.splitlines()]
    pairs = [
        line.removeprefix("tercet_remote_").split() for line in lines if line.startswith("tercet_remote")
    ]
    return {name: float(value) for name, value in pairs}


@on_site()
async def test_metrics_count_each_outcome_at_both_ends(site: Site) -> None:
    worker = Worker()
    target = site.caller.at("w")
    async with site.callee.serve(worker, "w"):
        jobs = [site.start(target.call, Worker.fail, is_rejection) for is_rejection in (True, False)]
        jobs += [
            site.start(site.caller.at("nobody").call, Worker.work),
            site.start(target.call, Worker.work, 1),
        ]
        site.start(target.call, Worker.work)
        await read_all(site.caller, "w", Worker.count, 2)
        async with move_on_after(0.5):
            await target.call(Worker.work)
        await until(lambda: all(job.has_ended for job in jobs))
        assert samples(await site.caller.metrics())['calls{method="Worker.work"}'] == 1
        assert samples(await site.callee.metrics())['tasks{method="Worker.work"}'] == 1
    await sleep(0.5)
    calls = samples(await site.caller.metrics())
    tasks = samples(await site.callee.metrics())

    def ends(found: dict[str, float], metric: str) -> dict[str, float]:
        pattern = re.compile(metric + r'_ends_total{method="Worker.(\w+)",outcome="(\w+)"}')
        matches = [match for name, count in found.items() if count and (match := pattern.match(name))]
        return {" ".join(match.groups()): found[match.string] for match in matches}

    common = {"fail rejected": 1, "fail failed": 1, "count returned": 1, "work returned": 1}
    assert ends(calls, "call") == common | {"work cancelled": 1, "work unknown": 1, "work unavailable": 1}
    assert ends(tasks, "task") == common | {"work cancelled": 2}
    assert calls['call_ends_total{method="Worker.count",outcome="unknown"}'] == 0
    assert tasks['task_ends_total{method="Worker.count",outcome="failed"}'] == 0
    assert calls['calls{method="Worker.work"}'] == tasks['tasks{method="Worker.work"}'] == 0
    assert calls['call_duration_seconds_count{method="Worker.work"}'] == 4


async def in_other_loop(main: Any) -> Any:
    return await asyncio.to_thread(lambda: asyncio.run(main()))


@on_site("asyncio", "anyio")
async def test_loops_of_one_client_call_each_other_and_run_their_own_methods(site: Site) -> None:
    db = site.callee

    class Located:
        @tercet.remote
        async def thread(self) -> int:
            return threading.get_ident()

    async def other() -> None:
        async with db.serve(Located(), "other"):
            assert await db.at("main").call(Located.thread) == main_thread
            results.append(threading.get_ident())
            await until(lambda: len(results) == 2)

    results: list[int] = []
    main_thread = threading.get_ident()
    async with db.serve(Located(), "main"):
        job = site.start(in_other_loop, other)
        await until(lambda: results)
        results.append(await db.at("other").call(Located.thread))
        assert await job.wait() is None
    assert results[0] == results[1] != main_thread


@on_site("asyncio")
async def test_key_outlasts_another_loop_that_has_served_first(site: Site) -> None:
    steps = []

    async def other() -> None:
        async with site.callee.serve(Worker(), "first"):
            steps.append("first")
            await until(lambda: "second" in steps)

    job = site.start(in_other_loop, other)
    await until(lambda: steps)
    async with site.callee.serve(Worker("second"), "second"):
        steps.append("second")
        assert await job.wait() is None
        assert await site.caller.at("second").call(Worker.work, 12) == "second"


@on_site("asyncio")
async def test_closed_loop_leaves_its_counts_and_nothing_else(site: Site) -> None:
    async def other() -> None:
        await site.caller.at("w").call(Worker.whose)

    async with site.callee.serve(Worker(), "w"):
        await site.caller.at("w").call(Worker.whose)
        for _ in range(3):
            await in_other_loop(other)
        await sleep(3)
        counts = samples(await site.caller.metrics())
    assert counts['call_ends_total{method="Worker.whose",outcome="returned"}'] == 4
    assert list(site.caller._target._remote().by_loop) == [asyncio.get_running_loop()]


@on_site("asyncio")
async def test_stream_refuses_a_step_on_another_loop(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"), site.caller.at("w").stream(Worker.count, 2) as items:
        await sleep(1)
        with pytest.raises(RuntimeError, match="another event loop"):
            await in_other_loop(items.__anext__)
        assert [item async for item in items] == [0, 1]


@on_site("asyncio", "anyio")
async def test_end_of_asyncio_run_ends_its_calls_streams_and_blocks(site: Site) -> None:
    here, there = Worker(), Worker()
    tasks = []

    async def other() -> None:
        db = site.callee
        for work in (
            serve_forever(db, there, "there"),
            db.at("here").call(Worker.work),
            read_all(db, "here", Worker.count, 5, FOREVER),
        ):
            tasks.append(asyncio.create_task(work))
        await until(lambda: (here.running, there.running) == (2, 1))

    async with site.caller.serve(here, "here"):
        call = site.start(site.caller.at("there").call, Worker.work)
        await in_other_loop(other)
        assert (here.running, there.running) == (0, 0)
        assert type(await call.wait(1)) is tercet.OutcomeUnknown
        assert await site.caller.served(Worker) == ["here"]


def task_count(site: Site) -> int:
    if site.library != "trio":
        return len(asyncio.all_tasks())
    return trio.lowlevel.current_statistics().tasks_living


@pytest.mark.costly
@on_site()
async def test_many_blocks_and_calls_leave_nothing_behind(site: Site) -> None:
    workers: weakref.WeakSet[Worker] = weakref.WeakSet()

    async def churn(rounds: range) -> Counter[str]:
        for number in rounds:
            worker = Worker()
            workers.add(worker)
            key = f"w{number}"
            async with site.callee.serve(worker, key, ttl=5 + number):
                target = site.caller.at(key)
                await target.call(Worker.whose)
                with pytest.raises(tercet.Rejected):
                    await target.call(Worker.fail, True)
                async with target.stream(Worker.count, 5, FOREVER), move_on_after(0.05):
                    await target.call(Worker.work)
            del worker
        await sleep(12)  # idle circuits end
        gc.collect()
        modules = ("tercet.core.remote", "tercet.net.client.remote", "tercet.net.client.holding.lease")
        # asyncio keeps a cancelled timer for a while, and its context has the ``Block``.
        kinds = [type(each) for each in gc.get_objects() if not issubclass(type(each), Block)]
        return Counter(kind.__name__ for kind in kinds if str(kind.__module__).startswith(modules))

    before = await churn(range(2))
    tasks = task_count(site)
    assert not await churn(range(2, 14)) - before
    assert task_count(site) <= tasks
    assert not workers
    assert await site.leases() == 0
    assert not await site.caller.range(prefix="tercet/")


@on_site()
async def test_calls_beyond_the_limit_wait_for_a_place(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callee, "TASKS_MAX", 10)
    monkeypatch.setattr(callee, "RESERVED_TASKS", 0)
    worker = Worker("w")
    async with site.callee.serve(worker, "w"):
        for _ in range(10):
            site.start(site.caller.at("w").call, Worker.work, 4)
        await until(lambda: worker.running == 10)
        jobs = [site.start(site.caller.at("w").call, Worker.work, 7) for _ in range(12)]
        outcomes = Counter([str(await job.wait()) for job in jobs])
    refusal = "Worker.work at 'w' was not run within 5 s: its process runs too many calls"
    assert outcomes == {"w": 10, refusal: 2}
    assert worker.started == 20
