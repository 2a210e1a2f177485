"""The decoders of failure reports, on sessions that ``record_sessions.py`` recorded with real servers."""

from __future__ import annotations

import random

import pytest

from tercet.sim.applications.protocols import postgresql, redis
from tercet.sim.protocols import Exchange, Protocol
from tercet.sim.protocols.decoders import decode, recognize

from tests.support.sim.applications.protocols.sessions import SESSIONS


def exchanges(session: str) -> list[Exchange]:
    decoded = []
    for requests, responses in SESSIONS[session]:
        protocol = recognize(requests)
        assert protocol is not None
        decoded += decode(protocol, requests, responses)
    return [exchange for exchange in decoded if not exchange.is_routine]


def lines(decoded: list[Exchange]) -> list[str]:
    """Return each exchange with the number of its transaction, if any."""
    texts = (f"{item.transaction or ''} {item.call} -> {item.outcome}" for item in decoded)
    return [text.strip().removesuffix(" ->") for text in texts]


def test_psycopg_pipelines_binary_values_copy_and_notifications() -> None:
    values = "'...00000001', '2023-11-14', '2023-11-14 01:02:00'"
    duplicate = "ERROR 23505 duplicate key value violates unique constraint"
    assert lines(exchanges("psycopg"))[1:] == [
        "1 BEGIN",
        "1 INSERT INTO accounts VALUES (1, 100) -> 1 row changed",
        "1 INSERT INTO accounts VALUES (2, 100) -> 1 row changed",
        "1 COMMIT",
        f"SELECT 7, -12345.60, true, NULL::text, {values} -> (7, -12345.60, true, text=NULL, {values})",
        f'INSERT INTO accounts VALUES (1) -> {duplicate} "accounts_pkey"',  # the server skips the DELETE
        f'UPDATE accounts SET code = 5 -> {duplicate} "accounts_code_key"',  # in the implicit commit
        "COPY accounts (id) FROM STDIN -> COPY 1",
        "LISTEN jobs",
        "NOTIFY jobs, 'ready' -> NOTIFY",
        "notification on jobs -> ready",
    ]


def test_psycopg2_simple_queries_savepoints_and_a_fatal_error() -> None:
    decoded = exchanges("psycopg2")
    assert decoded[1].outcome == "CREATE TABLE; 5 rows changed"
    assert decoded[4].locks == {"accounts"}
    assert not decoded[4].is_write
    assert lines(decoded)[3:] == [
        "2 BEGIN",
        "2 SELECT id FROM accounts FOR UPDATE -> (id=1), (id=2), (id=3), ... 5 rows in all",
        "2 SAVEPOINT s",
        "2 ROLLBACK TO s",
        "2 SELECT 1 / 0 -> ERROR 22012 division by zero",
        "2 COMMIT -> rolled back, because a statement had failed",
        "3 BEGIN",
        "3 SELECT pg_terminate_backend(pg_backend_pid())",
        "3 the server ends the session -> FATAL 57P01 terminating connection due to administrator command",
    ]


def test_replication_has_its_response_when_the_stream_begins() -> None:
    ((requests, responses),) = SESSIONS["replication"]
    _, start, end, following = decode(Protocol.SQL, requests, responses)
    assert lines([start]) == ["START_REPLICATION 0/00000000 -> a stream begins (not shown)"]
    assert lines([end])[0].startswith("the stream ends -> ERROR 58P01 requested WAL segment")
    assert following.outcome == "(wal_level='replica')"
    assert start.response is not None
    assert decode(Protocol.SQL, requests, responses[: start.response[1]])[1] == start


def test_asyncpg_prepared_statements_without_its_catalog_queries() -> None:
    assert lines(exchanges("asyncpg"))[1:] == [
        "1 BEGIN ISOLATION LEVEL SERIALIZABLE",
        "1 INSERT INTO accounts VALUES (1, 100) -> 1 row changed",
        "1 INSERT INTO accounts VALUES (2, 200) -> 1 row changed",
        "1 SELECT balance FROM accounts WHERE id = ANY(ARRAY[2]) -> (balance=200)",
        "1 SELECT balance FROM accounts WHERE id = ANY(ARRAY[3]) -> no row",
        "1 COMMIT",
        'SELECT * FROM missing -> ERROR 42P01 relation "missing" does not exist',
    ]


def test_pg8000_sends_each_step_with_its_own_sync() -> None:
    assert lines(exchanges("pg8000"))[2:] == [
        "1 INSERT INTO accounts VALUES (1, 100) RETURNING id -> 1 row changed, (id=1)",
        "1 rollback",
    ]


@pytest.mark.parametrize("session", ["resp2", "resp3"])
def test_redis_pipelines_transactions_scripts_and_subscriptions(session: str) -> None:
    assert lines(exchanges(session))[1:] == [
        "SET stock 5 NX -> OK",
        "HSET user name 'Ada L' -> 1",
        "HGETALL user -> [name, 'Ada L']",
        "MULTI; DECRBY stock 1; RPUSH jobs message a b; EXEC -> [4, 3]",
        "WATCH stock -> OK",
        "INCRBY stock 1 -> 5",
        "MULTI; SET stock 0; EXEC -> not executed, because a watched key has changed",
        "INCRBY user 1 -> WRONGTYPE Operation against a key holding the wrong kind of value",
        "EVALSHA 4e6d8fc8 1 stock -> 5",
        "BRPOP idle 0.01 -> nil",
        "LRANGE jobs 0 -1 -> [message, a, b]",
        "SUBSCRIBE news sports -> OK",
        "message on news -> hello",
        "PUBLISH news hello -> 1",
    ]


def test_redis_write_that_returns_zero_can_be_a_change() -> None:
    requests = b"*2\r\n$4\r\nDECR\r\n$1\r\nk\r\n*2\r\n$3\r\nDEL\r\n$1\r\nx\r\n"
    assert [item.is_empty for item in decode(Protocol.REDIS, requests, b":0\r\n:0\r\n")] == [False, True]


def test_celery_message_shows_its_task_and_its_delivery() -> None:
    push, pop, reserve, acknowledge = (item for item in exchanges("celery") if item.is_write)
    task = "<task shop.charge(42, {'cents': 5}), id 12345678>"
    assert lines([push, pop]) == [f"LPUSH celery {task} -> 1", f"BRPOP celery 1 -> [celery, {task}]"]
    assert reserve.reserves == (*acknowledge.acknowledges, task)


def test_http_pipeline_with_chunks_continue_head_and_a_body_until_the_end() -> None:
    requests = (
        b"PUT /a HTTP/1.1\r\nHost: h\r\nIdempotency-Key: k\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"1\r\nx\r\n1\r\ny\r\n0\r\n\r\n"
        b"HEAD /b HTTP/1.1\r\nHost: h\r\n\r\nGET /c HTTP/1.1\r\nHost: h\r\n\r\n"
    )
    responses = (
        b"HTTP/1.1 100 Continue\r\n\r\n"
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nHTTP/1.0 500 Oops\r\n\r\n<html><title>Error</title>"
    )
    assert lines(decode(Protocol.HTTP, requests, responses)) == [
        "PUT h/a xy (Idempotency-Key: k) -> 200 OK ok",
        "HEAD h/b -> 200 OK",
        "GET h/c -> 500 Oops <title>Error</title>",
    ]
    assert decode(Protocol.HTTP, requests, responses[:76])[0].outcome == "200 OK o (incomplete)"


@pytest.mark.costly
@pytest.mark.parametrize("session", SESSIONS)
def test_streams_can_end_anywhere_and_other_bytes_end_the_decoding(session: str) -> None:
    generator = random.Random(0)
    requests, responses = SESSIONS[session][0]
    protocol = recognize(requests)
    assert protocol is not None
    decoder = redis if protocol is Protocol.REDIS else postgresql
    for _ in range(25):
        end = generator.randrange(len(responses))
        partial = list(decoder.decode(requests, responses[:end]))  # without the handler of ``decode``
        assert all(item.response is None or item.response[1] <= end for item in partial)
        answered = {item.call for item in partial if item.response is not None}
        damaged = decode(protocol, requests, responses[:end] + generator.randbytes(50))
        assert len(answered - {item.call for item in damaged}) <= 1  # the last one may be unfinished
        list(decoder.decode(requests[: generator.randrange(8, len(requests))], b""))
