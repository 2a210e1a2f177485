"""Contract of the standard library's file functions, real and simulated. The results are those of Linux."""

from __future__ import annotations

import errno
import fcntl
import glob
import gzip
import mmap
import os
import shelve
import shutil
import socket
import sqlite3
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.contract.errors import fails
from tests.support.contract.machines import on_both_systems


@on_both_systems
def test_modes_of_open() -> None:
    with open("f", "x") as file:
        file.write("één\n")
        assert (file.name, file.mode) == ("f", "x")
    with open("f", "a+") as file:
        assert file.tell() == 6
        file.seek(0)
        file.write("two\n")
        file.seek(0)
        assert list(file) == ["één\n", "two\n"]
    with open("f", "r+b", buffering=0) as raw:
        raw.truncate(2)
        raw.seek(2, os.SEEK_END)
        raw.write(b"x")
    assert Path("f").read_bytes() == "é".encode() + b"\0\0x"
    Path("f").write_text("")
    assert os.path.getsize("f") == 0
    with pytest.raises(ValueError):
        file.read()
    with open("f") as file, pytest.raises(OSError):
        file.write("x")


@on_both_systems
def test_errors() -> None:
    Path("d/e").mkdir(parents=True)
    Path("f").touch()
    for code, call, *args in [
        (errno.ENOENT, open, "missing"),
        (errno.ENOENT, open, "missing/f", "w"),
        (errno.ENOTDIR, open, "f/f", "w"),
        (errno.EEXIST, open, "f", "x"),
        (errno.EISDIR, open, "d"),
        (errno.EISDIR, open, "d", "w"),
        (errno.EEXIST, os.mkdir, "f"),
        (errno.ENOTEMPTY, os.rmdir, "d"),
        (errno.ENOTDIR, os.rmdir, "f"),
        (errno.EISDIR, os.remove, "d"),
        (errno.ENOENT, os.remove, "missing"),
        (errno.EISDIR, os.rename, "f", "d"),
        (errno.ENOTDIR, os.rename, "d", "f"),
        (errno.EINVAL, os.rename, "d", "d/e/f"),
        (errno.EEXIST, os.link, "f", "d"),
        (errno.ENOTDIR, os.listdir, "f"),
        (errno.ENOENT, os.stat, ""),
    ]:
        with fails(code):
            call(*args)


@on_both_systems
def test_descriptors_share_an_offset_and_outlive_the_name() -> None:
    first = os.open("f", os.O_RDWR | os.O_CREAT)
    second = os.dup(first)
    os.write(first, b"abc")
    os.close(first)
    os.unlink("f")
    os.pwrite(second, b"x", 1)
    os.fdatasync(second)
    assert (os.lseek(second, 0, os.SEEK_CUR), os.pread(second, 9, 0)) == (3, b"axc")
    assert (os.fstat(second).st_size, os.fstat(second).st_nlink) == (3, 0)
    os.close(second)


@on_both_systems
def test_directory_trees() -> None:
    os.makedirs("a/b")
    Path("a/b/f.txt").write_text("x")
    os.link("a/b/f.txt", "a/g.txt")
    shutil.copytree("a", "c")
    shutil.move("a", "d")
    assert os.path.samefile("d/g.txt", "d/b/f.txt") and not os.path.samefile("d/g.txt", "c/g.txt")
    names = ["c/b/f.txt", "c/g.txt", "d/b/f.txt", "d/g.txt"]
    assert sorted(glob.glob("**/*.txt", recursive=True)) == sorted(map(str, Path().rglob("*.txt"))) == names
    assert list(os.walk("d")) == [("d", ["b"], ["g.txt"]), ("d/b", [], ["f.txt"])]
    shutil.rmtree("c")
    assert os.listdir() == ["d"]
    os.chdir("d")
    assert Path("b/../g.txt").resolve().read_text() == "x"


@on_both_systems
def test_temporary_files() -> None:
    with tempfile.TemporaryDirectory() as directory, tempfile.NamedTemporaryFile(dir=directory) as named:
        named.write(b"x")
        named.flush()
        assert Path(named.name).read_bytes() == b"x"
    assert not os.path.exists(directory)
    with tempfile.TemporaryFile("w+") as anonymous:
        anonymous.write("y")
        anonymous.seek(0)
        assert anonymous.read() == "y"


@on_both_systems
def test_libraries_on_top_of_files() -> None:
    with gzip.open("f.gz", "wt") as file:
        file.write("text")
    assert gzip.decompress(Path("f.gz").read_bytes()) == b"text"
    with shelve.open("table") as table:
        table["k"] = "v"
    with shelve.open("table") as table:
        assert table["k"] == "v"


@on_both_systems
def test_flock_excludes_other_open_files() -> None:
    with open("lock", "w") as holder, open("lock") as other:
        fcntl.flock(holder, fcntl.LOCK_EX)
        with fails(errno.EAGAIN):
            fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
        threading.Timer(0.01, holder.close).start()
        fcntl.flock(other, fcntl.LOCK_EX)


@on_both_systems
def test_mmap_reads_and_writes_the_file() -> None:
    Path("f").write_bytes(b"one\ntwo\n")
    with open("f", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:3], mapped[-1] = b"ONE", ord("!")
        assert (mapped.readline(), mapped.read(), mapped[0]) == (b"ONE\n", b"two!", ord("O"))
        with pytest.raises(IndexError):
            mapped[:1] = b"long"
        mapped.resize(9)
        mapped.flush()
    assert Path("f").read_bytes() == b"ONE\ntwo!\0"


@on_both_systems
def test_file_of_a_unix_socket_outlives_the_socket() -> None:
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        with fails(errno.ENOENT):
            client.connect("s")
        listener.bind("s")
        listener.listen()
        os.rename("s", "t")
        client.connect("./t")
    assert Path("t").is_socket()
    with socket.socket(socket.AF_UNIX) as other:
        with fails(errno.EADDRINUSE):
            other.bind("t")
        with fails(errno.ECONNREFUSED):
            other.connect("t")


@on_both_systems
def test_chain_of_more_than_40_symbolic_links_fails() -> None:
    Path("0").touch()
    for number in range(41):
        os.symlink(str(number), str(number + 1))
    assert os.path.samefile("40", "0")
    with fails(errno.ELOOP):
        os.stat("41")


@on_both_systems
def test_extended_attributes_are_stored_and_copied() -> None:
    Path("f").touch()
    try:
        os.setxattr("f", "user.k", b"v")
    except OSError as error:
        assert os.getcwd() != "/data"
        pytest.skip(f"the real file system has no extended attributes: {error}")
    with fails(errno.EEXIST):
        os.setxattr("f", "user.k", b"w", os.XATTR_CREATE)
    shutil.copy2("f", "g")
    os.removexattr("f", "user.k")
    assert os.getxattr("g", "user.k") == b"v" and "user.k" not in os.listxattr("f")
    with fails(errno.ENODATA):
        os.getxattr("f", "user.k")


@on_both_systems
def test_directory_entries_and_capability_sets() -> None:
    os.mkfifo("pipe")
    (entry,) = os.scandir()
    assert isinstance(entry, os.DirEntry) and Path(entry).is_fifo() and not entry.is_file()
    assert entry.inode() == os.stat("pipe").st_ino
    assert {os.open, os.stat, os.unlink} <= os.supports_dir_fd and os.scandir in os.supports_fd


@on_both_systems
def test_times_of_a_directory_and_a_file_follow_a_rename() -> None:
    Path("f").touch()
    for path in (".", "f"):
        os.utime(path, (1, 2))
    changed = os.stat("f").st_ctime_ns
    time.sleep(0.02)
    os.rename("f", "g")
    assert os.stat(".").st_mtime > 2 == os.stat("g").st_mtime and os.stat("g").st_ctime_ns > changed


@on_both_systems
def test_modification_time_follows_writes() -> None:
    Path("f").touch()
    os.utime("f", (1, 2))
    assert os.path.getmtime("f") == 2
    Path("f").write_text("x")
    assert os.path.getmtime("f") == pytest.approx(time.time(), abs=60)


@on_both_systems
def test_sqlite_waits_for_a_locked_database() -> None:
    with (
        closing(sqlite3.connect("db", check_same_thread=False)) as one,
        closing(sqlite3.Connection("db")) as other,
    ):
        one.execute("create table t(n)")
        one.execute("insert into t values (1)")
        with (
            closing(sqlite3.connect("db", timeout=0.01)) as hasty,
            pytest.raises(sqlite3.OperationalError, match="lock"),
        ):
            hasty.execute("insert into t values (2)")
        committer = threading.Timer(0.02, one.commit)
        committer.start()
        with other:
            other.execute("insert into t values (3)")
        committer.join()
        assert one.execute("select * from t").fetchall() == [(1,), (3,)]


@on_both_systems
def test_sqlite_database_can_be_renamed_and_removed() -> None:
    with closing(sqlite3.connect("a.db")) as db:
        db.executescript("create table t(n); insert into t values (1); vacuum")
    os.rename("a.db", "b.db")
    with closing(sqlite3.connect("file:b.db?mode=ro", uri=True)) as db:
        assert db.execute("select * from t").fetchall() == [(1,)]
    os.remove("b.db")
    with closing(sqlite3.connect("b.db")) as db:
        assert db.execute("select * from sqlite_master").fetchall() == []
