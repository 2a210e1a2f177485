"""Power cuts at every single disk operation of a log's life, and again during its recovery."""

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
#: Value sizes of the batches, one entry each: several sectors, rotation, one larger than a segment.
SIZES = (10, 900, 0, 2500, 300, 1700, 6000, 20, 512, 480)

Log = tuple[Entry, ...]


def batch(number: int) -> tuple[HardState, Log]:
    """The ``number``-th append: every third one replaces the entry before it."""
    index = number - number // 3
    return HardState(number, 0xA1, index - 1), (Entry(number, index, bytes([number]) * SIZES[number - 1]),)


def after(appended: int) -> Log:
    """The log after so many appends."""
    entries: Log = ()
    for number in range(1, appended + 1):
        _, new = batch(number)
        entries = (*entries[: new[0].index - 1], *new)
    return entries


class Life:
    """One host whose storage is opened and appended to until the power fails."""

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

    async def run(self, operation: str, crash_at: int, crash_again_at: int) -> bool:
        """Crash at that operation of the first life and of the recovery; whether the first crash happened.

        ``disk`` crashes before an operation, ``sync`` at the last moment of a sync.
        """
        host = self.sim.host("n")
        host.arm(operation, crash_at)
        await self.sim.start("n", self.append_all).done.wait()
        crashed = self.acknowledged < len(SIZES)
        self.sim.crash("n", "lose")  # a clean end loses nothing either
        if crash_again_at:
            host.arm("disk", crash_again_at)
            await self.sim.start("n", self.open_only).done.wait()
            self.sim.crash("n")
        await self.sim.start("n", self.open_only).done.wait()
        first = self.recovered
        await self.sim.start("n", self.open_only).done.wait()
        assert first is not None and self.recovered is not None
        assert (first.hard_state, first.entries) == (self.recovered.hard_state, self.recovered.entries)
        assert self.recovered.torn_bytes == 0  # cut by the first of the two
        self.recovered = first
        return crashed


@pytest.mark.parametrize("operation", ["disk", "sync"])
@pytest.mark.parametrize("crash_again_at", range(9))
def test_nothing_acknowledged_is_lost_whenever_the_power_fails(operation: str, crash_again_at: int) -> None:
    crashes = 0
    for crash_at in range(1, 400):
        life = Life(seed=1000 * crash_again_at + crash_at)
        crashed = life.sim.run(life.run, operation, crash_at, crash_again_at)
        assert life.sim.failures == []
        assert life.recovered is not None
        appended = life.acknowledged
        allowed = [after(appended), after(min(appended + 1, len(SIZES)))]
        assert life.recovered.entries in allowed
        if life.recovered.entries:
            number = life.recovered.entries[-1].term
            assert life.recovered.hard_state == batch(number)[0]
        crashes += crashed
        if not crashed:
            break
    else:
        raise AssertionError("the first life never ended without a crash")
    assert crashes > {"disk": 40, "sync": 10}[operation]


def test_the_power_cuts_of_these_tests_tear_records() -> None:
    """The tests above would prove little if nothing were ever torn."""
    torn = 0
    for seed in range(120):
        life = Life(seed)
        life.sim.run(life.run, "sync", 1 + seed % 12, 0)
        assert life.recovered is not None
        assert life.recovered.entries in (after(life.acknowledged), after(life.acknowledged + 1))
        torn += life.recovered.torn_bytes > 0
    assert torn >= 10


def test_what_a_killed_program_left_in_the_page_cache_is_durable_once_it_has_been_recovered() -> None:
    """A member that acts on a recovered record must find it again after a power cut (etcd 14143)."""
    life = Life(seed=5)

    async def run() -> tuple[Recovered | None, Recovered | None]:
        sim = life.sim
        sim.host("n").disk.slow_factor = 1000  # the first sync is still under way when the program dies
        sim.start("n", life.append_all)
        await sim.sleep(0.001)
        while not any(name.endswith(".wal") for name in sim.host("n").disk.files):
            await sim.sleep(0.01)
        while not any(file.dirty for file in sim.host("n").disk.files.values()):
            await sim.sleep(0.01)
        sim.kill("n")
        sim.host("n").disk.slow_factor = 1
        await sim.start("n", life.open_only).done.wait()
        seen = life.recovered
        sim.crash("n", "lose")
        await sim.start("n", life.open_only).done.wait()
        return seen, life.recovered

    seen, found = life.sim.run(run)
    assert life.acknowledged == 0
    assert seen is not None and found is not None
    assert seen.entries == after(1)
    assert found.entries == seen.entries


def test_a_record_whose_sync_failed_is_durable_once_it_has_been_recovered() -> None:
    """The system may take for written what it could not write, and show it to the next program."""
    shown = 0
    for seed in range(60):
        life = Life(seed)

        async def run(life: Life = life) -> tuple[Recovered | None, Recovered | None]:
            sim, disk = life.sim, life.sim.host("n").disk
            await sim.start("n", life.open_only).done.wait()
            disk.error_rate = 0.1
            await sim.start("n", life.append_all).done.wait()
            disk.error_rate = 0.0
            await sim.start("n", life.open_only).done.wait()
            seen = life.recovered
            sim.crash("n", "lose")
            await sim.start("n", life.open_only).done.wait()
            return seen, life.recovered

        seen, found = life.sim.run(run)
        assert seen is not None and found is not None
        assert found.entries == seen.entries
        assert seen.entries in (after(life.acknowledged), after(min(life.acknowledged + 1, len(SIZES))))
        shown += seen.entries != after(life.acknowledged)
    assert shown


def test_a_read_that_was_wrong_once_damages_nothing() -> None:
    """What a start writes again is what it has found to be right, not what it reads a second time."""
    refused = 0
    for wrong in range(1, 8):
        life = Life(seed=wrong)

        async def run(life: Life = life, wrong: int = wrong) -> None:
            sim, disk = life.sim, life.sim.host("n").disk
            await sim.start("n", life.append_all).done.wait()
            reads, misread = count(1), disk.misread
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(disk, "misreads", 1 << 20)
                patch.setattr(disk, "misread", lambda data: misread(data) if next(reads) == wrong else data)
                await sim.start("n", life.open_only).done.wait()
            life.recovered = None
            await sim.start("n", life.open_only).done.wait()

        life.sim.run(run)
        assert life.recovered is not None, life.sim.failures
        assert life.recovered.entries == after(len(SIZES))
        refused += bool(life.sim.failures)
    assert refused


@pytest.mark.parametrize("seed", range(8))
def test_a_torn_record_whose_cutting_failed_is_cut_by_the_next_start(seed: int) -> None:
    """Otherwise it sees zeros that the disk does not have, and writes a shorter record there."""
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
        sim.host("n").arm("sync", 2)  # the first is that of the start
        await sim.start("n", partial(append, log=long)).done.wait()
        disk.on_sync = fail_once
        await sim.start("n", append).done.wait()
        await sim.start("n", partial(append, log=short)).done.wait()
        sim.crash("n", "lose")
        await sim.start("n", append).done.wait()

    sim.run(run)
    assert len(sim.failures) == 1
    assert found[-1].entries == short


def test_a_segment_whose_name_a_killed_program_never_synced_is_durable_once_it_has_been_recovered() -> None:
    """The next program writes on in it, confirms, and then the power fails."""
    life = Life(seed=5)
    sim, host = life.sim, life.sim.host("n")

    async def append_one(world: World) -> None:
        storage, _ = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        await storage.append(*batch(life.acknowledged + 1))
        storage.close()

    def kill(*_: object) -> None:
        sim.kill("n")

    async def run() -> None:
        host.on_crash_point = kill  # instead of a power cut
        host.arm("wal.rotate.renamed", 2)
        for program in (life.append_all, append_one):
            await sim.start("n", program).done.wait()
        sim.crash("n", "lose")
        await sim.start("n", life.open_only).done.wait()

    sim.run(run)
    assert 0 < life.acknowledged < len(SIZES)
    assert life.recovered is not None
    assert life.recovered.entries == after(life.acknowledged + 1)


def test_a_vote_outlives_the_segments_that_are_let_go() -> None:
    """The program dies when a new segment has its name but no record; the next start lets the old ones go."""
    life = Life(seed=5)
    sim, host = life.sim, life.sim.host("n")

    async def let_go(world: World) -> None:
        storage, found = await Storage.open(world, "/data", ME, segment_bytes=SEGMENT)
        life.recovered = found
        await storage.release(found.entries[-1].index)
        storage.close()

    def kill(*_: object) -> None:
        sim.kill("n")

    async def run() -> Recovered | None:
        host.on_crash_point = kill
        host.arm("wal.rotate.renamed", 2)
        await sim.start("n", life.append_all).done.wait()
        await sim.start("n", let_go).done.wait()
        before = life.recovered
        await sim.start("n", life.open_only).done.wait()
        return before

    before = sim.run(run)
    assert before is not None and life.recovered is not None
    assert before.hard_state == batch(life.acknowledged)[0]
    assert life.recovered.hard_state == before.hard_state
