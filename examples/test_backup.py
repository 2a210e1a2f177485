"""Backups never interleave, even under faults."""

import trio
from backup import Archive, back_up

import tercet


@tercet.simulate(members=3, clients=3, seeds=4)
async def test_backups_never_interleave(world: tercet.SimulatedWorld) -> None:
    lines: list[str] = []
    archive = Archive(lines.append)

    async def back_up_with_retries() -> None:
        """Retry after losing the lock. The archive rejects late writes from a paused holder."""
        name = str(world.random.random())
        while True:
            try:
                await back_up(name, archive)
                return
            except (tercet.TercetError, PermissionError):
                await trio.sleep(0.5)

    await world.run_clients(back_up_with_retries)
    complete = [line for number, line in enumerate(lines) if "3 of 3" in line and is_complete(lines, number)]
    assert len(complete) == sum("3 of 3" in line for line in lines) >= 3


def is_complete(lines: list[str], last: int) -> bool:
    """Return whether the three lines that end at index ``last`` are the parts of one backup."""
    name = lines[last].partition(":")[0]
    return lines[last - 2 : last + 1] == [f"{name}: part {part} of 3" for part in (1, 2, 3)]


@tercet.simulate(members=3, clients=2, faults="none", seeds=2)
async def test_lock_of_a_crashed_holder_is_released_after_the_ttl(world: tercet.SimulatedWorld) -> None:
    started = trio.Event()
    first, second = world.clients
    first.start(back_up, "first", Archive(lambda line: started.set()))
    await started.wait()
    world.crash(first)
    crashed_at = world.now
    await second.run(back_up, "second", Archive(print))
    assert 3 < world.now - crashed_at < 8


@tercet.simulate(members=3, clients=2, faults="none", seeds=2)
async def test_partitioned_holder_stops_before_the_next_one_starts(world: tercet.SimulatedWorld) -> None:
    stopped: list[float] = []

    async def hold() -> None:
        try:
            async with tercet.connect() as db, db.lock("backup"):
                holding.set()
                await trio.sleep_forever()
        except tercet.LeaseLost:
            stopped.append(world.now)

    holding = trio.Event()
    first, second = world.clients
    first.start(hold)
    await holding.wait()
    world.cut(first)
    await second.run(back_up, "second", Archive(lambda line: stopped.append(world.now)))
    assert stopped == sorted(stopped) and len(stopped) == 4
