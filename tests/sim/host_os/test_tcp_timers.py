"""TCP retransmits, probes and gives up with the times and the errors of Linux; see tcp(7).

The expected times were measured in a network namespace that dropped packets. Linux's timers are up to 10%
later than these nominal values, and since version 6.5 it repeats a SYN more often in the first seconds.
"""

from __future__ import annotations

import errno
import socket
import struct
import time
from collections.abc import Awaitable, Callable
from itertools import product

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


@pytest.mark.costly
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


class Ends:
    """A connection between the hosts a and b. Faults begin after 1 s, and the programs after 2 s."""

    def __init__(self, client: Callable[[socket.socket], object], server: Callable[[socket.socket], object]):
        self._client = client
        self._server = server
        self.listener_options: dict[str, int] = {}

    def _connect(self) -> tuple[object, int]:
        time.sleep(0.5)
        with socket.create_connection(("b", 80)) as connection:
            time.sleep(1.5)
            return outcome_of(lambda: self._client(connection))

    def _accept(self) -> tuple[object, int]:
        with socket.create_server(("", 80)) as listener:
            set_options(listener, **self.listener_options)
            time.sleep(2)
            with listener.accept()[0] as connection:
                return outcome_of(lambda: self._server(connection))

    def run(self, fault: Callable[[SimulatedWorld], Awaitable[None]]) -> list[tuple[object, int]]:
        """Return the outcomes of the client and, unless it has lost power, of the server."""

        async def main(world: SimulatedWorld) -> list[tuple[object, int]]:
            server = world.host("b").start(self._accept)
            client = world.host("a").start(self._connect)
            await trio.sleep(1)
            await fault(world)
            if fault is reboot_with_full_buffer:
                return [await client.wait()]
            return [await client.wait(), await server.wait()]

        return SimulatedWorld(0, limit=10_000).run(main)


def outcome_of(call: Callable[[], object]) -> tuple[object, int]:
    """Return the result of a call or the name of its errno, and the seconds that it took."""
    began = time.monotonic()
    try:
        result = call()
    except OSError as error:
        result = errno.errorcode.get(error.errno or 0, "still waiting")
    return result, round(time.monotonic() - began)


def set_options(sock: socket.socket, **options: int) -> None:
    for name, value in options.items():
        level = socket.SOL_SOCKET if name.startswith("SO_") else socket.IPPROTO_TCP
        sock.setsockopt(level, getattr(socket, name), value)


def sends(data: bytes, **options: int) -> Callable[[socket.socket], bytes]:
    """Return a program that sets options, sends ``data``, and waits up to 2,000 s for a byte."""

    def program(connection: socket.socket) -> bytes:
        set_options(connection, **options)
        connection.settimeout(2000)
        connection.sendall(data)
        return connection.recv(1)

    return program


def sleeps(connection: socket.socket) -> None:
    time.sleep(100)


def cut_for(seconds: float, *direction: str) -> Callable[[SimulatedWorld], Awaitable[None]]:
    async def fault(world: SimulatedWorld) -> None:
        with world.inflict("one-way", *direction) if direction else world.cut("a", "b"):
            await trio.sleep(seconds)

    return fault


async def reboot_with_full_buffer(world: SimulatedWorld) -> None:
    await trio.sleep(11)
    with world.crash("b"):
        await trio.sleep(1)


receives = sends(b"")
KEEPALIVE = {"SO_KEEPALIVE": 1, "TCP_KEEPIDLE": 4, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 2}
STILL_WAITING = ("still waiting", 2000)


@pytest.mark.costly
@pytest.mark.parametrize(("cut_seconds", "arrival"), [(5, 6), (18, 25), (61, 102), (301, 325), (800, 805)])
def test_data_arrives_with_the_first_retransmission_after_a_cut(cut_seconds: int, arrival: int) -> None:
    assert Ends(sends(b"x"), receives).run(cut_for(cut_seconds)) == [(b"", arrival), (b"x", arrival)]


@pytest.mark.parametrize(("user_timeout", "seconds"), [(0, 925), (5000, 5), (1_200_000, 1200)])
def test_sender_gives_up_without_notifying_its_peer(user_timeout: int, seconds: int) -> None:
    ends = Ends(sends(b"x", TCP_USER_TIMEOUT=user_timeout), receives)
    assert ends.run(cut_for(1500)) == [("ETIMEDOUT", seconds), STILL_WAITING]


def test_sender_gives_up_if_only_the_acknowledgments_are_lost() -> None:
    def receives_and_sleeps(connection: socket.socket) -> bytes:
        data = connection.recv(1)
        time.sleep(100)
        return data

    ends = Ends(sends(b"x", TCP_USER_TIMEOUT=5000), receives_and_sleeps)
    assert ends.run(cut_for(10, "b", "a")) == [("ETIMEDOUT", 5), (b"x", 100)]
    assert ends.run(cut_for(2, "b", "a"))[0] == (b"", 100)


def test_lost_reset_is_sent_again() -> None:
    def resets(connection: socket.socket) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    assert Ends(sends(b"x"), resets).run(cut_for(5, "b", "a"))[0] == ("ECONNRESET", 6)


@pytest.mark.parametrize(("cut_seconds", "expected"), [(41, (b"x", 51)), (91, STILL_WAITING)])
def test_closed_socket_gives_up_sooner(cut_seconds: int, expected: tuple[object, int]) -> None:
    ends = Ends(lambda connection: connection.send(b"x"), receives)
    assert ends.run(cut_for(cut_seconds))[1] == expected


@pytest.mark.parametrize(("user_timeout", "seconds"), [(0, 8), (1000, 6), (11_000, 12)])
def test_user_timeout_replaces_the_count_of_keepalive_probes(user_timeout: int, seconds: int) -> None:
    ends = Ends(sends(b"", TCP_USER_TIMEOUT=user_timeout, **KEEPALIVE), sleeps)
    assert ends.run(cut_for(50))[0] == ("ETIMEDOUT", seconds)


def test_keepalive_sends_a_reset_when_it_gives_up() -> None:
    ends = Ends(sends(b"", **KEEPALIVE), receives)
    assert ends.run(cut_for(50, "b", "a")) == [("ETIMEDOUT", 8), ("ECONNRESET", 8)]


def test_connection_inherits_keepalive_before_it_is_accepted() -> None:
    ends = Ends(sleeps, receives)
    ends.listener_options = {**KEEPALIVE, "TCP_KEEPIDLE": 10}
    error, seconds = ends.run(cut_for(50))[1]
    assert error == "ETIMEDOUT"
    assert seconds in (12, 13)  # 14 s after the handshake, which was 1.5 s before ``accept``


def test_user_timeout_limits_the_wait_for_a_closed_window() -> None:
    ends = Ends(sends(bytes(1_000_000), TCP_USER_TIMEOUT=3000), sleeps)
    assert ends.run(cut_for(0.1))[0] == ("ETIMEDOUT", 3)


def test_window_probe_detects_a_receiver_that_has_lost_power() -> None:
    assert Ends(sends(bytes(1_000_000)), sleeps).run(reboot_with_full_buffer) == [("ECONNRESET", 13)]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("options", "cut_seconds", "expected"),
    [
        ({}, 20, (None, 31)),
        ({}, 200, ("ETIMEDOUT", 127)),
        ({"TCP_SYNCNT": 2}, 200, ("ETIMEDOUT", 7)),
        ({"TCP_USER_TIMEOUT": 5000}, 200, ("ETIMEDOUT", 5)),
        ({"TCP_USER_TIMEOUT": 150_000}, 200, ("ETIMEDOUT", 127)),
    ],
)
@pytest.mark.parametrize("direction", [("a", "b"), ("b", "a")])
def test_connect_retries_and_the_server_sees_only_a_complete_handshake(
    options: dict[str, int], cut_seconds: int, expected: tuple[object, int], direction: tuple[str, str]
) -> None:
    def connect() -> tuple[object, int]:
        time.sleep(1)
        with socket.socket() as connection:
            set_options(connection, **options)
            return outcome_of(lambda: connection.connect(("b", 80)))

    def accept() -> tuple[object, int]:
        with socket.create_server(("", 80)) as listener:
            listener.settimeout(300)
            time.sleep(1)
            return outcome_of(lambda: listener.accept()[0].close())

    async def main(world: SimulatedWorld) -> None:
        server = world.host("b").start(accept)
        client = world.host("a").start(connect)
        await cut_for(cut_seconds, *direction)(world)
        assert await client.wait() == expected
        is_connected = expected[0] is None
        assert await server.wait() == (expected if is_connected else ("still waiting", 300))

    SimulatedWorld(0, limit=1000).run(main)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("option", "value"),
    [
        *product([socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL], [0, 32_768]),
        *product([socket.TCP_KEEPCNT, socket.TCP_SYNCNT], [0, 128]),
        (socket.TCP_USER_TIMEOUT, -1),
    ],
)
def test_value_out_of_range_is_rejected_as_on_linux(option: int, value: int) -> None:
    def program() -> None:
        with socket.socket() as connection, pytest.raises(OSError, match="Invalid argument"):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)

    async def main(world: SimulatedWorld) -> None:
        await world.host("client").run(program)

    program()
    SimulatedWorld(0).run(main)
