"""The simulated disk: power cuts, blocking syncs and I/O faults."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise, product

import pytest
import trio

from tercet import SimulatedWorld
from tercet.net.world import Connection, DiskFile, World
from tercet.sim.world.disk import SimDisk
from tercet.sim.world.host import ProcessDied
from tercet.sim.world.inode import SECTOR
from tercet.sim.world.journal import MODELS, Model
from tercet.sim.world.world import SimWorld


async def idle(world: World) -> None:
    await trio.sleep_forever()


def sync_blocking(sim: SimWorld, path: str = "/d/f") -> None:
    """Fsync a file of host a on its event loop, as ``Disk.write_atomic`` does."""
    host = sim.host("a")
    assert host.process is not None
    host.disk.sync_blocking(host.disk.files[path], host.process)


def in_world(body: Callable[[SimWorld], Awaitable[None]], seed: int = 1, model: Model = "posix") -> None:
    sim = SimWorld(seed, ("a", "b"), file_system=model)

    async def main() -> None:
        sim.start("a", idle)
        await body(sim)

    sim.run(main)


async def durable_file(world: World, data: bytes) -> DiskFile:
    world.disk.make_dirs("/d")
    file = world.disk.open("/d/f", create=True)
    file.write_at(0, data)
    await file.sync()
    world.disk.sync_dir("/d")
    return file


def after_power_cut(sim: SimWorld, mode: str | None) -> bytes:
    sim.crash("a", mode)
    sim.restart("a")
    return sim.world_for("a").disk.read("/d/f")


@pytest.mark.parametrize(("mode", "expected"), [("lose", b"old"), ("keep", b"new!")])
def test_power_cut_loses_or_keeps_unsynced_writes(mode: str, expected: bytes) -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"old")
        file.write_at(0, b"new!")
        assert after_power_cut(sim, mode) == expected

    in_world(body)


def test_torn_write_ends_at_sector_boundary() -> None:
    seen: set[int] = set()
    for seed in range(40):

        async def body(sim: SimWorld) -> None:
            file = await durable_file(sim.world_for("a"), bytes(8 * SECTOR))
            file.write_at(100, b"x" * (4 * SECTOR))
            data = after_power_cut(sim, "prefix")
            kept = data.count(b"x")
            assert data == bytes(100) + b"x" * kept + bytes(8 * SECTOR - 100 - kept)
            assert kept == 4 * SECTOR or kept == 0 or (100 + kept) % SECTOR == 0
            seen.add(kept)

        in_world(body, seed)
    assert len(seen) > 3


def test_tear_of_the_only_unsynced_write_is_counted() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), bytes(4 * SECTOR))
        file.write_at(0, b"x" * (4 * SECTOR))
        assert 0 < after_power_cut(sim, "tear").count(b"x") < 4 * SECTOR
        assert sim.host("a").points.get("disk.torn") == 1

    in_world(body)


def test_scatter_keeps_or_loses_whole_sectors() -> None:
    mixed = 0
    for seed in range(20):

        async def body(sim: SimWorld) -> None:
            nonlocal mixed
            file = await durable_file(sim.world_for("a"), b"o" * (6 * SECTOR))
            file.write_at(0, b"n" * (6 * SECTOR))
            data = after_power_cut(sim, "scatter")
            sectors = [data[at : at + SECTOR] for at in range(0, len(data), SECTOR)]
            assert all(sector in (b"o" * SECTOR, b"n" * SECTOR) for sector in sectors)
            flips = sum(one != two for one, two in pairwise(sectors))
            mixed += flips > 1

        in_world(body, seed)
    assert mixed > 0


def test_new_file_may_be_lost_without_directory_sync() -> None:
    async def body(sim: SimWorld) -> None:
        disk = sim.world_for("a").disk
        disk.make_dirs("/d")
        file = disk.open("/d/f", create=True)
        file.write_at(0, b"x")
        await file.sync()
        sim.crash("a", "lose")
        sim.restart("a")
        assert sim.world_for("a").disk.list("/d") == []

    in_world(body)


def outcomes(
    model: Model, change: Callable[[SimWorld], Awaitable[None]], look: Callable[[SimDisk], str]
) -> set[str]:
    """Return what power cuts leave after ``change``. Each round starts with the durable file /d/f."""
    results = set()

    async def body(sim: SimWorld) -> None:
        disk = sim.host("a").disk
        for _ in range(200):
            disk.wipe()
            await durable_file(sim.world_for("a"), b"old")
            await change(sim)
            disk.power_cut()
            results.add(look(disk))

    in_world(body, model=model)
    return results


def new_names(disk: SimDisk) -> str:
    return " ".join(sorted({*disk.files, *disk.directories} - {"/", "/d", "/d/f"}))


async def create_two_files(sim: SimWorld) -> None:
    sim.world_for("a").disk.open("/d/1", create=True)
    sim.world_for("a").disk.open("/d/2", create=True)


async def sync_second_file(sim: SimWorld) -> None:
    await create_two_files(sim)
    await sim.world_for("a").disk.open("/d/2").sync()


async def sync_file_that_has_grown(sim: SimWorld) -> None:
    sim.world_for("a").disk.open("/d/1", create=True)
    await sim.world_for("a").disk.open("/d/f").persist(0, b"longer")


async def sync_file_of_unchanged_size(sim: SimWorld) -> None:
    sim.world_for("a").disk.open("/d/1", create=True)
    await sim.world_for("a").disk.open("/d/f").persist(0, b"new")


async def create_backend_in_unsynced_directory(sim: SimWorld) -> None:
    sim.host("a").disk.make_directory("/e")
    sim.world_for("a").disk.open_backend("/e/b")


@pytest.mark.costly
@pytest.mark.parametrize(("change", "common", "posix"), [
    (create_two_files, {"", "/d/1", "/d/1 /d/2"}, {"", "/d/1", "/d/2", "/d/1 /d/2"}),
    (sync_second_file, {"/d/1 /d/2"}, {"", "/d/1", "/d/2", "/d/1 /d/2"}),
    (sync_file_that_has_grown, {"/d/1"}, {"", "/d/1"}),
    (sync_file_of_unchanged_size, {"", "/d/1"}, {"", "/d/1"}),
    (create_backend_in_unsynced_directory, {"/e /e/b"}, {"", "/e /e/b"}),
])  # fmt: skip
def test_crash_model_decides_which_names_survive(
    change: Callable[[SimWorld], Awaitable[None]], common: set[str], posix: set[str]
) -> None:
    assert outcomes("common", change, new_names) == common
    assert outcomes("posix", change, new_names) == posix


@pytest.mark.parametrize("model", MODELS)
def test_file_counts_as_durable_only_if_posix_promises_its_whole_path(model: Model) -> None:
    async def body(sim: SimWorld) -> None:
        disk, port = sim.host("a").disk, sim.world_for("a").disk
        disk.make_directory("/d")
        disk.make_directory("/d/e")
        await port.open("/d/e/f", create=True).sync()
        for directory in ("/d/e", "/d", "/"):
            assert disk.durable_file("/d/e/f") is None
            assert disk.durable_directory("/d/e", "") == []
            port.sync_dir(directory)
        assert disk.durable_directory("/d/e", "") == [("f", disk.durable_file("/d/e/f"))]

    in_world(body, model=model)


def test_seed_chooses_the_crash_model_unless_a_simulated_test_does() -> None:
    assert {SimWorld(seed).host("a").disk.model for seed in range(10)} == set(MODELS)
    for seed, model in product(range(4), MODELS):
        assert SimulatedWorld(seed, members=1, file_system=model)._sim.host("n1").disk.model == model


def test_failed_sync_can_lose_earlier_writes_for_good() -> None:
    async def fail_sync(sim: SimWorld) -> None:
        file = sim.world_for("a").disk.open("/d/f")
        file.write_at(0, b"N")
        await sim.sleep(1)
        file.write_at(1, b"E")
        sim.host("a").arm("disk-error", 2)  # the first operation is the call, and the second the sync
        with pytest.raises(OSError):
            await file.sync()
        await file.sync()

    assert outcomes("common", fail_sync, lambda disk: disk.files["/d/f"].data.decode()) == {"old", "Nld"}


@pytest.mark.parametrize(("fault", "expected"), [("kill", {3, 4096, 8192, 9000}), ("error", {3, 4096, 8192})])
def test_interrupted_write_can_end_at_a_page_boundary(fault: str, expected: set[int]) -> None:
    sizes = set()

    async def write(world: World) -> None:
        with suppress(OSError):
            await file.persist(0, bytes(9000))

    async def body(sim: SimWorld) -> None:
        nonlocal file
        file = await durable_file(sim.world_for("a"), b"old")
        if fault == "error":
            sim.host("a").arm("disk-error", 1)
        sim.start("b", write)
        await sim.sleep(0.00001)  # less than the sync latency
        sim.kill("a")
        sizes.add(sim.host("a").disk.files["/d/f"].size)

    file: DiskFile
    for seed in range(20):
        in_world(body, seed)
    assert sizes == expected


def test_rename_may_be_undone_without_directory_sync() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"x")
        world.disk.rename("/d/f", "/d/g")
        assert world.disk.list("/d") == ["g"]
        sim.crash("a", "lose")
        sim.restart("a")
        assert sim.world_for("a").disk.list("/d") == ["f"]

    in_world(body)


def test_completed_atomic_write_survives_power_cut() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        world.disk.write_atomic("/d/f", b"whole")
        await world.clock.sleep(1e-9)
        assert after_power_cut(sim, "lose") == b"whole"

    in_world(body)


@pytest.mark.parametrize("mode", ["lose", "keep", "prefix", "scatter"])
def test_crash_while_atomic_write_blocks_leaves_old_file(mode: str) -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        sim.host("a").disk.slow_factor = 1000
        world.disk.write_atomic("/d/f", b"whole")
        assert world.disk.read("/d/f") == b"whole"
        await sim.sleep(0.05)
        assert after_power_cut(sim, mode) == b"old"
        await sim.sleep(5)
        assert after_power_cut(sim, mode) == b"old"

    in_world(body)


def test_kill_during_blocking_sync_leaves_writes_unsynced() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        file = await durable_file(world, b"old")
        sim.host("a").disk.slow_factor = 1000
        file.write_at(0, b"new")
        sync_blocking(sim)
        file.write_at(0, b"too late")
        await sim.sleep(0.05)
        sim.kill("a")
        sim.restart("a")
        assert sim.world_for("a").disk.read("/d/f") == b"new"
        assert after_power_cut(sim, "lose") == b"old"

    in_world(body)


def test_kill_during_blocking_sync_rolls_back_later_renames() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        sim.host("a").disk.slow_factor = 1000
        world.disk.rename("/d/f", "/d/g")
        sync_blocking(sim, "/d/g")
        world.disk.sync_dir("/d")
        world.disk.rename("/d/g", "/d/h")
        await sim.sleep(0.05)
        sim.kill("a")
        sim.restart("a")
        assert sim.world_for("a").disk.list("/d") == ["g"]
        assert after_power_cut(sim, "lose") == b"old"

    in_world(body)


def test_lying_disk_loses_atomic_write_on_power_cut() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        sim.host("a").disk.lying = True
        world.disk.write_atomic("/d/f", b"whole")
        assert world.disk.read("/d/f") == b"whole"
        assert after_power_cut(sim, "lose") == b"old"

    in_world(body)


@pytest.mark.parametrize(("operation", "count"), [("disk", 1), ("sync", 1), ("disk", 2)])
def test_armed_crash_in_atomic_write_leaves_old_file(operation: str, count: int) -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        sim.host("a").arm(operation, count)
        with pytest.raises(ProcessDied):
            world.disk.write_atomic("/d/f", b"whole")
        sim.restart("a")
        assert sim.world_for("a").disk.read("/d/f") == b"old"

    in_world(body)


def test_atomic_write_incurs_sync_latency() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        await durable_file(world, b"old")
        started = world.clock.monotonic()
        world.disk.write_atomic("/d/f", b"whole")
        assert world.clock.monotonic() > started

    in_world(body)


def test_sync_in_flight_at_power_cut_is_not_durable() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"old")
        file.write_at(0, b"new")
        sim.host("a").disk.slow_factor = 1000
        returned = False

        async def sync() -> None:
            nonlocal returned
            with suppress(ProcessDied):
                await file.sync()
                returned = True

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sync)
            await sim.sleep(0.001)
            assert after_power_cut(sim, "lose") == b"old"
        assert not returned
        await sim.sleep(5)
        assert sim.world_for("a").disk.read("/d/f") == b"old"

    in_world(body)


def test_kill_preserves_unsynced_writes() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"old")
        file.write_at(0, b"new")
        sim.kill("a")
        sim.restart("a")
        assert sim.world_for("a").disk.read("/d/f") == b"new"

    in_world(body)


def test_lying_disk_loses_synced_writes() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"old")
        sim.host("a").disk.lying = True
        file.write_at(0, b"new")
        await file.sync()
        sync_blocking(sim)
        assert after_power_cut(sim, "lose") == b"old"

    in_world(body)


def test_slow_disk_increases_sync_latency() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"x")
        sim.host("a").disk.slow_factor = 1000
        start = sim.now
        await file.sync()
        assert sim.now - start > 0.1

    in_world(body)


async def file_and_connection(sim: SimWorld) -> tuple[World, DiskFile, Connection, Connection]:
    """Return host a's world, a file that contains ``old``, and both ends of a connection from a to b."""
    world = sim.world_for("a")
    listener = await sim.world_for("b").net.listen("b", 80)
    file = await durable_file(world, b"old")
    return world, file, await world.net.connect("b", 80), await listener.accept()


def test_blocking_sync_delays_later_sends_and_writes() -> None:
    async def body(sim: SimWorld) -> None:
        world, file, connection, far = await file_and_connection(sim)
        sim.host("a").disk.slow_factor = 1000
        file.write_at(0, b"new")
        start, before = sim.now, world.clock.monotonic()
        connection.try_send(b"before")
        sync_blocking(sim)
        blocked = world.clock.monotonic() - before
        assert blocked > 0.1
        connection.try_send(b"after")
        assert await far.receive(100) == b"before"
        assert sim.now - start < 0.1
        assert await far.receive(100) == b"after"
        assert sim.now - start > blocked
        await world.clock.sleep(0)
        connection.try_send(b"done")
        sync_blocking(sim)
        connection.try_send(b"never leaves")
        file.write_at(0, b"xxx")
        await sim.sleep(0.05)
        assert after_power_cut(sim, "keep") == b"new"  # the process died before that write
        assert await far.receive(100) == b"done"
        with sim.world_for("b").clock.timeout(5) as scope:
            await far.receive(100)
        assert scope.cancelled_caught

    in_world(body)


def test_atomic_write_is_durable_when_program_resumes() -> None:
    async def body(sim: SimWorld) -> None:
        world, found = sim.world_for("a"), []

        async def look() -> None:
            await world.clock.sleep(0.0001)  # less than the sync latency
            file = sim.host("a").disk.durable_file("/d/f")
            found.append(file and file.durable_bytes())

        await durable_file(world, b"old")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look)
            await sim.sleep(0.00005)
            world.disk.write_atomic("/d/f", b"new")
        assert found == [b"new"]

    in_world(body)


def test_kill_during_blocking_sync_discards_later_sends() -> None:
    async def body(sim: SimWorld) -> None:
        _, _, connection, far = await file_and_connection(sim)
        sim.host("a").disk.slow_factor = 1000
        connection.try_send(b"before")
        sync_blocking(sim)
        connection.try_send(b"after")
        await sim.sleep(0.05)
        sim.kill("a")
        assert [await far.receive(100), await far.receive(100)] == [b"before", b""]

    in_world(body)


@pytest.mark.parametrize("in_place", [True, False])
def test_armed_crash_fires_just_before_sync_completes(in_place: bool) -> None:
    reached: list[str] = []
    found: list[bytes] = []

    async def program(sim: SimWorld, world: World) -> None:
        file = await durable_file(world, b"old")
        file.write_at(0, b"new")
        world.probe.point("dirty")
        if in_place:
            sync_blocking(sim)
        else:
            await file.sync()
        reached.append("unreachable")

    async def body(sim: SimWorld) -> None:
        sim.kill("a")
        sim.host("a").arm("sync", 2)
        await sim.start("a", partial(program, sim)).done.wait()
        assert sim.host("a").points == {"dirty": 1}
        assert not sim.host("a").up
        sim.programs["a"] = idle
        sim.restart("a")
        found.append(sim.world_for("a").disk.read("/d/f"))

    for seed in range(12):
        in_world(body, seed)
    assert not reached
    assert set(found) == {b"old", b"new"}


def test_crash_in_sync_can_be_disarmed_before_it_fires() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"old")
        sim.host("a").disk.slow_factor = 1000
        sim.host("a").arm("sync", 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(file.sync)
            await sim.sleep(0.01)
            sim.host("a").disarm()
        assert sim.running("a")

    in_world(body)


def test_full_disk_raises_enospc_and_failing_disk_raises_eio() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"x" * 100)
        disk = sim.host("a").disk
        disk.capacity = 150
        file.write_at(100, b"y" * 50)
        with pytest.raises(OSError) as caught:
            file.write_at(150, b"z")
        assert caught.value.errno == errno.ENOSPC
        disk.capacity = None
        disk.error_rate = 1.0
        await sim.sleep(1)
        for action in (lambda: file.write_at(0, b"q"), lambda: file.read_at(0, 1)):
            with pytest.raises(OSError) as caught:
                action()
            assert caught.value.errno == errno.EIO

    in_world(body)


def test_bit_rot_and_truncation_survive_restart() -> None:
    async def body(sim: SimWorld) -> None:
        await durable_file(sim.world_for("a"), b"\x00\x00\x00")
        inode = sim.host("a").disk.files["/d/f"]
        inode.flip(9)
        inode.cut_tail(1)
        assert after_power_cut(sim, "lose") == b"\x00\x02"

    in_world(body)


def test_preallocated_zeros_cost_no_memory() -> None:
    async def body(sim: SimWorld) -> None:
        file = await durable_file(sim.world_for("a"), b"x")
        file.allocate(1 << 40)
        await file.sync()
        assert file.size() == 1 << 40
        assert file.read_at(1 << 39, 3) == b"\0\0\0"
        sim.crash("a", "lose")
        sim.restart("a")
        assert sim.world_for("a").disk.open("/d/f").size() == 1 << 40

    in_world(body)


def test_lock_is_released_when_process_dies() -> None:
    async def body(sim: SimWorld) -> None:
        world = sim.world_for("a")
        world.disk.make_dirs("/d")
        world.disk.lock("/d/lock")
        with pytest.raises(BlockingIOError):
            world.disk.lock("/d/lock")
        sim.kill("a")
        sim.restart("a")
        sim.world_for("a").disk.lock("/d/lock").release()

    in_world(body)


def test_wiped_disk_is_empty() -> None:
    async def body(sim: SimWorld) -> None:
        await durable_file(sim.world_for("a"), b"x")
        sim.host("a").disk.wipe()
        assert not sim.world_for("a").disk.exists("/d")

    in_world(body)
