"""Contract of ``sqlite3``, real and simulated. The results are those of Linux."""

from __future__ import annotations

import os
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tercet.sim.applications.sqlite import sqlite_vfs

from tests.support.contract.machines import on_both_systems

pytestmark = pytest.mark.skipif(
    sqlite_vfs.load_library() is None, reason="this Python hides SQLite's symbols"
)


def connect(name: str = "db", **options: Any) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(name, isolation_level=None, timeout=0, **options))


def error_name(db: sqlite3.Connection, statement: str) -> str:
    with pytest.raises(sqlite3.Error) as failure:
        db.execute(statement)
    return failure.value.sqlite_errorname


@on_both_systems
def test_database_is_a_file_that_can_be_copied() -> None:
    with connect("a?b%20#c") as db:
        db.execute("create table t as select 7")
    assert Path("a?b%20#c").read_bytes().startswith(b"SQLite format 3")
    shutil.copy("a?b%20#c", "copy")
    with connect("file:copy?mode=ro", uri=True) as db:
        assert db.execute("select * from t").fetchall() == [(7,)]
        assert error_name(db, "delete from t") == "SQLITE_READONLY"
    for name in ("file:missing?mode=rw", "missing/db", "."):
        with pytest.raises(sqlite3.OperationalError, match="unable to open"):
            connect(name, uri=True)


@on_both_systems
def test_journal_and_wal_files_come_and_go() -> None:
    with connect() as db:
        db.executescript("begin; create table t(x)")
        assert sorted(os.listdir()) == ["db", "db-journal"]
        db.executescript("pragma journal_mode = wal; insert into t values (1)")
        assert sorted(os.listdir()) == ["db", "db-shm", "db-wal"]
    assert os.listdir() == ["db"]


@on_both_systems
def test_rollback_journal_locks_exclude_writers_and_new_readers() -> None:
    with connect() as reader, connect() as writer, connect() as late:
        reader.executescript("create table t(x); begin; select * from t")
        writer.executescript("begin; insert into t values (1)")
        assert late.execute("select * from t").fetchall() == []
        assert error_name(late, "begin immediate") == "SQLITE_BUSY"
        assert error_name(writer, "commit") == "SQLITE_BUSY"
        assert error_name(late, "select * from t") == "SQLITE_BUSY"  # the writer's lock is pending
        reader.commit()
        writer.commit()
        assert late.execute("select * from t").fetchall() == [(1,)]


@on_both_systems
def test_wal_reader_keeps_its_snapshot() -> None:
    with connect() as reader, connect() as writer:
        reader.executescript("pragma journal_mode = wal; create table t(x); begin; select * from t")
        writer.execute("insert into t values (1)")
        assert reader.execute("select * from t").fetchall() == []
        assert error_name(reader, "delete from t") == "SQLITE_BUSY_SNAPSHOT"
        assert writer.execute("pragma wal_checkpoint(truncate)").fetchone()[0] == 1  # busy


@on_both_systems
def test_write_to_a_renamed_database_fails() -> None:
    with connect() as db:
        db.execute("create table t(x)")
        os.rename("db", "moved")
        assert error_name(db, "insert into t values (1)") == "SQLITE_READONLY_DBMOVED"


@on_both_systems
def test_attached_databases_temporary_files_and_blobs() -> None:
    with connect() as db:
        db.executescript("""
            attach 'other' as other; pragma temp.cache_size = 1;
            create temp table scratch as select zeroblob(100000) as x;
            begin; create table t as select * from scratch; create table other.u as select 1; commit; vacuum;
        """)
        with db.blobopen("t", "x", 1) as blob:
            blob[:2] = b"ab"
            assert isinstance(blob, sqlite3.Blob) and blob.read(3) == b"ab\0"
        db.execute("vacuum into 'compact'")
    with connect("compact") as db:
        assert db.execute("select substr(x, 1, 2), length(x) from t").fetchall() == [(b"ab", 100000)]
    assert sorted(os.listdir()) == ["compact", "db", "other"]


class CountingCursor(sqlite3.Cursor):
    statements = 0

    def execute(self, *args: Any) -> Any:
        self.statements += 1
        return super().execute(*args)


class Database(sqlite3.Connection):
    def __init__(self, name: str, **options: Any) -> None:
        super().__init__(f"{name}.db", **options)


@on_both_systems
def test_subclasses_from_before_the_run_work() -> None:
    for db in (Database("a"), sqlite3.connect("b", factory=Database)):
        for cursor in (CountingCursor(db), db.cursor(CountingCursor)):
            cursor.execute("create table if not exists t(x)")
            assert type(cursor) is CountingCursor and isinstance(cursor, sqlite3.Cursor)
            assert cursor.statements == 1
        assert type(db) is Database and isinstance(db, sqlite3.Connection)
        db.close()
    assert sorted(os.listdir()) == ["a.db", "b.db"]


@on_both_systems
def test_connection_rejects_another_thread_by_default() -> None:
    errors = []

    def use(db: sqlite3.Connection) -> None:
        try:
            db.execute("select 1")
        except sqlite3.ProgrammingError as error:
            errors.append("same thread" in str(error))

    with connect() as checked, connect(check_same_thread=False) as unchecked:
        for db in (checked, unchecked):
            (thread := threading.Thread(target=use, args=[db])).start()
            thread.join()
    assert errors == [True]
