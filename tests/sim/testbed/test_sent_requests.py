"""Requests are equal if they differ only in their values, and they reveal the lengths of leases."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable

import pytest

import tercet
from tercet.sim.protocols.sql import describe_statement, describe_value
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test
from tercet.sim.testbed.sent_requests import Effect, SentRequests

from tests.support.sim.applications.protocols.sessions import SESSIONS


def listed(session: Callable[[], list[tuple[bytes, bytes]]]) -> SentRequests:
    """Return the requests of a client that sends each request of ``session()``, and reads its response."""
    steps: list[tuple[bytes, bytes]] = []

    def server() -> None:
        with socket.create_server(("0.0.0.0", 80)) as listener, listener.accept()[0] as connection:
            for request, response in steps:
                connection.recv(len(request), socket.MSG_WAITALL)
                connection.sendall(response)
            connection.recv(1)

    def client() -> None:
        steps.extend(session())
        with socket.create_connection(("db", 80)) as connection:
            for request, response in steps:
                connection.sendall(request)
                connection.recv(len(response), socket.MSG_WAITALL)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("db", server)
        await world.host("a").run(client)

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), TestPlan())
    assert result.error is None
    for request in result.sent.requests:
        assert result.activity[request.last_send].host == "a"
        assert request.reply is None or result.activity[request.reply].host == "db"
    return result.sent


def distinct(sent: SentRequests) -> list[tuple[str, Effect]]:
    return list({request.key: (request.text, request.effect) for request in sent.requests}.values())


def command(text: str) -> bytes:
    words = text.split()
    return f"*{len(words)}\r\n".encode() + b"".join(f"${len(word)}\r\n{word}\r\n".encode() for word in words)


def test_redis_commands_differ_by_name_key_and_effect() -> None:
    session = [
        ("PING", b"+PONG\r\n"),
        ("CLIENT SETNAME a", b"+OK\r\n"),
        ("SET lock:17 5f2e NX", b"+OK\r\n"),
        ("SET lock:18 77aa NX", b"+OK\r\n"),
        ("SET lock:18 9c01 NX", b"$-1\r\n"),
        ("SET state done", b"+OK\r\n"),
        ("GET state", b"$4\r\ndone\r\n"),
        ("EVALSHA 0123456789abcdef 1 jobs", b":1\r\n"),
        ("EVALSHA 0123456789abcdef 1 jobs", b":0\r\n"),
        ("EVALSHA fedcba9876543210 0 jobs", b"$2\r\n{}\r\n"),
        ("EVALSHA fedcba9876543210 0 jobs", b'$7\r\n["job"]\r\n'),
        ("EVALSHA fedcba9876543210 0 jobs", b'$9\r\n["a","b"]\r\n'),
        ("EVALSHA abcdef0123456789 1 permits", b"*2\r\n:0\r\n:3\r\n"),
        ("EVALSHA abcdef0123456789 1 permits", b"*2\r\n:1\r\n:3\r\n"),
        ("PING", b"+PONG\r\n"),
    ]
    assert distinct(listed(lambda: [(command(text), reply) for text, reply in session])) == [
        ("Redis connection set-up", Effect.ROUTINE),
        ("Redis SET lock:#", Effect.CHANGE),
        ("Redis SET lock:# -> nothing", Effect.NOTHING),
        ("Redis SET state", Effect.CHANGE),
        ("Redis GET state", Effect.RESULT),
        ("Redis EVAL 01234567 jobs -> number", Effect.CHANGE),
        ("Redis EVAL 01234567 jobs -> 0", Effect.RESULT),
        ("Redis EVAL fedcba98 -> {}", Effect.RESULT),
        ("Redis EVAL fedcba98 -> [text]", Effect.CHANGE),
        ("Redis EVAL abcdef01 permits -> [0, number]", Effect.CHANGE),
        ("Redis EVAL abcdef01 permits -> [number]", Effect.CHANGE),
        ("Redis PING", Effect.ROUTINE),
    ]


def test_many_keys_with_one_parent_do_not_crowd_out_another_key() -> None:
    keys = [f"user:{letter * 3}" for letter in "abcdefghij"] + ["leader"]
    sent = listed(lambda: [(command(f"SET {key} x"), b"+OK\r\n") for key in keys])
    assert [text for text, _ in distinct(sent)][4:] == ["Redis SET user:*", "Redis SET leader"]


def http(request_line: str, status: str = "200 OK", body: str = "") -> tuple[bytes, bytes]:
    request = f"{request_line} HTTP/1.1\r\nHost: db\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    return request.encode(), f"HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n".encode()


def test_http_calls_differ_by_method_path_operation_and_success() -> None:
    session = [
        http("POST /orders/17/pay"),
        http("POST /orders/18/pay?retry=1"),
        http("POST /orders/18/pay", "409 Conflict"),
        http("GET /orders/18"),
        http("POST /rpc", body='{"method": "refund"}'),
    ]
    assert distinct(listed(lambda: session)) == [
        ("HTTP POST db/orders/#/pay -> 200", Effect.CHANGE),
        ("HTTP POST db/orders/#/pay -> 409", Effect.RESULT),
        ("HTTP GET db/orders/# -> 200", Effect.RESULT),
        ("HTTP POST refund db/rpc -> 200", Effect.CHANGE),
    ]


def message(kind: bytes, body: bytes) -> bytes:
    return kind + (len(body) + 4).to_bytes(4) + body


def statement(sql: str, tag: str, status: bytes) -> tuple[bytes, bytes]:
    return message(b"Q", f"{sql}\0".encode()), message(b"C", f"{tag}\0".encode()) + message(b"Z", status)


def transaction(sql: str, tag: str) -> list[tuple[bytes, bytes]]:
    return [statement("BEGIN", "BEGIN", b"T"), statement(sql, tag, b"T"), statement("COMMIT", "COMMIT", b"I")]


def test_commit_belongs_to_the_statements_of_its_transaction() -> None:
    session = [
        (bytes.fromhex("000000090003000000"), message(b"R", bytes(4)) + message(b"Z", b"I")),
        *transaction("UPDATE jobs SET owner = 'a' WHERE id IN (1, 2)", "UPDATE 2"),
        *transaction("UPDATE jobs SET owner = 'b' WHERE id IN (3)", "UPDATE 1"),
        *transaction("UPDATE jobs SET owner = 'b' WHERE id IN (4)", "UPDATE 0"),
    ]
    update = "UPDATE jobs SET owner = ? WHERE id IN (?)"
    assert distinct(listed(lambda: session))[1:] == [
        ("SQL BEGIN", Effect.NOTHING),
        (f"SQL {update}", Effect.UNCOMMITTED),
        (f"SQL COMMIT of {update}", Effect.CHANGE),
        (f"SQL {update} -> nothing", Effect.NOTHING),
        (f"SQL COMMIT of {update} -> nothing", Effect.NOTHING),
    ]


@pytest.mark.costly
@pytest.mark.parametrize("session", SESSIONS)
def test_pipeline_in_one_send_is_one_request(session: str) -> None:
    requests, responses = SESSIONS[session][0]
    assert len(listed(lambda: [(requests, responses)]).requests) == 1


@pytest.mark.costly
@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("SET lock a NX PX 100000", 100),
        ("SET lock a EX 200", 200),
        ("SETEX lock 200 a", 200),
        ("PEXPIRE lock 45000", 45),
        ("SET counter 300", 0),
        ("EVALSHA 0123456789abcdef 1 lock a 120000", 120),
        ("FCALL acquire 1 lock 500 300", 300),
        ("ZADD deadlines {in_250_s} job", 250),
        ("ZRANGEBYSCORE taken 0 {ms_130_s_ago}", 130),
    ],
)
def test_lease_is_recognized_in_a_redis_command(text: str, seconds: int) -> None:
    def session() -> list[tuple[bytes, bytes]]:
        now = time.time()
        return [(command(text.format(in_250_s=now + 250, ms_130_s_ago=int((now - 130) * 1000))), b"+OK\r\n")]

    assert max(listed(session).periods, default=0) == pytest.approx(seconds, abs=1)


def test_lease_is_recognized_in_an_http_call() -> None:
    assert listed(lambda: [http("POST /v3/lease/grant", body='{"TTL": "75", "ID": 0}')]).periods == {75}


BINARY_INTERVAL = describe_value((100 * 10**6).to_bytes(8) + bytes(8), type_oid=1186, is_binary=True)


@pytest.mark.parametrize(
    ("sql", "parameters", "seconds"),
    [
        ("UPDATE leader SET until = now() + INTERVAL '5 minutes'", [], 300),
        ("UPDATE leader SET until = now() + $1", ["'0:02:10'"], 130),
        ("UPDATE leader SET until = now() + $1", [BINARY_INTERVAL], 100),
        ("UPDATE leader SET until = now() + make_interval(secs => $1) WHERE id = $2", ["120", "500"], 120),
        ("SELECT * FROM queue.read('jobs', 90, 1)", [], 90),
        ("UPDATE accounts SET cents = 300", [], 0),
    ],
)
def test_lease_is_recognized_in_a_statement(sql: str, parameters: list[str], seconds: int) -> None:
    assert max(describe_statement(sql, parameters).periods, default=0) == seconds
