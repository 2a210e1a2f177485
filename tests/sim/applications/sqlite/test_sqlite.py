"""SQLite on a simulated host: durability, locks, time, entropy and isolation from the real system."""

from __future__ import annotations

import gc
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import settings

import tercet
from tercet.sim.applications.sqlite import sqlite_vfs
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.kernel import current_kernel
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.sim.host_os.programs import run

pytestmark = pytest.mark.skipif(
    sqlite_vfs.load_library() is None, reason="this Python hides SQLite's symbols"
)
both_journals = pytest.mark.parametrize("journal", ["DELETE", "WAL"])


def open_table(journal: str = "DELETE", synchronous: str = "FULL", **options: Any) -> sqlite3.Connection:
    db: sqlite3.Connection = sqlite3.connect("db", isolation_level=None, **options)
    db.execute(f"pragma synchronous = {synchronous}")
    db.execute(f"pragma journal_mode = {journal}")
    db.execute("create table if not exists t(n integer primary key, key unique, body)")
    return db


def keys(db: sqlite3.Connection) -> list[Any]:
    return [key for (key,) in db.execute("select key from t order by n")]


def in_threads(*functions: Callable[[], object]) -> None:
    threads = [threading.Thread(target=function) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


# -- durability -----------------------------------------------------------------------------------


def write_pairs(journal: str, synchronous: str, acknowledged: list[int], damage: list[str]) -> None:
    """Check the database and record its damage. Then commit two rows at a time, up to eight pairs."""
    try:
        with closing(open_table(journal, synchronous)) as db:
            db.execute("pragma wal_autocheckpoint = 10")
            pairs, is_torn = divmod(len(keys(db)), 2)
            if is_torn or db.execute("pragma integrity_check").fetchall() != [("ok",)]:
                damage.append("corrupt")
            elif pairs < acknowledged[0]:
                damage.append("lost one commit" if pairs == acknowledged[0] - 1 else "lost more")
            for number in () if damage else range(pairs, 8):
                db.execute("insert into t values (null, random(), randomblob(1500)), (null, random(), '')")
                acknowledged[0] = number + 1
                time.sleep(0.002)
    except sqlite3.DatabaseError:
        damage.append("corrupt")


def crash_twice(journal: str, synchronous: str, seed: int, fault: str = "power-cut") -> tuple[str, Any]:
    """Crash during the writes and again during the recovery. Return the damage and the world."""
    acknowledged, damage = [0], list[str]()

    async def test(world: SimulatedWorld) -> None:
        program = world.host("app").start(write_pairs, journal, synchronous, acknowledged, damage)
        while acknowledged[0] < seed % 7:  # noqa: ASYNC110 - a thread changes it
            await trio.sleep(0.001)
        for _ in range(2):
            await trio.sleep(world.random.uniform(0, 0.005))
            world.inflict(fault, "app").heal()
        await program.wait()

    (world := SimulatedWorld(seed)).run(test)
    return damage[0] if damage else "intact", world


@pytest.mark.costly
@pytest.mark.parametrize(
    ("journal", "synchronous", "fault", "outcomes"),
    [
        ("DELETE", "EXTRA", "power-cut", {"intact"}),
        nightly("TRUNCATE", "FULL", "power-cut", {"intact"}),
        nightly("WAL", "FULL", "power-cut", {"intact"}),
        nightly("DELETE", "FULL", "power-cut", {"intact", "lost one commit"}),
        ("WAL", "NORMAL", "power-cut", {"intact", "lost one commit", "lost more"}),
        nightly("DELETE", "OFF", "kill", {"intact"}),
        nightly("WAL", "OFF", "kill", {"intact"}),
    ],
)
def test_crashes_do_what_sqlite_documents(
    journal: str, synchronous: str, fault: str, outcomes: set[str]
) -> None:
    assert {crash_twice(journal, synchronous, seed, fault)[0] for seed in range(25)} == outcomes


def test_power_cut_corrupts_a_database_that_is_never_synced() -> None:
    assert any(crash_twice("DELETE", "OFF", seed)[0] == "corrupt" for seed in range(50))


@pytest.mark.costly
def test_timeline_explains_a_commit_that_the_default_mode_loses() -> None:
    @settings(database=None, derandomize=True)
    @tercet.simulate(clients=1, faults="power-cut")
    async def test(world: SimulatedWorld) -> None:
        damage: list[str] = []
        await world.clients[0].run(write_pairs, "DELETE", "FULL", [0], damage)
        assert not damage

    with pytest.raises(AssertionError, match="lost one commit") as failure:
        test()
    report = failure.value.__notes__[-1]
    assert "loses an SQLite commit" in report and "synchronous=EXTRA" in report and "WAL" in report


@pytest.mark.costly
def test_timeline_does_not_blame_the_mode_for_an_unfinished_commit() -> None:
    for seed in range(10):
        timeline = crash_twice("DELETE", "FULL", seed, "kill")[1].timeline
        assert "loses an SQLite commit" not in str(timeline)


def test_disk_faults_raise_the_errors_of_sqlite() -> None:
    async def test(world: SimulatedWorld) -> None:
        def program() -> None:
            with closing(open_table()) as db:
                disk.capacity = disk.used()
                with pytest.raises(sqlite3.OperationalError, match="disk is full"):
                    db.execute("insert into t values (null, 1, '')")
                disk.capacity, disk.error_rate = None, 1
                with pytest.raises(sqlite3.DatabaseError, match=r"disk I/O error|malformed"):
                    keys(db)
                disk.error_rate = 0
                assert keys(db) == []

        host, disk = world.host("app"), world._sim.hosts["app"].disk
        await host.run(program)

    SimulatedWorld(1).run(test)


# -- threads and processes ------------------------------------------------------------------------


@pytest.mark.costly
@both_journals
@pytest.mark.parametrize("shares_connection", [False, True])
def test_two_threads_lose_no_update(journal: str, shares_connection: bool) -> None:
    def program() -> list[int]:
        first = open_table(journal, check_same_thread=False)
        first.execute("insert into t values (1, 0, zeroblob(1))")

        def count() -> None:
            db = first if shares_connection else open_table(journal)
            for number in range(10):
                db.execute("update t set key = key + 1")
                unfinished = db.execute("select 1 union all select 2")
                time.sleep(0.0003 * number)
                del unfinished  # the other thread may be in a sync, with the connection's real mutex

        in_threads(count, count)
        return keys(first)

    assert [run(program, seed)[0] for seed in range(3)] == [[20]] * 3


@pytest.mark.costly
@both_journals
def test_busy_timeout_passes_in_virtual_time(journal: str) -> None:
    def program() -> list[tuple[str, int]]:
        holder, waits = open_table(journal), []

        def wait(timeout: float) -> None:
            db, start, result = sqlite3.connect("db", timeout), time.monotonic(), "ok"
            try:
                db.executescript("insert into t values (null, 0, '')")
            except sqlite3.OperationalError as error:
                result = error.sqlite_errorname
            waits.append((result, round(time.monotonic() - start)))

        holder.execute("begin immediate")
        threading.Timer(0, wait, [10]).start()
        (patient := threading.Timer(0, wait, [100])).start()
        time.sleep(20)
        holder.execute("commit")
        patient.join()
        return waits

    assert run(program)[0] == [("SQLITE_BUSY", 10), ("ok", 20)]


def test_backup_waits_for_a_locked_source_in_virtual_time() -> None:
    def program() -> list[int]:
        holder, source = open_table(check_same_thread=False), open_table(timeout=0)
        holder.executescript("begin exclusive; insert into t values (null, 7, '')")
        threading.Timer(300, holder.commit).start()
        source.backup(target := sqlite3.connect("copy"), sleep=100)
        return keys(target)

    assert run(program)[0] == [7]


@pytest.mark.costly
@both_journals
@pytest.mark.parametrize("blocked_in", ["sync", "busy handler", "user function"])
def test_kill_inside_sqlite_is_not_a_database_error(journal: str, blocked_in: str) -> None:
    seen = []

    def program() -> None:
        db, other = open_table(journal), open_table(journal)
        db.create_function("pause", 0, lambda: time.sleep(10) if blocked_in == "user function" else None)
        if blocked_in == "busy handler":
            other.execute("begin immediate")
        try:
            while True:
                db.execute("insert into t values (null, pause(), '')")
        except BaseException as error:
            seen.append(type(error).__name__)
            raise

    async def test(world: SimulatedWorld) -> None:
        world.host("app", program)
        await trio.sleep(0.05)
        world.inflict("kill", "app")
        await trio.sleep(0.1)

    SimulatedWorld(1).run(test)
    assert seen == ["ProcessDied"]


@pytest.mark.costly
@both_journals
def test_connection_of_a_dead_process_has_no_locks_and_does_no_io(journal: str) -> None:
    kept: list[object] = []

    def program() -> list[int]:
        db = open_table(journal, timeout=0)
        db.execute("begin")
        db.execute("insert into t values (null, ?, '')", [len(kept)])
        if not kept:
            kept.append(db.execute("select * from t union all select * from t"))
            time.sleep(10)
        before = sorted(os.listdir())
        kept.clear()
        gc.collect()
        assert sorted(os.listdir()) == before
        db.execute("commit")
        return keys(db)

    async def test(world: SimulatedWorld) -> Any:
        running = world.host("app").start(program)
        await trio.sleep(1)
        world.inflict("kill", "app").heal()
        return await running.wait()

    assert SimulatedWorld(1).run(test) == [1]


@pytest.mark.costly
@both_journals
@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_collection_by_another_host_releases_the_locks_of_a_connection(journal: str) -> None:
    def program() -> list[int]:
        open_table(journal).executescript("insert into t values (1, 1, ''); begin; delete from t")
        time.sleep(2)
        db = open_table(journal, timeout=0)
        db.execute("insert into t values (2, 2, '')")
        return keys(db)

    async def test(world: SimulatedWorld) -> Any:
        running = world.host("app").start(program)
        await trio.sleep(1)
        gc.collect()
        return await running.wait()

    assert SimulatedWorld(1).run(test) == [1, 2]


@pytest.mark.costly
@both_journals
@pytest.mark.parametrize("seed", nightly_except(range(4), [0]))
def test_kills_of_one_process_do_not_harm_another(journal: str, seed: int) -> None:
    acknowledged: list[int] = []

    def insert(count: int) -> None:
        db = open_table(journal, timeout=100)
        db.execute("pragma cache_size = 1")  # so that a transaction changes the files before its commit
        for _ in range(count):
            rows = db.execute("insert into t values (null, random(), randomblob(20000)) returning key")
            acknowledged.extend(key for (key,) in rows.fetchall())
            time.sleep(0.02)

    def check() -> None:
        db = open_table(journal)
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert set(keys(db)) >= set(acknowledged)

    async def test(world: SimulatedWorld) -> None:
        host = world.host("app")
        await host.run(insert, 1)
        survivor, victim = host.start(insert, 20), host.start(insert, 2)
        for _ in range(4):
            await trio.sleep(world.random.uniform(0, 0.004))
            victim.kill()
            await trio.sleep(0.1)
        await survivor.wait()
        await victim.wait()
        assert victim.starts > 1
        await host.run(check)

    SimulatedWorld(seed).run(test)


def test_program_that_ends_without_closing_checkpoints_its_wal() -> None:
    def program() -> None:
        open_table("WAL")

    async def test(world: SimulatedWorld) -> Any:
        await world.host("app").run(program)
        return await world.host("app").run(lambda: os.listdir())

    assert SimulatedWorld(1).run(test) == ["db"]


def test_signal_handler_runs_after_the_commit_in_progress() -> None:
    def program() -> list[int]:
        db = open_table()
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        threading.Timer(0.0001, os.kill, [os.getpid(), signal.SIGTERM]).start()
        with pytest.raises(KeyboardInterrupt):
            db.execute("insert into t values (null, 7, '')")
        return keys(db)

    assert run(program)[0] == [7]


def test_trio_task_can_commit() -> None:
    async def program() -> list[int]:
        with closing(open_table("WAL")) as db:
            db.execute("insert into t values (null, 7, '')")
            return keys(db)

    assert run(program)[0] == [7]


def test_hosts_share_no_database() -> None:
    def program(name: str) -> list[tuple[int]]:
        first, second = (sqlite3.connect(name, uri=True, isolation_level=None) for _ in range(2))
        first.execute("create table t as select 1")
        time.sleep(1)
        return second.execute("select * from t").fetchall()

    async def test(world: SimulatedWorld) -> None:
        for name in ("db", "file::memory:?cache=shared", "file:named?mode=memory&cache=shared"):
            assert await world.run_clients(program, name) == [[(1,)]] * 2

    SimulatedWorld(1, clients=2).run(test)


# -- repeatability --------------------------------------------------------------------------------


def fingerprint(seed: int) -> str:
    def program() -> object:
        with closing(open_table("WAL")) as db:
            db.execute("insert into t values (null, random(), strftime('%H:%M:%f', 'now'))")
            return db.execute("select * from t").fetchall(), Path("db-wal").read_bytes()[:32]  # has salts

    return f"{run(program, seed)} {crash_twice('WAL', 'OFF', seed)[1].digest}"


@pytest.mark.nightly
def test_run_repeats_in_a_new_process() -> None:
    first = fingerprint(1)
    with closing(sqlite3.connect(":memory:")) as outside:
        outside.execute("select random()")
    assert fingerprint(2) != first == fingerprint(1)
    code = f"from {__name__} import fingerprint; print(fingerprint(1))"
    root = Path(__file__).parents[__name__.count(".")]
    output = subprocess.run(
        [sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True
    )
    assert output.stdout.strip() == first


def test_now_is_the_time_of_the_host() -> None:
    def program() -> float:
        time.sleep(100)
        with closing(sqlite3.connect("")) as db:
            return float(db.execute("select strftime('%s', 'now')").fetchone()[0]) - time.time()

    assert -1.001 < run(program)[0] <= 0


# -- the real system ------------------------------------------------------------------------------


def test_no_statement_reaches_a_real_file(tmp_path: Path) -> None:
    real = tmp_path / "real"
    with closing(sqlite3.connect(real)) as db:
        db.execute("create table t(x)")
    contents = real.read_bytes()

    def program() -> list[str]:
        with closing(sqlite3.dbapi2.connect(real, isolation_level=None)) as db:
            db.execute("insert into t values (1)")
            db.execute("vacuum into ?", [str(tmp_path / "copy")])
            db.execute("attach ? as new", [str(tmp_path / "attached")])
            with pytest.raises(sqlite3.OperationalError, match="no such vfs"):
                db.execute("attach ? as other", [f"file:{tmp_path}/other?vfs=unix"])
        return sorted(os.listdir(tmp_path))

    assert run(program)[0] == ["attached", "copy", "real"]
    assert (os.listdir(tmp_path), real.read_bytes()) == (["real"], contents)
    sqlite3.connect(f"file:{real}?vfs=unix", uri=True).close()  # the run has restored the name


@pytest.mark.parametrize(
    ("name", "message"), [("file:db?cache=shared", "shared-cache mode"), ("file:db?vfs=unix-none", "VFS")]
)
def test_unsupported_uri_is_refused(name: str, message: str) -> None:
    with pytest.raises(Escape, match=message):
        run(lambda: sqlite3.connect(name, uri=True))


# -- an interpreter that hides SQLite's symbols ---------------------------------------------------


@pytest.fixture
def hidden_symbols(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_vfs, "load_library", lambda: None)


@pytest.mark.costly
@pytest.mark.usefixtures("hidden_symbols")
def test_trusted_sqlite_loses_no_commit() -> None:
    assert {crash_twice("DELETE", "OFF", seed)[0] for seed in range(5)} == {"intact"}


@pytest.mark.usefixtures("hidden_symbols")
def test_trusted_sqlite_is_reported_waits_in_virtual_time_and_cannot_attach(tmp_path: Path) -> None:
    def program() -> object:
        holder, db = open_table(check_same_thread=False), open_table(timeout=20)
        holder.execute("begin exclusive")
        threading.Timer(10, holder.commit).start()
        db.execute("insert into t values (null, 7, '')")
        for statement in ("attach '{}' as other", "vacuum into '{}'"):
            with pytest.raises(sqlite3.DatabaseError, match="authoriz"):
                db.execute(statement.format(tmp_path / "real"))
        return keys(db), current_kernel().untested_assumptions

    assert run(program)[0] == ([7], {"SQLite"})
    assert os.listdir(tmp_path) == []


def test_cursor_that_outlives_its_closed_connection_leaves_no_file_open() -> None:
    """A traceback can hold such a cursor until the interpreter exits, when the VFS no longer exists."""
    cursors = []

    def program() -> None:
        db = sqlite3.connect("db")
        db.execute("CREATE TABLE numbers AS VALUES (1), (2), (3)")
        cursors.append(db.execute("SELECT * FROM numbers"))
        db.close()

    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(program)

    before = set(sqlite_vfs._open_files)
    SimulatedWorld(0).run(test)
    assert set(sqlite_vfs._open_files) <= before
