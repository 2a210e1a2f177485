"""Under a backlog or an overload, clients and members do only the work that can still succeed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import trio

import tercet
from tercet.net.client.rpc import commands, window
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.connection import GrpcConnection
from tercet.net.server.services.kv import KvService
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.world import UserJob
from tercet.sim.world.user_code import SimUserCode

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.membership import LOGIN, enable_auth
from tests.support.plugins.tiers import nightly

CALL_SECONDS = 0.1


@dataclass
class Placed:
    order: int


class Orders(tercet.StateMachine):
    placed: list[int]

    @tercet.command
    def place(self, order: int) -> None:
        self.placed.append(order)
        self.emit(Placed(order))

    @tercet.query
    def all(self) -> list[int]:
        return self.placed


def with_orders(test: Callable[[ClusterEnv], Awaitable[None]], members: int = 3) -> None:
    with_cluster(test, members=members, options={"machines": (definition_of(Orders),)})


def followers_first(env: ClusterEnv) -> list[str]:
    return sorted(env.cluster.names, key=lambda name: name == env.cluster.leader())


def connect(env: ClusterEnv, names: list[str], **options: Any) -> tercet.Client:
    return tercet.connect([env.cluster.client_url(name) for name in names], **options)


async def offer(
    call: Callable[[int], Awaitable[object]], count: int, rate: float, burst: int = 1
) -> list[tercet.TercetError | None]:
    """Start ``rate`` calls per second, ``burst`` at a time, and return the error of each."""
    errors: list[tercet.TercetError | None] = [None] * count

    async def run(number: int) -> None:
        try:
            await call(number)
        except tercet.TercetError as error:
            errors[number] = error

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(run, number)
            if (number + 1) % burst == 0:
                await trio.sleep(burst / rate)
    return errors


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the requests of all clients by method."""
    counts: Counter[str] = Counter()
    start = GrpcConnection.start

    def count(connection: GrpcConnection, path: str, metadata: Any = ()) -> Call:
        counts[path.rpartition("/")[2]] += 1
        return start(connection, path, metadata)

    monkeypatch.setattr(GrpcConnection, "start", count)
    return counts


@pytest.fixture
def slow_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each call of user code take ``CALL_SECONDS`` of virtual time."""

    async def run(self: SimUserCode, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        outcome = None
        with suppress(StopIteration):
            while True:
                call = job.send(outcome)
                close()
                await self._process.world.clock.sleep(CALL_SECONDS)
                outcome = call.run()

    monkeypatch.setattr(SimUserCode, "run", run)


@pytest.mark.costly
@pytest.mark.usefixtures("slow_calls")
@pytest.mark.parametrize(
    ("member", "burst", "is_keyed"), [nightly(-1, 1, False), (0, 15, False), (0, 1, True)]
)
def test_overloaded_leader_runs_only_commands_that_succeed(member: int, burst: int, is_keyed: bool) -> None:
    async def test(env: ClusterEnv) -> None:
        async with connect(env, [followers_first(env)[member]]) as db:
            await db.call(Orders.place, -1)

            async def place(order: int) -> None:
                await db.call(Orders.place, order, idempotency_key=str(order) if is_keyed else None)

            errors = await offer(place, 360, rate=3 / CALL_SECONDS, burst=burst)
            succeeded = [order for order, error in enumerate(errors) if error is None]
            assert sorted(await db.call(Orders.all)) == [-1, *succeeded]
            assert errors[-150:].count(None) >= 40
            assert all(isinstance(error, tercet.Unavailable | None) for error in errors)

    with_orders(test)


@pytest.mark.costly
@pytest.mark.usefixtures("slow_calls")
@pytest.mark.parametrize("method", ["query", nightly("command")])
def test_overloaded_embedded_member_keeps_its_goodput(method: str) -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", machines=[Orders], timeout=2) as db:
            await db.call(Orders.place, -1)

            async def call(order: int) -> object:
                return await (db.call(Orders.all) if method == "query" else db.call(Orders.place, order))

            errors = await offer(call, 180, rate=3 / CALL_SECONDS)
            assert errors[-60:].count(None) >= 16
            assert all(isinstance(error, tercet.Unavailable | None) for error in errors)

    tercet.SimulatedWorld(1, members=0).run(scenario)


@pytest.mark.costly
@pytest.mark.usefixtures("slow_calls")
@pytest.mark.parametrize("limit", [20, 256])
def test_burst_that_fits_into_the_timeout_succeeds(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "CALLS_MAX", limit)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Orders.place, -1)
            assert not any(await offer(lambda order: db.call(Orders.place, order), 35, rate=1e6, burst=35))
            assert sorted(await db.call(Orders.all)) == list(range(-1, 35))

    with_orders(test, members=1)


@pytest.mark.usefixtures("slow_calls")
def test_leader_does_not_start_cancelled_commands() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Orders.place, -1)
            with trio.move_on_after(2.5 * CALL_SECONDS):
                await offer(lambda order: db.call(Orders.place, order), 10, rate=100)
            await trio.sleep(2)
            assert len(await db.call(Orders.all)) <= 5

    with_orders(test, members=1)


@pytest.mark.costly
def test_client_keeps_the_excess_of_an_overload_from_its_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member takes 100 puts per second in order, as if the others were in its socket buffer."""
    monkeypatch.setattr(window, "CALLS_MAX", 64)
    unread: list[tuple[Any, ...]] = []
    write = KvService._write
    monkeypatch.setattr(KvService, "_write", lambda *arguments, **_: unread.append(arguments))

    async def serve() -> None:
        while True:
            await trio.sleep(0.1)
            for arguments in unread[:10]:
                write(*arguments, kept_values=0)
            del unread[:10]

    async def test(env: ClusterEnv) -> None:
        async with connect(env, ["n1"], timeout=2) as db, trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            errors = await offer(lambda number: db.put("key", str(number)), 3000, rate=300, burst=15)
            nursery.cancel_scope.cancel()
        steady = errors[1500:2400]
        assert steady.count(None) >= 270
        assert all(isinstance(error, tercet.Unavailable | None) for error in steady)

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_client_link", [nightly(False), True])
def test_constant_latency_within_the_timeout_fails_no_put(is_client_link: bool) -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names[::-1], timeout=1) as db:
            await db.put("key", "")
            for link in env.sim.network.links(names, ["app"] if is_client_link else names[-1:]):
                link.extra_latency += 650_000_000
            assert not any(await offer(lambda number: db.put("key", str(number)), 1200, rate=100, burst=10))

    with_orders(test)


@pytest.mark.costly
@pytest.mark.usefixtures("slow_calls")
@pytest.mark.parametrize("method", [nightly("query"), "command", nightly("command by name")])
def test_callers_with_cancel_scopes_keep_the_goodput_and_get_no_error(method: str) -> None:
    async def test(env: ClusterEnv) -> None:
        succeeded = []
        async with env.connect() as db:
            await db.call(Orders.place, -1)
            place: Any = Orders.place if method == "command" else "orders.place"

            async def call(order: int) -> None:
                with trio.move_on_after(2):
                    await (db.call(Orders.all) if method == "query" else db.call(place, order))
                    succeeded.append(order)

            assert not any(await offer(call, 240, rate=3 / CALL_SECONDS))
        assert sum(order in range(120, 180) for order in succeeded) >= 16

    with_orders(test, members=1)


@pytest.mark.usefixtures("slow_calls")
def test_command_succeeds_after_its_caller_postpones_the_deadline() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.call(Orders.place, -1)
            with trio.fail_after(0.5) as scope:
                async with trio.open_nursery() as nursery:
                    for order in range(10):
                        nursery.start_soon(db.call, Orders.place, order)
                    await trio.sleep(0.2)
                    scope.deadline += 3
            assert sorted(await db.call(Orders.all)) == list(range(-1, 10))

    with_orders(test, members=1)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["silent", "isolated"])
def test_callers_with_short_deadlines_leave_a_failed_member(fault: str) -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names) as db:
            await db.put("key", "")
            others = ["app"] if fault == "silent" else names[1:]
            for link in env.sim.network.links(names[:1], others) + env.sim.network.links(others, names[:1]):
                link.cut += 1
            for _ in range(10):
                with trio.move_on_after(0.5) as scope:
                    await db.put("key", "value")
            assert not scope.cancelled_caught

    with_orders(test)


@pytest.mark.costly
def test_long_round_trip_is_no_backlog_of_the_socket() -> None:
    async def test(env: ClusterEnv) -> None:
        for link in env.sim.network.links(["n1"], ["app"]):
            link.extra_latency += 800_000_000
        async with env.connect(timeout=1) as db:
            await db._client.connection()
            assert not any(await offer(lambda _: db.put("key", "v" * 400), 400, rate=150, burst=40))

    with_cluster(test)


@pytest.mark.costly
def test_cancelling_a_thousand_calls_keeps_the_connection() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db:
            await db.put("key", "")
            connection = db._client.current_connection
            env.sim.host("n1").disk.sync_latency_ns = 400_000_000
            async with trio.open_nursery() as nursery:
                for _ in range(1000):
                    nursery.start_soon(db.put, "key", "value")
                await trio.sleep(0.05)
                nursery.cancel_scope.cancel()
            await db.put("key", "")
            assert db._client.current_connection is connection

    with_cluster(test)


@pytest.mark.costly
def test_puts_leave_a_frozen_member_after_half_of_the_timeout() -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names) as db:
            await db.put("key", "")
            for link in env.sim.network.links(names[:1], ["app"]):
                link.cut += 1
            errors = await offer(lambda number: db.put("key", str(number)), 20, rate=5)
        assert not any(errors[13:])
        assert isinstance(errors[0], tercet.OutcomeUnknown)
        assert "quorum" not in str(errors[0])

    with_orders(test)


@pytest.mark.costly
def test_puts_leave_a_member_that_is_cut_off_from_the_others() -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names) as db:
            await db.put("key", "")
            links = env.sim.network.links
            for link in links(names[:1], names[1:]) + links(names[1:], names[:1]):
                link.cut += 1
            errors = await offer(lambda number: db.put("key", str(number)), 20, rate=5)
        assert not any(errors[14:])

    with_orders(test)


@pytest.mark.costly
def test_command_without_a_leader_is_a_temporary_rejection() -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names[:1]) as db:
            await db.call(Orders.place, 1)
            for name in names[1:]:
                env.sim.crash(name)
            await trio.sleep(3)
            with pytest.raises(tercet.Unavailable, match="no leader"):
                await db.call(Orders.place, 2)

    with_orders(test)


@pytest.mark.costly
def test_retries_of_commands_share_batches(requests: Counter[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        names = followers_first(env)
        async with connect(env, names) as db:
            await db.call(Orders.place, -1)
            env.sim.crash(names[0])
            assert not any(await offer(lambda order: db.call(Orders.place, order), 100, rate=1e6, burst=100))
            assert sorted(await db.call(Orders.all)) == list(range(-1, 100))
        assert requests["Call"] + requests["CallMany"] < 15

    with_orders(test)


@pytest.mark.costly
def test_subscribers_at_one_position_share_a_poll(requests: Counter[str]) -> None:
    async def follow(db: tercet.Client, count: int) -> None:
        events = db.subscribe(Orders, Placed, since=1)
        for order in range(count):
            assert await anext(events) == (order + 2, Placed(order))

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, trio.open_nursery() as nursery:
            await db.call(Orders.place, -1)
            for _ in range(50):
                nursery.start_soon(follow, db, 5)
            with trio.move_on_after(1):  # the subscriber that has started the poll leaves it
                await follow(db, 1)
            assert not any(await offer(lambda order: db.call(Orders.place, order), 5, rate=10))
        assert requests["Events"] == 5

    with_orders(test, members=1)


def test_long_poll_takes_no_place_in_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "CALLS_MAX", 1)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, trio.open_nursery() as nursery:
            await db.call(Orders.place, 1)
            nursery.start_soon(db.subscribe(Orders, Placed, since=1).__anext__)
            await trio.sleep(0.1)
            with trio.fail_after(0.1):
                await anext(db.subscribe(Orders, Placed, since=0))
            nursery.cancel_scope.cancel()

    with_orders(test, members=1)


def test_concurrent_calls_share_a_login(requests: Counter[str]) -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as admin:
            await enable_auth(admin._client)
        async with connect(env, ["n1"], user=LOGIN[0], password=LOGIN[1]) as db:
            db._client.metadata = (("token", "expired.1"),)
            requests.clear()
            assert not any(await offer(lambda _: db.get("key"), 50, rate=10_000))
        assert requests["Authenticate"] == 1

    with_cluster(test)


@pytest.mark.costly
def test_client_opens_its_session_behind_a_backlog_of_expiring_commands() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as first:
            await first.call(Orders.place, -1)
        links = env.sim.network.links(["n1"], ["app"])

        async def place(order: int) -> None:
            if order == 150:
                for link in links:
                    link.cut -= 1
            await db.call(Orders.place, order)

        for link in links:
            link.cut += 1
            link.extra_latency += 50_000_000
        async with connect(env, ["n1"], timeout=2) as db:
            errors = await offer(place, 400, rate=50)
        assert not any(errors[250:])

    with_orders(test, members=1)


@pytest.mark.costly
def test_follower_shows_the_commands_that_it_has_acknowledged() -> None:
    async def scenario(world: tercet.SimulatedWorld) -> None:
        follower = next(name for name in world.members if name != world.leader)
        world.inflict("slow-disk", follower, amount=5)
        async with tercet.connect(f"{follower}:2379") as db:
            for order in range(10):
                await db.call(Orders.place, order)
                assert order in await db.call(Orders.all, serializable=True)

    tercet.SimulatedWorld(1, members=3, machines=[Orders]).run(scenario)
