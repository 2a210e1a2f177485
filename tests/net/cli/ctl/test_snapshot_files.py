"""Tests of the snapshot commands with invalid files, directories and flags."""

from __future__ import annotations

import errno
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tercet.core.apply_version import RAISED_REVISION
from tercet.core.command import Command, encode_command
from tercet.core.data_paths import PLACEHOLDER
from tercet.core.etcd.bbolt import HEAD_BYTES
from tercet.core.etcd.convert import state_of
from tercet.core.etcd.schema import EtcdState, encode_revision, encode_state
from tercet.core.etcd.snapshot import Export
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import finish
from tercet.core.raft.types import Entry
from tercet.core.wire.proto.internal_pb2 import RaiseRevision
from tercet.net.cli.ctl.definitions.etcdctl import ETCDCTL
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.real.backend import RealBackend
from tercet.net.real.disk import RealFile
from tercet.net.real.part_file import PartFile, PartFileError
from tercet.net.real.thread_pool import DiskThreads

from tests.support.core.etcd.snapshots import history, save
from tests.support.e2e.processes import TIMEOUT, UTL, wait_until


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a new directory that holds a garbage file and a subdirectory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "junk").write_bytes(b"junk" * 3000)
    (tmp_path / "folder").mkdir()
    return tmp_path


LOCAL = "default=http://localhost:2380"
NO_SCHEME = "URL scheme must be http, https, unix, or unixs: "


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("status folder", "open folder: is a directory"),
        ("status nowhere", "stat nowhere: no such file or directory"),
        ("status junk", "invalid database"),
        ("restore folder", "read folder: is a directory"),
        ("restore nowhere", "open nowhere: no such file or directory"),
        ("restore junk", "snapshot missing hash but --skip-hash-check=false"),
        ("restore junk --skip-hash-check", "invalid database"),
        ("restore junk --data-dir=.", 'data-dir "." not empty or could not be read'),
        ("restore junk --data-dir=junk", 'data-dir "junk" not empty or could not be read'),
        ("restore junk --wal-dir=folder", 'wal-dir "folder" exists'),
        (f"restore junk --initial-cluster={LOCAL},b=ftp://x:1", NO_SCHEME + "ftp://x:1"),
        ("restore junk --initial-cluster=default=h:1", NO_SCHEME + "h:1"),
        ("restore junk --initial-cluster=x", NO_SCHEME),
        ("restore junk --initial-advertise-peer-urls=x", NO_SCHEME + "x"),
        ("restore junk --initial-advertise-peer-urls=", NO_SCHEME),
        ("restore junk --initial-cluster=",
         'couldn\'t find local name "default" in the initial cluster configuration'),
        (f"restore junk --initial-cluster={LOCAL},b=http://localhost:2380",
         f"initial cluster b=http://localhost:2380,{LOCAL} has duplicate url"),
        (f"restore junk --initial-cluster={LOCAL},{LOCAL}"
         " --initial-advertise-peer-urls=http://localhost:2380,http://localhost:2380",
         f"initial cluster {LOCAL},{LOCAL} has duplicate url"),
    ],
)  # fmt: skip
def test_invalid_snapshot_input_fails_and_creates_nothing(
    here: Path, words: str, problem: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program(ETCDCTL, ["snapshot", *words.split()], {}) == 1
    errors = [line for line in capfd.readouterr().err.splitlines() if not line.startswith("{")]
    assert errors == [f"Error: {problem}"]
    assert sorted(path.name for path in here.iterdir()) == ["folder", "junk"]


@pytest.mark.parametrize("flags", ["--data-dir=new", "--data-dir=folder --wal-dir=log"])
def test_restore_on_a_full_disk_leaves_nothing_and_can_be_repeated(
    here: Path, flags: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    export = Export(encode_state(state_of(Machine()), lambda: ()))
    finish(export.measure())
    (here / "a.db").write_bytes(b"".join(export.chunks(4096)))
    words = ["snapshot", "restore", "a.db", *flags.split()]
    with monkeypatch.context() as patch:
        patch.setattr(RealFile, "write_at", fail)
        assert run_program(ETCDCTL, words, {}) == 1
    assert sorted(path.name for path in here.rglob("*")) == ["a.db", "folder", "junk"]
    assert run_program(ETCDCTL, words, {}) == 0


@pytest.mark.parametrize(
    ("flags", "problem"), [("", "expected sha256"), ("--skip-hash-check", "Error: invalid database")]
)
def test_restore_of_a_file_with_a_damaged_late_page_leaves_nothing(
    here: Path, flags: str, problem: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """Without the hash, the restore finds the damage after it has written a part of the database."""
    data = save(EtcdState(), history(9000))
    (here / "a.db").write_bytes(data.replace(encode_revision(8999, 0), encode_revision(1, 0)))
    assert run_program(ETCDUTL, ["snapshot", "restore", "a.db", *flags.split()], {}) == 1
    assert problem in capfd.readouterr().err
    assert sorted(path.name for path in here.iterdir()) == ["a.db", "folder", "junk"]


def test_restored_database_is_valid_only_once_its_pages_are_durable(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd does not know the mark of an unfinished restore, so the file itself must not look complete."""
    synced: list[bytes] = []
    sync = RealFile.sync

    async def record_sync(file: RealFile) -> None:
        await sync(file)
        synced.append(file.read_at(0, file.size()))

    monkeypatch.setattr(RealFile, "sync", record_sync)
    (here / "a.db").write_bytes(save(EtcdState(), history(100)))
    assert run_program(ETCDUTL, ["snapshot", "restore", "a.db"], {}) == 0
    complete = (here / "default.etcd/member/snap/db").read_bytes()
    assert synced == [bytes(HEAD_BYTES) + complete[HEAD_BYTES:], complete]


@pytest.mark.parametrize("command", ["snapshot status", "hashkv"])
def test_revision_of_a_snapshot_is_the_raised_one_before_any_write(
    here: Path, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    raised = 1_800_000_000_000_000
    machine = Machine()
    machine.apply_version.adopt(RAISED_REVISION, "the test")
    payload = RaiseRevision(revision=raised).SerializeToString()
    machine.apply(Entry(1, 1, encode_command(Command.RAISE_REVISION, 0, 0, payload)))
    export = Export(encode_state(state_of(machine), tuple))
    finish(export.measure())
    (here / "a.db").write_bytes(b"".join(export.chunks(4096)))
    assert run_program(ETCDUTL, [*command.split(), "a.db", "-w", "json"], {}) == 0
    output = json.loads(capsys.readouterr().out)
    assert output["hashRevision" if command == "hashkv" else "revision"] == raised


def test_part_file_replaces_neither_a_pipe_nor_a_link_that_cannot_be_followed(here: Path) -> None:
    os.mkfifo("pipe")
    os.symlink("loop", "loop")
    for name, cause in (("pipe", "is a pipe"), ("loop", "could not follow the link")):
        with pytest.raises(PartFileError, match=cause):
            PartFile(name)


def test_part_file_does_not_replace_directory(here: Path) -> None:
    file = PartFile("folder")
    with pytest.raises(PartFileError) as failed:
        file.finish()
    file.close()
    text = "could not rename folder.part to folder (rename folder.part folder: file exists)"
    assert str(failed.value) == text
    assert not (here / "folder.part").exists()


@pytest.mark.parametrize("leftover", [True, False])
def test_restore_of_etcds_database_path_in_a_tercet_directory_names_the_backend(
    here: Path, capsys: pytest.CaptureFixture[str], leftover: bool
) -> None:
    member = here / "old" / "member"
    (member / "snap").mkdir(parents=True)
    RealBackend(str(member / "backend"), DiskThreads(1)).close()
    if leftover:
        export = Export(encode_state(state_of(Machine()), tuple))
        finish(export.measure())
        (member / "snap" / "db").write_bytes(b"".join(export.chunks(4096)))
    assert run_program(ETCDUTL, ["snapshot", "restore", "old/member/snap/db", "--skip-hash-check"], {}) == 1
    assert f"use {member / 'backend'}" in capsys.readouterr().err
    assert not (here / "default.etcd").exists()


@pytest.mark.parametrize("command", ["snapshot restore --skip-hash-check", "snapshot status", "hashkv"])
def test_copy_of_the_placeholder_is_not_a_backup(
    here: Path, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    (here / "copy.db").write_bytes(PLACEHOLDER)
    assert run_program(ETCDUTL, [*command.split(), "copy.db"], {}) == 1
    assert "copy.db is a placeholder without data" in capsys.readouterr().err
    assert not (here / "default.etcd").exists()


def test_second_writer_of_a_path_does_not_damage_the_first_ones_file(here: Path) -> None:
    first = PartFile("a.db")
    first.write(b"first half, ")
    with pytest.raises(PartFileError, match=r"another process is writing a\.db\.part"):
        PartFile("a.db")
    first.write(b"second half")
    first.finish()
    second = PartFile("a.db")
    first.close()
    assert (here / "a.db.part").exists()
    second.close()
    assert (here / "a.db").read_bytes() == b"first half, second half"
    assert not (here / "a.db.part").exists()


def test_second_of_two_restores_into_one_directory_finds_it_in_use(
    here: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (here / "a.db").write_bytes(save(EtcdState(), history(3000)))
    with ThreadPoolExecutor(2) as threads:
        runs = [threads.submit(run_program, ETCDUTL, ["snapshot", "restore", "a.db"], {}) for _ in range(2)]
    assert sorted(run.result() for run in runs) == [0, 1]
    assert "not empty" in capfd.readouterr().err
    assert (here / "default.etcd/member/snap/db").exists()


@pytest.mark.costly
def test_terminated_restore_from_a_pipe_leaves_no_copy(here: Path) -> None:
    with subprocess.Popen([*UTL, "snapshot", "restore", "-"], stdin=subprocess.PIPE) as process:
        wait_until("the copy has begun", lambda: list(here.glob(".tercet-*/input")))
        process.terminate()
        assert process.wait(TIMEOUT) == -signal.SIGTERM
    assert not list(here.glob(".tercet-*"))
