"""The relay of simulated members: its links, its stop and its memory. ``tests/core/remote`` has the paths."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote.packets import (
    CALLS_VERSION,
    HEADER,
    HELLO,
    MAGIC,
    OPEN,
    SILENCE_SECONDS,
    TO_CALLEE,
    Hello,
    Open,
    packet,
)
from tercet.net.connections.pipes import greet
from tercet.net.server import relay as relay_module
from tercet.net.server.relay import AWAITED_DRAIN_SECONDS, DRAIN_SECONDS, Relay
from tercet.net.world import Connection

from tests.support.e2e.echo import Echo
from tests.support.net.client.remote import FOREVER, Worker, background, read_all
from tests.support.net.membership import enable_auth
from tests.support.plugins.tiers import costly

World = tercet.SimulatedWorld


@pytest.fixture
def relays(monkeypatch: pytest.MonkeyPatch) -> dict[str, Relay]:
    """The relay of each member's latest start."""
    found = {}
    original = Relay.run

    async def run(relay: Relay) -> None:
        found[relay._world.name] = relay
        await original(relay)

    monkeypatch.setattr(Relay, "run", run)
    return found


def simulate(test: Callable[[World], Awaitable[None]], members: int = 3, **options: Any) -> None:
    async def main(world: World) -> None:
        await world.wait_for_leader()
        await test(world)

    world = World(1, members=members)
    for name in world._cluster.names:
        world._cluster.reconfigure(name, **options)
    world.run(main)


def connect(*members: str) -> tercet.Client:
    return tercet.connect([f"{name}:2379" for name in members])


@asynccontextmanager
async def calling(callers: list[str], callees: list[str]) -> AsyncIterator[Any]:
    """Yield the target of an ``Echo``, between two clients of these members."""
    async with connect(*callees) as callee, connect(*callers) as caller, callee.serve(Echo(), "key", ttl=60):
        target = caller.at("key")
        assert await target.call(Echo.echo, b"first") == b"first"
        yield target


async def until(condition: Callable[[], object], seconds: float) -> None:
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.05)


async def dial(world: World, member: str) -> Connection:
    return await world._sim.world_for("stranger").net.connect(member, 2379)


@pytest.mark.costly
def test_members_have_links_only_while_a_process_makes_calls(relays: dict[str, Relay]) -> None:
    async def test(world: World) -> None:
        assert not any(relay.router.ports for relay in relays.values())
        async with calling(["n1"], ["n2"]):
            await until(lambda: all(len(relay.router.members) == 2 for relay in relays.values()), 1)
        await until(lambda: not any(relay.router.ports or relay._dialed for relay in relays.values()), 5)

    simulate(test)


@pytest.mark.costly
@pytest.mark.parametrize("hidden", ["n1", "n2"])
def test_member_that_can_only_dial_out_relays_in_both_directions(hidden: str) -> None:
    async def test(world: World) -> None:
        host = world._sim.host(hidden)
        world._sim.network.bound(host, host.address, 2380).backlog = 0  # it refuses connections
        async with calling(["n1"], ["n2"]) as target:
            await trio.sleep(SILENCE_SECONDS + 1)
            assert await target.call(Echo.echo, b"value") == b"value"

    simulate(test)


@pytest.mark.costly
def test_stopping_member_finishes_a_short_call_and_sends_its_processes_elsewhere(
    relays: dict[str, Relay],
) -> None:
    async def test(world: World) -> None:
        async with calling(["n1", "n2", "n3"], ["n1", "n2", "n3"]) as target:
            name = next(name for name, relay in relays.items() if relay.router.endpoints)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(target.call, Echo.echo, b"", 2.0)
                await trio.sleep(0.1)
                member = world._cluster.registered[name]
                world.inflict("shutdown", name)
                await until(lambda: relays[name].router.is_stopping, 1.5)
                assert await target.call(Echo.echo, b"new") == b"new"
                assert member.is_running
            await until(lambda: not member.is_running, 1.5)

    simulate(test)


#: What is open during a stop, and the range of the seconds for which it delays the stop of a sole endpoint.
OPEN_WORK: dict[str, tuple[Callable[[Any], Awaitable[object]], float, float]] = {
    "idle stream": (lambda db: read_all(db, "w", Worker.count, 2, FOREVER), 0, 0.5),
    "newly idle stream": (lambda db: read_all(db, "w", Worker.count, 3, 1.4), 0.5, 1.5),
    "busy stream": (lambda db: read_all(db, "w", Worker.count, 1000, 0.3), AWAITED_DRAIN_SECONDS, 3.5),
    "long call": (lambda db: db.at("w").call(Worker.work), AWAITED_DRAIN_SECONDS, 3.5),
}


@pytest.mark.parametrize(
    ("work", "callers"),
    [*((work, "n1") for work in OPEN_WORK), ("idle stream", "n2"), costly("long call", "n2")],
)
def test_restart_of_a_sole_endpoint_fails_no_new_call(work: str, callers: str) -> None:
    begin, seconds_min, seconds_max = OPEN_WORK[work]

    async def test(world: World) -> None:
        async with (
            connect("n1") as callee,
            connect(callers) as caller,
            callee.serve(Worker("w"), "w", ttl=60),
            background() as start,
        ):
            interrupted = start(begin, caller)
            await trio.sleep(1.5)
            member = world._cluster.registered["n1"]
            world.inflict("shutdown", "n1").heal()
            began = world.now
            await trio.sleep(0.05)
            new = start(caller.at("w").call, Worker.whose)
            await until(lambda: not member.is_running, seconds_max)
            assert world.now >= began + seconds_min
            assert await new.wait() == "w"
            assert isinstance(await interrupted.wait(), tercet.OutcomeUnknown)

    simulate(test, members=1 if callers == "n1" else 3)


def test_processes_with_another_member_get_the_whole_drain() -> None:
    async def test(world: World) -> None:
        async with calling(["n1", "n2"], ["n1", "n2"]) as target, background() as start:
            short = start(target.call, Echo.echo, b"short", DRAIN_SECONDS - 0.5)
            long = start(target.call, Echo.echo, b"long", FOREVER)
            await trio.sleep(0.1)
            member = world._cluster.registered["n1"]
            world.inflict("shutdown", "n1")
            await until(lambda: not member.is_running, DRAIN_SECONDS + 1)
            assert await short.wait() == b"short"
            assert isinstance(await long.wait(), tercet.OutcomeUnknown)

    simulate(test)


def test_early_links_hedges_and_members_do_not_shorten_the_drain() -> None:
    async def test(world: World) -> None:
        async def refuse(secret: bytes, *, is_hedge: bool = False) -> None:
            with pytest.raises(ConnectionRefusedError, match="stopping"):
                await greet(await dial(world, "n1"), prefix=MAGIC, secret=secret, is_hedge=is_hedge)

        async with calling(["n1", "n2"], ["n1", "n2"]) as target, background() as start:
            call = start(target.call, Echo.echo, b"late", DRAIN_SECONDS - 0.5)
            await trio.sleep(0.1)
            world.inflict("shutdown", "n1")
            await trio.sleep(0.6)
            await refuse(b"process")
            await trio.sleep(1)
            await refuse(b"process", is_hedge=True)
            await refuse(b"")
            assert await call.wait() == b"late"

    simulate(test)


def test_removed_member_loses_its_links_even_if_it_does_not_learn_of_its_removal(
    relays: dict[str, Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(world: World) -> None:
        async with connect("n1") as db, calling(["n3"], ["n1"]) as target:
            replica = world._cluster.replicas["n3"]
            monkeypatch.setattr(replica.removal, "confirm", lambda **_: None)
            world._cluster.allow_removal("n3")
            await db.remove_member(replica.member_id)
            others = (relays["n1"], relays["n2"])
            await until(lambda: all(replica.member_id not in relay.router.members for relay in others), 2)
            assert not relays["n1"].router.paths
            with pytest.raises(tercet.Unavailable):
                await target.call(Echo.echo, b"")

    simulate(test, strict_reconfig_check=False)


def test_member_refuses_links_until_it_has_caught_up() -> None:
    """Before that, it may not know that authentication is enabled."""

    async def is_refused(world: World) -> bool:
        connection = await dial(world, "n1")
        try:
            await greet(connection, prefix=MAGIC)
        except ConnectionRefusedError as refusal:
            assert str(refusal) == "the member is starting"
            return True
        finally:
            connection.close()
        return False

    async def test(world: World) -> None:
        async with connect("n1") as db:
            await db.put("key", "uncommitted, as far as the log on the disk shows")
        with world.cut("n1", "n2", "n3"):
            with world.crash("n1"):
                await trio.sleep(0.1)
            await trio.sleep(1)
            assert await is_refused(world)
        async with tercet.connect("n1:2379", timeout=30) as db:
            await db.get("key")
        assert not await is_refused(world)

    simulate(test)


HELLO_PACKET = packet(HELLO, body=Hello(CALLS_VERSION, b"secret"))
STRANGERS = {
    "silent": b"",
    "half a greeting": HELLO_PACKET[:-1],
    "no greeting": packet(OPEN),
    "huge greeting": HEADER.pack(1 << 30, HELLO, 0),
    "malformed greeting": HEADER.pack(HEADER.size + 1, HELLO, 0) + b"\xc1",
    "other version": packet(HELLO, body=Hello(CALLS_VERSION + 1)),
}
GREETED_STRANGERS = {
    "silent": b"",
    "malformed packet": packet(OPEN, 1),
    "large packet without a circuit": HEADER.pack(100_000, TO_CALLEE, 1),
}


def test_strangers_are_disconnected_and_disturb_no_call(relays: dict[str, Relay]) -> None:
    async def visit(world: World, data: bytes, is_greeted: bool) -> None:
        connection = await dial(world, "n1")
        if is_greeted:
            await greet(connection, prefix=MAGIC)
        await connection.send_all(data if is_greeted else MAGIC + data)
        with trio.fail_after(2 * SILENCE_SECONDS + 2), suppress(ConnectionResetError):
            while await connection.receive(1000):
                pass
        connection.close()

    async def test(world: World) -> None:
        async with calling(["n1"], ["n1"]) as target, trio.open_nursery() as nursery:
            nursery.start_soon(target.call, Echo.echo, b"", 3.0)
            for strangers in (STRANGERS, GREETED_STRANGERS):
                for data in strangers.values():
                    nursery.start_soon(visit, world, data, strangers is GREETED_STRANGERS)
        await until(lambda: not relays["n1"].router.ports, 1)

    simulate(test, members=1)


def test_process_without_a_user_that_reads_no_refusal_gets_only_a_small_buffer(
    relays: dict[str, Relay],
) -> None:
    async def test(world: World) -> None:
        async with connect("n1") as db:
            await enable_auth(db._rpc)
        connection = await dial(world, "n1")
        await greet(connection, prefix=MAGIC)
        await connection.send_all(packet(OPEN, 1, Open(1, "E" * 255)) * 4000)  # 2.4 MB of refusals
        await trio.sleep(0.5)
        [pipe] = relays["n1"]._pipes.values()
        assert 0 < pipe.pending_bytes < 2 * relay_module._LINK_BYTES_MIN
        connection.close()

    simulate(test, members=1)


def test_frozen_reader_fills_only_its_share_of_the_memory_and_ends_no_other_call(
    relays: dict[str, Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = 300_000
    monkeypatch.setattr(relay_module, "BUFFERED_BYTES_MAX", limit)
    is_reading = trio.Event()

    async def read(db: tercet.Client) -> None:
        with pytest.raises(tercet.OutcomeUnknown):
            async with db.at("key").stream(Echo.repeat, 1_000_000) as items:
                async for _ in items:
                    is_reading.set()

    async def reader() -> None:
        async with connect("n1") as db, trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(read, db)

    async def test(world: World) -> None:
        relay = relays["n1"]
        async with calling(["n1"], ["n1"]) as bystander, trio.open_nursery() as nursery:
            nursery.start_soon(bystander.call, Echo.echo, b"", 2.0)
            program = world.host("reader").start(reader)
            await is_reading.wait()
            with world.pause("reader"):
                await until(lambda: relay.router.overflows, 1)
                assert limit < sum(pipe.pending_bytes for pipe in relay._pipes.values()) < 2 * limit
                assert await bystander.call(Echo.echo, bytes(100_000)) == bytes(100_000)
                await until(lambda: not relay._congested, SILENCE_SECONDS + 2)
            await program.wait()
            assert relay.router.overflows == 1

    simulate(test, members=1)
