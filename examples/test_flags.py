"""The flag service on two web hosts, in the simulator."""

import ssl
from contextlib import suppress

import httpx
import trio
import uvicorn
from flags import Flags, create_app

import tercet

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # or httpx loads the system's certificates in every run
PROMISED_SECONDS = 2.2  # the age limit, on a clock that a fault may slow down
FLAG = "/flags/beta"
FOR_ANN = "/flags/beta/users/ann"


async def send(method: str, host: str, path: str, body: object = None) -> httpx.Response:
    """Repeat a request until the worker responds, with any status."""
    async with httpx.AsyncClient(base_url=f"http://{host}", verify=TLS, trust_env=False) as web:
        while True:
            with suppress(httpx.TransportError):
                return await web.request(method, path, json=body)
            await trio.sleep(0.5)


async def serve(method: str, host: str, path: str, body: object = None) -> httpx.Response:
    """Repeat a request until the worker has served it."""
    while True:
        response = await send(method, host, path, body)
        if response.status_code != 503:
            return response.raise_for_status()
        await trio.sleep(0.5)


def start_workers(world: tercet.SimulatedWorld) -> None:
    for host in ("web1", "web2"):
        world.host(host, lambda: uvicorn.run(create_app(), host="0.0.0.0", port=80, log_config=None))


@tercet.simulate(members=3, machines=[Flags], faults="none", seeds=1)
async def test_worker_that_is_cut_off_serves_no_outdated_flag(world: tercet.SimulatedWorld) -> None:
    start_workers(world)
    await serve("PUT", "web1", FLAG, {"percent": 100})
    await trio.sleep(PROMISED_SECONDS)
    assert (await serve("GET", "web2", FOR_ANN)).json() is True

    with world.cut("web2", *world.members):
        assert (await send("GET", "web2", FOR_ANN)).json() is True  # a short outage has no effect
        await serve("DELETE", "web1", FLAG)
        await trio.sleep(PROMISED_SECONDS)
        assert (await send("GET", "web2", FOR_ANN)).status_code == 503, "an outdated flag"
    assert (await serve("GET", "web2", FOR_ANN)).json() is False


@tercet.simulate(members=3, machines=[Flags], faults="crash,partition,pause", seeds=3)
async def test_change_reaches_the_other_worker_in_time_under_faults(world: tercet.SimulatedWorld) -> None:
    start_workers(world)
    for name in ("search", "checkout", "theme"):
        await serve("PUT", "web1", f"/flags/{name}", {"percent": 100})
        await trio.sleep(PROMISED_SECONDS)
        assert (await serve("GET", "web2", f"/flags/{name}/users/ann")).json() is True, "an outdated flag"
    await serve("PUT", "web1", FLAG, {"percent": 30})
    assert (await serve("GET", "web2", "/flags")).json()["beta"] == {"percent": 30}
