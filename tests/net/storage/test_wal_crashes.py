"""Particular sequences of faults in the WAL. ``tests/net/sweeps`` injects a fault at each step."""

from __future__ import annotations

from functools import partial
from itertools import count

import pytest

from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import Identity
from tercet.net.storage.wal import Recovered, Storage
from tercet.net.world import World
from tercet.sim.world.world import SimWorld

ME = Identity(cluster_id=0xC1, member_id=0xA1)
SEGMENT = 4096
#: Entry sizes, one per append: multi-sector records, rotations, and one larger than a segment.
SIZES = (10, 900, 0, 2500, 300, 1700, 6000, 20, 512, 480)

Log = tuple[Entry, ...]


def batch(number: int) -> tuple[HardState, Log]:
    """Return the ``number``-th append. Every third one overwrites the previous entry."""
    index = number - number // 3
    return HardState(number, 0xA1, index - 1), (Entry(number, index, bytes([number]) * SIZES[number - 1]),)


def after(appended: int) -> Log:
    """Return the expected log after ``appended`` appends."""
    entries: Log = ()
    for number in range(1, appended + 1):
        _, new = batch(number)
        entries = (*entries[: new[0].index - 1], *new)
    return entries


class CrashRun:
    """A host that appends to its WAL until the power fails."""

    def __init__(self, seed: int) -> None:
        self.sim = SimWorld(seed, ("n",))
        self.acknowledged = 0
        self.recovered: Recovered | None = None

    async def append_all(self, world: World) -> None:
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        for number in range(1, len(SIZES) + 1):
            await storage.append(*batch(number))
            self.acknowledged = number
        storage.close()

    async def open_only(self, world: World) -> None:
        storage, self.recovered = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        storage.close()


def test_unsynced_record_of_killed_process_is_durable_after_recovery() -> None:
    """A member that acts on a recovered record must find it again after a power cut (etcd 14143)."""
    trial = CrashRun(seed=5)

    async def run() -> tuple[Recovered | None, Recovered | None]:
        sim = trial.sim
        sim.host("n").disk.slow_factor = 1000  # the first fsync is still running at the kill
        sim.start("n", trial.append_all)
        await sim.sleep(0.001)
        while not any(name.endswith(".wal") for name in sim.host("n").disk.files):
            await sim.sleep(0.01)
        while not any(file.dirty for file in sim.host("n").disk.files.values()):
            await sim.sleep(0.01)
        sim.kill("n")
        sim.host("n").disk.slow_factor = 1
        await sim.start("n", trial.open_only).done.wait()
        seen = trial.recovered
        sim.crash("n", "lose")
        await sim.start("n", trial.open_only).done.wait()
        return seen, trial.recovered

    seen, found = trial.sim.run(run)
    assert trial.acknowledged == 0
    assert seen is not None and found is not None
    assert seen.entries == after(1)
    assert found.entries == seen.entries


@pytest.mark.costly
def test_record_with_failed_fsync_is_durable_after_recovery() -> None:
    """After a failed fsync, the kernel may mark pages clean and still serve them to the next process."""
    shown = 0
    for seed in range(60):
        trial = CrashRun(seed)

        async def run(trial: CrashRun = trial) -> tuple[Recovered | None, Recovered | None]:
            sim, disk = trial.sim, trial.sim.host("n").disk
            await sim.start("n", trial.open_only).done.wait()
            disk.error_rate = 0.1
            await sim.start("n", trial.append_all).done.wait()
            disk.error_rate = 0.0
            await sim.start("n", trial.open_only).done.wait()
            seen = trial.recovered
            sim.crash("n", "lose")
            await sim.start("n", trial.open_only).done.wait()
            return seen, trial.recovered

        seen, found = trial.sim.run(run)
        assert seen is not None and found is not None
        assert found.entries == seen.entries
        assert seen.entries in (after(trial.acknowledged), after(min(trial.acknowledged + 1, len(SIZES))))
        shown += seen.entries != after(trial.acknowledged)
    assert shown


@pytest.mark.costly
@pytest.mark.parametrize(("read_bytes", "reads_max"), [(1 << 20, 8), (300, 60)])
def test_transient_read_error_does_not_corrupt_log(
    read_bytes: int, reads_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recovery rewrites the bytes it verified, not the result of a second read."""
    monkeypatch.setattr("tercet.net.storage.wal._READ_BYTES", read_bytes)
    failed = 0
    for wrong in range(1, reads_max):
        trial = CrashRun(seed=wrong)

        async def run(trial: CrashRun = trial, wrong: int = wrong) -> None:
            sim, disk = trial.sim, trial.sim.host("n").disk
            await sim.start("n", trial.append_all).done.wait()
            reads, misread = count(1), disk.misread
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(disk, "misreads", 1 << 20)
                patch.setattr(disk, "misread", lambda data: misread(data) if next(reads) == wrong else data)
                await sim.start("n", trial.open_only).done.wait()
            trial.recovered = None
            await sim.start("n", trial.open_only).done.wait()

        trial.sim.run(run)
        assert trial.recovered is not None, trial.sim.failures
        assert trial.recovered.entries == after(len(SIZES))
        failed += bool(trial.sim.failures)
    assert failed


@pytest.mark.parametrize("seed", range(8))
def test_failed_truncation_of_torn_record_is_repeated_on_next_start(seed: int) -> None:
    """Otherwise the next start reads zeros that are not on disk and writes a shorter record there."""
    sim, found = SimWorld(seed, ("n",)), list[Recovered]()
    long, short = (Entry(1, 1, b"l" * 300_000),), (Entry(1, 1, b"s" * 20_000),)

    async def append(world: World, log: Log = ()) -> None:
        storage, recovered = await Storage.open(world, "/data", ME, segment_bytes=1 << 20)
        found.append(recovered)
        if log:
            await storage.append(HardState(1, 0xA1, 0), log)
        storage.close()

    disk = sim.host("n").disk

    def fail_once() -> None:
        disk.on_sync, disk.error_rate = None, 1.0
        sim.engine.after(1, partial(setattr, disk, "error_rate"), 0.0)

    async def run() -> None:
        await sim.start("n", append).done.wait()
        disk.torn = True
        sim.host("n").arm("sync", 2)  # the first sync belongs to recovery
        await sim.start("n", partial(append, log=long)).done.wait()
        disk.on_sync = fail_once
        await sim.start("n", append).done.wait()
        await sim.start("n", partial(append, log=short)).done.wait()
        sim.crash("n", "lose")
        await sim.start("n", append).done.wait()

    sim.run(run)
    assert len(sim.failures) == 1
    assert found[-1].entries == short


def test_unsynced_segment_rename_is_durable_after_recovery() -> None:
    """The next process appends to that segment and acknowledges, and then the power fails."""
    trial = CrashRun(seed=5)
    sim, host = trial.sim, trial.sim.host("n")

    async def append_one(world: World) -> None:
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        await storage.append(*batch(trial.acknowledged + 1))
        storage.close()

    def kill(*_: object) -> None:
        sim.kill("n")

    async def run() -> None:
        host.on_crash_point = kill  # instead of a power cut
        host.arm("wal.rotate.renamed", 2)
        for program in (trial.append_all, append_one):
            await sim.start("n", program).done.wait()
        sim.crash("n", "lose")
        await sim.start("n", trial.open_only).done.wait()

    sim.run(run)
    assert 0 < trial.acknowledged < len(SIZES)
    assert trial.recovered is not None
    assert trial.recovered.entries == after(trial.acknowledged + 1)


def test_vote_survives_release_of_old_segments() -> None:
    """The process dies after creating an empty segment, and the next start releases the old ones."""
    trial = CrashRun(seed=5)
    sim, host = trial.sim, trial.sim.host("n")

    async def release_all(world: World) -> None:
        storage, found = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        trial.recovered = found
        await storage.release(found.entries[-1].index)
        storage.close()

    def kill(*_: object) -> None:
        sim.kill("n")

    async def run() -> Recovered | None:
        host.on_crash_point = kill
        host.arm("wal.rotate.renamed", 2)
        await sim.start("n", trial.append_all).done.wait()
        await sim.start("n", release_all).done.wait()
        before = trial.recovered
        await sim.start("n", trial.open_only).done.wait()
        return before

    before = sim.run(run)
    assert before is not None and trial.recovered is not None
    assert before.hard_state == batch(trial.acknowledged)[0]
    assert trial.recovered.hard_state == before.hard_state
