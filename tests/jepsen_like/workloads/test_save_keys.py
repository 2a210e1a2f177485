"""The workloads' snapshot download times out if it stalls, but not because the snapshot is large."""

from __future__ import annotations

import pytest

import tercet
from tercet.jepsen_like.workloads.features.snapshot import save_keys
from tercet.net.client.rpc import framing


@pytest.mark.costly
@tercet.simulate(members=1, clients=1, faults="none", seeds=1)
async def test_download_may_take_longer_than_the_request_timeout(world: tercet.SimulatedWorld) -> None:
    async def work() -> None:
        async with tercet.connect() as db:
            await db.put("large", "x" * 1_000_000)
            started = world.now
            saved = await save_keys(db._rpc, b"large")
            db._rpc.request_timeout = (world.now - started) / 2
            assert await save_keys(db._rpc, b"large") == saved

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(framing, "STREAM_WINDOW", 4000)
        await world.run_clients(work)
