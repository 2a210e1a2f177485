"""A program neither changes the process that runs the test, nor learns about the real machine."""

from __future__ import annotations

import errno
import gc
import logging
import os
import platform
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from logging.handlers import RotatingFileHandler
from pathlib import Path

import pytest

from tests.support.sim.host_os.programs import kill, leaves_nothing_behind, run

__all__ = ["leaves_nothing_behind"]


def test_log_handler_of_a_program_does_not_outlive_the_run(tmp_path: Path) -> None:
    log = logging.getLogger("isolation")

    def program() -> str:
        log.addHandler(RotatingFileHandler(tmp_path / "log", maxBytes=20, backupCount=1))
        log.error("in the run")
        return (tmp_path / "log").read_text()

    assert run(program)[0] == run(program)[0] == "in the run\n"
    log.error("this record would start a new, real file")
    assert log.handlers == []


@pytest.mark.parametrize("generation", [1, 2])
def test_killed_program_that_collected_garbage_is_finalized_in_the_run(generation: int) -> None:
    def write_at_last() -> Iterator[None]:
        try:
            yield
        finally:
            Path("late").touch()

    def program() -> None:
        next(suspended := write_at_last())
        cycle: list[object] = [suspended]
        cycle.append(cycle)
        gc.collect(generation)  # moves the cycle to the oldest generation
        time.sleep(100)

    assert kill(program) == []
    gc.collect()
    assert os.listdir() == []


def test_run_restores_the_settings_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    log = logging.getLogger("isolation")

    def settings() -> object:
        os.umask(mask := os.umask(0))
        hooks = sys.stdout, sys.stderr, sys.excepthook, threading.excepthook
        loggers = log.level, log.disabled, set(logging.root.handlers), logging.root.manager.disable
        interpreter = list(sys.argv), sys.stdin, sys.getrecursionlimit()
        return dict(os.environ), mask, socket.getdefaulttimeout(), hooks, loggers, interpreter

    def program() -> None:
        os.environ["ADDED"] = os.environ["CHANGED"] = os.environ.pop("REMOVED")
        os.umask(0o123)
        socket.setdefaulttimeout(3)
        sys.stdout = sys.stderr = open("output", "w")  # noqa: SIM115
        sys.excepthook = threading.excepthook = print
        sys.stdin = sys.stdout
        sys.argv.append("--verbose")
        sys.setrecursionlimit(12_345)
        log.setLevel(logging.DEBUG)
        log.disabled = True
        logging.root.handlers.clear()
        logging.disable()

    monkeypatch.setenv("CHANGED", "1")
    monkeypatch.setenv("REMOVED", "2")
    before = settings()
    run(program)
    assert settings() == before


def test_program_sees_its_host_instead_of_the_machine() -> None:
    def program() -> None:
        assert time.ctime() == time.ctime(time.time())
        assert time.asctime() == time.ctime(time.time())
        assert os.times().elapsed == time.monotonic()
        assert os.uname().nodename == platform.node() == "app"
        assert (os.getppid(), os.getcwdb()) == (1, b"/data")
        used = shutil.disk_usage("/").used
        Path("file").write_bytes(bytes(8192))
        assert shutil.disk_usage("/data").used == shutil.disk_usage("/").used == used + 8192

    run(program)
    assert platform.node() == os.uname().nodename != "app"


def test_waiting_for_a_signal_blocks_in_virtual_time() -> None:
    def program() -> None:
        threading.Timer(0.5, Path("alive").touch).start()
        signal.pause()
        Path("woken").touch()

    assert kill(program) == ["/data/alive"]


def test_less_usual_file_calls_use_the_simulated_disk() -> None:
    def program() -> None:
        os.mkdir(mode=0o700, path="directory")
        os.fchdir(os.open("directory", os.O_RDONLY))
        descriptor = os.open("file", os.O_RDWR | os.O_CREAT)
        os.pwritev(descriptor, [b"a", b"b"], 1)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.fsync(fd=descriptor)
        os.lchown("file", 0, 0)
        with open(file=descriptor, mode="rb") as file:
            assert file.read() == Path("/data/directory/file").read_bytes() == b"\0ab"
        with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
            os.readlink("file")
        with pytest.raises(OSError, match="Real directories and devices are read-only"):
            os.rename(Path(__file__).parent, "moved")

    run(program)


def test_host_removes_and_renames_real_files_only_on_its_own_disk(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    inbox = tmp_path_factory.mktemp("inbox")
    for name in ("moved", "removed"):
        (inbox / name).write_text(name)
    (inbox / "link").symlink_to("moved")

    def program() -> dict[str, str]:
        (inbox / "moved").rename(inbox / "done")
        (inbox / "link").rename(inbox / "dangling")
        assert os.readlink(inbox / "dangling") == "moved"
        (inbox / "dangling").unlink()
        with open(inbox / "removed") as file:
            (inbox / "removed").unlink()
            assert file.read() == "removed"
        return {path.name: path.read_text() for path in inbox.iterdir()}

    contents, _ = run(program)
    assert contents == {"done": "moved"}
    assert sorted(os.listdir(inbox)) == ["link", "moved", "removed"]
