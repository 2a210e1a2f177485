"""What is advised when a member cannot go on, without a member."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, encode_meta
from tercet.core.errors import Corruption, Rejected
from tercet.core.members import MemberView
from tercet.core.raft.types import SnapshotMeta
from tercet.net.config import MemberConfig
from tercet.net.real.disk import RealDisk
from tercet.net.startup.recovery_hints import way_out
from tercet.net.storage.wal import failure


def command(program: str, *words: str) -> str:
    return " ".join((program, *words))


def advice(folder: Path, problem: BaseException, *members: str, **config: str) -> str:
    """For n1 whose database knows these members."""
    disk = RealDisk()
    if members:
        (folder / "member").mkdir()
        backend = disk.open_backend(str(folder / "member" / "backend"))
        views = [
            MemberView(number, name, (f"http://{name}:2380",), (f"http://{name}:2379",))
            for number, name in enumerate(members)
        ]
        meta = Meta(9, 1, 7, -1, SnapshotMeta(9, 1, ()))
        backend.commit_now([
            *(("members", bytes([view.id]), view.message().SerializeToString()) for view in views),
            (META_BUCKET, META_KEY, encode_meta(meta)),
        ])  # fmt: skip
        backend.close()
    settings = MemberConfig(name="n1", data_dir=str(folder), **config)
    return way_out(problem, disk, settings, command, ["--name", "n1"])


@pytest.mark.parametrize(("number", "said"), [
    (errno.ENOSPC, "no space left on the disk of"),
    (errno.EROFS, "can only be read"),
    (errno.EACCES, "may not write"),
    (errno.ENOTDIR, "must name a folder"),
])  # fmt: skip
def test_an_error_of_the_disk_names_the_place_and_what_to_do(tmp_path: Path, number: int, said: str) -> None:
    problem = OSError(number, "whatever")
    for one in (problem, failure("append", "/wal", problem)):
        found = advice(tmp_path, one)
        assert said in found and str(tmp_path) in found


def test_who_raised_an_error_may_know_what_to_do(tmp_path: Path) -> None:
    problem = OSError(errno.EACCES, "listen tcp: permission denied")
    problem.add_note("take a higher port")
    assert advice(tmp_path, problem) == "take a higher port"


def test_what_says_everything_itself_gets_no_advice(tmp_path: Path) -> None:
    assert advice(tmp_path, Rejected("in use"), "n1") == ""


def test_a_log_elsewhere_is_moved_too_and_nothing_is_overwritten(tmp_path: Path) -> None:
    (tmp_path / "restored").mkdir()
    found = advice(tmp_path, Corruption("damage"), "n1", wal_dir="/wal")
    assert "up to revision 7" in found
    assert f"--data-dir {tmp_path}/restored2 " in found and "--wal-dir /wal.restored" in found
    assert "mv /wal /wal.damaged" in found and "mv /wal.restored /wal" in found
    assert found.endswith("tercet --name n1")


def test_one_of_two_needs_the_other_to_decide_alone_first(tmp_path: Path) -> None:
    found = advice(tmp_path, Corruption("damage"), "n1", "n2")
    assert "n2 holds everything, but cannot decide alone. Start it once with --force-new-cluster" in found
    assert "member remove" not in found and "--endpoints http://n2:2379 member add n1" in found


def test_one_of_three_is_replaced(tmp_path: Path) -> None:
    found = advice(tmp_path, Corruption("damage"), "n1", "n2", "n3")
    assert "--endpoints http://n2:2379,http://n3:2379 member remove 0" in found
    assert found.endswith("--initial-cluster-state existing")


def test_without_a_database_the_newest_snapshot_is_what_is_left(tmp_path: Path) -> None:
    assert "tercetutl snapshot restore SNAPSHOT" in advice(tmp_path, Corruption("damage"))
