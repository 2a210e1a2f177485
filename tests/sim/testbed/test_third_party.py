"""Unmodified third-party code in a simulated world: an httpx client and a hypercorn server."""

from __future__ import annotations

import threading
import time
from collections.abc import Awaitable, Callable, MutableMapping
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

import httpx
import pytest
import trio
from hypercorn.config import Config
from hypercorn.trio import serve

from tercet.sim.testbed.world import SimulatedWorld

Message = MutableMapping[str, Any]


async def slow_app(
    scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
) -> None:
    """An ASGI application that responds after 0.1 s."""
    if scope["type"] == "lifespan":
        while (message := await receive())["type"] != "lifespan.shutdown":
            await send({"type": f"{message['type']}.complete"})
        return
    await trio.sleep(0.1)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": scope["path"].encode()})


async def web() -> None:
    config = Config()
    config.bind, config.errorlog = ["0.0.0.0:80"], None
    await serve(slow_app, config)  # type: ignore[arg-type]


async def fetch(url: str) -> httpx.Response:
    async with httpx.AsyncClient(timeout=5) as client:
        return await client.get(url)


def test_http_request_uses_simulated_network_and_server_clock() -> None:
    async def test(world: SimulatedWorld) -> httpx.Response:
        server = world.host("web", web)
        world.skew(server, 3600)
        await trio.sleep(1)
        started = world.now
        response = await world.host("user").run(fetch, "http://web/hello")
        assert 0.1 < world.now - started < 0.2
        ahead = parsedate_to_datetime(response.headers["date"]) - datetime.now(UTC)
        assert ahead.total_seconds() == pytest.approx(3600, abs=2)
        return response

    assert SimulatedWorld(1).run(test).text == "/hello"


def test_partitioned_server_times_out_and_restarted_server_serves() -> None:
    async def test(world: SimulatedWorld) -> None:
        server, user = world.host("web", web), world.host("user")
        await trio.sleep(1)
        with world.cut(server, user), pytest.raises(httpx.ConnectTimeout):
            await user.run(fetch, "http://web/")
        with world.crash(server):
            await trio.sleep(1)
        await trio.sleep(1)
        assert (await user.run(fetch, "http://web/again")).text == "/again"

    SimulatedWorld(1).run(test)


@pytest.mark.costly
def test_real_io_in_other_threads_does_not_affect_the_run() -> None:
    """For example, the relays of a real cluster may be serving concurrently."""
    seen: list[tuple[float, bytes]] = []

    async def real(ready: threading.Event, stop: threading.Event) -> None:
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(trio.serve_tcp, echo, 0)
            port = listeners[0].socket.getsockname()[1]
            while not stop.is_set():
                async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                    await stream.send_all(b"real")
                    seen.append((time.time(), await stream.receive_some()))
                ready.set()
            nursery.cancel_scope.cancel()

    def run() -> str:
        world = SimulatedWorld(3, members=3, clients=1)
        world.run(idle)
        return world.digest

    alone = run()
    ready, stop = threading.Event(), threading.Event()
    thread = threading.Thread(target=trio.run, args=(real, ready, stop))
    thread.start()
    assert ready.wait(60)
    before = len(seen)
    beside = [run() for _ in range(3)]
    stop.set()
    thread.join()
    assert beside == [alone] * 3
    assert len(seen) > before
    assert all(abs(at - time.time()) < 3600 and response == b"real" for at, response in seen)


async def idle(_: SimulatedWorld) -> None:
    await trio.sleep(5)


async def echo(stream: trio.SocketStream) -> None:
    await stream.send_all(await stream.receive_some())
