"""Retries, typed errors, timers, subscriptions and leadership, through the client on simulated members."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

import pytest
import trio

import tercet
from tercet.net.client.rpc.batcher import _Batch
from tercet.net.client.rpc.errors import ConnectionLost
from tercet.net.statemachine.calls import sessions, transaction
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evaluator import call_runner

from tests.support.net.client.world import ClusterEnv, with_cluster


@dataclass
class Added:
    value: int
    time: float


@dataclass
class TooLarge(tercet.Rejected):
    limits: tuple[int, int]


class Counter(tercet.StateMachine):
    value: int = 0

    @tercet.command
    def add(self, n: int) -> int:
        if n > 100:
            raise TooLarge((1, 100))
        self.value += 100 // (100 // n)
        self.emit(Added(self.value, self.now()))
        return self.value

    @tercet.command
    def add_later(self, delay: float) -> float:
        self.set_timer("add", delay, self.add, 1)
        return self.now()

    @tercet.command
    def increment(self) -> int:
        self.value += 1
        return self.value

    @tercet.query
    def divide(self, n: int) -> int:
        if n > 100:
            raise TooLarge((1, 100))
        return self.value // n


OPTIONS = {"machines": (definition_of(Counter),)}


def lose_responses(patch: pytest.MonkeyPatch, then: Callable[[], object] = lambda: None) -> None:
    """Make every first attempt fail after the member has applied it."""
    end = _Batch.end
    lost: set[int] = set()  # sequence numbers

    def lose(batch: _Batch, error: tercet.TercetError | None) -> None:
        if lost >= batch.results.keys():
            end(batch, error)
            return
        lost.update(batch.results)
        end(batch, error or ConnectionLost("the response was lost"))
        then()

    patch.setattr(_Batch, "end", lose)


@pytest.mark.costly
def test_retry_after_a_lost_response_gets_the_original_result(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(setting: ClusterEnv) -> None:
        results: list[int] = []

        async def add() -> None:
            results.extend([await db.call(Counter.add, 1) for _ in range(2)])

        async with setting.connect() as db:
            async with trio.open_nursery() as callers:
                for _ in range(5):
                    callers.start_soon(add)
            assert sorted(results) == list(range(1, 11)) and await db.call(Counter.divide, 1) == 10

    lose_responses(monkeypatch)
    with_cluster(test, members=3, options=OPTIONS)


def test_expired_session_fails_only_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "IDLE_SECONDS", 1)
    expire = sessions.Sessions.expire

    def expire_all(index: sessions.Sessions, now: float) -> None:
        expire(index, now + 2)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            assert await db.call(Counter.add, 1) == 1
            await trio.sleep(2)
            assert await db.call(Counter.add, 1) == 2
            with monkeypatch.context() as patch:
                lose_responses(patch, lambda: patch.setattr(sessions.Sessions, "expire", expire_all))
                with pytest.raises(tercet.SessionExpired, match="may have been applied"):
                    await db.call(Counter.add, 1)
            assert await db.call(Counter.add, 1) == 4

    with_cluster(test, options=OPTIONS)


def test_declared_error_keeps_its_class_and_a_bug_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for method in (Counter.add, Counter.divide):
                with pytest.raises(TooLarge) as declared:
                    await db.call(method, 101)
                assert declared.value.limits == (1, 100)
                probe = type(setting.cluster.replicas["n1"]._probe)
                monkeypatch.setattr(probe, "log", lambda *_, error="", **__: logged.append(error))
                with pytest.raises(tercet.StateMachineError, match="ZeroDivisionError"):
                    await db.call(method, 0)
                assert re.search(rf"line \d+, in {method.name}\nZeroDivisionError", "".join(logged))
            with pytest.raises(TooLarge):
                await db.call("counter.add", 101)

    with_cluster(test, options=OPTIONS)


def test_subscription_reports_a_gap_and_misuse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction, "EVENTS_MAX", 2)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            for _ in range(4):
                await db.call(Counter.add, 1)
            assert (await anext(db.subscribe(Counter, Added, since=2)))[0] == 3
            with pytest.raises(tercet.EventsLost, match="events 2 to 2 of counter are no longer retained"):
                await anext(db.subscribe(Counter, Added, since=1))
            with pytest.raises(tercet.EventsLost, match="its state was restored"):
                await anext(db.subscribe(Counter, Added, since=5))
            with pytest.raises(tercet.Rejected, match="unknown state machine 'count'; available: counter"):
                await anext(db.subscribe("count", Added))
            with pytest.raises(RuntimeError, match=r"use db\.election"):
                db.leadership()

    with_cluster(test, options=OPTIONS)


@pytest.mark.costly
@tercet.simulate(members=3, machines=[Counter], faults="none", seeds=2)
async def test_timer_fires_on_time_after_a_leader_with_a_fast_clock_crashes(
    world: tercet.SimulatedWorld,
) -> None:
    async with tercet.connect() as db, db.subscribe(Counter, Added) as added:
        await db.call(Counter.increment)
        assert world.leader is not None
        world.skew(world.leader, 50)
        began, set_at = trio.current_time(), await db.call(Counter.add_later, 5)
        world.crash(world.leader)
        assert await db.call(Counter.increment) == 2
        _, event = await anext(added)
        assert event.value == 3 and event.time >= set_at + 5 and 5 <= trio.current_time() - began < 8


@pytest.mark.costly
@tercet.simulate(members=1, clients=3, faults="none", seeds=1)
async def test_embedded_members_observe_a_leader_change(world: tercet.SimulatedWorld) -> None:
    views: dict[str, tercet.Leadership] = {}

    async def observe(name: str) -> None:
        cluster = "c1=http://c1:2380,c2=http://c2:2380,c3=http://c3:2380"
        async with tercet.member(name, initial_cluster=cluster, listen_peer_urls="http://0.0.0.0:2380") as db:
            async for views[name] in db.leadership():
                pass

    for host in world.clients:
        host.start(observe, str(host))
    await trio.sleep(4)
    (first,) = (view for view in views.values() if view.is_leader)
    assert {view.leader for view in views.values()} == {first.leader}
    world.cut(next(host for host in world.clients if str(host) == first.leader))
    await trio.sleep(5)
    (second,) = (view for view in views.values() if view.is_leader)
    assert second.term > first.term and views[str(first.leader)].leader is None


def test_batched_call_is_sent_again_if_earlier_results_fill_the_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(setting: ClusterEnv) -> None:
        results: list[int] = []

        async def add() -> None:
            results.append(await db.call(Counter.increment))

        async with setting.connect() as db, trio.open_nursery() as callers:
            await add()
            for _ in range(8):
                callers.start_soon(add)
        assert sorted(results) == list(range(1, 10))

    monkeypatch.setattr(call_runner, "BATCH_RESPONSE_BYTES", 1)
    with_cluster(test, options=OPTIONS)
