"""A client without timeouts leaves a member that does not serve it, and stays if no other one is better."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch as patch_with_mock

import pytest
import trio

import tercet
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.client import rpc_client_of
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.client.rpc.connector import Connector
from tercet.net.config.member_config import MemberConfig
from tercet.net.proxies.grpc.server import ProxyConfig, run_proxy
from tercet.net.replica.requests import Requests
from tercet.net.world import CURRENT_WORLD
from tercet.sim.faults.operator import LOGIN, call_unary

from tests.support.net.membership import enable_auth
from tests.support.plugins.tiers import costly_except, nightly

TIMEOUT = 2.0


@dataclass
class Rang:
    pass


class Bell(tercet.StateMachine):
    @tercet.command
    def ring(self) -> None:
        self.emit(Rang())

    @tercet.query
    def read(self) -> None:
        pass


@dataclass
class Setting:
    """A cluster of three, with the client's member first and the leader last."""

    world: tercet.SimulatedWorld
    names: list[str]
    dials: list[str] = field(default_factory=list)
    checks: list[GrpcConnection] = field(default_factory=list)

    def connect(self, *names: str, **options: Any) -> tercet.Client:
        endpoints = [f"{name}:2379" for name in names or self.names]
        return tercet.connect(endpoints, timeout=TIMEOUT, **options)

    @asynccontextmanager
    async def watching(self, *names: str, **options: Any) -> AsyncIterator[tercet.Client]:
        """Yield a client with an idle watch, and assert that it keeps its connection."""
        async with self.connect(*names, **options) as db, rpc_client_of(db).watch(b"a") as watch:
            connection = rpc_client_of(db).current_connection
            self.dials.clear()
            yield db
            with trio.move_on_after(0.1):
                await watch.receive()
            assert watch.reconnects == 0
            assert rpc_client_of(db).current_connection is connection


Run = Callable[[Callable[[Setting], Awaitable[None]]], None]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a test in a ``Setting``, which records the dials and the reads of checks."""
    dials: list[str] = []
    checks: list[GrpcConnection] = []
    connect = Connector._connect
    start_check = GrpcConnection.start_check

    async def record_dial(connector: Connector, url: str, authority: str, lap: int) -> GrpcConnection:
        dials.append(url)
        return await connect(connector, url, authority, lap)

    def record_check(connection: GrpcConnection, request: bytes) -> object:
        checks.append(connection)
        return start_check(connection, request)

    monkeypatch.setattr(Connector, "_connect", record_dial)
    monkeypatch.setattr(GrpcConnection, "start_check", record_check)

    def run(test: Callable[[Setting], Awaitable[None]]) -> None:
        async def scenario(world: tercet.SimulatedWorld) -> None:
            async with tercet.connect() as db:
                await db.call(Bell.ring)
            names = sorted(("n1", "n2", "n3"), key=lambda name: name == world.leader)
            await test(Setting(world, names, dials, checks))

        tercet.SimulatedWorld(1, members=3, machines=[Bell]).run(scenario)

    return run


@contextmanager
def losing_reads() -> Iterator[None]:
    """Let no member ever serve the linearizable reads that arrive during the body."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Requests, "read_index", lambda *_, **__: None)
        yield


async def wait_for_event(db: tercet.Client) -> None:
    async with db.watch("a") as events:
        await anext(events)


async def wait_for_view(db: tercet.Client) -> None:
    async for view in db.views(prefix="a"):
        if view:
            return


async def poll_views(db: tercet.Client) -> None:
    views = db.views(prefix="a")
    while True:
        with trio.move_on_after(0.1):
            if await anext(views):
                return


async def wait_for_ring(db: tercet.Client) -> None:
    await anext(db.subscribe(Bell, Rang))


async def wait_for_instance(db: tercet.Client) -> None:
    async for instances in db.registry("web").changes():
        if instances:
            return


async def wait_for_lock(db: tercet.Client) -> None:
    async with db.lock("m", ttl=60):
        pass


async def wait_on_retired_connection(db: tercet.Client) -> None:
    async with db.watch("a") as events:
        rpc_client_of(db).rotate()
        await db.get("b")
        await anext(events)


WAITERS = [
    wait_for_event, wait_for_view, poll_views, wait_for_ring, wait_for_instance, wait_for_lock,
    wait_on_retired_connection,
]  # fmt: skip


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["no-appends", "pause", "isolate"])
def test_every_waiter_moves_within_the_timeout(run: Run, fault: str) -> None:
    async def test(setting: Setting) -> None:
        waiting = set(WAITERS)

        async def wait(waiter: Callable[[tercet.Client], Awaitable[None]]) -> None:
            async with setting.connect() as db:
                await waiter(db)
                waiting.remove(waiter)

        async with setting.connect(setting.names[2]) as other, trio.open_nursery() as nursery:
            async with other.lock("m", ttl=60):
                for waiter in WAITERS:
                    nursery.start_soon(wait, waiter)
                await trio.sleep(TIMEOUT + 0.1)  # the worst moment: just after a check
                setting.world.inflict(fault, setting.names[0])
            await other.put("a", "1")
            await other.call(Bell.ring)
            async with other.registry("web").register("w1"):
                await trio.sleep(TIMEOUT)
                assert not waiting

    run(test)


CALLS: dict[str, Callable[[tercet.Client], Awaitable[object]]] = {
    "get": lambda db: db.get("a"),
    "range": lambda db: db.range(prefix="a"),
    "put": lambda db: db.put("a", "1"),
    "large put": lambda db: db.put("a", "1" * 20_000, idempotent=True),
    "query": lambda db: db.call(Bell.read),
    "command": lambda db: db.call(Bell.ring),
}


@pytest.mark.parametrize("call", costly_except(CALLS, ["get"]))
def test_calls_with_a_short_deadline_leave_a_lagging_member(run: Run, call: str) -> None:
    async def test(setting: Setting) -> None:
        async with setting.connect() as db, setting.connect(setting.names[2]) as other:
            await CALLS[call](db)
            setting.world.inflict("no-appends", setting.names[0])
            await other.put("b", "1")
            with trio.fail_after(TIMEOUT):
                while True:
                    with trio.move_on_after(0.1), suppress(tercet.TercetError):
                        await CALLS[call](db)
                        break

    run(test)


@pytest.mark.costly
def test_user_without_permissions_stays_with_a_healthy_member_and_leaves_a_lagging_one(run: Run) -> None:
    async def test(setting: Setting) -> None:
        async with setting.connect(setting.names[2]) as admin:
            client = rpc_client_of(admin)
            await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="guest", password="pw"))
            await enable_auth(client)
        root = setting.connect(setting.names[2], user=LOGIN[0], password=LOGIN[1])
        async with root, setting.connect(user="guest", password="pw") as db:
            connection = await rpc_client_of(db).connection()
            setting.dials.clear()
            connection.check_member(0.25)
            await trio.sleep(TIMEOUT)
            assert (len(setting.checks), setting.dials) == (1, [])
            setting.world.inflict("no-appends", setting.names[0])
            await root.put("a", "1")
            connection.check_member(0.25)
            await trio.sleep(1)
            assert rpc_client_of(db).current_connection not in (connection, None)

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("has_served", [True, False])
def test_member_that_serves_another_request_during_a_check_keeps_its_client(run: Run, has_served) -> None:
    async def test(setting: Setting) -> None:
        async with setting.connect() as db:
            connection = await rpc_client_of(db).connection()
            await db.get("a")
            setting.world.pause(setting.names[0])
            connection.check_member(0)
            await trio.sleep(0.1)
            if has_served:
                connection.confirm_member()
            await trio.sleep(1)
            assert (rpc_client_of(db).current_connection is connection) == has_served

    run(test)


@pytest.mark.costly
def test_checks_are_shared_and_an_idle_client_sends_none(run: Run) -> None:
    async def test(setting: Setting) -> None:
        async with setting.watching() as db, db.watch("b"), db.watch("c"):
            await trio.sleep(2 * TIMEOUT + 0.1)
            assert (len(setting.checks), setting.dials) == (4, [])
            for _ in range(6):
                (await rpc_client_of(db).connection()).confirm_member()
                await trio.sleep(TIMEOUT / 3)
            assert len(setting.checks) == 4
        async with setting.connect() as db:
            await db.get("a")
            await trio.sleep(2 * TIMEOUT)
            assert len(setting.checks) == 4

    run(test)


@pytest.mark.costly
def test_flood_of_abandoned_calls_on_a_healthy_member_causes_few_checks_and_no_move(run: Run) -> None:
    async def test(setting: Setting) -> None:
        async with setting.watching() as db:
            started_at = trio.current_time()
            while trio.current_time() < started_at + TIMEOUT:
                with trio.move_on_after(0.0001):
                    await db.get("a")
                await trio.sleep(0.02)
            assert 3 <= len(setting.checks) <= 6
            assert setting.dials == []

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("delay", [nightly(0.3 * TIMEOUT), 0.9 * TIMEOUT])
def test_client_stays_and_stops_dialing_if_all_members_are_slow(run: Run, delay: float) -> None:
    async def test(setting: Setting) -> None:
        read_index = Requests.read_index

        async def read_later(*arguments: Any) -> None:
            await trio.sleep(delay)
            read_index(*arguments)

        async with setting.watching(), trio.open_nursery() as nursery:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Requests, "read_index", lambda *args: nursery.start_soon(read_later, *args))
                await trio.sleep(8 * TIMEOUT)
            assert 1 <= len(setting.dials) <= 4

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("has_one_endpoint", [False, nightly(True)])
def test_client_stays_and_dials_rarely_while_no_endpoint_serves(run: Run, has_one_endpoint: bool) -> None:
    async def test(setting: Setting) -> None:
        names = setting.names[:1] if has_one_endpoint else setting.names[:2]
        async with setting.watching(*names):
            with losing_reads():
                await trio.sleep(8 * TIMEOUT)
            assert (
                1 <= len(setting.dials) <= 3 * (len(names) + 2)
            )  # each check redials the own endpoint twice

    run(test)


@pytest.mark.costly
def test_client_stays_if_only_its_first_read_is_lost(run: Run) -> None:
    async def test(setting: Setting) -> None:
        async with setting.watching():
            with losing_reads():
                await trio.sleep(0.6 * TIMEOUT)
            await trio.sleep(TIMEOUT)
            assert len(setting.dials) == 1

    run(test)


@pytest.mark.costly
def test_election_moves_no_watch_of_a_follower(run: Run) -> None:
    async def test(setting: Setting) -> None:
        async with setting.watching():
            await trio.sleep(TIMEOUT / 2 - 0.1)
            setting.world.inflict("pause", setting.names[2])
            await trio.sleep(3 * TIMEOUT)
            assert setting.dials

    run(test)


@pytest.mark.costly
def test_large_event_on_a_narrow_link_is_not_restarted(run: Run) -> None:
    async def test(setting: Setting) -> None:
        received = trio.Event()

        async def watch() -> None:
            async with setting.watching() as db, db.watch("large") as events:
                await anext(events)
                assert setting.dials
            received.set()

        setting.world.host("remote").start(watch)
        await trio.sleep(0.5)
        setting.world.inflict("bandwidth", "remote", amount=30)
        async with setting.connect(setting.names[2]) as other:
            await other.put("large", "x" * 300_000)
        with trio.fail_after(15):
            await received.wait()

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_confirmed", [False, True])
def test_watch_with_a_busy_reader_survives_a_compaction_and_a_move(run: Run, is_confirmed: bool) -> None:
    async def test(setting: Setting) -> None:
        async with (
            setting.connect() as db,
            setting.connect(setting.names[2]) as other,
            db.watch("a") as events,
        ):
            await other.put("b", "1")
            revision = await other.put("b", "2")
            for _ in range(8):
                await trio.sleep(TIMEOUT / 4)
                if is_confirmed:  # as by a mirror, so that no check runs
                    (await rpc_client_of(db).connection()).confirm_member()
            await rpc_client_of(other).compact(revision)
            setting.world.pause(setting.names[0])
            await other.put("a", "1")
            assert (await anext(events)).value == "1"

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("waiter", [wait_for_event, nightly(wait_for_ring)])
def test_proxy_leaves_a_frozen_member(run: Run, waiter: Callable[[tercet.Client], Awaitable[None]]) -> None:
    async def test(setting: Setting) -> None:
        config = ProxyConfig(
            endpoints=tuple(f"{name}:2379" for name in setting.names),
            front=MemberConfig(listen_client_urls=("http://0.0.0.0:2379",)),
        )
        setting.world.host("proxy").start(lambda: run_proxy(CURRENT_WORLD.get(), config))
        async with setting.connect("proxy") as db, setting.connect(setting.names[2]) as other:
            with trio.fail_after(8):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(waiter, db)
                    await trio.sleep(1)
                    setting.world.pause(setting.names[0])
                    await other.put("a", "1")
                    await other.call(Bell.ring)

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["no-appends", nightly("pause")])
def test_client_redials_a_balancer_that_has_chosen_the_same_member(run: Run, fault: str) -> None:
    async def test(setting: Setting) -> None:
        backends = [setting.names[0], *setting.names]
        connect = Connector._connect

        async def balance(connector: Connector, _: str, authority: str, lap: int) -> GrpcConnection:
            return await connect(connector, f"{backends.pop(0)}:2379", authority, lap)

        async with setting.connect(setting.names[2]) as other:
            await other.get("a")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Connector, "_connect", balance)
                async with setting.connect("balancer") as db, db.watch("a") as events:
                    setting.world.inflict(fault, setting.names[0])
                    await other.put("a", "1")
                    with trio.fail_after(1.5 * TIMEOUT):
                        await anext(events)

    run(test)


@pytest.mark.costly
def test_idle_long_poll_queries_the_leader_only_while_a_check_is_late(run: Run) -> None:
    async def test(setting: Setting) -> None:
        query = GrpcConnection._query_leader
        with patch_with_mock.object(GrpcConnection, "_query_leader", autospec=True, side_effect=query) as spy:
            async with setting.connect() as db, trio.open_nursery() as nursery:
                nursery.start_soon(wait_for_ring, db)
                await trio.sleep(3 * TIMEOUT)
                assert not spy.called
                with losing_reads():
                    await trio.sleep(2 * TIMEOUT)
                assert spy.called
                nursery.cancel_scope.cancel()

    run(test)


@pytest.mark.costly
@pytest.mark.parametrize("waiter", [nightly(wait_for_event), wait_for_ring])
def test_clients_of_a_frozen_member_spread_over_the_others(
    run: Run, waiter: Callable[[tercet.Client], Awaitable[None]]
) -> None:
    async def test(setting: Setting) -> None:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(setting.connect()) for _ in range(8)]
            async with trio.open_nursery() as nursery:
                for db in clients:
                    nursery.start_soon(waiter, db)
                await trio.sleep(0.1)
                setting.world.pause(setting.names[0])
                await trio.sleep(TIMEOUT)
                urls = {rpc_client_of(db).connector.endpoints.selected.url for db in clients}
                assert urls == {f"{name}:2379" for name in setting.names[1:]}
                nursery.cancel_scope.cancel()

    run(test)
