"""Tests of the commands that work on the data directory of a stopped member."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from tercet.net.cli.ctl.connect import world
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.common.safeguards import VARIABLE
from tercet.net.config.data_directory import DataDirectory

#: Opens a backend like a member, prints "open", and holds it until stdin closes.
HOLDER = """
import lmdb, sys
held = lmdb.open(sys.argv[1], subdir=False)
print("open", flush=True)
sys.stdin.read()
"""


async def _fill(path: Path) -> None:
    backend = world().disk.open_backend(str(path))
    await backend.commit([("keys", b"k", b"v")])
    backend.close()


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """Return a data directory whose WAL is in the separate directory ``log``."""
    member = tmp_path / "data" / "member"
    member.mkdir(parents=True)
    DataDirectory(world(), str(member.parent)).mark()
    trio.run(_fill, member / "backend")
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "0-0.wal").touch()
    return tmp_path / "data"


@contextmanager
def held(backend: Path) -> Iterator[None]:
    command = [sys.executable, "-c", HOLDER, str(backend)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "open\n"
        yield
        holder.communicate("")


def defrag(capfd: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    return (run_program(ETCDUTL, ["defrag", *words], {}), *capfd.readouterr())


def test_defrag_with_separate_wal_requires_wal_dir_flag(
    data_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    log = data_dir / "member" / "wal"
    status, _, err = defrag(capfd, f"--data-dir={data_dir}")
    assert status == 1
    assert err.endswith(f"(there is no WAL in {log}: specify its directory with --wal-dir)\n")
    found = defrag(capfd, f"--data-dir={data_dir}", f"--wal-dir={data_dir.parent / 'log'}")
    assert found == (0, "", "")


def test_defrag_on_a_full_disk_reports_the_cause(
    data_dir: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(data_dir)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    status, _, err = defrag(capfd, f"--data-dir={data_dir}", f"--wal-dir={data_dir.parent / 'log'}")
    assert status == 1 and err.endswith("but the disk has 0 MiB)\n")


def test_defrag_rejects_directory_in_use(data_dir: Path, capfd: pytest.CaptureFixture[str]) -> None:
    backend, log = data_dir / "member" / "backend", data_dir.parent / "log"
    before = backend.stat().st_ino
    lock = world().disk.lock(str(log / "lock"))
    in_use = f"(cannot open database at {backend} (the data directory is in use))\n"
    status, _, err = defrag(capfd, f"--data-dir={data_dir}", f"--wal-dir={log}")
    lock.release()
    assert (status, err.endswith(in_use), backend.stat().st_ino) == (1, True, before)


def test_defrag_detects_running_member_despite_wrong_wal_dir(
    data_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    backend, log = data_dir / "member" / "backend", data_dir.parent / "log"
    before = backend.stat().st_ino
    with held(backend):
        status, _, err = defrag(capfd, f"--data-dir={data_dir}", f"--wal-dir={log}", "--timeout=60ms")
        assert (status, backend.stat().st_ino) == (1, before)
        assert "the data directory is in use" in err
    assert defrag(capfd, f"--data-dir={data_dir}", f"--wal-dir={log}")[0] == 0
    assert backend.stat().st_ino != before


def test_defrag_without_its_safeguard_needs_no_wal_but_a_stopped_member(
    data_dir: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(VARIABLE, "defrag-lock")
    assert defrag(capfd, f"--data-dir={data_dir}") == (0, "", "")
    with held(data_dir / "member" / "backend"):
        _, _, error = defrag(capfd, f"--data-dir={data_dir}", "--timeout=1ms")
    assert "in use" in error


def test_recovery_does_not_skip_a_member_whose_wal_is_elsewhere(
    data_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program(ETCDUTL, ["recover", str(data_dir)], {}) == 1
    assert "--wal-dir" in capfd.readouterr().err
