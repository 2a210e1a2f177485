"""Work in simulated threads: outcomes that a contract test cannot provoke safely on a real host."""

from __future__ import annotations

import errno
from collections.abc import Iterator

import pytest
import trio

from tercet.net.world import Change, World
from tercet.sim.world.world import SimWorld

from tests.support.simulated_host import run_in_world


def test_borrowed_value_is_overwritten_after_the_next_commit() -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend("/backend")
        await backend.commit([("rows", b"k", b"value")])
        borrowed = backend.borrow("rows", b"k")
        assert borrowed is not None
        part = borrowed[1:]
        await backend.commit([("rows", b"other", b"")])
        assert part != b"alue"
        assert backend.borrow("rows", b"k") == b"value"

    run_in_world(body)


def test_backend_rejects_a_commit_or_a_close_during_a_commit() -> None:
    async def body(world: World) -> None:
        backend = world.disk.open_backend("/backend")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.commit, [("rows", b"k", b"1")])
            await world.clock.sleep(1e-6)
            with pytest.raises(AssertionError, match="already in progress"):
                await backend.commit([("rows", b"k", b"2")])
            with pytest.raises(AssertionError, match="closed during a commit"):
                backend.close()

    run_in_world(body)


def test_delayed_commit_reads_its_changes_at_several_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.sim.world.backend.THREAD_DELAY_MS", 5)

    async def count_times(world: World) -> int:
        times = set()

        def changes() -> Iterator[Change]:
            for number in range(10):
                times.add(world.clock.monotonic())
                yield "rows", b"%d" % number, b""

        backend = world.disk.open_backend("/backend")
        await backend.commit(changes())
        assert len(list(backend.scan("rows"))) == 10
        return len(times)

    assert max(run_in_world(count_times, seed) for seed in range(5)) == 2


def test_defragmentation_needs_space_for_a_copy() -> None:
    sim = SimWorld(1)

    async def main() -> None:
        backend = sim.adopt("a").disk.open_backend("/backend")
        await backend.commit([("rows", b"k", bytes(100_000))])
        disk = sim.host("a").disk
        disk.capacity = disk.used() + 50_000
        with pytest.raises(OSError) as raised:
            await backend.defragment()
        assert raised.value.errno == errno.ENOSPC
        await backend.commit([("rows", b"small", b"")])

    sim.run(main)


@pytest.mark.parametrize("fragmented_percent", [0, 100])
def test_commit_on_a_full_disk_reuses_free_pages_unless_they_are_fragmented(
    fragmented_percent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.sim.world.backend.FRAGMENTED_PERCENT", fragmented_percent)
    sim = SimWorld(1)

    async def main() -> None:
        port = sim.adopt("a").disk
        backend = port.open_backend("/backend")
        await backend.commit([("rows", b"a", bytes(100_000)), ("rows", b"b", bytes(100_000))])
        await backend.commit([("rows", b"a", None)])
        disk = sim.host("a").disk
        disk.capacity = disk.used() + 1_000
        assert await port.spaces("/") == [(disk.capacity, 1_000)]
        if fragmented_percent:
            with pytest.raises(OSError, match="No space"):
                await backend.commit([("rows", b"c", bytes(50_000))])
        else:
            await backend.commit([("rows", b"c", bytes(50_000))])

    sim.run(main)


def test_other_tasks_may_run_before_the_write_of_persist() -> None:
    async def size_during_persist(world: World) -> int:
        file = world.disk.open("/file", create=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(file.persist, 0, b"data")
            await world.clock.sleep(1e-9)
            size = file.size()
        return size

    assert {run_in_world(size_during_persist, seed) for seed in range(40)} == {0, 4}
