"""How a link chooses and leaves its member, and what ``serve`` does without one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from itertools import cycle

import pytest
import trio
from msgspec.structs import replace

import tercet
from tercet.core.remote.packets import MAGIC, Welcome
from tercet.net.client.bridges.asyncio_loop import AsyncioLoop
from tercet.net.client.remote import attachment
from tercet.net.client.remote.directory import CACHE_SECONDS
from tercet.net.client.remote.link_connector import LinkConnector, MemberLink
from tercet.net.client.rpc.connector import Connector
from tercet.net.client.rpc.identity import OtherCluster
from tercet.net.connections.pipes import CannotRelay, NoWelcome
from tercet.net.server import relay

from tests.support.net.client.interruptions import restore_snapshot, save_snapshot
from tests.support.net.client.remote import Worker, background, on_library, serve_forever, sleep, until
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.plugins.tiers import costly

World = tercet.SimulatedWorld
TIMEOUT = 5.0  # the default of a client
BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n"


@pytest.fixture
def links(monkeypatch: pytest.MonkeyPatch) -> list[MemberLink]:
    """Those that were adopted, by any client."""
    adopted = []
    original = LinkConnector._on_adopted

    def record(connector: LinkConnector, link: MemberLink) -> None:
        adopted.append(link)
        original(connector, link)

    monkeypatch.setattr(LinkConnector, "_on_adopted", record)
    return adopted


def simulate(test: Callable[[World], Awaitable[None]], members: int = 1) -> None:
    async def main(world: World) -> None:
        await world.wait_for_leader()
        await test(world)

    World(1, members=members).run(main)


async def balance(for_grpc: Iterable[str], for_links: Iterable[str] | bytes) -> None:
    """Forward each connection to the next of some members. Bytes are sent to each link instead."""
    grpc_members = cycle(for_grpc)
    link_members = cycle(for_links)

    async def copy(source: trio.SocketStream, target: trio.SocketStream, scope: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError):
            async for data in source:
                await target.send_all(data)
        scope.cancel()

    async def forward(client: trio.SocketStream) -> None:
        with suppress(OSError, trio.BrokenResourceError):
            first = await client.receive_some()
            is_link = first.startswith(MAGIC)
            if is_link and isinstance(for_links, bytes):
                await client.send_all(for_links)
                return
            name = str(next(link_members if is_link else grpc_members))
            async with await trio.open_tcp_stream(name, 2379) as member, trio.open_nursery() as nursery:
                await member.send_all(first)
                nursery.start_soon(copy, client, member, nursery.cancel_scope)
                nursery.start_soon(copy, member, client, nursery.cancel_scope)

    await trio.serve_tcp(forward, 2379, host="0.0.0.0")


async def start_balancer(world: World, for_grpc: Iterable[str], for_links: Iterable[str] | bytes) -> None:
    world.host("balancer", balance, for_grpc, for_links)
    await trio.sleep(0.1)


async def roles(world: World) -> tuple[str, str, str]:
    leader = await world.wait_for_leader()
    first, second = (name for name in world.members if name != leader)
    return leader, first, second


async def check_calls_move(world: World, endpoints: list[str], role: str, library: str = "trio") -> None:
    """Cut off the first follower. The process with ``role`` has ``endpoints``, and the other the leader."""
    leader, isolated, healthy = await roles(world)
    results: list[str] = []
    phases: list[str] = []

    def connect(own_role: str) -> tercet.Client:
        return tercet.connect(endpoints if own_role == role else f"{leader}:2379")

    async def callee() -> None:
        async with connect("callee") as db:
            await serve_forever(db, Worker("w"), "w", ttl=60)

    async def caller() -> None:
        async with connect("caller") as db:
            results.append(await db.at("w").call(Worker.whose))
            await until(lambda: phases)
            results.append(await db.at("w").call(Worker.whose))

    world.host("callee", on_library(library, callee))
    world.host("caller", on_library(library, caller))
    await until(lambda: results)
    await trio.sleep(TIMEOUT)  # beyond the first check
    with world.cut(isolated, leader, healthy):
        await trio.sleep(TIMEOUT)
        phases.append("cut")
        await until(lambda: len(results) == 2, TIMEOUT)


@pytest.mark.parametrize(
    ("role", "is_split", "library"),
    [
        ("callee", True, "trio"),
        costly("callee", False, "asyncio"),
        costly("caller", True, "asyncio"),
        costly("caller", False, "trio"),
    ],
)
def test_link_behind_a_balancer_leaves_an_isolated_member(role: str, is_split: bool, library: str) -> None:
    async def test(world: World) -> None:
        _, isolated, healthy = await roles(world)
        in_turn = [isolated, isolated, healthy]
        await start_balancer(world, [healthy] if is_split else in_turn, in_turn)
        await check_calls_move(world, ["balancer:2379"], role, library)

    simulate(test, members=3)


@pytest.mark.costly
def test_link_to_a_member_without_checks_follows_the_grpc_connection(
    monkeypatch: pytest.MonkeyPatch, links: list[MemberLink]
) -> None:
    async def test(world: World) -> None:
        _, isolated, healthy = await roles(world)
        await check_calls_move(world, [f"{isolated}:2379", f"{healthy}:2379"], "callee")
        assert len(links) == 3

    monkeypatch.setattr(relay, "Welcome", lambda *fields, **_: Welcome(*fields[:3]))
    simulate(test, members=3)


def test_links_stay_and_open_circuits_without_a_quorum(links: list[MemberLink]) -> None:
    async def test(world: World) -> None:
        await start_balancer(world, ["n1"], ["n1"])
        async with (
            tercet.connect("balancer:2379") as callee,
            tercet.connect(["n1:2379", "n2:2379"]) as caller,
            callee.serve(Worker("w"), "w", ttl=60),
        ):
            assert await caller.at("w").call(Worker.whose) == "w"
            with world.crash("n2"), world.crash("n3"):
                await trio.sleep(12)  # the circuit ends as idle
                assert await caller.at("w").call(Worker.work, 3) == "w"
                assert len(links) == 2
            await world.wait_for_leader()

    simulate(test, members=3)


@pytest.mark.costly
def test_late_asyncio_loop_does_not_move_its_link(
    monkeypatch: pytest.MonkeyPatch, links: list[MemberLink]
) -> None:
    """In the simulator, a blocked loop would also stop the client's thread."""

    async def program() -> None:
        async with tercet.connect() as db, db.serve(Worker("w"), "w"):
            await sleep(2)
            waiting: list[Callable[[], object]] = []
            with monkeypatch.context() as patch:
                patch.setattr(AsyncioLoop, "from_client", lambda _, function: waiting.append(function))
                await sleep(4)
            assert waiting
            for function in waiting:
                function()
            await sleep(2)

    simulate(lambda world: world.host("app").run(on_library("asyncio", program)))
    assert len(links) == 1


@pytest.mark.parametrize("field", ["cluster_id", "incarnation"])
def test_link_rejects_another_history(monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    async def test(_: World) -> None:
        async with tercet.connect(timeout=1) as db:
            await db.put("key", "value")
            with pytest.raises(tercet.Unavailable, match="it belongs to the cluster"):
                await serve_forever(db, Worker(), "w")

    monkeypatch.setattr(relay, "Welcome", lambda *args, **rest: replace(Welcome(*args, **rest), **{field: 7}))
    simulate(test)


@pytest.mark.parametrize("library", ["trio", costly("asyncio")])
@pytest.mark.parametrize("response", [BAD_REQUEST, b""], ids=["responds", "closes"])
@pytest.mark.parametrize("key", ["w", None])
def test_serve_through_a_grpc_proxy_raises_and_takes_no_key(
    key: str | None, response: bytes, library: str
) -> None:
    async def behind_proxy() -> None:
        async with tercet.connect("balancer:2379") as db:
            with pytest.raises(tercet.Rejected, match=r"gRPC proxy.*balancer:2379.*TCP balancer") as caught:
                async with db.serve(Worker("second"), key):
                    pytest.fail("the block has begun")
            assert not isinstance(caught.value, tercet.Unavailable)

    async def test(world: World) -> None:
        await start_balancer(world, ["n1"], response)
        async with tercet.connect() as db, db.serve(Worker("first"), "w"):
            await world.host("app").run(on_library(library, behind_proxy))
            assert await db.served(Worker) == ["w"]
            assert await db.at("w").call(Worker.whose) == "first"

    simulate(test)


def test_link_skips_an_endpoint_that_cannot_relay() -> None:
    async def test(world: World) -> None:
        await start_balancer(world, ["n1"], BAD_REQUEST)
        async with (
            tercet.connect(["balancer:2379", "n1:2379"]) as callee,
            tercet.connect() as caller,
            callee.serve(Worker("w"), "w"),
        ):
            assert await caller.at("w").call(Worker.whose) == "w"

    simulate(test)


@pytest.mark.parametrize(("key", "seconds"), [("w", 2.4), costly("w", 3.0), (None, 8.0)])
def test_serve_waits_for_a_member_that_restarts_behind_a_balancer(key: str | None, seconds: float) -> None:
    async def test(world: World) -> None:
        async def restart() -> None:
            with world.crash("n1"):
                await trio.sleep(seconds)

        await start_balancer(world, ["n1"], ["n1"])
        async with tercet.connect("balancer:2379") as db, trio.open_nursery() as nursery:
            await db.put("key", "value")
            nursery.start_soon(restart)
            await trio.sleep(0.01)
            async with db.serve(Worker("w"), key), tercet.connect(timeout=20) as caller:
                while not (keys := await caller.served(Worker)):
                    assert world.now < 30
                    await trio.sleep(0.5)
                assert await caller.at(keys[0]).call(Worker.whose) == "w"

    simulate(test)


def test_serve_waits_for_a_balancer_that_still_tries_a_dead_member() -> None:
    async def test(world: World) -> None:
        def members() -> Iterator[str]:
            while world.now < began + TIMEOUT / 2:
                yield "app"  # nothing listens there
            yield from ("app", "n1")

        await start_balancer(world, ["n1"], members())
        began = world.now
        async with tercet.connect("balancer:2379") as db, db.serve(Worker(), "w"):
            assert world.now > began + TIMEOUT / 2

    simulate(test)


@pytest.mark.parametrize(
    ("error", "is_unexplained"),
    [
        (NoWelcome(), True), (ConnectionResetError(), True), (None, False), (CannotRelay(), False),
        (ConnectionRefusedError(), False), (TimeoutError(), False), (OtherCluster(), False),
    ],
)  # fmt: skip
def test_only_a_closed_link_may_mean_a_proxy(error: OSError | None, is_unexplained: bool) -> None:
    assert attachment._is_unexplained(error) is is_unexplained


def test_serve_accepts_the_welcome_of_the_previous_release(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(_: World) -> None:
        async with tercet.connect() as callee, tercet.connect() as caller:
            await callee.put("key", "value")  # it learns its incarnation
            async with callee.serve(Worker("w"), "w"):
                assert await caller.at("w").call(Worker.whose) == "w"

    monkeypatch.setattr(relay, "Welcome", lambda *fields, **_: Welcome(*fields[:3]))
    simulate(test)


def test_serves_without_a_link_share_one_test_for_each_failed_link(monkeypatch: pytest.MonkeyPatch) -> None:
    tested = []
    original = Connector.reaches_grpc_server

    async def record(connector: Connector, url: str) -> bool:
        tested.append(url)
        return await original(connector, url)

    async def test(world: World) -> None:
        # Like a member at its limit, it closes each connection after the first one. Nothing listens on "app".
        await start_balancer(world, ["n1", *["app"] * 1000], ["app"])
        async with tercet.connect("balancer:2379") as db, background() as start:
            serves = [start(serve_forever, db, Worker(), key) for key in "abcde"]
            assert {type(await serve.wait()) for serve in serves} == {tercet.Unavailable}

    monkeypatch.setattr(Connector, "reaches_grpc_server", record)
    simulate(test)
    assert 1 <= len(tested) <= 12


def test_serve_of_an_idle_client_follows_a_restore() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            snapshot = await save_snapshot(db)
            async with db.serve(Worker()):
                pass
            await trio.sleep(2 * CACHE_SECONDS + 1)  # no watch is left that would reconnect
            await restore_snapshot(env, snapshot)
            async with env.connect(timeout=20) as caller:
                await caller.put("key", "value")
                async with db.serve(Worker("w")):
                    [key] = await caller.served(Worker)
                    assert await caller.at(key).call(Worker.whose) == "w"

    with_cluster(test, options={"heartbeat_interval_ms": 1000, "election_timeout_ms": 5000})


@pytest.mark.parametrize("key", ["w", None])
def test_serve_reports_a_replaced_cluster(key: str | None) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await restore_snapshot(env, await save_snapshot(db), token="other")
            with pytest.raises(tercet.ClusterMismatch):
                async with db.serve(Worker(), key):
                    await trio.sleep(TIMEOUT)

    with_cluster(test)
