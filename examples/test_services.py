"""The registry lists exactly the live servers, and a partitioned server registers again."""

import trio
from services import greet_all, serve

import tercet


async def wait_for_servers(world: tercet.SimulatedWorld, wanted: int) -> float:
    """Wait until ``wanted`` servers are registered; return the elapsed seconds."""
    start = world.now
    async with tercet.connect() as db:
        async for instances in db.registry("greeters").changes():
            if len(instances) == wanted:
                break
    return world.now - start


@tercet.simulate(members=3, clients=3, faults="none", seeds=2)
async def test_registry_tracks_the_live_servers(world: tercet.SimulatedWorld) -> None:
    one, two, caller = world.clients
    one.start(serve, str(one), 80)
    two.start(serve, str(two), 80)
    await wait_for_servers(world, 2)
    output: list[str] = []
    caller.start(greet_all, output.append)
    await trio.sleep(1)
    assert sorted(output) == ["hello from c1:80", "hello from c2:80"]

    world.inflict("kill", one)
    assert await wait_for_servers(world, 1) < 8  # its lease expired

    cut = world.cut(two)
    assert await wait_for_servers(world, 0) < 8
    cut.heal()
    assert await wait_for_servers(world, 1) < 8  # it registered again automatically


@tercet.simulate(members=3, clients=2, seeds=3)
async def test_server_is_registered_again_after_faults(world: tercet.SimulatedWorld) -> None:
    one, _ = world.clients
    one.start(serve, str(one), 80)
    await trio.sleep(15)
    await world.wait_until_healed()
    await wait_for_servers(world, 1)
