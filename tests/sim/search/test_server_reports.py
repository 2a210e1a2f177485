"""A failure report shows what real PostgreSQL and Redis servers executed, and explains the waits for them.

The clients speak the protocols themselves. ``tests/sim/applications/protocols`` has real drivers' bytes.
"""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio

import tercet
from tercet.sim.recording.timeline import RequestEvent
from tercet.sim.search.failure_report import with_test_end
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.story.findings import findings_of, pending_waits

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.needs("psql", "redis-server", "cc")

_TABLE = "CREATE TABLE accounts AS SELECT 100 AS balance"
_DEPOSIT = "UPDATE accounts SET balance = balance + 10"


def sql(*steps: str | float) -> None:
    """Run statements on one connection, and then close it. A number is a pause in seconds."""

    def send(kind: bytes, body: bytes) -> None:
        connection.sendall(kind + (len(body) + 4).to_bytes(4) + body)
        response = b""
        while response[-6:-1] != b"Z\0\0\0\5":
            data = connection.recv(4096)
            if not data:
                raise ConnectionResetError
            response += data

    with socket.create_connection(("db", 5432)) as connection, suppress(ConnectionError):
        send(b"", b"\0\3\0\0user\0postgres\0\0")
        for step in steps:
            if isinstance(step, str):
                send(b"Q", step.encode() + b"\0")
            else:
                time.sleep(step)


def redis(*commands: str) -> None:
    with socket.create_connection(("db", 6379)) as connection:
        for command in commands:
            words = [f"${len(word)}\r\n{word}\r\n" for word in command.split()]
            connection.sendall(f"*{len(words)}\r\n{''.join(words)}".encode())
            connection.recv(4096)


def run(kind: str, test: Callable[[tercet.SimulatedWorld], Awaitable[None]]) -> list[RequestEvent]:
    setup = WorldConfig(members=0, clients=0, limit=60, servers={"db": kind})
    result = run_test(test, setup, read_plan("0"), records_calls=True)
    assert result.error is None
    return [event for event in result.timeline_with_calls or () if isinstance(event, RequestEvent)]


def lines(events: list[RequestEvent]) -> list[str]:
    """Return the events with their times cut to whole seconds."""
    return [re.sub(r"\.\d{3}\b", " s", f"{event.host}: {event.action}") for event in events]


def test_statements_show_their_transactions_and_whose_lock_they_waited_for() -> None:
    handshake = ("BEGIN", "SAVEPOINT s", "SELECT oid FROM pg_type LIMIT 1", "RELEASE s", "ROLLBACK")
    poll = ("BEGIN", "SELECT * FROM accounts WHERE balance < 0", "COMMIT")

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("web1", sql, *handshake, _TABLE, "BEGIN", _DEPOSIT, 2, "COMMIT")
        await world.host("web2").start(sql, 1, "BEGIN", _DEPOSIT).wait()
        await world.host("worker").start(sql, 1, *poll * 10).wait()

    assert lines(run("postgresql", test))[1:] == [
        "web1: SQL (tx 1) BEGIN",
        f"web1: SQL (tx 1) {_DEPOSIT} -> 1 row changed",
        "web2: SQL (tx 2) BEGIN",
        f"web2: begins SQL (tx 2) {_DEPOSIT} ...",
        "web1: SQL (tx 1) COMMIT",
        f"web2: SQL (tx 2) {_DEPOSIT} -> 1 row changed, waited for tx 1 since 1 s",
        "db: SQL (tx 2) is rolled back: web2 closed the connection at 2 s",
        "worker: SQL (tx 3) BEGIN, 10 times until 3 s",
        "worker: SQL (tx 3) SELECT * FROM accounts WHERE balance < 0 -> no row, 10 times until 3 s",
        "worker: SQL (tx 3) COMMIT, 10 times until 3 s",
    ]


def test_query_that_calls_a_function_is_never_folded() -> None:
    """If the later unlocks were folded into the first, two clients would seem to hold the lock."""
    turn = ("SELECT pg_advisory_lock(1)", "SELECT pg_advisory_unlock(1)")

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.host("worker").start(sql, *turn * 3).wait()

    events = run("postgresql", test)
    assert [event.call.removeprefix("SQL ") for event in events] == [*turn * 3]


def test_script_is_never_folded_and_a_result_not_across_a_change() -> None:
    script = "EVAL redis.call('INCR','n');return{} 0"

    async def test(world: tercet.SimulatedWorld) -> None:
        def read_twice() -> None:
            redis("STRLEN flag", "STRLEN flag")
            time.sleep(2)
            redis("STRLEN flag")

        await world.host("writer").start(redis, script, script, "SET flag a").wait()
        reader = world.host("reader").start(read_twice)
        await trio.sleep(1)
        await world.host("writer").start(redis, "SET flag b").wait()
        await reader.wait()

    events = run("redis", test)
    commands = [(event.call.split()[1], event.count) for event in events]
    assert commands == [("EVAL", 1), ("EVAL", 1), ("SET", 1), ("STRLEN", 2), ("SET", 1), ("STRLEN", 1)]


def test_commit_whose_response_is_lost_is_marked_as_executed() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("web", sql, _TABLE, "BEGIN", _DEPOSIT, 2, "COMMIT")
        await trio.sleep(1)
        world.inflict("one-way", "db", "web")
        await trio.sleep(2)
        world.crash("web")

    commit = run("postgresql", test)[-1]
    assert commit.call == "SQL (tx 1) COMMIT"
    assert commit.warning == "db executed this, but web never received the response: web lost power at 3.000"


@pytest.mark.parametrize("setting", [0, nightly(3000)])
def test_wait_for_the_lock_of_a_client_without_power_names_the_setting_that_ends_it(setting: int) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        timeout = f"SET idle_in_transaction_session_timeout = {setting}"
        world.host("web1", sql, _TABLE, timeout, "BEGIN", _DEPOSIT, 100)
        await trio.sleep(1)
        world.crash("web1")
        world.host("web2", sql, _DEPOSIT)
        await trio.sleep(10)

    events = run("postgresql", test)
    if setting:
        assert not pending_waits(events)
        assert "the server ends the session -> FATAL 25P03" in lines(events)[-3]
        assert lines(events)[-1].endswith("1 row changed, autocommit, waited for tx 1 since 1 s")
    else:
        holder, waiter = pending_waits(events)
        assert "is still open on db, and holds locks in " in holder.advice
        assert waiter.host == "web2"
        assert "lock of tx 1, which web1 has left open: web1 lost power at 1.000" in waiter.advice
        assert "idle_in_transaction_session_timeout" in waiter.advice


@pytest.mark.parametrize(
    "attempts", [["SELECT pg_advisory_lock(7)"], nightly(["SELECT pg_try_advisory_lock(7)", 1] * 4)]
)
def test_holder_of_an_advisory_lock_is_named(attempts: list[str | int]) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("web1", sql, "SELECT pg_advisory_lock(7)", 100)
        await trio.sleep(1)
        world.host("web2", sql, *attempts)
        await trio.sleep(10)

    events = with_test_end(run("postgresql", test), 11, TimeoutError())
    (finding,) = findings_of(events)["Locks that were not granted"]
    assert "sql on web2: SQL SELECT pg_" in finding.text
    assert finding.detail.startswith("sql on web1 was the last to take the lock 7 (advisory), at 0.0")


def test_message_that_a_dead_worker_left_in_unacked_names_the_visibility_timeout() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        deliveries = ("HSET unacked 1 done", "HDEL unacked 1", "HSET unacked 2 running")
        world.host("worker", redis, "PING", *deliveries, *["BRPOP celery 1"] * 10)
        await trio.sleep(5)
        world.crash("worker")

    events = run("redis", test)
    assert lines(events)[3] == "worker: Redis BRPOP celery 1 -> nil, 4 times until 3 s"
    (delivery,) = pending_waits(events)
    assert "running is still in `unacked`: worker lost power at 5.000" in delivery.advice
    assert "visibility_timeout" in delivery.advice
