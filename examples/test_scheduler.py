"""At most one scheduler leads at a time, and a failed leader is replaced."""

import trio
from scheduler import run_scheduler

import tercet


@tercet.simulate(members=3, clients=3, seeds=3)
async def test_no_tick_is_duplicated_under_faults(world: tercet.SimulatedWorld) -> None:
    output: list[str] = []
    for host in world.clients:
        host.start(run_scheduler, str(host), 99, output.append)
    await trio.sleep(20)
    ticks = [int(line.rpartition(" ")[2]) for line in output]
    assert ticks == sorted(set(ticks))
    assert len(ticks) >= 3


@tercet.simulate(members=3, clients=2, faults="none", seeds=2)
async def test_standby_takes_over_from_a_partitioned_leader(world: tercet.SimulatedWorld) -> None:
    output: list[str] = []
    one, two = world.clients
    one.start(run_scheduler, "one", 99, output.append)
    await trio.sleep(3)
    two.start(run_scheduler, "two", 99, output.append)
    await trio.sleep(3)
    assert {line[:3] for line in output} == {"one"}
    world.cut(one)
    await trio.sleep(9)
    assert output[-1].startswith("two")
