"""A small query does not wait for all the scans of its own client, and does not starve them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
import trio

import tercet
from tercet.net.world import UserJob
from tercet.sim.world.user_code import SimUserCode

SCANS = 12
SCAN_SECONDS = 0.1
Read = Callable[[], Awaitable[object]]


class Shop(tercet.StateMachine):
    @tercet.query
    def scan_orders(self) -> None:
        pass

    @tercet.query
    def scan_stock(self) -> None:
        pass

    @tercet.query
    def lookup(self) -> None:
        pass


async def run_with_slow_scans(_: SimUserCode, job: UserJob, limit: float, close: Callable[[], None]) -> None:
    """Like ``SimUserCode.run``, but each scan takes virtual time."""
    outcome = None
    with suppress(StopIteration):
        while True:
            call = job.send(outcome)
            if "scan" in call.name:
                close()
                await trio.sleep(SCAN_SECONDS)
            outcome = call.run()


async def count_scans_before(lookups: list[Read], scans: list[Read]) -> int:
    """Start the lookups when the first scan has ended. Return how many more scans end before they do."""
    ended, endings = trio.open_memory_channel[object](len(scans))

    async def run_scan(scan: Read) -> None:
        ended.send_nowait(await scan())

    async with trio.open_nursery() as nursery:
        for scan in scans:
            nursery.start_soon(run_scan, scan)
        await endings.receive()
        async with trio.open_nursery() as lookup_nursery:
            for lookup in lookups:
                lookup_nursery.start_soon(lookup)
        count = ended.statistics().current_buffer_used
        while nursery.child_tasks:  # the scans must end although lookups continue
            await lookups[0]()
    return count


@pytest.mark.costly
@pytest.mark.parametrize(("clients", "lookups"), [(1, 1), (1, 200), (SCANS // 2, 1)])
def test_lookups_pass_slow_queries(clients: int, lookups: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimUserCode, "run", run_with_slow_scans)

    async def test(_: tercet.SimulatedWorld) -> None:
        async with AsyncExitStack() as stack:
            scans: list[Read] = []
            for _client in range(clients):
                db = await stack.enter_async_context(tercet.connect(timeout=60))
                await db.call(Shop.lookup)
                scans += [partial(db.call, Shop.scan_orders), partial(db.call, Shop.scan_stock)]
            scans *= SCANS // len(scans)
            assert await count_scans_before([partial(db.call, Shop.lookup)] * lookups, scans) <= 4

    tercet.SimulatedWorld(1, members=1, machines=[Shop]).run(test)
