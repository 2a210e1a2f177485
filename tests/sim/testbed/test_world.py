"""The simulation API for ordinary Trio code: hosts, clocks and faults."""

from __future__ import annotations

import time
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

import tercet
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.sim.faults.catalog import Fault
from tercet.sim.testbed.world import SimTimeout, SimulatedWorld


async def echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


async def serve() -> None:
    await trio.serve_tcp(echo, 7)


async def request_echo(host: str, text: bytes) -> bytes:
    async with await trio.open_tcp_stream(host, 7) as stream:
        await stream.send_all(text)
        return bytes(await stream.receive_some())


async def beats(every: float) -> AsyncIterator[float]:
    while True:
        await trio.sleep(every)
        yield trio.current_time()


def test_hosts_connect_through_trio_sockets() -> None:
    async def test(world: SimulatedWorld) -> list[bytes]:
        world.host("server", serve)
        await trio.sleep(0.1)
        return await world.run_clients(request_echo, "server", b"hello")

    assert SimulatedWorld(1, clients=2).run(test) == [b"hello", b"hello"]


def test_connect_finds_cluster_from_every_host() -> None:
    async def write() -> int:
        async with tercet.connect() as db:
            return await db.put("a", "b")

    async def test(world: SimulatedWorld) -> str | None:
        assert world.leader in world.members
        await world.run_clients(write)
        async with tercet.connect() as db:
            return await db.get("a")

    assert SimulatedWorld(1, members=3, clients=2).run(test) == "b"


def test_pause_stops_native_trio_sleeps() -> None:
    ticks: list[float] = []

    async def tick() -> None:
        async for now in beats(0.1):
            ticks.append(now)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("one", tick)
        await trio.sleep(1)
        before = len(ticks)
        with world.pause(host):
            await trio.sleep(1)
            assert len(ticks) == before >= 9
        await trio.sleep(1)
        assert len(ticks) >= before + 9

    SimulatedWorld(1).run(test)


def test_crashed_program_restarts_and_old_process_stops() -> None:
    events: list[str] = []

    async def work() -> str:
        events.append("begins")
        try:
            await trio.sleep(1)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(5)
                events.append("cleanup done")
        return "done"

    async def test(world: SimulatedWorld) -> str:
        program = world.host("one").start(work)
        await trio.sleep(0.5)
        with world.crash("one"):
            await trio.sleep(1)
        result = await program.wait()
        assert program.starts == 2
        assert world.timeline[-1].text == "restarts work"
        return result

    assert SimulatedWorld(1).run(test) == "done"
    assert events == ["begins", "begins", "cleanup done"]


def test_crash_discards_pending_step_of_paused_program() -> None:
    done: list[str] = []

    async def work() -> None:
        await trio.sleep(1)
        done.append("after the sleep")

    async def test(world: SimulatedWorld) -> None:
        world.host("one", work)
        await trio.sleep(0.5)
        world.pause("one")
        await trio.sleep(1)
        world.crash("one")
        await trio.sleep(1)

    SimulatedWorld(1).run(test)
    assert done == []


def test_wall_clock_is_per_host_and_entropy_is_seeded() -> None:
    async def sample() -> tuple[float, str]:
        return time.time(), str(uuid.uuid4())

    async def test(world: SimulatedWorld) -> tuple[float, str]:
        right, name = await world.host("one").run(sample)
        world.skew("one", 60)
        wrong, _ = await world.host("one").run(sample)
        return wrong - right, name

    ahead, name = SimulatedWorld(5).run(test)
    assert ahead == pytest.approx(60, abs=1)
    assert SimulatedWorld(5).run(test)[1] == name != SimulatedWorld(6).run(test)[1]


def test_cut_heals_when_block_exits() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("server", serve)
        client = world.host("client")
        await trio.sleep(0.1)
        with world.cut("client", "server"), trio.move_on_after(1) as timeout_scope:
            await client.run(request_echo, "server", b"x")
        assert timeout_scope.cancelled_caught
        assert await client.run(request_echo, "server", b"y") == b"y"

    SimulatedWorld(1).run(test)


def test_unawaited_program_error_fails_the_test() -> None:
    async def fail() -> None:
        raise LookupError("lost")

    async def test(world: SimulatedWorld) -> None:
        world.host("one", fail)
        await trio.sleep_forever()

    with pytest.raises(LookupError, match="lost") as caught:
        SimulatedWorld(1).run(test)
    assert caught.value.__notes__ == ["fail on one raised this 0.000 s after the test began"]


def test_awaited_program_error_propagates_to_waiter() -> None:
    async def fail() -> None:
        raise LookupError("lost")

    async def test(world: SimulatedWorld) -> None:
        with pytest.raises(LookupError):
            await world.host("one").run(fail)

    SimulatedWorld(1).run(test)


def test_timeout_reports_blocked_tasks() -> None:
    async def wait() -> None:
        await trio.Event().wait()

    async def test(world: SimulatedWorld) -> None:
        await world.host("one").run(wait)

    pattern = r"within 10 s of virtual time(?s:.*)one waits in wait at test_world.py:\d+"
    with pytest.raises(SimTimeout, match=pattern):
        SimulatedWorld(1, limit=10).run(test)


def test_pause_at_step_fires_at_exact_step() -> None:
    done: list[int] = []

    async def count() -> None:
        for number in range(5):
            done.append(number)
            await trio.sleep(0.01)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("one")
        await trio.sleep(0.1)
        with world.inflict("pause-at-step", host, amount=3):
            counting = host.start(count)
            await trio.sleep(10)
            assert done == [0]  # the first step wakes the host, the second starts the program
            assert "is paused in count at test_world.py" in world.timeline[-1].text
        await counting.wait()
        assert done == [0, 1, 2, 3, 4]

    SimulatedWorld(1).run(test)


def test_invalid_host_fault_and_function_are_rejected() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("one")
        with pytest.raises(ValueError, match=r"unknown host 'two'; choices: one"):
            world.pause("two")
        with pytest.raises(ValueError, match="choose another name"):
            world.host("test")
        with pytest.raises(ValueError, match=r"unknown fault 'explode'; choices: .*pause"):
            world.inflict("explode", "one")
        with pytest.raises(TypeError, match="expected a command, or a function and its arguments"):
            await world.host("one").run(42)  # type: ignore[arg-type]

    SimulatedWorld(1).run(test)


def unlucky(seed: int, *, pct: bool) -> bool:
    """Return whether the second of two tasks runs first 10 times in a row."""
    order: list[str] = []

    async def run(name: str) -> None:
        for _ in range(10):
            order.append(name)
            await trio.sleep(0.001)

    async def test(world: SimulatedWorld) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, "a")
            nursery.start_soon(run, "b")

    SimulatedWorld(seed, pct=pct).run(test)
    return order == ["b", "a"] * 10


@pytest.mark.costly
def test_pct_finds_order_that_shuffling_misses() -> None:
    assert sum(unlucky(seed, pct=True) for seed in range(40)) >= 10
    assert sum(unlucky(seed, pct=False) for seed in range(40)) == 0


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["isolate", "partition", "pause", "power-cut", "latency", "clock-skew"])
def test_fault_on_nonexistent_host_is_skipped(kind: str) -> None:
    async def test(world: SimulatedWorld) -> list[bytes]:
        await trio.sleep(0.1)
        world.host("server", serve)
        await trio.sleep(0.1)
        return await world.run_clients(request_echo, "server", b"hello")

    world = SimulatedWorld(1, clients=1, schedule=(Fault(0, kind, 60_000, ("server",), 50),))
    assert world.run(test) == [b"hello"]
    assert world.timeline == []


async def write_and_read(world: SimulatedWorld) -> None:
    async with tercet.connect(timeout=30) as db:
        await db.put("key", "value")
        await db.get("key")


def test_violation_by_a_member_fails_a_test_that_does_not_notice_it() -> None:
    with MUTATIONS["ack-before-fsync"].apply(), pytest.raises(tercet.PropertyViolation) as caught:
        SimulatedWorld(1, members=3).run(write_and_read)
    assert "This is a bug in Tercet, not in your test" in str(caught.value)
    assert caught.value.__cause__ is None


def test_violation_by_a_member_is_reported_with_the_error_of_the_test() -> None:
    async def test(world: SimulatedWorld) -> None:
        await write_and_read(world)
        raise KeyError("lost")

    with MUTATIONS["ack-before-fsync"].apply(), pytest.raises(tercet.PropertyViolation) as caught:
        SimulatedWorld(1, members=3).run(test)
    assert "The test also failed, possibly as a consequence: KeyError: 'lost'" in str(caught.value)
    assert isinstance(caught.value.__cause__, KeyError)


@pytest.mark.parametrize("options", [{"env": {"MODE": "fast"}}, {"directory": "."}], ids=["env", "directory"])
def test_host_rejects_the_options_of_a_command_line_for_a_function(options: dict[str, Any]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        with pytest.raises(TypeError, match=f"{next(iter(options))}= applies only to command lines"):
            world.host("app", trio.sleep_forever, **options)
        assert "app" not in world.hosts

    tercet.SimulatedWorld(0).run(test)
