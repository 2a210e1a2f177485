"""When one call finds its member silent, the client's other calls move too, unless they are writes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import pytest
import trio

import tercet
from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.net.client.recipes.registry import Registration
from tercet.net.server.machines.leader import Done
from tercet.net.server.machines.router import Router
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.pairs import diagonal
from tests.support.plugins.tiers import nightly, nightly_except


@dataclass
class Rang:
    pass


class Bell(tercet.StateMachine):
    @tercet.command
    def ring(self) -> None:
        self.emit(Rang())


@dataclass
class Clients:
    env: ClusterEnv
    db: tercet.Client  # connected to the follower ``first``; its other endpoint is the leader
    other: tercet.Client  # connected to the leader
    first: str

    def silence(self) -> None:
        for link in self.env.sim.network.links([self.first], ["app"]):
            link.cut += 1

    def delay_responses(self, seconds: float) -> None:
        for link in self.env.sim.network.links(self.env.cluster.names, ["app"]):
            if link.target.name == "app":
                link.extra_latency += round(seconds * 1e9)

    async def time_out(self, seconds: float = 0.5) -> None:
        """Make one call of ``db`` time out."""
        with pytest.raises(tercet.OutcomeUnknown):
            await self.db._client.put(b"unrelated", b"", timeout=seconds)


def with_clients(test: Callable[[Clients], Awaitable[None]], timeout: float = 30) -> None:
    async def main(env: ClusterEnv) -> None:
        leader = env.cluster.leader()
        assert leader is not None
        first = next(name for name in env.cluster.names if name != leader)
        urls = [env.cluster.client_url(name) for name in (first, leader)]
        async with tercet.connect(urls, timeout=timeout) as db, tercet.connect(urls[1]) as other:
            await db.put("a", "0")
            await test(Clients(env, db, other, first))

    with_cluster(main, members=3, options={"machines": (definition_of(Bell),)})


@pytest.mark.costly
def test_released_lock_passes_to_a_waiter_whose_member_is_silent() -> None:
    async def test(clients: Clients) -> None:
        sim = clients.env.sim

        async def wait() -> None:
            async with clients.db.lock("m", ttl=5):
                assert sim.now - silent_since < 4

        async with trio.open_nursery() as nursery, clients.other.lock("m"):
            nursery.start_soon(wait)
            await sim.sleep(1)
            clients.silence()
            silent_since = sim.now

    with_clients(test)


def test_watches_views_and_subscriptions_move_after_another_call_times_out() -> None:
    async def test(clients: Clients) -> None:
        db, sim = clients.db, clients.env.sim
        await clients.other.call(Bell.ring)
        views = db.views(prefix="a")
        await anext(views)
        async with db.watch("a") as watch, db.subscribe(Bell, Rang) as rings, trio.open_nursery() as nursery:
            for stream in (watch, views, rings):
                nursery.start_soon(partial(anext, stream))
            await sim.sleep(0.1)
            clients.silence()
            await clients.other.put("a", "1")
            await clients.other.call(Bell.ring)
            await clients.time_out()
            timed_out_at = sim.now
        assert sim.now - timed_out_at < 1.5

    with_clients(test)


@pytest.mark.costly
def test_watch_stays_on_a_retired_connection_until_its_member_is_silent() -> None:
    async def test(clients: Clients) -> None:
        sim = clients.env.sim
        async with clients.db._client.watch(b"a") as watch:
            clients.db._client.rotate()
            await sim.sleep(20)
            await clients.other.put("a", "1")
            await watch.receive()
            assert watch.reconnects == 0
            clients.silence()
            silent_since = sim.now
            await clients.other.put("a", "2")
            await watch.receive()
            assert sim.now - silent_since < 7.5

    with_clients(test)


def test_write_keeps_waiting_for_a_paused_member() -> None:
    async def test(clients: Clients) -> None:
        sim = clients.env.sim
        async with clients.db.watch("a"), trio.open_nursery() as nursery:
            sim.pause(clients.first)
            nursery.start_soon(clients.db.put, "a", "1")
            await clients.time_out()
            await sim.sleep(3)
            sim.resume(clients.first)

    with_clients(test)


def test_late_failures_on_the_old_connection_do_not_retire_the_new_one() -> None:
    async def test(clients: Clients) -> None:
        client = clients.db._client
        lease = await client.lease_grant(60)

        async def renew() -> None:
            with pytest.raises(tercet.OutcomeUnknown):
                await client.lease_keep_alive_once(lease.id, timeout=1)

        async with clients.db.watch("a") as watch:
            clients.silence()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(clients.time_out, 3)
                nursery.start_soon(renew)
                await clients.time_out()
                await client.put(b"a", b"1")
                connection = client.current_connection
            await anext(watch)
        assert client.current_connection is connection

    with_clients(test)


@pytest.mark.costly
@pytest.mark.parametrize("prefix", [False, True])
def test_read_leaves_a_silent_member_after_half_of_its_timeout(prefix: bool) -> None:
    async def test(clients: Clients) -> None:
        db = clients.db
        clients.silence()
        silent_since = clients.env.sim.now
        rows = await (db.range(prefix="a") if prefix else db.range("a"))
        assert rows.as_dict() == {"a": "0"}
        assert clients.env.sim.now - silent_since == pytest.approx(2.5, abs=0.2)

    with_clients(test, timeout=5)


KEYS = count()
REPEATABLE_CALLS: dict[str, Callable[[tercet.Client], Awaitable[object]]] = {
    "get": lambda db: db.get("a"),
    "range": lambda db: db.range(prefix="a"),
    "command": lambda db: db.call(Bell.ring),
    "keyed command": lambda db: db.call(Bell.ring, idempotency_key=str(next(KEYS))),
    "command by name": lambda db: db.call("bell.ring"),
}


#: A timeout, and the delay of the responses.
TIMINGS = [(1, 0.43), (1, 0.55), (1, 0.95), (5, 4.5)]


@pytest.mark.costly
@pytest.mark.parametrize(("timing", "call"), diagonal(TIMINGS, REPEATABLE_CALLS, others=pytest.mark.nightly))
def test_early_retry_keeps_a_response_that_arrives_in_time(call: str, timing: tuple[float, float]) -> None:
    timeout, delay = timing

    async def test(clients: Clients) -> None:
        await clients.db.call(Bell.ring)
        clients.delay_responses(delay)
        for _ in range(3):
            await REPEATABLE_CALLS[call](clients.db)

    with_clients(test, timeout=timeout)


@pytest.mark.costly
@pytest.mark.parametrize("call", ["command", "keyed command", nightly("command by name")])
def test_commands_leave_a_member_that_cannot_reach_its_leader_and_run_once(call: str) -> None:
    async def test(clients: Clients) -> None:
        sim = clients.env.sim
        await clients.db.call(Bell.ring)
        links = sim.network.links([clients.first], clients.env.cluster.names)
        for link in links:
            link.cut += 1
        with trio.fail_after(2.2):
            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(REPEATABLE_CALLS[call], clients.db)
        for link in links:
            link.cut -= 1
        await sim.sleep(3)
        async with clients.db.subscribe(Bell, Rang) as rings:
            assert rings.position == 6

    with_clients(test, timeout=5)


@pytest.mark.costly
@pytest.mark.parametrize("call", nightly_except(REPEATABLE_CALLS, ["get", "command", "command by name"]))
def test_call_leaves_a_silent_member_after_its_deadline_was_postponed(call: str) -> None:
    async def test(clients: Clients) -> None:
        await clients.db.call(Bell.ring)
        clients.silence()
        with trio.fail_after(1) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(REPEATABLE_CALLS[call], clients.db)
                await trio.sleep(0.5)
                scope.deadline += 3

    with_clients(test, timeout=5)


def test_rejection_of_a_first_attempt_is_indefinite_once_its_copy_is_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(clients: Clients) -> None:
        await clients.db.call(Bell.ring)
        submit = Router.submit
        first_attempts: list[Done] = []

        def reject_first_when_copy_is_applied(router: Router, call: Any, request: Any, done: Done) -> None:
            if first_attempts:
                submit(router, call, request, lambda _: first_attempts[0](TOO_MANY_REQUESTS))
            first_attempts.append(done)

        monkeypatch.setattr(Router, "submit", reject_first_when_copy_is_applied)
        with pytest.raises(tercet.OutcomeUnknown):
            await clients.db.call(Bell.ring)

    with_clients(test, timeout=5)


def test_command_is_repeated_if_only_its_response_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = Router.submit

    def lose_one_response(router: Router, call: Any, request: Any, done: Done) -> None:
        monkeypatch.setattr(Router, "submit", submit)
        submit(router, call, request, lambda _: None)

    async def test(clients: Clients) -> None:
        await clients.db.call(Bell.ring)
        monkeypatch.setattr(Router, "submit", lose_one_response)
        await clients.db.call(Bell.ring)
        async with clients.db.subscribe(Bell, Rang) as rings:
            assert rings.position == 2

    with_clients(test, timeout=5)


def test_slow_read_stays_on_a_member_that_responds_to_pings() -> None:
    async def test(clients: Clients) -> None:
        sim = clients.env.sim
        connection = clients.db._client.current_connection
        for link in sim.network.links([clients.first], clients.env.cluster.names):
            link.cut += 1
        cut_at = sim.now
        with trio.move_on_after(4):
            await clients.db.get("a")
        assert sim.now - cut_at >= 4
        assert clients.db._client.current_connection is connection

    with_clients(test, timeout=5)


def test_lock_is_confirmed_on_another_member_if_its_own_is_silent_at_exit() -> None:
    async def test(clients: Clients) -> None:
        async with clients.db.lock("m", ttl=60):
            clients.silence()
        assert not await clients.other.range(prefix="m")

    with_clients(test, timeout=5)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["silent member", "slow lookup", "slow link"])
def test_removal_of_a_registration_is_confirmed(fault: str) -> None:
    async def test(clients: Clients) -> None:
        client = clients.db._client
        sim = clients.env.sim
        reports: list[str] = []
        registration = Registration(client, b"web/1", b"", 30, None, reports.append)
        async with registration.hold():
            if fault == "silent member":
                clients.silence()
            elif fault == "slow lookup":
                sim.network.names.delay = 3.0
                client.rotate()
            else:
                clients.delay_responses(1.5)
        exited_at = sim.now
        assert await registration.wait_removed()
        assert reports == ["registered"]
        assert sim.now - exited_at < 10

    with_clients(test)
