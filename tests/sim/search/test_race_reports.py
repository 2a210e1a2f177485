"""A failure report names each process and shows its calls, and a long search lists its distinct failures."""

from __future__ import annotations

import fcntl
import logging
import os
import re
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPMethod, HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import settings
from msgspec.structs import replace

import tercet
from tercet.reports.run.simulated_test import render_test_page
from tercet.sim.recording.timeline import (
    CrashEvent,
    FaultEvent,
    PreemptionEvent,
    ProgramCallEvent,
    TimelineEvent,
)
from tercet.sim.search import tables
from tercet.sim.search.budget import SearchBudget
from tercet.sim.search.failure_report import format_failure, with_test_end
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.story.selection import tell_story

from tests.support.sim.search.invocations import invoke


def run(*programs: Callable[[], object], plan: str = "0") -> SimulationResult:
    """Run programs on one host with their calls recorded, and check that the recording changes nothing."""

    async def test(world: tercet.SimulatedWorld) -> None:
        for started in [world.host("app").start(program) for program in programs]:
            await started.wait()

    setup = WorldConfig(members=0, clients=0, limit=60)
    result = run_test(test, setup, read_plan(plan), records_calls=True)
    assert result.error is None
    assert result.repeats(run_test(test, setup, read_plan(plan)))
    return result


def calls(result: SimulationResult) -> list[str]:
    assert result.timeline_with_calls is not None
    events = [event for event in result.timeline_with_calls if isinstance(event, ProgramCallEvent)]
    return [f"{event.thread}: {event.action}" for event in events]


def story(result: SimulationResult, message: str = "") -> str:
    """Return the report for an assertion with this message, without the quoted source."""
    result = replace(result, error=AssertionError(message))
    return format_failure(result, [], result).partition("Your code")[0]


def hold_lock_file() -> None:
    with open("lock", "a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        time.sleep(1)
        with suppress(FileNotFoundError):
            os.unlink("lock")


@pytest.mark.costly
def test_calls_of_two_processes_are_interleaved_with_their_results() -> None:
    def late() -> None:
        time.sleep(0.5)
        hold_lock_file()

    result = run(hold_lock_file, late)
    assert [re.sub(r"at 0\.5\d+", "at 0.5", call) for call in calls(result)] == [
        "hold_lock_file: open('lock', 'a') -> <lock #1>",
        "hold_lock_file: flock(<lock #1>, LOCK_EX)",
        "late: open('lock', 'a') -> <lock #1>",
        "late: begins flock(<lock #1>, LOCK_EX) ...",
        "hold_lock_file: unlink('lock')",
        "hold_lock_file: close(<lock #1, deleted>)",
        "late: flock(<lock #1>, LOCK_EX) -> the file is now <lock #1, deleted>, called at 0.5",
        "late: unlink('lock') -> ENOENT (No such file or directory)",
        "late: close(<lock #1, deleted>)",
    ]
    report = format_failure(result, [], result)
    assert re.search(r"app late +unlink\('lock'\) -> ENOENT .*\[test_race_reports.py:\d+\]", report)
    assert "fcntl.flock(file, fcntl.LOCK_EX)" in report
    page = render_test_page("test", result, AssertionError(), [])
    assert re.search(
        r"<b>app hold_lock_file</b><div><span>flock\(&lt;<a [^>]+>lock</a> #1&gt;, LOCK_EX", page
    )


def test_processes_and_threads_with_equal_names_are_numbered() -> None:
    def work() -> None:
        lock = threading.Lock()

        def use() -> None:
            with lock:
                Path("file").write_text("x")

        for _ in range(2):
            threading.Thread(target=use, name="helper").start()

    recorded = calls(run(work, work, plan="3,preempt=calls+delays"))
    acquirers = {call.partition(":")[0] for call in recorded if "acquire the lock created at" in call}
    assert acquirers == {"work/helper", "work/helper#2", "work#2/helper", "work#2/helper#2"}


def test_sql_calls_show_their_rows_and_transactions() -> None:
    def work() -> None:
        with closing(sqlite3.connect(":memory:")) as db, db:
            db.execute("CREATE TABLE t (n UNIQUE)")
            db.execute("SELECT n FROM t").fetchone()
            db.execute("INSERT INTO t VALUES (?)", (7,))
            db.execute("SELECT n FROM t").fetchall()
            with suppress(sqlite3.IntegrityError):
                db.execute("INSERT INTO t VALUES (7)")

    assert calls(run(work))[1:] == [
        "work: SQL SELECT n FROM t -> no row, autocommit",
        "work: SQL (tx 1) INSERT INTO t VALUES (7) -> 1 row changed",
        "work: SQL (tx 1) SELECT n FROM t -> (n=7)",
        "work: SQL (tx 1) INSERT INTO t VALUES (7) -> SQLITE_CONSTRAINT_UNIQUE"
        " (UNIQUE constraint failed: t.n)",
        "work: SQL (tx 1) COMMIT",
    ]


def test_kill_follows_the_call_that_took_effect_and_precedes_the_one_that_did_not() -> None:
    def work() -> None:
        with open("log", "ab", buffering=0) as file:
            file.write(b"a")

    assert calls(run(work, plan="0,kill@0+20:app~write2:app"))[1] == "work: write(<log #1>, b'a')"
    assert calls(run(work, plan="0,kill@0+20:app^write2:app"))[1:3] == [
        "work: begins write(<log #1>, b'a') ...",
        "work: write(<log #1>, b'a') -> never returned",
    ]


def test_log_line_names_its_process() -> None:
    def work() -> None:
        Path("file").touch()
        logging.getLogger(__name__).error("done")

    result = run(work, work)
    assert "app work#2  error: done" in format_failure(result, [], result)


def test_polling_is_folded_into_one_line() -> None:
    def poll() -> None:
        for _ in range(50):
            os.path.exists("ready")
            time.sleep(0.1)

    assert re.search(r"stat\('ready'\) -> ENOENT .*\(50 times", story(run(poll)))


def test_loop_of_several_calls_is_folded_until_its_file_changes() -> None:
    def poll() -> None:
        for _ in range(20):
            time.sleep(0.1)
            with open("lock", "a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                Path("state").read_text()

    def write() -> None:
        for name in ("state", "other", "state"):
            Path(name).write_text("x")
            time.sleep(0.625)

    report = story(run(poll, write))
    assert re.findall(r"flock\(.*\((\d+) times", report) == ["20"]
    assert re.findall(r"read\(.*\((\d+) times", report) == ["12", "8"]


def test_sqlite_story_prefers_the_named_row_and_folds_idle_transactions() -> None:
    def work() -> None:
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as db:
            db.executescript("PRAGMA busy_timeout=5; CREATE TABLE IF NOT EXISTS t (a, b, c)")
            for _ in range(9):
                db.execute("BEGIN IMMEDIATE")
                list(db.execute("SELECT a FROM t WHERE b < datetime('now')"))
                db.rollback()
            for number in range(60):
                db.execute("INSERT INTO t VALUES (:a, ':a', :c)", {"c": f"job{number}", "a": None})

    report = story(run(work), "'job17' is wrong")
    assert "VALUES (NULL, ':a', 'job17')" in report
    assert "no row, 9 times" in report
    assert not re.search("PRAGMA|CREATE|IMMEDIATE|ROLLBACK", report)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("finish", "line"),
    [
        (lambda db: db.close(), "(tx 1) is rolled back: app closed the connection"),
        (lambda db: None, "(tx 1) is rolled back: the process on app ended"),
        (lambda db: db.rollback(), "(tx 1) ROLLBACK"),
        (lambda db: db.execute("ROLLBACK TO s"), "(tx 1) ROLLBACK TO s"),
        (lambda db: db.executescript("DELETE FROM t"), "(tx 1) DELETE FROM t"),
    ],
)
def test_sqlite_story_shows_what_has_undone_a_change(finish: Callable[[Any], object], line: str) -> None:
    def work() -> None:
        db = sqlite3.connect(":memory:")
        db.execute("CREATE TABLE t (n)")
        db.execute("SAVEPOINT s")
        db.executemany("INSERT INTO t VALUES (?)", [(1,), (2,)])
        finish(db)

    report = story(run(work))
    assert "(tx 1) INSERT INTO t VALUES (1), and for [(2,)] -> 2 rows changed" in report
    assert line in report


def select(value: object) -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE t (id)")
        db.execute("SELECT 1 FROM t WHERE id = ?", (value,))
        db.execute("SELECT 2 FROM t WHERE id = ?", (value,))


@pytest.mark.costly
@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("x" * 64, repr("x" * 64)),
        ("x" * 60 + "y" + "z" * 20, f"'{'x' * 60}'...'{'z' * 20}' (81 in all)"),
        (HTTPMethod.GET, "'GET'"),
        (HTTPStatus.OK, "200"),
    ],
    ids=["whole", "abbreviated", "StrEnum", "IntEnum"],
)
def test_sqlite_story_shows_the_value_of_a_parameter(value: object, text: str) -> None:
    assert f"WHERE id = {text} ->" in story(run(lambda: select(value)))


def test_heading_names_a_random_id_once() -> None:
    assert "The story of table t and value 0123abcd, in" in story(run(lambda: select("0123abcd" * 4)))


@pytest.mark.costly
def test_failed_fsync_names_its_loss_and_whether_reads_see_it() -> None:
    reads = []

    def work() -> None:
        with open("log", "wb", buffering=0) as file, suppress(OSError):
            file.write(b"order")
            os.fsync(file.fileno())
        reads.append(Path("log").read_text())

    for seed in range(6):
        report = story(run(work, plan=f"{seed},posix,io-error@0:app^sync1:app"))
        assert "loses the last 5 of 5 bytes of /data/log: a failed fsync" in report
        assert "It has lost unsynced writes, and its file system promises only what POSIX" in report
        assert ("Reads return them" in report) == bool(reads[-1])
    assert set(reads) == {"", "order"}


def test_equal_writes_are_not_folded() -> None:
    def append() -> None:
        descriptor = os.open("log", os.O_WRONLY | os.O_CREAT)
        for _ in range(3):
            os.write(descriptor, b"x")

    assert sum("write(" in call for call in calls(run(append))) == 3


def test_busy_thread_does_not_displace_the_calls_around_a_stall() -> None:
    def call(thread: str) -> ProgramCallEvent:
        return ProgramCallEvent(at=0, began=0, thread=thread, call="read")

    busy = [call("busy") for _ in range(100)]
    events: list[TimelineEvent] = [call("slow"), *busy, FaultEvent(at=0, fault="pause"), *busy]
    events += [call("slow"), *busy]
    shown = {id(line.events[0]) for line in tell_story(with_test_end(events, 0, None)).lines}
    assert {id(events[position]) for position in (0, 101, 202)} <= shown


@pytest.mark.costly
def test_long_search_lists_each_distinct_failure_with_a_plan_that_repeats_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def program() -> None:
        assert os.path.exists("a") == os.path.exists("b"), "first"
        assert os.path.exists("c") == os.path.exists("d"), "second"
        for name in "abcd":
            os.makedirs(name, exist_ok=True)

    async def body(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program)

    def budget_of_40_readings(runs: float, seconds: float) -> SearchBudget:
        return SearchBudget(runs, seconds=40, clock=count().__next__)

    monkeypatch.setattr(tables, "SearchBudget", budget_of_40_readings)
    test: Any = settings(database=None, derandomize=True)(tercet.simulate(clients=1, faults="kill")(body))
    invoke(test, search_seconds=3600)
    with pytest.raises(AssertionError) as caught:
        test()
    listed = re.findall(
        r"(?s)\d\. AssertionError: (\w+).*?--tercet-replay '(\S+)'", caught.value.__notes__[-1]
    )
    assert sorted(message for message, _ in listed) == ["first", "second"]
    for message, plan in listed:
        result = run_test(body, test.tercet_simulation.test.world_config, read_plan(plan))
        assert str(result.error).startswith(message)


def test_preemptions_do_not_displace_other_faults_from_a_report() -> None:
    power_cut = FaultEvent(at=1.0, fault="power-cut", targets=("db",))
    preemptions = [
        PreemptionEvent(at=number / 100, fault="preempt", targets=("app",), thread="work", location="a.py:1")
        for number in range(200)
    ]
    events = [*preemptions[:100], power_cut, *preemptions[100:]]
    result = replace(run(lambda: None), timeline=events, timeline_with_calls=None, seconds=2.0)
    faults, _, timeline = format_failure(result, [], result).partition("The story of")
    assert power_cut.description in faults
    assert "and 141 more" in faults
    assert power_cut.description in timeline


def test_fault_that_starts_in_a_thread_of_a_program_takes_no_time() -> None:
    """The thread must not wait during the injection, when it removes a killed host's log handlers."""

    def log_and_wait() -> None:
        for number in range(100):
            logging.Logger(str(number)).addHandler(logging.NullHandler())
        time.sleep(100)

    def write() -> None:
        time.sleep(1)
        lock = threading.Lock()
        for _ in range(19_950):  # nearly enough for the thread to count as busy, and to give way
            lock.acquire()
            lock.release()
        Path("file").write_text("text")

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a").start(log_and_wait)
        world.host("b").start(write)
        world.play([tercet.Fault(0, "power-cut-all", 500, event="write", host="b", is_before=True)])
        await trio.sleep(1.2)

    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan("0"))
    assert result.error is None
    (power_cut,) = [event for event in result.timeline if isinstance(event, FaultEvent)]
    crashes = {event.host: event.at for event in result.timeline if isinstance(event, CrashEvent)}
    assert crashes == {"a": power_cut.at, "b": power_cut.at}
