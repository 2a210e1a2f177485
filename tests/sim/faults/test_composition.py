"""Of any two overlapping faults, each keeps its effect until its own end, in any order of healing."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path

import pytest
import trio

from tercet import Fault, SimulatedWorld, TercetError, connect
from tercet.sim.faults.catalog import KINDS, Trait
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.fault_handle import FaultHandle

from tests.support.plugins.tiers import nightly_except

STOPPING = ["kill", "power-cut", "power-cut-all", "pause", "kill-process", "terminate", "new-address"]
NETWORK = [
    name
    for name, kind in KINDS.items()
    if kind.acts_on == "network" and kind.durations[1] and not kind.traits & (Trait.MEMBER_ONLY | Trait.MOVES)
]
LASTING = [*STOPPING, *NETWORK, "mtu", "slow-cpu", "slow-disk", "slow-dns", "dns-outage", "no-record"]
#: Each of these meets every lasting fault.
FIRST_IN_CI = [
    "kill",
    "power-cut",
    "pause",
    "partition",
    "one-way",
    "latency",
    "loss",
    "clog",
    "slow-disk",
    "dns-outage",
]


async def work(steps: list[None]) -> None:
    while True:
        steps.append(None)
        await trio.sleep(0.1)


async def start(world: SimulatedWorld) -> list[None]:
    steps: list[None] = []
    world.host("c1", work, steps)
    await trio.sleep(0.05)
    return steps


def inflict(world: SimulatedWorld, name: str, amount: int) -> FaultHandle:
    targets = {"all": (), "pair": ("c1", "c2")}.get(KINDS[name].targets, ("c1",))
    return world.inflict(name, *targets, amount=amount)


async def effects(world: SimulatedWorld, steps: list[None]) -> dict[object, float]:
    """Return the severity of each effect. A larger number is more severe."""
    await trio.sleep(0.001)  # a task that is runnable when a pause begins still makes that step
    steps.clear()
    await trio.sleep(0.15)
    host = world._sim.host("c1")
    network = world._sim.network
    severities: dict[object, float] = {
        "stopped": not steps,
        "off": not host.up,
        "refusing": host.refuses,
        "cpu": host.step_ns,
        "disk": host.disk.slow_factor - 1,
        "dns delay": network.names.delay,
        "dns down": network.names.is_down,
        "no record": host.record == "",
    }
    for link in network.links(world.hosts, world.hosts):
        ends = (link.source.name, link.target.name)
        for field in ("cut", "clogged", "extra_latency", "loss", "split_rate"):
            severities[ends, field] = getattr(link, field)
        for field in ("bytes_per_second", "mtu"):
            limit = getattr(link, field)
            severities[ends, field] = 1 / limit if limit else 0
    return {effect: severity for effect, severity in severities.items() if severity}


@cache
def effects_alone(name: str, amount: int, clients: int = 3) -> dict[object, float]:
    async def test(world: SimulatedWorld) -> dict[object, float]:
        steps = await start(world)
        with inflict(world, name, amount):
            return await effects(world, steps)

    return SimulatedWorld(1, clients=clients).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("first", nightly_except(LASTING, FIRST_IN_CI))
def test_each_of_two_faults_keeps_its_effect_until_its_own_end(first: str) -> None:
    alone = {fault: effects_alone(*fault) for fault in product(LASTING, (20, 10))}
    assert all(alone.values())

    async def test(world: SimulatedWorld) -> None:
        steps = await start(world)
        for second, healed in product(LASTING, (0, 1)):
            faults = [(first, 20), (second, 10)]
            handles = [inflict(world, *fault) for fault in faults]
            both = await effects(world, steps)
            for fault in faults:
                assert all(both.get(effect, 0) >= least for effect, least in alone[fault].items()), faults
            handles.pop(healed).heal()
            assert await effects(world, steps) == alone[faults[1 - healed]], (faults, healed)
            handles.pop().heal()
            assert not await effects(world, steps), (faults, healed)

    SimulatedWorld(1, clients=3).run(test)


@pytest.mark.costly
@pytest.mark.parametrize(
    "name", [name for name in NETWORK if name != "ring"]
)  # its shape depends on the size
def test_network_fault_applies_to_a_later_host(name: str) -> None:
    expected = effects_alone(name, 20, clients=4)

    async def test(world: SimulatedWorld) -> None:
        steps = await start(world)
        with inflict(world, name, 20):
            world.host("c4")
            assert await effects(world, steps) == expected
        world.host("c5")
        assert not await effects(world, steps)

    SimulatedWorld(1, clients=3).run(test)


def test_only_the_fault_of_the_test_applies_to_a_later_exempt_host() -> None:
    async def test(world: SimulatedWorld) -> None:
        await trio.sleep(0.1)
        with world.cut("c2"):
            world.host("late")
            assert [target for source, target in world._sim.network.cuts() if source == "late"] == ["c2"]

    world = SimulatedWorld(1, clients=2, schedule=(Fault(0, "isolate", 500, ("c1",)),))
    WorldControl(world).exempt(frozenset(["late"]))
    world.run(test)


@pytest.mark.parametrize("other", ["kill", "pause"])
@pytest.mark.parametrize("armed", ["pause-at-step", "crash-at-disk"])
def test_armed_fault_outlasts_another_before_and_after_it_fires(armed: str, other: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        steps = await start(world)
        with world.inflict(armed, "c1", amount=1):
            world.inflict(other, "c1").heal()
            world.host("c1", Path("file").write_text, "text")
            await trio.sleep(1)
            world.inflict(other, "c1").heal()
            assert "stopped" in await effects(world, steps)
        assert not await effects(world, steps)

    SimulatedWorld(1).run(test)


def test_failing_call_outlasts_a_scheduled_one() -> None:
    def write() -> None:
        with pytest.raises(OSError, match="Input/output"):
            Path("file").write_text("text")

    async def test(world: SimulatedWorld) -> None:
        world.inflict("io-error", "c1")
        await trio.sleep(1)
        await world.host("c1").run(write)

    SimulatedWorld(1, clients=1, schedule=(Fault(0, "io-error", 500, ("c1",)),)).run(test)


def test_failing_call_outlasts_wait_until_healed() -> None:
    def write() -> None:
        with pytest.raises(OSError, match="Input/output"):
            Path("file").write_text("text")
        Path("file").write_text("text")  # the scheduled fault has been discarded

    async def test(world: SimulatedWorld) -> None:
        with world.inflict("io-error", "c1"):
            await world.wait_until_healed()
            await world.host("c1").run(write)

    SimulatedWorld(1, clients=1, schedule=(Fault(10, "io-error", 0, ("c1",)),)).run(test)


def test_message_fault_outlasts_wait_until_healed() -> None:
    def send() -> None:
        time.sleep(0.1)
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for message in (b"first", b"second"):
                sender.sendto(message, ("c2", 9000))
                time.sleep(0.1)

    def receive() -> bytes:
        with socket.socket(type=socket.SOCK_DGRAM) as receiver:
            receiver.bind(("", 9000))
            return receiver.recv(10)

    async def test(world: SimulatedWorld) -> None:
        with world.inflict("drop-message", "c1", "c2"):
            await world.wait_until_healed()
            world.host("c1", send)
            assert await world.host("c2").run(receive) == b"second"

    SimulatedWorld(1, clients=2, schedule=(Fault(10, "drop-message", 0, ("c1", "c2")),)).run(test)


def test_armed_fault_replaces_a_scheduled_one_that_still_waits() -> None:
    async def test(world: SimulatedWorld) -> None:
        steps = await start(world)
        with world.inflict("pause-at-step", "c1", amount=1):
            await trio.sleep(1)
            assert "stopped" in await effects(world, steps)
        assert not await effects(world, steps)

    SimulatedWorld(1, clients=1, schedule=(Fault(0, "pause-at-step", 500, ("c1",), amount=50),)).run(test)


@pytest.mark.costly
@pytest.mark.parametrize("armed", ["crash-at-point:wal.append.after", "disk-errors"])
def test_member_stays_down_until_its_armed_fault_is_healed(armed: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        with world.inflict(armed, "n1", amount=1):
            with trio.move_on_after(1), suppress(TercetError):
                async with connect() as db:
                    await db.put("key", "value")
            await trio.sleep(5)
            assert not world._sim.running("n1")
            world.crash("n1").heal()
            assert not world._sim.running("n1")
        await trio.sleep(0.1)
        assert world._sim.running("n1")

    SimulatedWorld(1, members=1).run(test)


@pytest.mark.parametrize("other", ["clock-skew", "clock-jump", "clock-strobe", "power-cut"])
def test_clock_offset_outlasts_another_fault(other: str) -> None:
    async def test(world: SimulatedWorld) -> None:
        earlier = inflict(world, other, 5000)
        with world.skew("c1", 100):
            earlier.heal()
            await trio.sleep(0.1)
            assert round(await world.host("c1").run(lambda: time.time()) - time.time()) == 100
        assert round(await world.host("c1").run(lambda: time.time()) - time.time()) == 0

    SimulatedWorld(1, clients=1).run(test)


@pytest.mark.costly
def test_program_that_is_paused_when_the_test_ends_does_not_fail_it() -> None:
    """Some of its tasks are then cancelled, while others die."""

    async def listen() -> None:
        await trio.serve_tcp(lambda stream: trio.Event().wait(), 7)

    async def node() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            while True:
                async with await trio.open_tcp_stream("other", 7):
                    await trio.sleep(0.1)

    async def test(world: SimulatedWorld) -> bool:
        world.host("other", listen)
        world.host("node", node)
        await trio.sleep(0.05)
        world.inflict("pause-at-step", "node", amount=step)
        await trio.sleep(0.5)
        return any("is paused in" in event.text for event in world.timeline)

    for step in range(1, 13):  # noqa: B007
        assert SimulatedWorld(0).run(test)
