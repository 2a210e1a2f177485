"""The monitor in the simulator, under faults."""

import itertools
from contextlib import suppress

import trio
from monitor import Monitor, serve

import tercet

URLS = [f"http://site/{page}" for page in range(4)]


async def serve_site() -> None:
    """Respond with a higher status each time, so that a history shows the order of its probes."""
    statuses = itertools.count(200)

    async def respond(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            while await stream.receive_some():
                await stream.send_all(b"HTTP/1.1 %d OK\r\n\r\n" % next(statuses))

    await trio.serve_tcp(respond, 80)


async def recorded_statuses(db: tercet.Client, url: str) -> list[int]:
    sites = await db.call(Monitor.read)
    return [int(status) for status in sites[url].history if status.isdigit()]


@tercet.simulate(exempt=["site"], seeds=2)
async def test_probes_continue_and_are_recorded_in_order(world: tercet.SimulatedWorld) -> None:
    world.host("site", serve_site)
    peers = {name: name for name in ("n1", "n2", "n3")}
    for name in peers:
        world.host(name, serve, name, peers, "0.0.0.0:80")
    async with tercet.connect("n1:2379,n2:2379,n3:2379", timeout=600) as db:
        for url in URLS:
            await db.call(Monitor.add, url)
        await trio.sleep(3)
        await world.wait_until_healed()
        earlier = {url: await recorded_statuses(db, url) for url in URLS}
        for url in URLS:
            while (statuses := await recorded_statuses(db, url)) == earlier[url]:  # noqa: ASYNC110
                await trio.sleep(2)
            assert statuses == sorted(statuses), f"an outdated status of {url} was recorded"
