"""A remote generator: its window, its interruptions, and the steps of its reader."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import anyio
import pytest

import tercet
from tercet.core.remote.frames import STREAM_WINDOW_BYTES, VALUE_BYTES_MAX

from tests.support.net.client.remote import (
    CANCELLED,
    FOREVER,
    LIBRARIES,
    Broken,
    Script,
    Site,
    SoldOut,
    Worker,
    background,
    clean_up,
    generating,
    move_on_after,
    now,
    on_site,
    read_all,
    sleep,
    until,
)


@on_site()
async def test_items_arrive_once_and_in_order(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"):
        for db in (site.caller, site.callee):
            assert await read_all(db, "w", Worker.count, 0) == []
            assert await read_all(db, "w", Worker.count, 3, 7) == [0, 1, 2]
        assert await read_all(site.caller, "w", Worker.chunks, 400_000, 2) == [
            b"\0" * 400_000,
            b"\1" * 400_000,
        ]


@on_site()
async def test_generator_waits_for_its_reader_and_holds_up_no_other_call(site: Site) -> None:
    worker = Worker("w")
    size = 10_000
    async with site.callee.serve(worker, "w"), site.caller.at("w").stream(Worker.chunks, size, 100) as items:
        for taken in (0, 30):
            await sleep(8)
            assert STREAM_WINDOW_BYTES / 2 < (worker.yielded - taken) * size <= STREAM_WINDOW_BYTES + size
            assert await site.caller.at("w").call(Worker.whose) == "w"
            assert [(await anext(items))[0] for _ in range(30)] == list(range(taken, taken + 30))


@on_site("asyncio")
async def test_generator_that_computes_without_a_wait_lets_others_run(site: Site) -> None:
    async def compute() -> AsyncIterator[int]:
        for number in range(80):
            time.sleep(0.1)  # noqa: ASYNC251
            yield number

    async with site.callee.serve(generating(compute), "s"), site.caller.at("s").stream(Script.items) as items:
        started_at = now()
        assert await anext(items) == 0
        assert now() - started_at < 2
        assert [item async for item in items] == list(range(1, 80))


@on_site(*LIBRARIES)
@pytest.mark.parametrize("waits_in", ["await", "yield"])
async def test_leaving_cancels_the_generator_and_waits_for_it(site: Site, waits_in: str) -> None:
    steps = []

    async def endless() -> AsyncIterator[int]:
        try:
            async with background() as start:
                child = start(sleep, FOREVER)
                while True:
                    yield 0
                    if waits_in == "await":
                        await sleep(FOREVER)
        except CANCELLED:
            await clean_up(1)
            steps.append(child.has_ended)
            raise

    async with site.callee.serve(generating(endless), "s"):
        async with site.caller.at("s").stream(Script.items) as items:
            await anext(items)
            await sleep(1)
        assert steps == [True]


@on_site()
@pytest.mark.parametrize("error", [Broken, SoldOut])
async def test_error_follows_the_items_before_it(site: Site, error: type[Exception]) -> None:
    async def fail_late() -> AsyncIterator[int]:
        yield 1
        yield 2
        raise error("tea")

    async with (
        site.callee.serve(generating(fail_late), "s"),
        site.caller.at("s").stream(Script.items) as items,
    ):
        await sleep(1)
        assert [await anext(items), await anext(items)] == [1, 2]
        for _ in range(2):  # a second step must not look like a normal end
            with pytest.raises(SoldOut if error is SoldOut else tercet.RemoteError):
                await anext(items)


@on_site()
@pytest.mark.parametrize(
    ("item", "error", "text"),
    [("two", TypeError, "declared type"), (bytes(VALUE_BYTES_MAX), ValueError, "stream the data in pieces")],
    ids=["wrong type", "too large"],
)
async def test_item_that_cannot_be_sent_fails_the_stream(
    site: Site, item: Any, error: type[Exception], text: str
) -> None:
    steps = []

    class Lenient:
        @tercet.remote
        async def items(self) -> AsyncIterator[bytes]:
            try:
                async with background():
                    for each in (b"one", item, b"three"):
                        with suppress(Exception):
                            yield each
            finally:
                steps.append("closed")

    async with site.callee.serve(Lenient(), "s"), site.caller.at("s").stream(Lenient.items) as items:
        assert await anext(items) == b"one"
        with pytest.raises(tercet.RemoteError, match=text):
            await anext(items)
        assert steps == ["closed"]
    assert [type(bug) for bug in site.bugs] == [error]


@on_site(*LIBRARIES)
async def test_timeout_around_a_yield_is_the_generators_own(site: Site) -> None:
    timeouts = []

    async def impatient() -> AsyncIterator[int]:
        number = 0
        while len(timeouts) < 2:
            async with move_on_after(1):
                while True:
                    number += 1
                    yield number
            timeouts.append(number)

    async with (
        site.callee.serve(generating(impatient), "s"),
        site.caller.at("s").stream(Script.items) as items,
    ):
        await sleep(3)
        assert [item async for item in items] == list(range(1, timeouts[-1] + 1))


@on_site()
async def test_timeouts_of_a_generator_do_not_let_it_outrun_its_reader(site: Site) -> None:
    yielded = []

    async def impatient() -> AsyncIterator[int]:
        while True:
            async with move_on_after(0.1):
                yielded.append(now())
                yield 0

    async with site.callee.serve(generating(impatient), "s"), site.caller.at("s").stream(Script.items):
        await sleep(3)
        assert yielded[-1] < now() - 2


@on_site(*LIBRARIES)
async def test_generator_that_ignores_its_cancellation_is_closed(site: Site) -> None:
    steps = []

    async def stubborn() -> AsyncIterator[int]:
        try:
            async with background():
                while True:
                    with suppress(*CANCELLED):
                        yield 0
        finally:
            steps.append("closed")

    async with site.callee.serve(generating(stubborn), "s"):
        async with site.caller.at("s").stream(Script.items) as items:
            await anext(items)
        assert steps == ["closed"]
        await sleep(1)  # the block is still open


@on_site("trio", "anyio")
async def test_generator_that_yields_inside_a_shield_is_closed(site: Site) -> None:
    steps = []

    async def shielded() -> AsyncIterator[int]:
        try:
            with anyio.CancelScope(shield=True):
                async with anyio.create_task_group():
                    while True:
                        yield 0
        finally:
            steps.append("closed")

    async with site.callee.serve(generating(shielded), "s"):
        async with site.caller.at("s").stream(Script.items) as items:
            await anext(items)
        assert steps == ["closed"]
        await sleep(1)
    assert not site.bugs


@on_site(*LIBRARIES)
async def test_end_of_the_instance_is_no_normal_end_of_its_stream(site: Site) -> None:
    async def quiet() -> AsyncIterator[int]:
        yield 1
        with suppress(*CANCELLED):
            await sleep(FOREVER)

    server = await site.serve(site.callee, generating(quiet), "s")
    async with site.caller.at("s").stream(Script.items) as items:
        assert await anext(items) == 1
        server.cancel()
        with pytest.raises(tercet.OutcomeUnknown, match="its instance has ended"):
            await anext(items)


@on_site(*LIBRARIES)
async def test_cancelled_step_loses_no_item(site: Site) -> None:
    received = []
    async with site.callee.serve(Worker(), "w"), site.caller.at("w").stream(Worker.count, 5, 0.3) as items:
        while len(received) < 5:
            async with move_on_after(0.05):
                received.append(await anext(items))
    assert received == [0, 1, 2, 3, 4]


@on_site(*LIBRARIES)
async def test_step_with_a_buffered_item_is_a_checkpoint(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"), site.caller.at("w").stream(Worker.count, 5) as items:
        await sleep(1)
        assert await anext(items) == 0
        if site.library == "asyncio":
            asyncio.current_task().cancel()
            with pytest.raises(asyncio.CancelledError):
                await anext(items)
            asyncio.current_task().uncancel()
        else:
            with anyio.CancelScope() as scope:
                scope.cancel()
                await anext(items)
        assert await anext(items) == 1


@on_site()
async def test_tasks_that_share_a_stream_get_each_item_once(site: Site) -> None:
    async with site.callee.serve(Worker(), "w"), site.caller.at("w").stream(Worker.count, 20, 0.05) as items:

        async def read() -> list[int]:
            return [item async for item in items]

        jobs = [site.start(read) for _ in range(3)]
        await until(lambda: all(job.has_ended for job in jobs))
    assert sorted(item for job in jobs for item in job.outcome) == list(range(20))


@on_site()
async def test_stream_works_only_inside_its_one_block(site: Site) -> None:
    stream = site.caller.at("w").stream(Worker.count, 5, FOREVER)
    with pytest.raises(RuntimeError, match="is not open"):
        await anext(stream)
    async with site.callee.serve(Worker(), "w"):
        async with stream:
            await anext(stream)
            reader = site.start(anext, stream)
            await sleep(1)
        assert "is not open" in str(await reader.wait(1))
        with pytest.raises(RuntimeError, match="already entered"):
            await stream.__aenter__()
