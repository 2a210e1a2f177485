"""Once an instance has lost its ``held``, no method starts, and no stream seems complete."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

import tercet

from tests.support.net.client.remote import (
    CANCELLED,
    FOREVER,
    Script,
    Site,
    Worker,
    generating,
    on_site,
    sleep,
    until,
)


@on_site("trio")
async def test_no_method_starts_after_the_lease_of_a_held_has_expired(site: Site) -> None:
    handles = []

    async def hold_in_another_task() -> None:
        async with site.callee.lock("l") as lock:
            handles.append(lock)
            await sleep(FOREVER)

    site.start(hold_in_another_task)
    await until(lambda: handles)
    worker = Worker()
    await site.serve(site.callee, worker, "w", held=handles[0])
    with site.world.cut("app"):
        await until(lambda: handles[0].lost)
        with pytest.raises(tercet.Unavailable):
            await site.callee.at("w").call(Worker.work, 0)
    assert not worker.started


@on_site("asyncio")
async def test_stream_is_interrupted_even_if_its_generator_catches_the_cancellation(site: Site) -> None:
    async def items() -> AsyncIterator[int]:
        yield 0
        with suppress(*CANCELLED):
            await sleep(FOREVER)

    await site.serve(site.callee, generating(items), "s")
    async with site.caller.at("s").stream(Script.items) as stream:
        assert await anext(stream) == 0
        await site.caller.delete(prefix="tercet/serve/")
        with pytest.raises(tercet.OutcomeUnknown):
            await anext(stream)
