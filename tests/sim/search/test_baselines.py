"""A run with a new request or a new order of writes becomes a baseline, at which the search aims faults."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from typing import Any

import pytest
import trio

import tercet
from tercet.sim.search import baselines
from tercet.sim.search.failure_search import FailureSearch
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.random_plans import RandomPlans
from tercet.sim.search.runs import WorldConfig, run_test

from tests.support.sim.search.http_programs import post, serve

pytestmark = pytest.mark.costly

Test = Callable[[tercet.SimulatedWorld], Awaitable[None]]


@pytest.fixture(autouse=True)
def without_random_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A random run could find these bugs too."""
    monkeypatch.setattr(RandomPlans, "of_seeds", lambda *_: iter(()))


@pytest.fixture
def without_shrinking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FailureSearch, "_shrink", lambda _, failure: failure)


def failing_plan(test: Test, **options: Any) -> TestPlan:
    with pytest.raises(AssertionError, match="the bug") as failure:
        tercet.simulate(**options)(test)()
    return read_plan(re.findall(r"--tercet-replay '(.*?)'", failure.value.__notes__[-1])[0])


def kinds_of(plan: TestPlan) -> list[str]:
    return [fault.kind for fault in plan.schedule]


def call_bank(path: str) -> bool:
    with closing(HTTPConnection("bank")) as connection, suppress(OSError):
        connection.request("POST", path, b"5")
        return connection.getresponse().status == 201
    return False


def test_http_compensation_after_a_lost_reply_is_hit_shrunk_and_replayed() -> None:
    def pay() -> None:
        if not call_bank("/charge") and call_bank("/inquire"):
            assert call_bank("/refund"), "the bug"

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("bank", serve)
        await trio.sleep(1)
        await world.host("shop").run(pay)

    plan = failing_plan(test, faults="drop-message", seeds=10)
    assert kinds_of(plan) == ["drop-message"] * 2
    assert "the bug" in str(run_test(test, WorldConfig(members=0, clients=0, limit=60), plan).error)


async def charge_or_refund(world: tercet.SimulatedWorld) -> None:
    world.host("bank", serve)
    await trio.sleep(1)
    await world.host("shop").run(lambda: call_bank("/charge") or call_bank("/refund"))


@pytest.mark.parametrize(("seeds", "hits"), [(1, 1), (20, 2)])
def test_summary_counts_the_requests_of_all_runs(
    seeds: int, hits: int, capsys: pytest.CaptureFixture[str]
) -> None:
    tercet.simulate(faults="drop-message", seeds=seeds)(charge_or_refund)()
    assert f"2 distinct requests: lost reply {hits} of 2," in capsys.readouterr().err


def test_summary_says_that_a_full_pool_has_stopped_counting(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(baselines, "_KNOWN_MAX", 1)
    tercet.simulate(faults="drop-message", seeds=20)(charge_or_refund)()
    assert "at least 1 distinct request:" in capsys.readouterr().err


def test_requests_that_random_faults_cut_short_are_not_new(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.undo()

    @tercet.simulate(faults="kill,drop-message", seeds=20)
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("bank", serve)
        await trio.sleep(1)
        await world.host("shop").run(post, "/charge")

    test()
    assert "1 distinct request:" in capsys.readouterr().err


def test_connection_to_the_cluster_that_breaks_before_its_first_call_is_no_new_request() -> None:
    async def put() -> None:
        async with tercet.connect() as db:
            await db.put("key", "value")

    plan = read_plan("0,kill@0+20:a~send1:a")
    run = run_test(lambda world: world.host("a").run(put), WorldConfig(members=1, clients=0, limit=60), plan)
    assert {request.text for request in run.sent.requests} == {"gRPC connection set-up", "gRPC Put key"}


def redis(command: str) -> bytes:
    with socket.create_connection(("db", 6379)) as connection:
        words = [f"${len(word)}\r\n{word}\r\n" for word in command.split()]
        connection.sendall(f"*{len(words)}\r\n{''.join(words)}".encode())
        return connection.recv(4096)


@pytest.mark.needs("redis-server", "cc")
@pytest.mark.usefixtures("without_shrinking")
def test_redis_recovery_after_a_kill_gets_a_second_kill() -> None:
    def work() -> None:
        if b"job" in redis("LPOP taken"):
            redis("RPUSH ready job")
        redis("RPOPLPUSH ready taken")
        redis("RPOPLPUSH taken done")

    async def test(world: tercet.SimulatedWorld) -> None:
        app = world.host("app")
        await app.run(redis, "RPUSH ready job")
        await world.host("worker").run(work)
        assert b"job" in await app.run(redis, "LPOP done"), "the bug"

    plan = failing_plan(test, servers={"db": "redis"}, exempt=["app"], faults="kill", seeds=10)
    assert kinds_of(plan) == ["kill", "kill"]


@pytest.mark.usefixtures("without_shrinking")
def test_takeover_in_a_cluster_is_hit_while_the_test_waits_for_the_end_of_a_pause() -> None:
    async def work() -> None:
        async with tercet.connect() as db:
            await db.put("done", "yes")

    async def take_over(steps: list[str]) -> None:
        await trio.sleep(2)
        async with tercet.connect() as db:
            if await db.get("done") is None and await db.get("owner") is None:
                steps.append("claimed")
                await db.put("owner", "standby")
                steps.append("finished")

    async def test(world: tercet.SimulatedWorld) -> None:
        steps: list[str] = []
        world.host("worker", work)
        standby = world.host("standby").start(take_over, steps)
        await trio.sleep(1)
        await world.wait_until_healed()
        await standby.wait()
        assert steps != ["claimed"], "the bug"

    plan = failing_plan(test, members=1, faults="kill,pause", longest_fault=3, seeds=15)
    assert kinds_of(plan) == ["kill", "pause"]


def sql(*statements: str) -> bytes:
    """Run statements on one connection, and return the last response."""
    messages = [(b"", b"\0\3\0\0user\0postgres\0"), *((b"Q", text.encode()) for text in statements)]
    with socket.create_connection(("db", 5432)) as connection:
        for kind, body in messages:
            connection.sendall(kind + (len(body) + 5).to_bytes(4) + body + b"\0")
            response = b""
            while response[-6:-1] != b"Z\0\0\0\5":
                data = connection.recv(4096)
                assert data
                response += data
    return response


@pytest.mark.nightly
@pytest.mark.needs("psql", "cc")
@pytest.mark.usefixtures("without_shrinking")
def test_postgresql_commit_is_delayed_in_an_order_that_the_first_run_lacks() -> None:
    """A reader resumes after the highest ID, and so skips a lower one that is committed later."""
    draws: list[float] = []

    def append(delay: float, *statements: str) -> None:
        time.sleep(delay)
        sql(*statements)

    async def test(world: tercet.SimulatedWorld) -> None:
        insert = "INSERT INTO events DEFAULT VALUES"
        reader = world.host("reader")
        await reader.run(sql, "CREATE TABLE events (id serial)")
        world.host("a", append, 0.2, insert)
        draws.append(world.random.random())  # equal for equal seeds
        world.host("b", append, 0.3 if draws[-1] == draws[0] else 0.1, "BEGIN", insert, "COMMIT")
        await trio.sleep(1)
        query = "SELECT 'gap' FROM events HAVING max(id) > count(*)"
        assert b"gap" not in await reader.run(sql, query), "the bug"

    plan = failing_plan(
        test, servers={"db": "postgresql"}, exempt=["reader"], faults="delay-message", seeds=20
    )
    assert (plan.seed, kinds_of(plan)) == (1, ["delay-message"])
