"""Worlds for ordinary Trio code: its hosts, their time, and what happens to them."""

from __future__ import annotations

import time
import uuid
from collections.abc import AsyncIterator

import pytest
import trio

import tercet
from tercet.sim.faults.catalog import Fault
from tercet.sim.testbed.world import SimTimeout, SimulatedWorld


async def echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


async def serve() -> None:
    await trio.serve_tcp(echo, 7)


async def ask(host: str, text: bytes) -> bytes:
    async with await trio.open_tcp_stream(host, 7) as stream:
        await stream.send_all(text)
        return bytes(await stream.receive_some())


async def beats(every: float) -> AsyncIterator[float]:
    while True:
        await trio.sleep(every)
        yield trio.current_time()


def test_programs_on_hosts_reach_each_other_through_trios_own_sockets() -> None:
    async def test(world: SimulatedWorld) -> list[bytes]:
        world.host("server", serve)
        await trio.sleep(0.1)
        return await world.run_clients(ask, "server", b"hello")

    assert SimulatedWorld(1, clients=2).run(test) == [b"hello", b"hello"]


def test_every_host_finds_the_cluster_without_being_told_where_it_is() -> None:
    async def write() -> int:
        async with tercet.connect() as db:
            return await db.put("a", "b")

    async def test(world: SimulatedWorld) -> str | None:
        assert world.leader in world.members
        await world.run_clients(write)
        async with tercet.connect() as db:
            return await db.get("a")

    assert SimulatedWorld(1, members=3, clients=2).run(test) == "b"


def test_a_pause_stops_trios_own_sleeps_and_events_too() -> None:
    heard: list[float] = []

    async def tick() -> None:
        async for now in beats(0.1):
            heard.append(now)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("one", tick)
        await trio.sleep(1)
        before = len(heard)
        with world.pause(host):
            await trio.sleep(1)
            assert len(heard) == before >= 9
        await trio.sleep(1)
        assert len(heard) >= before + 9

    SimulatedWorld(1).run(test)


def test_a_crashed_program_begins_anew_and_nothing_of_the_dead_one_goes_on() -> None:
    lives: list[str] = []

    async def work() -> str:
        lives.append("begins")
        try:
            await trio.sleep(1)
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(5)
                lives.append("goes on")
        return "done"

    async def test(world: SimulatedWorld) -> str:
        program = world.host("one").start(work)
        await trio.sleep(0.5)
        with world.crash("one"):
            await trio.sleep(1)
        result = await program.wait()
        assert program.starts == 2
        assert world.happenings[-1].text == "begins work again"
        return result

    assert SimulatedWorld(1).run(test) == "done"
    assert lives == ["begins", "begins", "goes on"]


def test_what_a_paused_program_was_about_to_do_is_not_done_when_it_dies() -> None:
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


def test_each_host_has_its_own_wall_clock_and_chance_comes_from_the_seed() -> None:
    async def look() -> tuple[float, str]:
        return time.time(), str(uuid.uuid4())

    async def test(world: SimulatedWorld) -> tuple[float, str]:
        right, name = await world.host("one").run(look)
        world.skew("one", 60)
        wrong, _ = await world.host("one").run(look)
        return wrong - right, name

    ahead, name = SimulatedWorld(5).run(test)
    assert ahead == pytest.approx(60, abs=1)
    assert SimulatedWorld(5).run(test)[1] == name != SimulatedWorld(6).run(test)[1]


def test_a_cut_lasts_as_long_as_its_block() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("server", serve)
        client = world.host("client")
        await trio.sleep(0.1)
        with world.cut("client", "server"), trio.move_on_after(1) as patience:
            await client.run(ask, "server", b"x")
        assert patience.cancelled_caught
        assert await client.run(ask, "server", b"y") == b"y"

    SimulatedWorld(1).run(test)


def test_an_error_that_nobody_waits_for_ends_the_test() -> None:
    async def fail() -> None:
        raise LookupError("lost")

    async def test(world: SimulatedWorld) -> None:
        world.host("one", fail)
        await trio.sleep_forever()

    with pytest.raises(LookupError, match="lost") as caught:
        SimulatedWorld(1).run(test)
    assert caught.value.__notes__ == ["fail on one raised this 0.000 s after the test began"]


def test_an_error_that_is_waited_for_goes_there() -> None:
    async def fail() -> None:
        raise LookupError("lost")

    async def test(world: SimulatedWorld) -> None:
        with pytest.raises(LookupError):
            await world.host("one").run(fail)

    SimulatedWorld(1).run(test)


def test_a_test_that_does_not_end_is_ended_and_told_what_it_waits_for() -> None:
    async def wait() -> None:
        await trio.Event().wait()

    async def test(world: SimulatedWorld) -> None:
        await world.host("one").run(wait)

    told = r"after 10 s of virtual time(?s:.*)one waits in wait at test_world.py:\d+"
    with pytest.raises(SimTimeout, match=told):
        SimulatedWorld(1, limit=10).run(test)


def test_a_host_is_stopped_at_the_very_step_that_was_named() -> None:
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
            assert done == [0]  # the first step wakes the host, the second begins the program
            assert "is stopped in count at test_world.py" in world.happenings[-1].text
        await counting.wait()
        assert done == [0, 1, 2, 3, 4]

    SimulatedWorld(1).run(test)


def test_what_does_not_exist_is_named() -> None:
    async def test(world: SimulatedWorld) -> None:
        world.host("one")
        with pytest.raises(ValueError, match="no host is called 'two'; there are: one"):
            world.pause("two")
        with pytest.raises(ValueError, match="choose another name"):
            world.host("test")
        with pytest.raises(ValueError, match=r"no fault is called 'explode'; there are: .*pause"):
            world.inflict("explode", "one")
        with pytest.raises(TypeError, match="need an async function and its arguments"):
            await world.host("one").run("work")  # type: ignore[arg-type]

    SimulatedWorld(1).run(test)


def unlucky(seed: int, *, pct: bool) -> bool:
    """Whether the second of two tasks goes first ten times in a row."""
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


def test_lasting_priorities_find_what_a_shuffle_hardly_ever_shows() -> None:
    assert sum(unlucky(seed, pct=True) for seed in range(40)) >= 10
    assert sum(unlucky(seed, pct=False) for seed in range(40)) == 0


@pytest.mark.parametrize("kind", ["isolate", "partition", "pause", "power-cut", "latency", "clock-skew"])
def test_a_fault_on_a_host_that_is_not_there_yet_does_nothing(kind: str) -> None:
    async def test(world: SimulatedWorld) -> list[bytes]:
        await trio.sleep(0.1)
        world.host("server", serve)
        await trio.sleep(0.1)
        return await world.run_clients(ask, "server", b"hello")

    world = SimulatedWorld(1, clients=1, schedule=(Fault(0, kind, 60_000, ("server",), 50),))
    assert world.run(test) == [b"hello"]
    assert world.happenings == []
