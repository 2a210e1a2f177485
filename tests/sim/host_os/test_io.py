"""Maps under crashes, the outcomes of socket calls that the seed chooses, and the I/O that is refused."""

from __future__ import annotations

import errno
import io
import mmap
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run


def outcomes(program: Callable[[], object]) -> set[object]:
    return {run(program, seed)[0] for seed in range(24)}


def map_new_file() -> mmap.mmap:
    with open("f", "w+b", 0) as file:
        file.write(b"old")
        os.sync()
        return mmap.mmap(file.fileno(), 0)


@pytest.mark.costly
@pytest.mark.parametrize("through_buffer", [False, True])
@pytest.mark.parametrize(
    ("fault", "flushes", "expected"),
    [("kill", False, {b"new"}), ("power-cut", False, {b"old", b"new"}), ("power-cut", True, {b"new"})],
)
def test_store_to_a_map_survives_a_kill_but_needs_a_flush_for_a_power_cut(
    through_buffer: bool, fault: str, flushes: bool, expected: set[bytes]
) -> None:
    def program() -> bytes:
        if os.path.exists("f"):
            return Path("f").read_bytes()
        mapped = map_new_file()
        struct.pack_into("3s", mapped, 0, b"new") if through_buffer else mapped.write(b"new")
        if flushes:
            mapped.flush()
        try:
            time.sleep(10)
        finally:
            struct.pack_into("3s", mapped, 0, b"bad")  # the process is dead
        raise AssertionError("the program was not interrupted")

    async def test(world: SimulatedWorld) -> bytes:
        running = world.host("app").start(program)
        await trio.sleep(1)
        world.inflict(fault, "app").heal()
        return await running.wait()

    assert {SimulatedWorld(seed).run(test) for seed in range(12)} == expected


def connected() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname(), timeout=5), listener.accept()[0]


@pytest.mark.costly
def test_seed_chooses_whether_a_large_send_is_partial() -> None:
    def program() -> bool:
        client, server = connected()
        with client, server:
            assert client.send(bytes(1000)) == 1000
            return client.send(bytes(100_000)) == 100_000

    assert outcomes(program) == {False, True}


@pytest.mark.costly
@pytest.mark.parametrize(("delay", "expected"), [(0, {b"head", b"headbody"}), (1, {b"headbody"})])
def test_seed_chooses_whether_recv_returns_between_two_packets(delay: int, expected: set[bytes]) -> None:
    def program() -> bytes:
        client, server = connected()
        with client, server:
            client.sendall(b"head")
            client.sendall(b"body")
            time.sleep(delay)
            return server.recv(100)

    assert outcomes(program) == expected


@pytest.mark.costly
def test_seed_chooses_the_order_of_epoll() -> None:
    def program() -> bool:
        one, other = socket.socketpair()
        with one, other, select.epoll() as epoll:
            epoll.register(one)
            epoll.register(other)
            return epoll.poll()[0][0] == one.fileno()

    assert outcomes(program) == {False, True}


def sends_a_part() -> bool:
    client, server = connected()
    with client, server:
        os.set_blocking(server.fileno(), False)
        return 0 < server.send(bytes(20_000_000)) < 20_000_000


def receives_a_part() -> bool:
    client, server = connected()
    with client, server:
        os.set_blocking(server.fileno(), False)
        client.sendall(b"a")
        select.select([server], [], [])
        return server.recv(2, socket.MSG_WAITALL) == b"a"


def connects_in_the_background() -> bool:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        os.set_blocking(client.fileno(), False)
        return client.connect_ex(listener.getsockname()) == errno.EINPROGRESS


@pytest.mark.parametrize("program", [sends_a_part, receives_a_part, connects_in_the_background])
def test_socket_without_a_timeout_obeys_the_flag_of_its_descriptor(program: Callable[[], bool]) -> None:
    assert program()  # on Linux
    assert run(program)[0]


def test_timeout_of_sendall_limits_the_whole_call() -> None:
    def program() -> None:
        def read_slowly() -> None:
            with server:
                while server.recv(100_000):
                    time.sleep(1)

        client, server = connected()
        threading.Thread(target=read_slowly, daemon=True).start()
        with client, pytest.raises(TimeoutError):
            client.sendall(bytes(2_000_000))

    assert run(program)[1] == pytest.approx(5, abs=0.1)


@pytest.mark.parametrize(
    "change",
    [
        lambda fd: os.write(fd, b"new"),
        lambda fd: io.FileIO(fd, "w", closefd=False).write(b"new"),
        lambda fd: open(fd, "wb", 0, closefd=False).write(b"new"),  # noqa: SIM115
        lambda fd: mmap.mmap(fd, 0).write(b"new"),
        lambda fd: os.sendfile(fd, os.open(__file__, os.O_RDONLY), 0, 3),
        lambda fd: os.pwrite(fd, b"new", 0),
        lambda fd: os.ftruncate(fd, 0),
        lambda fd: os.close(fd),
    ],
)
def test_change_through_a_real_descriptor_is_refused(change: Callable[[int], object], tmp_path: Path) -> None:
    (path := tmp_path / "real").write_bytes(b"old")
    with path.open("r+b") as file, pytest.raises(Escape, match="the descriptor is real"):
        run(lambda: change(file.fileno()))
    assert path.read_bytes() == b"old"


def use_map_of_truncated_file(_: socket.socket) -> None:
    with map_new_file() as mapped:
        os.truncate("f", 0)
        mapped.read()


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        (lambda sock: sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, bytes(16)), "this option"),
        (lambda sock: sock.send(b"x", socket.MSG_OOB), "the flags"),
        (lambda sock: sock.sendmsg([b"x"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, bytes(4))]), "ancillary"),
        (lambda sock: select.epoll().register(sock, select.EPOLLET), "EPOLLET"),
        (use_map_of_truncated_file, "shorter than its map"),
    ],
)
def test_io_that_is_not_simulated_is_refused(call: Callable[[socket.socket], object], reason: str) -> None:
    def program() -> None:
        with socket.socket() as sock, suppress(Exception):
            call(sock)

    with pytest.raises(Escape, match=reason):
        run(program)
