"""The DNS faults act on every way in which a program can resolve a name."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

import tercet
from tercet.sim.testbed.world import SimulatedWorld


def serve() -> None:
    with socket.create_server(("", 80)) as listener:
        while True:
            with suppress(OSError), listener.accept()[0] as connection:
                connection.sendall(b"!")


def responds(host: str) -> bool:
    with suppress(OSError), socket.create_connection((host, 80), timeout=1) as connection:
        return connection.recv(1) == b"!"
    return False


def connect_blocking() -> None:
    with socket.socket() as connection:
        connection.connect(("db", 80))


def connect_with_asyncio() -> None:
    async def main() -> None:
        ticks = asyncio.create_task(asyncio.sleep(0.1))
        started = time.monotonic()
        _, writer = await asyncio.open_connection("db", 80)
        writer.close()
        assert ticks.done() or time.monotonic() - started < 0.1, "the lookup has blocked the loop"

    asyncio.run(main())


async def connect_with_trio() -> None:
    await (await trio.open_tcp_stream("db", 80)).aclose()


CONNECTORS = [connect_blocking, connect_with_asyncio, connect_with_trio]


@pytest.mark.parametrize("connect", CONNECTORS)
def test_slow_lookup_delays_a_connection_once(connect: Callable[[], Any]) -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("db").start(serve)
        world.inflict("slow-dns", amount=3000)
        started = trio.current_time()
        await world.host("app").run(connect)
        assert 3 <= trio.current_time() - started < 3.5

    SimulatedWorld(1).run(test)


@pytest.mark.parametrize(
    ("fault", "code"), [("dns-outage", socket.EAI_AGAIN), ("no-record", socket.EAI_NONAME)]
)
def test_failed_lookup_raises_the_error_of_the_c_library(fault: str, code: int) -> None:
    def look_up() -> None:
        assert socket.gethostbyname("app") and socket.gethostbyname("localhost")
        with pytest.raises(socket.gaierror) as error:
            socket.getaddrinfo("db", 80)
        assert error.value.errno == code

    async def test(world: SimulatedWorld) -> None:
        world.host("db").start(serve)
        handle = world.inflict(fault) if fault == "dns-outage" else world.inflict(fault, "db")
        await world.host("app").run(look_up)
        handle.heal()
        assert await world.host("app").run(responds, "db")

    SimulatedWorld(1).run(test)


def test_only_an_address_from_a_lookup_becomes_stale() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("db").start(serve)
        app = world.host("app")
        old_address = await app.run(socket.gethostbyname, "db")
        handle = world.inflict("stale-dns", "db")
        await trio.sleep(1)
        assert not await app.run(responds, "db")
        handle.heal()
        assert await app.run(responds, "db")
        assert not await app.run(responds, old_address)
        assert await world.host("configured").run(responds, old_address)

    SimulatedWorld(1).run(test)


@pytest.mark.nightly
@pytest.mark.parametrize("keeps_address", [False, True])
def test_default_faults_expose_a_program_that_keeps_a_resolved_address(keeps_address: bool) -> None:
    def request(known: dict[str, str]) -> bool:
        with suppress(OSError):
            if not (keeps_address and known):
                known["db"] = socket.gethostbyname("db")
            return responds(known["db"])
        return False

    @tercet.simulate(members=0, clients=0, seeds=150)
    async def test(world: SimulatedWorld) -> None:
        world.host("db").start(serve)
        known: dict[str, str] = {}
        for _ in range(3):
            await trio.sleep(0.1)
            await world.host("app").run(request, known)
        await world.wait_until_healed()
        await trio.sleep(5)
        assert await world.host("app").run(request, known)

    if not keeps_address:
        test()
        return
    with pytest.raises(AssertionError) as error:
        test()
    assert "new-address" in error.value.__notes__[-1] or "stale-dns" in error.value.__notes__[-1]
