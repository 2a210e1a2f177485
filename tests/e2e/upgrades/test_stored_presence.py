"""A stored presence table continues to follow the keys (``tests.support.e2e.stored_presence``)."""

from __future__ import annotations

from pathlib import Path

import pytest

import tercet

from tests.support.e2e.presence_machine import Fleet
from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.stored_presence import FLAGS, LEASE

pytestmark = pytest.mark.costly

STORED_CHANGES = [("first", False), ("gone", True), ("a", True), ("gone", False), ("last", False)]


def check_that_the_key_has_gone(member: Member) -> None:
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.call(Fleet.changed, "next")  # the table follows first in this entry
        assert db.call(Fleet.read) == ({}, [*STORED_CHANGES, ("a", False), ("next", False)])


@each_stored("presence-data")
def test_data_directory_is_opened(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    extract(stored, member.data_dir)
    (member.data_dir / "member/backend").unlink()  # the backup covers the rows, so replay the log
    with cluster:
        with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
            assert db.call(Fleet.read) == ({"a": 3}, STORED_CHANGES)
        tercetctl(member, "lease", "revoke", f"{LEASE:x}")
        check_that_the_key_has_gone(member)


@each_stored("presence-backup")
def test_backup_is_restored(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    restore(stored, member)
    with cluster:
        tercetctl(member, "del", "--prefix", "tercet/serve/")
        check_that_the_key_has_gone(member)


@each_stored("presence-export")
def test_export_is_imported(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS)
    [member] = cluster.members
    with cluster:
        tercetctl(member, "machine", "import", unpack(stored, tmp_path))
        check_that_the_key_has_gone(member)
