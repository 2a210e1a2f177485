"""Faults on single links and messages, triggers, waiting for healing, and their lines in the timeline."""

from __future__ import annotations

import os
import re
import socket
import time
from contextlib import suppress
from pathlib import Path

import pytest
import trio

import tercet
from tercet.sim.search.plan import read_plan


def received(faults: str) -> tuple[list[tuple[bytes, float]], list[str]]:
    """Send one byte per second from a to b. Return the receipts with their times, and the timeline."""
    seen: list[tuple[bytes, float]] = []

    async def listen(stream: trio.SocketStream) -> None:
        try:
            async for data in stream:
                seen.extend((bytes([byte]), round(world.now, 1)) for byte in data)
        except trio.BrokenResourceError:
            seen.append((b"reset", round(world.now, 1)))

    async def send() -> None:
        await trio.sleep(0.01)
        with suppress(trio.BrokenResourceError):
            async with await trio.open_tcp_stream("b", 80) as stream:
                for data in (b"1", b"2", b"3"):
                    await stream.send_all(data)
                    await trio.sleep(1)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("b", trio.serve_tcp, listen, 80)
        world.host("a", send)
        await trio.sleep(5)

    world = tercet.SimulatedWorld(0, schedule=read_plan(f"0,{faults}").schedule)
    world.run(test)
    return seen, [f"{event.host} {event.text}".strip() for event in world.timeline]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        ("delay-message@0:a/b=500~send2:a/b", [(b"1", 0), (b"2", 1.5), (b"3", 2)]),
        ("delay-message@0:a/b=1500~send2:a/b", [(b"1", 0), (b"2", 2.5), (b"3", 2.5)]),
        ("delay-message@500:a/b=500~send2:a/b", [(b"1", 0), (b"2", 1), (b"3", 2.5)]),
        ("delay-message@0:a/b=500~send2:b/a", [(b"1", 0), (b"2", 1), (b"3", 2)]),
        ("drop-message@0:a/b~send2:a/b", [(b"1", 0), (b"reset", 1)]),
        ("duplicate-message@0:a/b=5~send2:a/b", [(b"1", 0), (b"2", 1), (b"3", 2)]),
        ("slow-link@0+9000:a/b=300~send2:a", [(b"1", 0), (b"2", 1.3), (b"3", 2.3)]),
        ("slow-sender@0+10:a=300~send2:a", [(b"1", 0), (b"2", 1.3), (b"3", 2)]),
        ("power-cut@0+9000:a~send2:a", [(b"1", 0), (b"2", 1)]),
        ("pause@0+3000:b~receive1+1500:b/a", [(b"1", 0), (b"2", 1), (b"3", 4.5)]),
    ],
)
def test_triggered_fault_affects_the_chosen_message(faults: str, expected: list[tuple[bytes, float]]) -> None:
    assert received(faults)[0] == expected


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("drop-message@0:a/b", b"13"),
        ("delay-message@0:a/b=1500", b"132"),
        ("duplicate-message@0:a/b=1500", b"1232"),
    ],
)
def test_datagram_is_dropped_overtaken_or_duplicated(fault: str, expected: bytes) -> None:
    seen = bytearray()

    def listen() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.bind(("", 53))
            while True:
                seen.extend(udp.recv(9))

    def send() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            for data in (b"1", b"2", b"3"):
                time.sleep(1)
                udp.sendto(data, ("b", 53))

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("b", listen)
        await world.host("a").run(send)
        await world.wait_until_healed()
        await trio.sleep(0.01)

    tercet.SimulatedWorld(0, schedule=read_plan(f"0,{fault}~send2:a/b").schedule).run(test)
    assert seen == expected


@pytest.mark.costly
@pytest.mark.parametrize(
    ("trigger", "is_lost"), [("write2", True), ("sync1", True), ("sync2", False), ("sync1+5", False)]
)
def test_power_cut_before_the_end_of_a_sync_reports_the_lost_write(trigger: str, is_lost: bool) -> None:
    def save() -> None:
        directory = os.open(".", os.O_RDONLY)
        with Path("log").open("wb", buffering=0) as file:
            file.write(b"abc")
            os.fsync(file.fileno())
            os.fsync(directory)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", save)
        await trio.sleep(1)

    losses = set()
    for seed in range(12):
        world = tercet.SimulatedWorld(seed, schedule=read_plan(f"0,power-cut@0+9000:a~{trigger}:a").schedule)
        world.run(test)
        assert world.timeline[1].text == "loses power"
        losses |= {event.text for event in world.timeline if event.kind == "lost"}
    assert bool(losses) == is_lost
    assert ("loses /data/log: its directory entry was not synced" in losses) == is_lost


def test_timeline_gives_the_trigger_the_cut_links_and_the_crash_after_its_fault() -> None:
    timeline = received("isolate@100+100:a,one-way@150+100:b/a,kill@0+9000:a~send2:a")[1]
    assert [re.sub(r":\d+", ":LINE", line) for line in timeline] == [
        "fault: isolate a, cuts a<->b",
        "fault: one-way b a, cuts b->a",
        "heal: isolate a",
        "heal: one-way b a",
        "fault: kill a, right after a sends to b in send at test_nemesis_triggers.py:LINE",
        "a is killed",
    ]


def test_wait_until_healed_waits_for_scheduled_faults_and_discards_triggers() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        host = world.host("a")
        world.host("b", trio.serve_tcp, lambda stream: stream.send_all(b"hello"), 80)
        world.play(read_plan("0,power-cut@2000+3000:a,slow-link@0+10:a/b=6000,kill@0+1:b~send1:b").schedule)
        world.skew("a", 1)  # the test must heal this one itself
        await world.wait_until_healed()
        assert (host.running, world.now) == (True, pytest.approx(6.01))
        async with await trio.open_tcp_stream("b", 80) as stream:
            await stream.receive_some()
        assert not [event for event in world.timeline if event.host == "b"]

    tercet.SimulatedWorld(0).run(test)


def test_run_ends_with_the_test_although_a_host_is_paused() -> None:
    """If the paused host kept the run alive, a later restart would raise RuntimeError."""

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", trio.sleep, 0.5)
        world.host("b")
        world.play(read_plan("0,pause@100+9000:a,kill@100+2000:b").schedule)
        await trio.sleep(1)

    world = tercet.SimulatedWorld(0)
    world.run(test)
    assert world.now == 1
