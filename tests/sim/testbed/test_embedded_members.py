"""Embedded members have the checkers and the trace, and share the disk of their programs."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import nullcontext, suppress
from contextvars import Context
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet import SimulatedWorld
from tercet.core.trace import read_trace
from tercet.sim.engine.escape_guard import harness
from tercet.sim.world.disk import SimDisk

from tests.support.sim.embedded import HOSTS, embed, serve


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self) -> int:
        self.value += 1
        return self.value


async def count(data_dir: str = "state", **flags: Any) -> int:
    async with tercet.member("solo", data_dir=data_dir, machines=[Counter], **flags) as db:
        return await db.call(Counter.add)


def checked_histories(test: Any) -> list[bool]:
    """Run a test, and return for each of its histories whether it was checked to the end."""
    world = SimulatedWorld(1, clients=3)
    world.run(test)
    return [history.is_checked for history in world._simulation.checkers._histories]


COMMAND = """
import tercet, trio
async def main():
    async with tercet.member("solo") as db:
        await db.put("key", "value")
trio.run(main)
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    "program",
    [count, lambda: asyncio.run(count()), ["python", "-c", COMMAND]],
    ids=["trio", "asyncio", "command"],
)
def test_member_of_each_kind_of_program_is_checked(program: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: SimulatedWorld) -> None:
        for _ in range(2):
            await world.host("c1").run(program)
            world.crash("c1").heal()

    assert checked_histories(test) == [True]

    async def skip_sync(*_: object) -> None:
        await trio.sleep(0.001)

    monkeypatch.setattr(SimDisk, "sync", skip_sync)
    with pytest.raises(tercet.PropertyViolation, match="recoverable disk"):
        checked_histories(test)


@pytest.mark.costly
def test_world_finds_and_traces_embedded_members() -> None:
    async def test(world: SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, serve, name)
        leader = await world.wait_for_leader()
        assert world.members == HOSTS
        with world.inflict("isolate-leader"):
            await trio.sleep(4)
            assert world.leader not in (leader, None)
        async with tercet.connect() as db:
            assert len(await db.members()) == 3

    chunks: list[bytes] = []
    SimulatedWorld(1, trace=chunks.append).run(test)
    trace = read_trace(b"".join(chunks))
    assert sorted(map(trace.name_of, trace.nodes)) == list(HOSTS)


@pytest.mark.costly
def test_program_moves_copies_and_deletes_the_data_of_its_member() -> None:
    async def program() -> None:
        assert [await count(), await count()] == [1, 2]
        os.rename("state", "moved")
        assert await count("moved") == 3
        shutil.copytree("moved", "copy")
        assert await count("moved") == 4
        assert await count("copy") == 4
        assert await count("moved", force_new_cluster=True) == 5
        shutil.rmtree("moved")
        assert await count("moved") == 1

    assert checked_histories(lambda world: world.host("c1").run(program)) == [True] * 4


@pytest.mark.costly
def test_three_members_in_one_process() -> None:
    counts = []

    async def member(number: int) -> None:
        async with tercet.member(
            f"m{number}",
            machines=[Counter],
            initial_cluster=[f"m{other}=http://127.0.0.1:700{other}" for other in range(3)],
            listen_client_urls=f"http://127.0.0.1:800{number}",
        ) as db:
            counts.append(await db.call(Counter.add))
            await trio.sleep_forever()

    async def program() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(member, number)
                await trio.sleep(0.1)

    async def test(world: SimulatedWorld) -> None:
        world.host("c1", program)
        await trio.sleep(5)
        world.crash("c1").heal()
        await trio.sleep(5)
        assert (world.leader, sorted(counts)) == ("c1", [1, 2, 3, 4, 5, 6])

    assert checked_histories(test) == [True]


@pytest.mark.costly
def test_separate_clusters_with_equal_ids() -> None:
    async def test(world: SimulatedWorld) -> None:
        assert await world.run_clients(count) == [1, 1, 1]
        assert await world.run_clients(count) == [2, 2, 2]

    assert checked_histories(test) == [True] * 3


@pytest.mark.parametrize("started_before", [0, pytest.param(1, marks=pytest.mark.costly)])
def test_client_without_endpoints_reaches_members_that_start_later(started_before):
    async def test(world):
        for name in HOSTS[:started_before]:
            world.host(name, serve, name)
            await trio.sleep(1)
        async with tercet.connect(timeout=30) as db:
            for name in HOSTS[1:]:
                world.host(name, serve, name)
            with world.cut("c1") if started_before else nullcontext():
                assert await db.get("key") is None
                await db.put("key", "value")
                return await db.get("key")

    assert SimulatedWorld(1).run(test) == "value"


def test_real_client_does_not_get_the_endpoints_of_simulated_members():
    async def test(world):
        with harness():  # like a thread of a fixture
            endpoints = Context().run(tercet.connect)._rpc.connector.endpoints
        world.host("c1", serve, "c1", ("c1",))
        await trio.sleep(1)
        assert world.members == ("c1",)
        assert endpoints.urls == endpoints.configured

    SimulatedWorld(1).run(test)


def test_client_without_endpoints_keeps_localhost_first_when_members_start():
    async def test(world):
        endpoints = tercet.connect()._rpc.connector.endpoints
        world.host("c1", serve, "c1", ("c1",))
        await trio.sleep(1)
        assert endpoints.urls == (*endpoints.configured, "http://c1:2379")
        assert endpoints.selected.url == "localhost:2379"

    SimulatedWorld(1).run(test)


def test_client_with_endpoints_keeps_them_when_members_start():
    async def test(world):
        async with tercet.connect("localhost:2379") as db:
            world.host("c1", serve, "c1", ("c1",))
            with pytest.raises(tercet.Unavailable, match="connecting to localhost:2379"):
                await db.get("key")

    SimulatedWorld(1).run(test)


@pytest.mark.costly
def test_embedded_cluster_alongside_a_standalone_one() -> None:
    async def test(world: SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, serve, name)
        await trio.sleep(3)
        assert (world.leader, world.members) == ("n1", ("n1", *HOSTS))

    SimulatedWorld(1, members=1).run(test)


@pytest.mark.costly
def test_tercet_is_not_blamed_for_a_member_that_returns_without_its_data() -> None:
    async def test(world: SimulatedWorld) -> None:
        programs = [world.host(name).start(serve, name) for name in HOSTS]
        await trio.sleep(3)
        await programs[0].stop()
        await world.host("c1").run(shutil.rmtree, "c1.etcd")
        with world.cut("c1"):
            program = world.host("c1").start(serve, "c1")
            await trio.sleep(10)
        with trio.move_on_after(10), suppress(tercet.MemberStopped):
            await program.wait()

    assert False in checked_histories(test)


@pytest.mark.costly
def test_first_command_waits_for_its_whole_timeout() -> None:
    async def test(world: SimulatedWorld) -> None:
        for name in HOSTS:
            world.host(name, lambda name=name: serve(name, machines=[Counter]))
        await trio.sleep(3)
        leader = await world.wait_for_leader()
        follower = next(name for name in HOSTS if name != leader)
        world.play((tercet.Fault(0, "one-way", 25_000, (follower, leader)),))
        async with tercet.connect(f"{follower}:2379", timeout=600) as db:
            assert await db.call(Counter.add) == 1

    SimulatedWorld(1).run(test)


@pytest.mark.costly
def test_survivor_is_recovered_with_the_command() -> None:
    async def test(world: SimulatedWorld) -> None:
        programs = [world.host(name).start(serve, name) for name in HOSTS]
        await trio.sleep(3)
        for program in programs:
            await program.stop()
        await world.host("c1").run("tercetutl recover /data/c1.etcd")
        world.host("c1", serve, "c1")
        assert await world.wait_for_leader() == "c1"
        await trio.sleep(1)

    assert checked_histories(test) == [True, True]


def test_program_restarts_after_a_scheduled_error_of_its_members_disk() -> None:
    async def test(world: SimulatedWorld) -> None:
        program = world.host("c1").start(count)
        await program.wait()
        assert program.starts == 2

    fault = tercet.Fault(0, "disk-errors", 50, ("c1",), amount=1, event="call", host="c1")
    SimulatedWorld(1, schedule=(fault,)).run(test)


@pytest.mark.costly
def test_backup_and_restore_with_tls(tmp_path: Path) -> None:
    tercet_command = Path(sys.executable).with_name("tercet")
    subprocess.run([tercet_command, "certs", "--member", "c1=c1", "--out", tmp_path], check=True)
    flags = {
        "listen_client_urls": "https://0.0.0.0:2379",
        "advertise_client_urls": "https://c1:2379",
        "cert_file": tmp_path / "c1.crt",
        "key_file": tmp_path / "c1.key",
    }

    async def program() -> None:
        async with tercet.member("default", machines=[Counter], **flags):
            await trio.sleep_forever()

    async def add() -> int:
        async with tercet.connect(cacert=str(tmp_path / "ca.crt")) as db:
            return await db.call(Counter.add)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("c1")
        running = host.start(program)
        await world.wait_for_leader()
        assert await add() == 1
        await host.run(f"tercetctl --cacert {tmp_path}/ca.crt snapshot save /data/backup.db")
        assert await add() == 2
        await running.stop()
        await host.run(shutil.rmtree, "default.etcd")
        await host.run("tercetutl snapshot restore /data/backup.db --data-dir /data/default.etcd")
        host.start(program)
        assert await add() == 2

    assert checked_histories(test) == [True, True]


@pytest.mark.parametrize(("shutdown_seconds", "stopped_at"), [(1, 2), (60, 4)])
def test_stopped_program_is_replaced_by_a_new_version(shutdown_seconds: int, stopped_at: int) -> None:
    starts = []

    async def program(version: int) -> None:
        starts.append(version)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await anext(signals)
            await trio.sleep(shutdown_seconds)

    async def test(world: SimulatedWorld) -> None:
        old = world.host("app").start(program, 1)
        await trio.sleep(1)
        await old.stop(grace=3)
        await old.wait()
        assert world.now == pytest.approx(stopped_at, abs=0.01)
        await world.host("app").start(program, 2).stop()  # before its start
        world.host("app", program, 3)
        await trio.sleep(1)
        world.crash("app").heal()
        await trio.sleep(1)

    SimulatedWorld(1).run(test)
    assert starts == [1, 3, 3]


@pytest.mark.costly
@pytest.mark.parametrize(("event", "result"), [("call", 1), ("return", 2)])
def test_crash_before_a_local_call_starts_and_after_it_commits(event: str, result: int) -> None:
    async def program() -> int:
        async with embed("c1", ("c1",)) as db:
            return await db.put("key", "value") - 1

    fault = tercet.Fault(0, "power-cut", 20, ("c1",), event=event, host="c1")
    world = SimulatedWorld(1, schedule=(fault,))
    assert world.run(lambda world: world.host("c1").run(program)) == result
    assert "power-cut" in world.coverage
