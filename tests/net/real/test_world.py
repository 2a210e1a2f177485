"""Behavior of the real ports beyond the contract: file modes, concurrent close, host names and limits."""

from __future__ import annotations

import errno
import resource
import socket
import stat
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from tercet.net.real.disk import RealDisk
from tercet.net.real.world import RealListener, RealRng, real_world
from tercet.net.world import World


@pytest.fixture
def world() -> World:
    return real_world("test", seed=1, log_level="fatal", environment={"A": "b"})


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


# -- the disk -------------------------------------------------------------------------------------


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


async def test_directories_and_files_are_private(world: World, tmp_path: Path) -> None:
    world.disk.make_dirs(str(tmp_path / "a" / "b"))
    world.disk.open(str(tmp_path / "a" / "file"), create=True).close()
    world.disk.write_atomic(str(tmp_path / "a" / "whole"), b"x")
    assert mode_of(tmp_path / "a") == mode_of(tmp_path / "a" / "b") == 0o700
    assert mode_of(tmp_path / "a" / "file") == mode_of(tmp_path / "a" / "whole") == 0o600


_HOLDER = """
import sys
from tercet.net.real.disk import RealDisk
lock = RealDisk().lock(sys.argv[1])
print("held", flush=True)
sys.stdin.readline()
lock.release()
print("released", flush=True)
sys.stdin.readline()
"""


def test_lock_excludes_other_processes(tmp_path: Path) -> None:
    path = str(tmp_path / "lock")
    command = [sys.executable, "-c", _HOLDER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdin is not None and holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        with pytest.raises(BlockingIOError):
            RealDisk().lock(path)
        holder.stdin.write("release\n")
        holder.stdin.flush()
        assert holder.stdout.readline() == "released\n"
        RealDisk().lock(path).release()


async def test_close_is_deferred_until_sync_finishes(world: World, tmp_path: Path) -> None:
    file = world.disk.open(str(tmp_path / "file"), create=True)
    entered, leave = threading.Event(), threading.Event()

    def slowly() -> None:
        entered.set()
        leave.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(file._job, slowly)  # type: ignore[attr-defined]
        await trio.to_thread.run_sync(entered.wait)
        file.close()
        with pytest.raises(OSError, match="the file was closed"):
            file.write_at(0, b"x")
        assert file._descriptor >= 0  # type: ignore[attr-defined]
        leave.set()
    assert file._descriptor < 0  # type: ignore[attr-defined]
    file.close()


async def test_persisting_empty_data_is_a_no_op(world: World, tmp_path: Path) -> None:
    file = world.disk.open(str(tmp_path / "file"), create=True)
    await file.persist(0, b"")
    assert file.size() == 0
    file.close()


# -- the network ----------------------------------------------------------------------------------


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


_HOSTS = ["localhost", "127.0.0.1", "", "0.0.0.0", *(["[::1]"] if _has_ipv6() else [])]


@pytest.mark.parametrize("host", _HOSTS)
async def test_listen_and_connect_accept_all_host_forms(world: World, host: str) -> None:
    listener = await world.net.listen(host, 0)
    target = "127.0.0.1" if host in ("", "0.0.0.0") else host
    client = await world.net.connect(target, port_of(listener.address))
    server = await listener.accept()
    await client.send_all(b"hello")
    assert await server.receive(100) == b"hello"
    assert client.remote.startswith("[::1]:" if ":" in host else "127.0.0.1:")
    for thing in (client, server, listener):
        thing.close()


async def test_invalid_host_name_raises_os_error(world: World) -> None:
    with pytest.raises(OSError, match="not a host name"):
        await world.net.connect("a..b", 1)


async def test_connections_set_tcp_nodelay(world: World) -> None:
    listener = await world.net.listen("127.0.0.1", 0)
    client = await world.net.connect("127.0.0.1", port_of(listener.address))
    server = await listener.accept()
    for end in (client, server):
        assert end._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)  # type: ignore[attr-defined]
        end.close()
    listener.close()


async def test_poller_yields_between_slow_requests(world: World) -> None:
    listener = await world.net.listen("127.0.0.1", 0)
    clients = [await world.net.connect("127.0.0.1", port_of(listener.address)) for _ in range(20)]
    servers = [await listener.accept() for _ in clients]
    iterations = 0
    served_in: list[int] = []

    def on_data(data: bytes) -> bool:
        time.sleep(0.006)  # a slow request
        served_in.append(iterations)
        return False

    async with trio.open_nursery() as nursery:
        for server in servers:
            nursery.start_soon(server.receive_each, on_data)
        await trio.testing.wait_all_tasks_blocked()
        for client in clients:
            client.try_send(b"x")
        with trio.fail_after(90):
            while len(served_in) < len(clients):
                iterations += 1
                await trio.lowlevel.checkpoint()
    assert max(Counter(served_in).values()) <= 4  # two per iteration, and task order is random
    for connection in (*clients, *servers):
        connection.close()
    listener.close()


def _tcp_connections() -> list[list[str]]:
    return [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]


async def test_connections_enable_tcp_keepalive(world: World) -> None:
    listener = await world.net.listen("127.0.0.1", 0)
    client = await world.net.connect("127.0.0.1", port_of(listener.address))
    server = await listener.accept()
    ends = [f"0100007F:{port_of(end.remote):04X}" for end in (client, server)]
    timers = [row[5][:3] for row in _tcp_connections() if sorted(row[1:3]) == sorted(ends)]
    assert timers == ["02:", "02:"]  # 02: keepalive timer; 00: no timer
    for thing in (client, server, listener):
        thing.close()


async def test_a_cancelled_connect_leaves_no_socket(world: World) -> None:
    with trio.CancelScope() as scope:
        scope.cancel()
        await world.net.connect("127.0.0.1", 1)
    assert scope.cancelled_caught  # an unclosed socket would raise a ResourceWarning


@pytest.fixture
def few_descriptors() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("few_descriptors")
async def test_accepting_survives_a_shortage_of_descriptors(world: World) -> None:
    listener = await world.net.listen("127.0.0.1", 0)
    client = await world.net.connect("127.0.0.1", port_of(listener.address))
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))  # accept() needs one more: EMFILE
    accepted = []
    with trio.move_on_after(0.05):
        accepted.append(await listener.accept())
    assert not accepted
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    server = await listener.accept()
    for thing in (client, server, listener):
        thing.close()


class _FlakyListener(socket.socket):
    """A listener whose first accept fails with ENETDOWN."""

    lucky = False

    def accept(self) -> tuple[socket.socket, Any]:
        if self.lucky:
            return super().accept()
        self.lucky = True
        raise OSError(errno.ENETDOWN, "network is down")


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="the host has no IPv6")
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
async def test_wildcard_listener_accepts_both_ip_versions(world: World, wildcard: str) -> None:
    with closing(await world.net.listen(wildcard, 0)) as listener:
        for host, shown in (("127.0.0.1", "127.0.0.1"), ("::1", "[::1]")):
            client = await world.net.connect(host, port_of(listener.address))
            with closing(client), closing(await listener.accept()) as server:
                assert server.remote.rpartition(":")[0] == shown


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux routes all of 127.0.0.0/8")
async def test_connections_come_from_the_local_address() -> None:
    net = real_world("test", local_address="127.0.0.9").net
    with closing(await net.listen("127.0.0.1", 0)) as listener:
        client = await net.connect("127.0.0.1", port_of(listener.address))
        with closing(client), closing(await listener.accept()) as server:
            assert server.remote.startswith("127.0.0.9:")


async def test_accept_retries_after_network_error(world: World) -> None:
    unlucky = _FlakyListener()
    unlucky.bind(("127.0.0.1", 0))
    unlucky.listen()
    listener = RealListener(unlucky, f"127.0.0.1:{unlucky.getsockname()[1]}")
    client = await world.net.connect("127.0.0.1", port_of(listener.address))
    with trio.fail_after(60):
        server = await listener.accept()
    for thing in (client, server, listener):
        thing.close()


# -- randomness and logging -----------------------------------------------------------------------


def test_rng_without_seed_is_random() -> None:
    assert RealRng().seed != RealRng().seed
    assert RealRng(5).stream("a").random() == RealRng(5).stream("a").random()
    assert RealRng(5).stream("a").random() != RealRng(5).stream("b").random()


def test_log_lines_go_to_write_log() -> None:
    lines: list[str] = []
    world = real_world("n1", write_log=lines.append, log_level="warn")
    world.probe.log("info", "not this")
    world.probe.log("warn", "this", number=1)
    assert len(lines) == 1
    assert '"msg":"this","number":1' in lines[0]
    assert world.environment  # defaults to the process's environment
