"""A call is a child task: its cancellation reaches the remote task, and waits for it."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from contextvars import ContextVar

import anyio
import pytest

import tercet
from tercet.net.client.remote import hosting

from tests.support.net.client.remote import (
    CANCELLED,
    FOREVER,
    LIBRARIES,
    Script,
    Site,
    Worker,
    move_on_after,
    now,
    on_site,
    sleep,
    until,
)


@on_site(*LIBRARIES)
async def test_timeout_waits_for_the_remote_cleanup(site: Site) -> None:
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        for db in (site.caller, site.callee):
            started_at = now()
            async with move_on_after(1):
                await db.at("w").call(Worker.work, cleanup=2)
            assert not worker.running
            assert 3 <= round(now() - started_at, 6) < 3.5
    assert worker.cancelled == 2


@on_site(*LIBRARIES)
async def test_cancellation_reaches_the_end_of_a_chain_of_calls(site: Site) -> None:
    worker = Worker()
    middle = Script(lambda: site.callee.at("w").call(Worker.work, cleanup=1))
    async with site.caller.serve(worker, "w"), site.callee.serve(middle, "middle"):
        job = site.start(site.caller.at("middle").call, Script.run)
        await until(lambda: worker.running)
        job.cancel()
        await sleep(0.5)
        job.cancel()
        await job.wait()
        assert (worker.cancelled, worker.running) == (1, 0)


@on_site(*LIBRARIES)
async def test_slow_cleanup_delays_its_caller_by_a_limited_time(site: Site) -> None:
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        started_at = now()
        async with move_on_after(1):
            await site.caller.at("w").call(Worker.work, cleanup=20)
        assert 6 <= now() - started_at < 7
        # Plain asyncio has no shield, so a cleanup that is this slow counts as a missed cancellation.
        assert worker.running == (site.library != "asyncio")
    assert not worker.running


@on_site("trio", "anyio")
async def test_shielded_section_of_a_method_is_completed(site: Site) -> None:
    steps = []

    async def commit() -> None:
        with anyio.CancelScope(shield=True):
            steps.append("begun")
            await sleep(2)
            steps.append("committed")
        await sleep(FOREVER)

    async with site.callee.serve(Script(commit), "s"):
        async with move_on_after(1):
            await site.caller.at("s").call(Script.run)
        assert steps == ["begun", "committed"]


@on_site("anyio")
@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_cleanup_after_a_shield_can_wait_unless_the_key_is_lost(
    site: Site, is_taken_over: bool
) -> None:
    steps = []

    async def commit() -> None:
        try:
            with anyio.CancelScope(shield=True):
                steps.append("begun")
                await sleep(2)
            await sleep(FOREVER)
        finally:
            steps.append("cancelled")
            await sleep(1)
            steps.append("cleaned")

    await site.serve(site.callee, Script(commit), "s")
    job = site.start(site.caller.at("s").call, Script.run)
    await until(lambda: steps)
    if is_taken_over:
        await site.serve(site.caller, Script(commit), "s")
    else:
        job.cancel()
    await sleep(4)
    assert steps == (["begun", "cancelled"] if is_taken_over else ["begun", "cancelled", "cleaned"])


@on_site("asyncio", "anyio")
@pytest.mark.parametrize(("end", "seconds"), [("cancellation", 5.4), ("takeover", 0.5)])
async def test_method_that_drops_a_cancellation_gets_another(site: Site, end: str, seconds: float) -> None:
    steps = []

    async def stubborn() -> None:
        steps.append("begun")
        with suppress(asyncio.CancelledError):
            await sleep(FOREVER)
        try:
            await sleep(FOREVER)
        finally:
            steps.append("ended")

    await site.serve(site.callee, Script(stubborn), "s")
    job = site.start(site.caller.at("s").call, Script.run)
    await until(lambda: steps)
    if end == "takeover":
        await site.serve(site.caller, Script(stubborn), "s")
    else:
        job.cancel()
    await until(lambda: "ended" in steps, seconds)


@on_site(*LIBRARIES)
async def test_cancelled_task_sends_no_call(site: Site) -> None:
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        await site.caller.at("w").call(Worker.whose)
        if site.library == "asyncio":
            task = asyncio.current_task()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await site.caller.at("w").call(Worker.work)
            task.uncancel()
        else:
            with anyio.CancelScope() as scope:
                scope.cancel()
                await site.caller.at("w").call(Worker.work)
        await sleep(1)
        assert not worker.started


@on_site(*LIBRARIES)
async def test_call_that_is_cancelled_while_it_waits_for_an_owner_never_starts(site: Site) -> None:
    started_at = now()
    async with move_on_after(1):
        await site.caller.at("w").call(Worker.work)
    assert now() - started_at < 1.2
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        await sleep(5)
    assert not worker.started


@on_site(*LIBRARIES)
async def test_exit_cancels_the_calls_and_waits_for_them(site: Site) -> None:
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        job = site.start(site.caller.at("w").call, Worker.work, FOREVER, 1)
        await until(lambda: worker.running)
    assert (worker.cancelled, worker.running) == (1, 0)
    error = await job.wait(1)
    assert type(error) is tercet.OutcomeUnknown
    assert "its instance has ended" in str(error)


@on_site()
async def test_calls_run_concurrently_and_may_call_back(site: Site) -> None:
    there = Script(lambda: site.callee.at("here").call(Worker.work, 2))
    async with site.callee.serve(there, "there"), site.caller.serve(Worker("me"), "here"):
        jobs = [site.start(site.caller.at("there").call, Script.run) for _ in range(100)]
        await until(lambda: all(job.has_ended for job in jobs), 3)
        assert {job.outcome for job in jobs} == {"me"}


@on_site()
async def test_method_has_a_copy_of_the_context_of_its_server(site: Site) -> None:
    tenant = ContextVar[str]("tenant")

    async def swap() -> str:
        return tenant.set("of an earlier call").old_value

    tenant.set("of the server")
    async with site.callee.serve(Script(swap), "s"):
        tenant.set("of the caller")
        for db in (site.caller, site.caller, site.callee):
            assert await db.at("s").call(Script.run) == "of the server"


@on_site()
@pytest.mark.parametrize("lost", ["caller", "callee"])
async def test_loss_of_one_process_ends_the_call_in_the_other(site: Site, lost: str) -> None:
    worker = Worker()

    async def other_process() -> None:
        async with tercet.connect() as db:
            with suppress(tercet.TercetError):
                if lost == "caller":
                    await db.at("w").call(Worker.work)
                async with db.serve(worker, "w", ttl=60):
                    await sleep(FOREVER)

    site.world.host("other", other_process)
    if lost == "caller":
        await site.serve(site.callee, worker, "w")
    else:
        job = site.start(site.caller.at("w").call, Worker.work)
    await until(lambda: worker.running)
    with site.world.cut("other"):
        await until(lambda: not worker.running, 5.1)
        if lost == "callee":
            assert not job.has_ended, "the caller has continued before its task was cancelled"
            assert type(await job.wait(2)) is tercet.OutcomeUnknown
    assert worker.started == 1


@on_site("asyncio")
async def test_blocked_loop_of_a_caller_counts_as_its_loss(site: Site) -> None:
    worker = Worker()

    async def other_process() -> None:
        async with tercet.connect() as db, db.serve(worker, "w"):
            with suppress(*CANCELLED):
                await sleep(FOREVER)

    site.world.host("other", other_process)
    job = site.start(site.caller.at("w").call, Worker.work)
    await until(lambda: worker.running)
    time.sleep(6)  # noqa: ASYNC251
    assert not worker.running
    assert type(await job.wait(1)) is tercet.OutcomeUnknown
    assert await site.caller.at("w").call(Worker.whose) == ""


@on_site()
async def test_loss_of_a_caller_with_many_calls_lets_other_tasks_run(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An embedded member shares the loop, and would miss its heartbeats."""
    monkeypatch.setattr(hosting, "CANCELS_MAX", 4)
    worker = Worker()
    async with site.callee.serve(worker, "w"):
        for _ in range(40):
            site.start(site.caller.at("w").call, Worker.work, FOREVER, 1)
        await until(lambda: worker.running == 40)
        driver = site.callee._loop_endpoint().driver
        driver.remove_link(driver.endpoint.link)
        counts = [0]
        while counts[-1] < 40:
            await sleep(0)
            counts.append(worker.cancelled)
            assert counts[-1] - counts[-2] <= 12
            assert len(counts) < 40, "the cancellations wait for the cleanups of earlier tasks"
