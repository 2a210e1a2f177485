"""The table lists exactly the live backends and is kept during a cluster outage."""

import trio
from balancer import follow

import tercet


async def register_backend(address: str) -> None:
    async with tercet.connect() as db, db.registry("web").register(address, "1"):
        await trio.sleep_forever()


@tercet.simulate(members=3, clients=3, faults="none", seeds=2)
async def test_table_tracks_the_live_backends(world: tercet.SimulatedWorld) -> None:
    tables: list[str] = []
    proxy, one, two = world.clients
    proxy.start(follow, tables.append)
    one.start(register_backend, "10.0.0.1:80")
    two.start(register_backend, "10.0.0.2:80")
    await trio.sleep(1)
    assert tables[-1] == (
        "upstream web {\n    server 10.0.0.1:80 weight=1;\n    server 10.0.0.2:80 weight=1;\n}\n"
    )

    stalled = world.pause(two)
    await trio.sleep(10)
    assert "10.0.0.2" not in tables[-1]
    stalled.heal()
    await trio.sleep(10)
    assert "10.0.0.2" in tables[-1]

    for member in world.members:
        world.crash(member)
    written = len(tables)
    await trio.sleep(30)
    assert len(tables) == written  # the proxy keeps its last table while the cluster is down
