"""Real servers start, save their data, follow faults and stop. These tests need no driver."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import trio

import tercet
from tercet.sim.applications.servers import lockstep
from tercet.sim.common.extensions import ServerError
from tercet.sim.host_os.isolation.watchdog import ProgramHung
from tercet.sim.search.fault_points import fault_points
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test

needs_servers = pytest.mark.needs("psql", "redis-server", "cc")


def command(text, timeout=None):
    """Send an inline command to Redis, and return its response."""
    with socket.create_connection(("cache", 6379), timeout) as connection:
        connection.sendall(f"{text}\r\n".encode())
        return connection.recv(1000).decode().split()


def commands(*texts):
    async def test(world):
        return [await world.host("app").run(command, text) for text in texts]

    return test


def processes_in(directory):
    """Return the IDs of the processes whose working directory is below ``directory``."""
    links = Path("/proc").glob("[0-9]*/cwd")
    return [int(link.parent.name) for link in links if _target(link).startswith(str(directory))]


def _target(link):
    try:
        return os.readlink(link)
    except OSError:
        return ""


@pytest.mark.parametrize(
    ("servers", "message"),
    [({"db": "postgres"}, "postgresql"), (["redis"], "must map hosts"), ({"../x": "redis"}, "host name")],
)
def test_invalid_servers_are_rejected(servers, message):
    with pytest.raises(ValueError, match=message):
        tercet.simulate(servers=servers)
    with pytest.raises(ValueError, match=message):
        tercet.SimulatedWorld(1, servers=servers)


@pytest.mark.skipif(sys.platform != "linux", reason="servers need Linux")
def test_missing_program_names_its_package(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    with pytest.raises(ServerError, match="Debian's package redis-server"):
        tercet.SimulatedWorld(1, servers={"cache": "redis"}).run(commands())
    (tmp_path / "redis-server").touch(0o755)
    with pytest.raises(ServerError, match=r"C compiler.*Debian's package gcc"):
        tercet.SimulatedWorld(1, servers={"cache": "redis"}).run(commands())


@needs_servers
def test_each_run_starts_from_the_saved_data(tmp_path):
    def run(*texts, saves=False):
        world = tercet.SimulatedWorld(1, servers={"cache": "redis"})
        world._server_directory = tmp_path
        world._saves_servers = saves
        return world.run(commands(*texts))

    assert run("INCR n", saves=True) == [[":1"]]
    assert run("INCR n", "SAVE") == [[":2"], ["+OK"]]
    assert run("INCR n") == [[":2"]]


@needs_servers
@pytest.mark.parametrize("fault", ["kill", "power-cut", "terminate"])
def test_crash_of_the_host_ends_connections_and_keeps_data(new_world, fault):
    def wait_for_job():
        with socket.create_connection(("cache", 6379)) as connection:
            connection.sendall(b"BRPOP jobs 0\r\n")
            time.sleep(3)
            with pytest.raises(ConnectionError):
                connection.sendall(b"PING\r\n")
                time.sleep(1)
                connection.sendall(b"PING\r\n")

    async def test(world):
        await world.host("app").run(command, "INCR n")
        waiter = world.host("app").start(wait_for_job)
        await trio.sleep(1)
        with world.inflict(fault, "cache"):
            await trio.sleep(1)
        await waiter.wait()
        return await commands("INCR n", "LPUSH jobs a", "LLEN jobs")(world)

    assert new_world(cache="redis").run(test) == [[":2"], [":1"], [":1"]]


@needs_servers
def test_paused_host_responds_after_it_resumes(new_world):
    async def test(world):
        await world.host("app").run(command, "PING")
        with world.pause("cache"):
            program = world.host("app").start(lambda: (command("PING"), world.now))
            await trio.sleep(5)
        return await program.wait()

    response, seconds = new_world(cache="redis").run(test)
    assert response == ["+PONG"]
    assert 5 < seconds < 5.1


@needs_servers
def test_idle_servers_rarely_run(new_world, monkeypatch):
    turns = []
    give_turn = lockstep.RealServer._give_turn
    monkeypatch.setattr(lockstep.RealServer, "_give_turn", lambda *args: turns.append(give_turn(*args)))

    def stay_connected():
        with socket.create_connection(("cache", 6379)), socket.create_connection(("db", 5432)):
            time.sleep(590)

    new_world(db="postgresql", cache="redis").run(lambda world: world.host("app").run(stay_connected))
    assert len(turns) < 200


@needs_servers
def test_server_has_no_fault_points():
    setup = WorldConfig(members=0, clients=0, limit=10, servers={"cache": "redis"})
    result = run_test(commands("PING"), setup, TestPlan(seed=1))
    assert result.error is None
    assert {point.io.host for point in fault_points(result, result.hosts)} == {"app"}
    assert "the disk and scheduler of Redis" in result.trusted


@needs_servers
def test_exit_of_a_server_fails_the_test(new_world):
    with pytest.raises(ServerError, match="Redis on cache has exited"):
        new_world(cache="redis").run(commands("SHUTDOWN"))


@needs_servers
def test_wait_for_a_stopped_server_is_bounded(new_world, server_directory, monkeypatch):
    start = lockstep.RealServer.start

    def start_and_stop(server, *args):
        start(server, *args)
        server._finish_starting()
        monkeypatch.setattr(lockstep, "BUSY_SECONDS", 0.2)
        os.kill(server._main_process.pid, signal.SIGSTOP)

    monkeypatch.setattr(lockstep.RealServer, "start", start_and_stop)
    with pytest.raises(ProgramHung, match="Redis on cache has been busy"):
        new_world(cache="redis").run(commands("PING"))
    assert not processes_in(server_directory)


@needs_servers
def test_no_process_or_descriptor_outlives_the_run(new_world, server_directory):
    async def test(world):
        await world.host("app").run(command, "PING")
        raise KeyError

    descriptors = []
    for _ in range(2):
        with pytest.raises(KeyError):
            new_world(db="postgresql", cache="redis").run(test)
        assert not processes_in(server_directory)
        descriptors.append(len(os.listdir("/proc/self/fd")))
    assert descriptors[1] <= descriptors[0]  # the garbage collector may close those of earlier tests


_KILLED_TEST = """
import pathlib, socket, sys, tercet
from tercet.sim.engine.escape_guard import harness

def connect():
    with socket.create_connection(("db", 5432)) as connection:
        connection.sendall(bytes.fromhex("0000000804d2162f"))  # SSLRequest
        assert connection.recv(1) == b"N"
        with harness():
            print("connected", flush=True)
            sys.stdin.read()

world = tercet.SimulatedWorld(1, servers={"db": "postgresql", "cache": "redis"})
world._server_directory = pathlib.Path(sys.argv[1])
world.run(lambda world: world.host("app").run(connect))
"""


def shared_memory_segments():
    """Return the key and the creator's PID of each System V segment of this machine, by its ID."""
    rows = map(str.split, Path("/proc/sysvipc/shm").read_text().splitlines()[1:])
    return {segment_id: (key, int(creator)) for key, segment_id, _, _, creator, *_ in rows}


@needs_servers
def test_servers_die_with_a_killed_test(server_directory):
    # A segment outlives its creator, whose PID one of the servers' processes may get again.
    older_segments = shared_memory_segments()
    arguments = [sys.executable, "-c", _KILLED_TEST, server_directory]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as test:
        assert test.stdout.readline() == b"connected\n"
        pids = processes_in(server_directory)
        segments = shared_memory_segments()
        test.kill()
    assert len(pids) >= 4
    deadline = time.monotonic() + 30
    while processes_in(server_directory):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    # The key is 0 once a segment is marked for removal.
    new_segments = [segments[segment_id] for segment_id in segments.keys() - older_segments.keys()]
    assert [key for key, creator in new_segments if creator in pids] == ["0"]


@needs_servers
def test_keepalive_of_redis_ends_the_connection_of_a_vanished_client(new_world):
    def subscribe():
        with socket.create_connection(("cache", 6379)) as connection:
            connection.sendall(b"SUBSCRIBE news\r\n")
            time.sleep(1000)

    async def test(world):
        await world.host("app").run(command, "CONFIG SET tcp-keepalive 30")
        world.host("subscriber").start(subscribe)
        await trio.sleep(1)
        counts = []
        with world.cut("subscriber", "cache"):
            for seconds in (58, 2):  # Redis sends three probes, 10 s apart
                await trio.sleep(seconds)
                response = await world.host("app").run(command, "PUBSUB NUMSUB news")
                counts.append(response[-1])
        return counts

    assert new_world(cache="redis").run(test) == [":1", ":0"]
