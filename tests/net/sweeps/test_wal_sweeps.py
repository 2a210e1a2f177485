"""The WAL keeps every acknowledged write, at whichever step an operation or its recovery is disturbed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from itertools import product
from typing import NamedTuple

import pytest
import trio

from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import Identity
from tercet.net.storage.wal import Storage, StorageFailed
from tercet.net.world import World
from tercet.sim.world.host import ProcessDied
from tercet.sim.world.world import Program, SimWorld

from tests.support.plugins.tiers import costly, nightly, nightly_except
from tests.support.sweep import Step, sweep


class Append(NamedTuple):
    hard_state: HardState | None
    entries: tuple[Entry, ...] = ()


class Release(NamedTuple):
    through: int


class Restart(NamedTuple):
    hard_state: HardState
    after: int


Operation = Append | Release | Restart


def entries(term: int, first: int, *sizes: int) -> tuple[Entry, ...]:
    return tuple(Entry(term, index, bytes([index]) * size) for index, size in enumerate(sizes, first))


#: A segment has 4,096 bytes.
SCRIPTS: dict[str, list[Operation]] = {
    "append": [
        Append(HardState(1, 7, 0), entries(1, 1, 10, 900)),
        Append(HardState(2, 8, 1)),
        Append(None, entries(2, 2, 0, 2500)),  # overwrites an entry
        Append(None, entries(2, 4, 6000)),  # exceeds a segment
        Append(HardState(3, 9, 2), entries(3, 3, 2500)),  # shortens the log, across segments
        Append(HardState(3, 9, 3), entries(3, 4, 512)),
    ],
    "release": [
        Append(HardState(1, 7, 0), entries(1, 1, 3000)),
        *(Append(None, entries(1, index, 3000)) for index in (2, 3, 4)),
        Append(HardState(2, 8, 6), entries(2, 5, 1500, 1500)),
        Append(None, entries(2, 7, 3000)),
        Release(5),  # deletes four segments, but not the one that also has entry 6
        Release(6),  # deletes the segment to which the vote was written
    ],
    "restart": [
        Append(HardState(1, 7, 0), entries(1, 1, 3000)),
        Append(None, entries(1, 2, 1000, 1000, 1000)),
        Restart(HardState(2, 8, 3), after=3),  # within the log
        Append(None, entries(2, 4, 3000)),
        Restart(HardState(3, 9, 9), after=9),  # beyond its end
        Append(None, entries(3, 10, 6000)),
        Release(9),
    ],
}


class Log(NamedTuple):
    hard_state: HardState
    entries: tuple[Entry, ...]
    next_index: int


def logs_after(operations: list[Operation]) -> list[Log]:
    """Return the logs that a recovery may find. They differ in the released entries that remain."""
    hard_state = HardState()
    log: tuple[Entry, ...] = ()
    released = 0
    for operation in operations:
        if isinstance(operation, Release):
            released = operation.through
            continue
        hard_state = operation.hard_state or hard_state
        if isinstance(operation, Restart):
            log = ()
            released = operation.after
        elif operation.entries:
            log = (*(entry for entry in log if entry.index < operation.entries[0].index), *operation.entries)
    last_index = log[-1].index if log else released
    optional = sum(entry.index <= released for entry in log)
    return [Log(hard_state, log[start:], last_index + 1) for start in range(optional + 1)]


class Writer:
    """Performs a script on one host, across restarts, and checks each recovery."""

    def __init__(self, script: str, seed: int) -> None:
        self.sim = SimWorld(seed, file_system="posix")
        self.host = self.sim.host("n")
        self.script = SCRIPTS[script]
        self.acknowledged = 0  # operations
        self.torn_bytes = 0  # that the recoveries have removed
        self.scope = trio.CancelScope()
        self.storage: Storage | None = None

    async def open(self, world: World) -> Storage:
        storage, found = await Storage.open(world, "/data", Identity(1, 7), segment_bytes=4096)
        log = Log(found.hard_state, found.entries, found.next_index)
        if log not in logs_after(self.script[: self.acknowledged]):
            self.acknowledged += 1  # a member acts on what it has recovered, so that must stay too
        assert log in logs_after(self.script[: self.acknowledged])
        self.torn_bytes += found.torn_bytes
        return storage

    async def write(self, world: World, end: int | None = None) -> None:
        with trio.CancelScope() as self.scope, suppress(StorageFailed):
            self.storage = await self.open(world)
            with closing(self.storage):
                for operation in self.script[self.acknowledged : end]:
                    await self.perform(self.storage, operation)
                    self.acknowledged += 1

    async def perform(self, storage: Storage, operation: Operation) -> None:
        match operation:
            case Append(hard_state, new):
                await storage.append(hard_state, new)
            case Release(through):
                await storage.release(through)
            case Restart(hard_state, after):
                await storage.restart_at(after, 2, hard_state)

    async def run(self, program: Program) -> None:
        process = self.sim.start("n", program)
        await process.done.wait()
        if process.error is not None:
            raise process.error

    async def recover_and_finish(self) -> None:
        """Complete only the interrupted operation before a power cut. A later one could sync for it."""
        await self.run(partial(self.write, end=self.acknowledged + 1))
        torn_bytes = self.torn_bytes
        for program in (self.write, self.open):
            self.sim.crash("n", "lose")
            await self.run(program)
        assert self.torn_bytes == torn_bytes
        assert self.acknowledged == len(self.script)


def sweep_writer(
    main: Callable[[Writer, Step], Awaitable[None]], script: str, seed: int, *, steps_min: int
) -> None:
    def run(step: Step) -> None:
        writer = Writer(script, 1000 * seed + step.number)  # the seed decides what a power cut loses
        writer.sim.run(main, writer, step)

    sweep(run, steps_min=steps_min)


@pytest.mark.parametrize(
    ("operation", "script"),
    [
        *product(["disk", "sync"], SCRIPTS),
        ("disk-error", "append"),
        *(costly("disk-error", script) for script in ("release", "restart")),
    ],
)
@pytest.mark.parametrize("seed", nightly_except(range(4), [0]))
def test_power_cut_or_disk_error(script: str, operation: str, seed: int) -> None:
    async def main(writer: Writer, step: Step) -> None:
        with step.armed(writer.host, operation):
            await writer.run(writer.write)
        await writer.recover_and_finish()

    sweep_writer(main, script, seed, steps_min=8)


@pytest.mark.parametrize(
    ("how", "script"),
    [
        *((how, "append") for how in ("kill", "cancel")),
        costly("kill", "release"),
        costly("cancel", "restart"),
        nightly("kill", "restart"),
        nightly("cancel", "release"),
    ],
)
def test_stop_that_leaves_unsynced_writes(script: str, how: str) -> None:
    async def main(writer: Writer, step: Step) -> None:
        async def stop() -> None:
            if how == "kill":
                writer.sim.kill("n")
            else:
                writer.scope.cancel()

        async with step.disturbing(writer.sim, stop, at=["n *"]):
            await writer.run(writer.write)
        await writer.recover_and_finish()

    sweep_writer(main, script, 0, steps_min=8)


@pytest.mark.costly
@pytest.mark.parametrize("script", nightly_except(SCRIPTS, ["append"]))
@pytest.mark.parametrize("operation", ["disk", nightly("disk-error")])
def test_second_fault_during_the_recovery_of_a_torn_write(script: str, operation: str) -> None:
    torn_bytes = []

    def sweep_recovery(first: Step) -> None:
        async def main(writer: Writer, second: Step) -> None:
            writer.host.disk.torn = True
            with first.armed(writer.host, "sync"):
                await writer.run(writer.write)
            with second.armed(writer.host, operation), suppress(StorageFailed):
                await writer.run(writer.open)
            await writer.recover_and_finish()
            torn_bytes.append(writer.torn_bytes)

        sweep_writer(main, script, first.number, steps_min=3)

    sweep(sweep_recovery, steps_min=8)
    assert any(torn_bytes)


@pytest.mark.parametrize("script", ["release", "restart"])
def test_power_cut_that_undoes_any_of_the_unsynced_deletions_leaves_no_gap(script: str) -> None:
    async def main(writer: Writer, step: Step) -> None:
        async def crash() -> None:
            writer.sim.crash("n", "scatter")

        async with step.disturbing(writer.sim, crash, at=["n wal.release.*"]):
            await writer.run(writer.write)
        await writer.recover_and_finish()

    for seed in range(6):
        sweep_writer(main, script, seed, steps_min=3)


def test_release_during_an_append_that_a_power_cut_then_ends() -> None:
    async def main(writer: Writer, step: Step) -> None:
        async def release_and_crash() -> None:
            if writer.storage is not None and writer.sim.running("n"):
                writer.script[0] = Release(writer.acknowledged - 1)  # all entries so far
                with suppress(ProcessDied):
                    await writer.storage.release(writer.acknowledged - 1)
            writer.sim.crash("n", "lose")

        writer.script = [Release(0), *writer.script[:4]]
        async with step.disturbing(writer.sim, release_and_crash, at=["n *"]):
            await writer.run(writer.write)
        await writer.recover_and_finish()

    sweep_writer(main, "release", 0, steps_min=8)
