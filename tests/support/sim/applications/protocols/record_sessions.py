"""Record what real drivers and real servers send to each other, and write it to ``sessions.json``.

Usage: python -m tests.support.sim.applications.protocols.record_sessions POSTGRESQL_SOCKET REDIS_SOCKET

It needs psycopg, psycopg2, asyncpg, pg8000, redis and celery. Both servers must be private ones, because it
changes their data. PostgreSQL must trust the user ``postgres``.
"""

from __future__ import annotations

import asyncio
import json
import select
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from importlib import import_module
from uuid import UUID

from tests.support.paths import TESTS

_VALUES = (7, Decimal("-12345.60"), True, None, UUID(int=1), date(2023, 11, 14), datetime(2023, 11, 14, 1, 2))
_TABLE = "CREATE TEMP TABLE accounts (id int PRIMARY KEY, balance int, code int UNIQUE INITIALLY DEFERRED)"


def psycopg_session(port: int) -> None:
    psycopg = import_module("psycopg")
    with psycopg.connect(host="127.0.0.1", port=port, user="postgres", autocommit=True) as connection:
        connection.execute(_TABLE)
        with connection.pipeline(), connection.transaction():
            for number in (1, 2):
                connection.execute("INSERT INTO accounts VALUES (%s, %s)", (number, 100), prepare=True)
        connection.execute("SELECT %b, %b, %b, %b::text, %b, %b, %b", _VALUES, binary=True)
        with suppress(psycopg.Error), connection.pipeline():
            connection.execute("INSERT INTO accounts VALUES (%s)", (1,))
            connection.execute("DELETE FROM accounts WHERE id = %s", (2,))
        with suppress(psycopg.Error):
            connection.execute("UPDATE accounts SET code = %s", (5,))
        with connection.cursor().copy("COPY accounts (id) FROM STDIN") as copy:
            copy.write_row((3,))
        connection.execute("LISTEN jobs")
        connection.execute("NOTIFY jobs, 'ready'")


def psycopg2_session(port: int) -> None:
    psycopg2 = import_module("psycopg2")
    connection = psycopg2.connect(host="127.0.0.1", port=port, user="postgres")
    cursor = connection.cursor()
    cursor.execute(f"{_TABLE}; INSERT INTO accounts SELECT n, 100 FROM generate_series(1, 5) n")
    connection.commit()
    cursor.execute('SELECT "accounts"."id" FROM "accounts" FOR UPDATE -- all of them')
    cursor.execute("SAVEPOINT s")
    cursor.execute("ROLLBACK TO s")
    with suppress(psycopg2.Error):
        cursor.execute("SELECT 1 / 0")
    connection.commit()
    with suppress(psycopg2.Error):
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")


def replication_session(port: int) -> None:
    psycopg2 = import_module("psycopg2")
    factory = import_module("psycopg2.extras").PhysicalReplicationConnection
    connection = psycopg2.connect(host="127.0.0.1", port=port, user="postgres", connection_factory=factory)
    cursor = connection.cursor()
    cursor.start_replication(start_lsn=0)
    with suppress(psycopg2.Error):  # the server no longer has that part of its WAL
        cursor.consume_stream(print)
    cursor.execute("SHOW wal_level")
    connection.close()


def asyncpg_session(port: int) -> None:
    async def main() -> None:
        connection = await import_module("asyncpg").connect(host="127.0.0.1", port=port, user="postgres")
        await connection.execute(_TABLE)
        async with connection.transaction(isolation="serializable"):
            await connection.executemany("INSERT INTO accounts VALUES ($1, $2)", [(1, 100), (2, 200)])
            for number in (2, 3):
                await connection.fetchrow("SELECT balance FROM accounts WHERE id = ANY($1)", [number])
        with suppress(Exception):
            await connection.fetch("SELECT * FROM missing")
        await connection.close()

    asyncio.run(main())


def pg8000_session(port: int) -> None:
    connection = import_module("pg8000.dbapi").connect("postgres", host="127.0.0.1", port=port)
    cursor = connection.cursor()
    cursor.execute(_TABLE)
    cursor.execute("INSERT INTO accounts VALUES (%s, %s) RETURNING id", (1, 100))
    connection.rollback()
    connection.close()


def redis_session(port: int, protocol: int) -> None:
    redis = import_module("redis")
    client = redis.Redis(port=port, protocol=protocol)
    client.flushall()
    client.script_flush()
    client.pipeline(transaction=False).set("stock", 5, nx=True).hset("user", "name", "Ada L").execute()
    client.hgetall("user")
    client.pipeline().decr("stock").rpush("jobs", "message", "a", "b").execute()
    with suppress(redis.WatchError), client.pipeline() as pipeline:
        pipeline.watch("stock")
        pipeline.incr("stock")
        pipeline.multi()
        pipeline.set("stock", 0).execute()
    with suppress(redis.ResponseError):
        client.incr("user")
    client.register_script("return redis.call('get', KEYS[1])")(["stock"])
    client.brpop("idle", 0.01)
    client.lrange("jobs", 0, -1)
    subscriber = client.pubsub()
    subscriber.subscribe("news", "sports")
    subscriber.get_message(timeout=1)
    client.publish("news", "hello")
    for _ in range(2):
        subscriber.get_message(timeout=1)
    subscriber.close()
    client.close()


def celery_session(port: int) -> None:
    with import_module("celery").Celery(broker=f"redis://127.0.0.1:{port}") as app:
        app.send_task("shop.charge", (42,), {"cents": 5}, task_id="1234567890")
        with app.connection() as connection:
            connection.SimpleQueue(app.amqp.queues["celery"]).get(timeout=1).ack()


def record(session: Callable[[int], None], server_path: str) -> list[list[str]]:
    """Run a session through a proxy. Return the two streams of each connection, decoded as Latin-1."""
    connections: list[list[bytearray]] = []

    def relay(client: socket.socket, streams: list[bytearray]) -> None:
        with client, socket.socket(socket.AF_UNIX) as server, suppress(OSError):
            server.connect(server_path)
            ends = [client, server]
            while True:
                index = ends.index(select.select(ends, [], [])[0][0])
                data = ends[index].recv(65536)
                if not data:
                    return
                streams[index] += data
                ends[1 - index].sendall(data)

    def accept() -> None:
        while True:
            client, _ = listener.accept()
            connections.append([bytearray(), bytearray()])
            threading.Thread(target=relay, args=(client, connections[-1]), daemon=True).start()

    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=accept, daemon=True).start()
    session(listener.getsockname()[1])
    return [[stream.decode("latin-1") for stream in streams] for streams in connections]


if __name__ == "__main__":
    postgresql_path, redis_path = sys.argv[1:]
    sessions = {
        "psycopg": record(psycopg_session, postgresql_path),
        "psycopg2": record(psycopg2_session, postgresql_path),
        "replication": record(replication_session, postgresql_path),
        "asyncpg": record(asyncpg_session, postgresql_path),
        "pg8000": record(pg8000_session, postgresql_path),
        "resp2": record(lambda port: redis_session(port, 2), redis_path),
        "resp3": record(lambda port: redis_session(port, 3), redis_path),
        "celery": record(celery_session, redis_path),
    }
    text = json.dumps(sessions, indent=1).replace(socket.gethostname(), "h" * len(socket.gethostname()))
    (TESTS / "sim/applications/protocols/sessions.json").write_text(text + "\n")
