"""Tests that WAL writes are paused while a snapshot is installed."""

from __future__ import annotations

import trio

from tercet.core.raft.types import Entry, HardState, SnapshotMeta
from tercet.net.replica.persist import Persister, SnapshotInstaller
from tercet.net.world import Clock, World

from tests.support.simulated_host import run_in_world


class Log:
    """A fake log whose writes take 1 second. Records when each starts and ends."""

    def __init__(self, clock: Clock, seen: list[str]) -> None:
        self._clock = clock
        self._seen = seen

    def start_append(self, *arguments: object) -> bool:
        return False  # leave every write to ``append``

    async def append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> None:
        self._seen.append(f"write {entries[0].index}")
        await self._clock.sleep(1.0)
        self._seen.append(f"written {entries[-1].index}")


async def _install_while_writing(world: World) -> list[str]:
    seen: list[str] = []
    persister: Persister = Persister(
        Log(world.clock, seen), world.new_waker(), lambda batch: persister.start()
    )
    installer = SnapshotInstaller(world.clock, persister)

    def enqueue(index: int) -> None:
        persister.enqueue(None, (Entry(1, index),), 1)
        persister.start()

    async def install(meta: SnapshotMeta) -> None:
        assert installer.pending
        seen.append(f"install {meta.index}")
        enqueue(meta.index + 1)
        await world.clock.sleep(3.0)
        seen.append("installed")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(persister.run)
        nursery.start_soon(installer.run, install)
        enqueue(1)
        await world.clock.sleep(0.5)
        enqueue(2)
        installer.schedule(SnapshotMeta(index=9, term=1, voters=(1,)))
        await world.clock.sleep(6.0)
        assert not installer.pending
        persister.start()
        await world.clock.sleep(2.0)
        nursery.cancel_scope.cancel()
    return seen


def test_install_waits_for_queued_writes_and_pauses_new_ones() -> None:
    assert run_in_world(_install_while_writing, seed=1) == [
        "write 1", "written 1", "write 2", "written 2", "install 9", "installed", "write 10", "written 10",
    ]  # fmt: skip
