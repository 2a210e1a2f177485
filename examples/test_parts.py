"""No worker computes the sum before all parts are stored, and all get the same result."""

import trio
from parts import compute

import tercet


@tercet.simulate(members=3, clients=3, seeds=3)
async def test_all_workers_compute_the_same_sum_under_faults(world: tercet.SimulatedWorld) -> None:
    output: list[str] = []

    async def compute_with_retries(part: int) -> None:
        while True:
            try:
                await compute(part, 3, output.append)
                return
            except tercet.TercetError:
                await trio.sleep(0.5)

    programs = []
    for part, host in enumerate(world.clients, start=1):
        programs.append(host.start(compute_with_retries, part))
        await trio.sleep(world.random.random())
    for program in programs:
        await program.wait()
    assert set(output) == {f"part {part}: the sum is 14" for part in (1, 2, 3)}


@tercet.simulate(members=3, clients=2, faults="none", seeds=2)
async def test_workers_wait_for_a_crashed_worker(world: tercet.SimulatedWorld) -> None:
    output: list[str] = []
    one, two = world.clients
    crashed = world.crash(one)
    first = one.start(compute, 1, 2, output.append)
    second = two.start(compute, 2, 2, output.append)
    await trio.sleep(20)
    assert output == []
    crashed.heal()
    await first.wait()
    await second.wait()
    assert sorted(output) == ["part 1: the sum is 5", "part 2: the sum is 5"]
