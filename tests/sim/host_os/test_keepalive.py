"""TCP keepalive detects a peer that has vanished, with the times and the errors of Linux; see tcp(7)."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet import SimulatedWorld

IDLE_SECONDS = 30
INTERVAL_SECONDS = 5
PROBES = 3
RECEIVE_SECONDS = 200


def serve() -> None:
    with socket.create_server(("", 80)) as listener, listener.accept()[0] as connection:
        time.sleep(10)
        connection.sendall(b"x")
        time.sleep(1000)


def receive(keepalive: bool) -> tuple[int | None, int]:
    """Return the errno that ends a wait, or None for a timeout, and the seconds since the last data."""
    time.sleep(1)
    with socket.create_connection(("server", 80), timeout=RECEIVE_SECONDS) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, keepalive)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, IDLE_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, INTERVAL_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
        assert connection.recv(1) == b"x"
        began = time.monotonic()
        with pytest.raises((TimeoutError, ConnectionResetError)) as raised:
            connection.recv(1)
        return raised.value.errno, round(time.monotonic() - began)


async def reboot(world: SimulatedWorld) -> None:
    with world.crash("server"):
        await trio.sleep(1)


async def stay_down(world: SimulatedWorld) -> None:
    with world.crash("server"):
        await trio.sleep(100)


async def miss_two_probes(world: SimulatedWorld) -> None:
    with world.cut("server"):
        await trio.sleep(IDLE_SECONDS + INTERVAL_SECONDS)


@pytest.mark.parametrize(
    ("fault", "keepalive", "expected"),
    [
        (reboot, True, (errno.ECONNRESET, IDLE_SECONDS)),
        (stay_down, True, (errno.ETIMEDOUT, IDLE_SECONDS + PROBES * INTERVAL_SECONDS)),
        (miss_two_probes, True, (None, RECEIVE_SECONDS)),
        (reboot, False, (None, RECEIVE_SECONDS)),
    ],
)
def test_idle_connection_ends_only_if_the_probes_fail(
    fault: Callable[[SimulatedWorld], Awaitable[None]], keepalive: bool, expected: tuple[int | None, int]
) -> None:
    async def main(world: SimulatedWorld) -> tuple[int | None, int]:
        world.host("server").start(serve)
        client = world.host("client").start(receive, keepalive)
        await trio.sleep(12)
        await fault(world)
        return await client.wait()

    assert SimulatedWorld(0).run(main) == expected


@pytest.mark.parametrize("value", [0, 32_768])
@pytest.mark.parametrize("option", [socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT])
def test_value_out_of_range_is_rejected_as_on_linux(option: int, value: int) -> None:
    def program() -> None:
        with socket.socket() as connection, pytest.raises(OSError, match="Invalid argument"):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)

    async def main(world: SimulatedWorld) -> None:
        await world.host("client").run(program)

    program()
    SimulatedWorld(0).run(main)
