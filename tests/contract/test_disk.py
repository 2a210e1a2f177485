"""Contract of the Disk interface, real and simulated."""

from __future__ import annotations

import errno
from functools import partial

import pytest
import trio

from tercet.net.world import World

from tests.support.contract.machines import Machine, happens_during


def test_file_reads_back_writes_at_offsets(machine: Machine) -> None:
    async def body(world: World) -> None:
        file = world.disk.open(f"{machine.folder}/file", create=True)
        assert file.size() == 0
        file.write_at(3, b"def")
        await file.persist(8, b"ij")
        assert file.size() == 10
        assert file.read_at(0, 100) == b"\0\0\0def\0\0ij"
        assert file.read_at(4, 2) == b"ef"
        assert file.read_at(50, 10) == b""
        file.truncate(4)
        await file.sync()
        assert file.read_at(0, 100) == b"\0\0\0d"
        file.close()
        assert world.disk.read(f"{machine.folder}/file") == b"\0\0\0d"

    machine.run(body)


def test_allocate_zero_fills_and_never_shrinks(machine: Machine) -> None:
    async def body(world: World) -> None:
        file = world.disk.open(f"{machine.folder}/file", create=True)
        file.write_at(0, b"abc")
        file.allocate(5000)
        assert file.read_at(0, 9000) == b"abc" + bytes(4997)
        file.allocate(10)
        assert file.size() == 5000
        file.close()

    machine.run(body)


def test_missing_path_raises_file_not_found(machine: Machine) -> None:
    async def body(world: World) -> None:
        missing = f"{machine.folder}/missing"
        assert not world.disk.exists(missing)
        for attempt in (world.disk.open, world.disk.read, world.disk.remove, world.disk.list):
            with pytest.raises(FileNotFoundError):
                attempt(missing)
        with pytest.raises(FileNotFoundError):
            world.disk.rename(missing, f"{machine.folder}/other")

    machine.run(body)


def test_real_path_is_equal_for_all_spellings_of_a_path(machine: Machine) -> None:
    async def body(world: World) -> None:
        real_path, top = world.disk.real_path, machine.folder
        assert real_path(f"{top}/wal") == real_path(f"{top}//./wal/") != real_path(f"{top}/other")

    machine.run(body)


def test_directory_listing_is_sorted(machine: Machine) -> None:
    async def body(world: World) -> None:
        disk, top = world.disk, f"{machine.folder}/one/two"
        disk.make_dirs(top)
        disk.make_dirs(top)
        for name in ("b", "a", "c"):
            disk.open(f"{top}/{name}", create=True).close()
        disk.make_dirs(f"{top}/ab")
        assert disk.list(top) == ["a", "ab", "b", "c"]
        assert disk.exists(top)
        disk.remove(f"{top}/b")
        disk.rename(f"{top}/a", f"{top}/c")
        disk.sync_dir(top)
        assert disk.list(top) == ["ab", "c"]

    machine.run(body)


def test_an_atomic_write_replaces_the_whole_file(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/value"
        world.disk.write_atomic(path, b"a long first value")
        world.disk.write_atomic(path, b"second")
        assert world.disk.read(path) == b"second"

    machine.run(body)


def test_lock_is_exclusive(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/lock"
        lock = world.disk.lock(path)
        with pytest.raises(BlockingIOError):
            world.disk.lock(path)
        lock.release()
        world.disk.lock(path).release()

    machine.run(body)


def test_open_file_survives_rename(machine: Machine) -> None:
    async def body(world: World) -> None:
        file = world.disk.open(f"{machine.folder}/a", create=True)
        await file.persist(0, b"one")
        world.disk.rename(f"{machine.folder}/a", f"{machine.folder}/b")
        await file.persist(3, b"two")
        file.close()
        assert world.disk.read(f"{machine.folder}/b") == b"onetwo"
        assert not world.disk.exists(f"{machine.folder}/a")

    machine.run(body)


def test_offload_returns_the_result_or_raises_the_error_of_its_job(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/file"
        with pytest.raises(FileNotFoundError):
            await world.disk.offload(partial(world.disk.read, path))
        await world.disk.offload(partial(world.disk.write_atomic, path, b"data"))
        assert await world.disk.offload(partial(world.disk.read, path)) == b"data"

    machine.run(body)


def test_effect_of_an_offloaded_job_is_visible_before_its_caller_resumes(machine: Machine) -> None:
    async def body(world: World) -> None:
        disk = world.disk
        path = f"{machine.folder}/file"

        async def remove() -> None:
            disk.open(path, create=True).close()
            await disk.offload(partial(disk.remove, path))

        disk.open(path, create=True).close()
        assert await happens_during(world, remove, lambda: not disk.exists(path))

    machine.run(body)


def test_concurrent_offloaded_jobs_can_return_in_another_order(machine: Machine) -> None:
    async def body(world: World) -> None:
        started: list[int] = []
        returned: list[int] = []

        async def offload(number: int) -> None:
            started.append(number)
            path = f"{machine.folder}/{number}"
            await world.disk.offload(partial(world.disk.exists, path))
            returned.append(number)

        for _ in range(200):
            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(offload, number)
            if returned != started:
                return
        pytest.fail("the jobs always returned in the order of their calls")

    machine.run(body)


def test_operation_in_a_disk_thread_is_cancelled_only_on_entry(machine: Machine) -> None:
    async def body(world: World) -> None:
        file = world.disk.open(f"{machine.folder}/file", create=True)
        write = partial(file.write_at, 0, b"x")

        async def cancel(scope: trio.CancelScope) -> None:
            scope.cancel()

        for operation in (file.sync, partial(file.persist, 0, b"x"), partial(world.disk.offload, write)):
            file.truncate(0)
            with world.clock.timeout(-1) as early:
                await operation()
            assert early.cancelled_caught
            assert file.size() == 0
            async with trio.open_nursery() as nursery:
                with trio.CancelScope() as late:
                    nursery.start_soon(cancel, late)
                    await operation()
            assert late.cancel_called and not late.cancelled_caught
        file.close()

    machine.run(body)


def test_close_lets_a_started_write_finish_and_rejects_later_calls(machine: Machine) -> None:
    async def body(world: World) -> None:
        path = f"{machine.folder}/file"
        file = world.disk.open(path, create=True)

        async def close() -> None:
            file.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(close)
            await file.persist(0, b"data")
        assert world.disk.read(path) == b"data"
        for call in (file.size, partial(file.read_at, 0, 1), partial(file.write_at, 0, b"x")):
            with pytest.raises(OSError) as raised:
                call()
            assert raised.value.errno == errno.EBADF

    machine.run(body)


def test_space_counts_a_written_file_and_needs_an_existing_directory(machine: Machine) -> None:
    async def body(world: World) -> None:
        world.disk.write_atomic(f"{machine.folder}/file", bytes(range(256)) * 256)
        [space] = await world.disk.spaces(machine.folder)
        assert space is not None
        assert 0 < space.free_bytes <= space.total_bytes - 65_536
        with pytest.raises(FileNotFoundError):
            await world.disk.spaces(machine.folder, f"{machine.folder}/missing")

    machine.run(body)
