"""Published drivers with real servers. The tool ``simulate-servers`` installs the drivers and runs this file.

The expected times are those of the servers' documentation, plus the latency of the simulated network.
"""

from __future__ import annotations

import asyncio
import io
import os
import select
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import asyncpg
import pg8000.dbapi
import psycopg
import psycopg2
import psycopg_pool
import pytest
import redis
import redis.asyncio
import sqlalchemy
import sqlalchemy.ext.asyncio
import trio

import tercet
from tercet.net.common import optional_libraries
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.faults.catalog import Fault

pytestmark = pytest.mark.needs("psql", "redis-server", "cc")

URL = "postgresql://postgres:any@db/postgres"
CONNECT = {
    "psycopg": lambda: psycopg.connect(URL),
    "psycopg2": lambda: psycopg2.connect(URL),
    "pg8000": lambda: pg8000.dbapi.connect("postgres", host="db"),
}
each_driver = pytest.mark.parametrize("driver", CONNECT)
each_libpq_driver = pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=["psycopg", "psycopg2"])


@pytest.fixture
def with_postgresql(new_world):
    return lambda function: new_world(db="postgresql").run(lambda world: world.host("app").run(function))


@pytest.fixture
def with_redis(new_world):
    return lambda function: new_world(cache="redis").run(lambda world: world.host("app").run(function))


@contextmanager
def takes(seconds, slack=0.05):
    began = time.monotonic()
    yield
    assert seconds <= time.monotonic() - began <= seconds + slack


def execute(connection, statement, *parameters):
    """Return the first value of the result, if there is one."""
    cursor = connection.cursor()
    cursor.execute(statement, parameters)
    return cursor.fetchone()[0] if cursor.description else None


def execute_once(statement):
    with psycopg.connect(URL, autocommit=True) as connection:
        return execute(connection, statement)


def create_counters():
    execute_once("create table counters as select generate_series(1, 2) as id, 0 as value")


def increment(connection, row=1):
    execute(connection, "update counters set value = value + 1 where id = %s", row)


# -- PostgreSQL's clock ---------------------------------------------------------------------------


@each_driver
def test_now_and_sleep_follow_virtual_time(with_postgresql, driver):
    @with_postgresql
    def _():
        time.sleep(100)
        with closing(CONNECT[driver]()) as connection:
            assert abs(execute(connection, "select now()").timestamp() - time.time()) < 0.05
            with takes(30):
                execute(connection, "select pg_sleep(30)")


@each_driver
@pytest.mark.parametrize("setting", ["statement_timeout", "lock_timeout"])
def test_timeout_ends_the_wait_for_a_lock(with_postgresql, driver, setting):
    @with_postgresql
    def _():
        create_counters()
        with closing(CONNECT[driver]()) as holder, closing(CONNECT[driver]()) as waiter:
            increment(holder)
            execute(waiter, f"set {setting} = '3s'")
            with takes(3), pytest.raises(Exception, match=setting.replace("_", " ")):
                increment(waiter)


def test_deadlock_is_detected_after_one_second(with_postgresql):
    @with_postgresql
    def _():
        create_counters()
        with psycopg.connect(URL) as first, psycopg.connect(URL) as second, ThreadPoolExecutor() as pool:
            increment(first, 1)
            increment(second, 2)
            with takes(1):
                victim = pool.submit(increment, first, 2)
                time.sleep(0.5)
                increment(second, 1)
            assert isinstance(victim.exception(), psycopg.errors.DeadlockDetected)


@pytest.mark.parametrize(
    ("fault", "timeout", "expected"), [("kill", 0, 0), ("power-cut", 20, 19), ("power-cut", 0, 100)]
)
def test_crashed_client_holds_its_locks_until_the_server_notices(new_world, fault, timeout, expected):
    def hold():
        with psycopg.connect(URL, options=f"-c idle_in_transaction_session_timeout={timeout}s") as connection:
            increment(connection)
            time.sleep(500)

    def wait():
        with psycopg.connect(URL, options="-c lock_timeout=100s") as connection:
            began = time.monotonic()
            with suppress(psycopg.errors.LockNotAvailable):
                increment(connection)
            return round(time.monotonic() - began)

    async def test(world):
        await world.host("waiter").run(create_counters)
        world.host("holder", hold)
        await trio.sleep(1)
        with world.inflict(fault, "holder"):
            return await world.host("waiter").run(wait)

    assert new_world(db="postgresql").run(test) == expected


# -- features of the drivers ----------------------------------------------------------------------


@each_driver
def test_large_request_and_response(with_postgresql, driver):
    @with_postgresql
    def _():
        text = "0123456789" * 400_000
        with closing(CONNECT[driver]()) as connection:
            assert execute(connection, "select %s::text", text) == text


def test_listen(with_postgresql):
    @with_postgresql
    def _():
        with psycopg.connect(URL, autocommit=True) as new, closing(psycopg2.connect(URL)) as old:
            old.autocommit = True
            execute(new, "listen jobs")
            execute(old, "listen jobs")
            threading.Timer(2, execute_once, ["notify jobs, 'a'"]).start()
            with takes(2):
                assert select.select([old], [], [], 10)[0] == [old]
                old.poll()
                assert [notice.payload for notice in old.notifies] == ["a"]
                assert [notice.payload for notice in new.notifies(timeout=10, stop_after=1)] == ["a"]


def test_copy(with_postgresql):
    @with_postgresql
    def _():
        rows = "".join(f"{number}\n" for number in range(100_000))
        execute_once("create table numbers (n int)")
        with psycopg.connect(URL) as connection, connection.cursor().copy("copy numbers from stdin") as copy:
            copy.write(rows)
        with closing(psycopg2.connect(URL)) as connection:
            connection.cursor().copy_from(io.StringIO(rows), "numbers")
            connection.cursor().copy_to(output := io.StringIO(), "numbers")
        assert output.getvalue() == rows * 2


@pytest.mark.parametrize(
    ("driver", "method"), [("psycopg", "cancel"), ("psycopg", "cancel_safe"), ("psycopg2", "cancel")]
)
def test_cancel(with_postgresql, driver, method):
    @with_postgresql
    def _():
        with closing(CONNECT[driver]()) as connection:
            canceller = threading.Timer(2, getattr(connection, method))
            canceller.start()
            with takes(2), pytest.raises(Exception, match="due to user request"):
                execute(connection, "select pg_sleep(60)")
            canceller.join()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_threads_share_a_connection(with_postgresql, driver):
    @with_postgresql
    def _():
        with closing(CONNECT[driver]()) as connection, ThreadPoolExecutor() as pool, takes(3):
            list(pool.map(execute, [connection] * 3, ["select pg_sleep(1)"] * 3))


def test_pool(with_postgresql):
    @with_postgresql
    def _():
        def sleep(_):
            with connections.connection() as connection:
                execute(connection, "select pg_sleep(1)")

        connections = psycopg_pool.ConnectionPool(URL, min_size=2, open=True)
        with connections, ThreadPoolExecutor(4) as threads, takes(2, slack=0.1):
            list(threads.map(sleep, range(4)))


def test_async_drivers_cancel_their_statements(with_postgresql):
    async def main():
        async with psycopg_pool.AsyncConnectionPool(URL, open=False) as pool, pool.connection() as connection:
            with takes(2), pytest.raises(TimeoutError):
                await asyncio.wait_for(connection.execute("select pg_sleep(60)"), 2)
        async with asyncpg.create_pool(URL, min_size=2) as pool:
            with takes(2), pytest.raises(TimeoutError):
                await pool.execute("select pg_sleep(60)", timeout=2)
            await asyncio.sleep(0.1)
            assert (
                await pool.fetchval("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == 0
            )

    with_postgresql(lambda: asyncio.run(main()))


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_async_sqlalchemy(with_postgresql, driver):
    async def main():
        engine = sqlalchemy.ext.asyncio.create_async_engine(URL.replace(":", f"+{driver}:", 1))
        async with engine.begin() as connection:
            assert await connection.scalar(sqlalchemy.text("select 7")) == 7
        await engine.dispose()

    with_postgresql(lambda: asyncio.run(main()))


def test_roles_databases_and_tables_are_saved(tmp_path):
    def run(function, saves=False):
        world = tercet.SimulatedWorld(1, servers={"db": "postgresql"})
        world._server_directory = tmp_path
        world._saves_servers = saves
        return world.run(lambda world: world.host("app").run(function))

    def set_up():
        execute_once("create role shop login password 'secret'")
        execute_once("create database shop owner shop")
        with psycopg.connect("postgresql://shop:secret@db/shop") as connection:
            execute(connection, "create table orders (id serial)")

    def order():
        with psycopg.connect("postgresql://shop:secret@db/shop", autocommit=True) as connection:
            number = execute(connection, "insert into orders default values returning id")
        execute_once("checkpoint")
        return number

    run(set_up, saves=True)
    assert [run(order), run(order)] == [1, 1]


# -- libpq ----------------------------------------------------------------------------------------


@each_libpq_driver
def test_libpq_reads_the_variables_of_os_environ(with_postgresql, driver, monkeypatch):
    monkeypatch.setenv("PGDATABASE", "absent")
    variables = {"PATH": os.environ["PATH"], "PGHOST": "db", "PGUSER": "postgres", "PGAPPNAME": "shop"}
    monkeypatch.setattr(os, "environ", variables)

    @with_postgresql
    def _():
        with closing(driver.connect("")) as connection:
            assert execute(connection, "show application_name") == "shop"
            assert connection.info.host == "db"


@each_libpq_driver
@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("host=localhost", "refused"),
        ("host=other", "resolve|translate"),
        ("host=/run/postgresql", "No such file"),
    ],
)
def test_connection_to_another_address_fails_in_the_simulation(with_postgresql, driver, target, message):
    with pytest.raises(driver.OperationalError, match=message):
        with_postgresql(lambda: driver.connect(target))


@each_libpq_driver
def test_connection_without_a_declared_server_is_an_escape(driver):
    with pytest.raises(Escape, match=r"127\.0\.0\.1:5432.*declare"):
        tercet.SimulatedWorld(1).run(lambda world: world.host("app").run(driver.connect, "host=127.0.0.1"))


@each_libpq_driver
def test_connect_timeout_is_virtual(new_world, driver):
    def connect():
        with takes(3.9, slack=1.2), pytest.raises(driver.OperationalError, match="timeout"):
            driver.connect(URL, connect_timeout=5)

    async def test(world):
        world.host("app")
        with world.cut("db"):
            await world.host("app").run(connect)

    new_world(db="postgresql").run(test)


@each_libpq_driver
def test_killed_program_does_not_see_an_error_of_its_driver(new_world, driver):
    errors = []

    def wait():
        with closing(driver.connect(URL)) as connection:
            try:
                execute(connection, "select pg_sleep(60)")
            except Exception as error:
                errors.append(error)

    async def test(world):
        world.host("app", wait)
        await trio.sleep(1)
        with world.inflict("kill", "app"):
            await trio.sleep(1)

    new_world(db="postgresql").run(test)
    assert not errors


_SCRIPT = """
import concurrent.futures, os, time, {driver} as driver

connection = driver.connect("")
began = time.time()
with concurrent.futures.ThreadPoolExecutor() as pool:
    list(pool.map(lambda _: connection.cursor().execute("select pg_sleep(1)"), range(2)))
assert round(time.time() - began) == 2
assert connection.info.parameter_status("application_name") == os.environ["PGAPPNAME"]
connection.close()
"""


@each_libpq_driver
def test_each_command_uses_its_own_copy_of_the_driver(new_world, driver, tmp_path):
    script = tmp_path / "query.py"
    script.write_text(_SCRIPT.format(driver=driver.__name__))

    async def test(world):
        variables = {"PGHOST": "db", "PGUSER": "postgres"}
        hosts = [world.host(name, env=variables | {"PGAPPNAME": name}) for name in "ab"]
        for program in [host.start(f"python {script}") for host in hosts]:
            await program.wait()

    new_world(db="postgresql").run(test)


def test_old_psycopg_is_rejected_before_it_connects(with_postgresql, monkeypatch):
    monkeypatch.setitem(optional_libraries.LOWEST_VERSIONS, "psycopg", "99")
    monkeypatch.setattr(optional_libraries, "is_too_old", optional_libraries.is_too_old.__wrapped__)
    with pytest.raises(ImportError, match="needs psycopg 99 or later"):
        with_postgresql(lambda: psycopg.connect("host=db"))


def test_connection_of_an_earlier_run_is_an_escape(with_postgresql):
    connection = with_postgresql(CONNECT["psycopg2"])
    with pytest.raises(Escape, match="a PostgreSQL connection of an earlier run"):
        with_postgresql(lambda: execute(connection, "select 1"))


# -- Redis ----------------------------------------------------------------------------------------


def test_redis_blocks_and_expires_in_virtual_time(with_redis):
    @with_redis
    def _():
        with redis.Redis("cache", socket_timeout=None) as client:
            client.set("lease", 1, ex=100)
            with takes(20, slack=0.15):  # Redis checks timeouts 10 times per second
                assert client.brpop("jobs", 20) is None
            assert client.ttl("lease") == 80
            time.sleep(80)
            assert client.get("lease") is None
            assert client.time()[0] == int(time.time())
            client.set("large", b"x" * 4_000_000)
            assert len(client.get("large")) == 4_000_000
            with takes(0):
                client.flushall()


def test_async_redis_receives_jobs_and_expiry_events(with_redis):
    async def main():
        async with redis.asyncio.Redis(host="cache") as client, client.pubsub() as events:
            job = asyncio.create_task(client.brpop("jobs"))
            await asyncio.sleep(1)
            with takes(0):
                await client.lpush("jobs", "a")
                assert await job == (b"jobs", b"a")
            await client.config_set("notify-keyspace-events", "Ex")
            await events.subscribe("__keyevent@0__:expired")
            await events.get_message(timeout=1)
            with takes(8, slack=2.3):
                await client.set("lease", 1, ex=8)
                assert (await events.get_message(timeout=20))["data"] == b"lease"

    with_redis(lambda: asyncio.run(main()))


# -- faults and repetition ------------------------------------------------------------------------


def test_seed_determines_randomness_and_the_order_of_waiters(new_world):
    def race():
        create_counters()
        order = []

        def wait(name):
            with psycopg.connect(URL) as connection:
                increment(connection)
                order.append((name, execute(connection, "select (pg_backend_pid(), random(), now())::text")))

        with ThreadPoolExecutor(3) as pool, psycopg.connect(URL) as holder:
            increment(holder)
            pool.map(wait, "abc")
            time.sleep(0.5)
        with redis.Redis("cache") as client:
            client.sadd("letters", *"abcdefghijklmnop")
            return order, execute_once("select gen_random_uuid()"), client.spop("letters", 8)

    def run(seed):
        world = new_world(seed, db="postgresql", cache="redis")
        return world.run(lambda world: world.host("app").run(race)), world.digest

    assert run(1) == run(1)
    assert all(first != second for first, second in zip(run(1)[0], run(2)[0], strict=True))


@each_driver
@pytest.mark.parametrize("seed", range(int(os.environ.get("SERVER_SEEDS", "4"))))
def test_idempotent_increments_survive_faults_and_repeat(new_world, driver, seed):
    def try_increment(engine, key):
        try:
            with engine.begin() as connection:
                connection.exec_driver_sql("set local idle_in_transaction_session_timeout = '5s'")
                if connection.exec_driver_sql(
                    f"insert into done values ('{key}') on conflict do nothing"
                ).rowcount:
                    connection.exec_driver_sql("update counters set value = value + 1 where id = 1")
        except (sqlalchemy.exc.DBAPIError, OSError):  # pg8000 lets some errors of its socket pass
            return False
        return True

    def work(name):
        engine = sqlalchemy.create_engine(URL.replace(":", f"+{driver}:", 1))
        for number in range(4):
            while not try_increment(engine, f"{name}{number}"):
                time.sleep(0.1)
        engine.dispose()

    async def test(world):
        await world.host("admin").run(create_counters)
        await world.host("admin").run(execute_once, "create table done (key text primary key)")
        programs = [world.host(name).start(work, name) for name in "abc"]
        choose = world.random.choice
        faults = [("kill", "a"), ("kill", "db"), ("power-cut", "b"), ("pause", "db"), ("isolate", "c")]
        for kind, host in world.random.sample(faults, 3):
            world.play([Fault(choose(range(30)), kind, choose((20, 2000)), (host,))])
        for program in programs:
            await program.wait()
        await world.wait_until_healed()
        await trio.sleep(1)
        return await world.host("admin").run(execute_once, "select value from counters where id = 1")

    worlds = [new_world(seed, db="postgresql") for _ in range(2)]
    assert [world.run(test) for world in worlds] == [12, 12]
    assert worlds[0].digest == worlds[1].digest


KEEPALIVES = {"tcp_keepalives_idle": 10, "tcp_keepalives_interval": 5, "tcp_keepalives_count": 3}


@pytest.mark.parametrize(
    ("source", "settings", "seconds"),
    [
        ("SET", {}, 7200 + 9 * 75),
        ("SET", KEEPALIVES, 25),
        ("options", KEEPALIVES, 25),
        ("ALTER DATABASE postgres SET", KEEPALIVES, 25),
        ("SET", {**KEEPALIVES, "tcp_user_timeout": 40_000}, 40),
    ],
)
def test_keepalive_of_postgresql_releases_the_lock_of_a_vanished_client(new_world, source, settings, seconds):
    assignments = [f"{name}={value}" for name, value in settings.items()]

    def hold():
        options = " ".join(f"-c {assignment}" for assignment in assignments if source == "options")
        if source.startswith("ALTER"):
            for assignment in assignments:
                execute_once(f"{source} {assignment}")
        with psycopg.connect(URL, autocommit=True, options=options) as connection:
            if source == "SET":
                for assignment in assignments:
                    connection.execute(f"SET {assignment}")
            connection.execute("SELECT pg_advisory_lock(1)")
            time.sleep(10_000)

    async def test(world):
        world.host("holder").start(hold)
        await trio.sleep(1)
        with world.cut("holder", "db"):
            await world.host("waiter").run(execute_once, "SELECT pg_advisory_lock(1)")
        return world.now

    world = new_world(db="postgresql")
    world._limit = 10_000
    assert seconds <= world.run(test) <= seconds + 1


@each_libpq_driver
@pytest.mark.parametrize(("parameters", "seconds"), [({}, 925), ({"tcp_user_timeout": 5000}, 5)])
def test_libpq_gives_up_on_an_unreachable_server_when_linux_would(new_world, driver, parameters, seconds):
    def query():
        with closing(driver.connect(URL, **parameters)) as connection:
            time.sleep(2)
            with takes(seconds - 0.5, slack=1), pytest.raises(driver.OperationalError, match="timed out"):
                execute(connection, "SELECT 1")

    async def test(world):
        program = world.host("app").start(query)
        await trio.sleep(1)
        with world.cut("app", "db"):
            await program.wait()

    world = new_world(db="postgresql")
    world._limit = 1000
    world.run(test)
