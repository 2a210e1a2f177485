"""Unit tests of the recovery hints."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from pathlib import Path

import pytest

from tercet.core.backend_schema import META_BUCKET, META_KEY, Meta, encode_meta
from tercet.core.errors import Corruption, Rejected
from tercet.core.members import MemberView
from tercet.core.raft.types import SnapshotMeta
from tercet.net.config.member_config import MemberConfig
from tercet.net.membership.recovery_hints import recovery_steps
from tercet.net.real.disk import RealDisk
from tercet.net.storage.wal import failure


def command(program: str, *words: str) -> str:
    return " ".join((program, *words))


def advice(
    directory: Path,
    problem: BaseException,
    *members: str,
    arguments: Sequence[str] = ("--name", "n1"),
    **config: str,
) -> str:
    """Return the recovery steps for n1, whose database lists ``members``."""
    disk = RealDisk()
    if members:
        (directory / "member").mkdir()
        backend = disk.open_backend(str(directory / "member" / "backend"))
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
    settings = MemberConfig(name="n1", data_dir=str(directory), **config)
    return recovery_steps(problem, disk, settings, command, arguments)


@pytest.mark.parametrize(("number", "output"), [
    (errno.ENOSPC, "no space left on the disk of"),
    (errno.EROFS, "is read-only"),
    (errno.EACCES, "cannot write to"),
    (errno.ENOTDIR, "must be a directory"),
])  # fmt: skip
def test_disk_error_hint_names_directory_and_remedy(tmp_path: Path, number: int, output: str) -> None:
    problem = OSError(number, "whatever")
    for one in (problem, failure("append", "/wal", problem)):
        found = advice(tmp_path, one)
        assert output in found and str(tmp_path) in found


def test_error_note_overrides_generic_hint(tmp_path: Path) -> None:
    problem = OSError(errno.EACCES, "listen tcp: permission denied")
    problem.add_note("take a higher port")
    assert advice(tmp_path, problem) == "take a higher port"


def test_self_explanatory_error_gets_no_hint(tmp_path: Path) -> None:
    assert advice(tmp_path, Rejected("in use"), "n1") == ""


def test_restore_steps_move_wal_dir_and_overwrite_nothing(tmp_path: Path) -> None:
    (tmp_path / "restored").mkdir()
    found = advice(tmp_path, Corruption("damage"), "n1", wal_dir="/wal")
    assert "up to revision 7" in found
    assert f"--data-dir {tmp_path}/restored2 " in found and "--wal-dir /wal.restored" in found
    assert "mv /wal /wal.damaged" in found and "mv /wal.restored /wal" in found
    assert found.endswith("tercet --name n1")


def test_two_member_cluster_needs_a_recovery_first(tmp_path: Path) -> None:
    found = advice(tmp_path, Corruption("damage"), "n1", "n2")
    assert "n2 has all the data but no quorum. Stop it, run 'tercetutl recover'" in found
    assert "member remove" not in found and "--endpoints http://n2:2379 member add n1" in found


def test_member_of_three_is_replaced(tmp_path: Path) -> None:
    found = advice(tmp_path, Corruption("damage"), "n1", "n2", "n3")
    assert "--endpoints http://n2:2379,http://n3:2379 member remove 0" in found
    assert "--initial-cluster-state=existing\n" in found
    assert "need a quorum" in found and "tercetutl recover" in found


def test_missing_database_suggests_snapshot_restore(tmp_path: Path) -> None:
    assert "tercetutl snapshot restore SNAPSHOT" in advice(tmp_path, Corruption("damage"))


def test_rejoin_command_drops_discovery_which_conflicts_with_the_initial_cluster(tmp_path: Path) -> None:
    found = advice(tmp_path, Corruption("damage"), "n1", "n2", "n3", arguments=["--discovery-srv=lab"])
    (start,) = [line.split()[1:] for line in found.splitlines() if line.startswith("  tercet ")]
    assert [flag.partition("=")[0] for flag in start] == ["--initial-cluster", "--initial-cluster-state"]
