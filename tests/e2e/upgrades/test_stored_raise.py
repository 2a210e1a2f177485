"""A raised revision, generations, idempotency keys and timers are kept (``tests.support.e2e.stored_raise``).

The age of a sample does not matter: a member counts the 24 hours of a stored key from its own start.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import tercet

from tests.support.e2e.bank import Bank
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.stored_raise import FLAGS, GENERATION, generation_at

pytestmark = pytest.mark.costly

#: Below every raised revision, whether it counts microseconds or ticks.
RAISED_MIN = 10**12


def check_revision(member: Member, db: tercet.SyncClient) -> None:
    saved = int(db.get("revision") or 0)
    assert saved > RAISED_MIN
    assert [db.get("before"), db.get("after")] == ["the raise"] * 2
    [after] = member.http("/v3/kv/range", {"key": "YWZ0ZXI=", "revision": saved})["kvs"]
    assert int(after["mod_revision"]) == saved
    with pytest.raises(AssertionError, match="has been compacted"):
        tercetctl(member, "get", "before", "--rev", 2)
    db.put("next", "")
    assert int(member.status()["header"]["revision"]) == saved + 2


def check_timers_and_keys(member: Member, db: tercet.SyncClient) -> None:
    wait_until("the due timer fires", lambda: "bob" in db.call(Bank.read))
    assert db.call(Bank.deposit, "ann", 100, idempotency_key="accepted") == 105
    with pytest.raises(tercet.Rejected, match="bob lacks 20 cents"):  # although he has 30 by now
        db.call(Bank.transfer, "bob", "ann", 20, idempotency_key="rejected")
    with pytest.raises(tercet.IdempotencyKeyReused):
        db.call(Bank.deposit, "ann", 101, idempotency_key="accepted")
    assert db.call(Bank.read) == {"ann": 75, "bob": 30}
    timers = tercetctl(member, "machine", "timers", "bank")
    arguments = timers.replace(" ", "").partition("transfer")[2].strip()
    assert arguments in (
        '["ann","cem",7]',
        '{"source":"ann","target":"cem","cents":7}',
    )  # 0.2 and 0.3
    assert "bob" not in timers


@pytest.mark.parametrize("source", ["backend", "wal"])
@each_stored("raised-data")
def test_data_directory_is_opened(stored: Path, source: str, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    extract(stored, member.data_dir)
    if source == "wal":
        (member.data_dir / "member/backend").unlink()
    with cluster, tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        check_revision(member, db)
        check_timers_and_keys(member, db)
        assert generation_at(member) == GENERATION


@each_stored("raised-backup")
def test_backup_is_restored(stored: Path, tmp_path: Path) -> None:
    """With etcd's flags, the restore does not raise the revision again."""
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    restore(stored, member)
    with cluster, tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        check_revision(member, db)
        check_timers_and_keys(member, db)
        assert generation_at(member) == GENERATION


@each_stored("raised-export")
def test_export_is_imported(stored: Path, tmp_path: Path) -> None:
    """The revision and the generation belong to a cluster, so an export has neither."""
    cluster = Cluster(tmp_path, flags=FLAGS)
    [member] = cluster.members
    with cluster, tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        tercetctl(member, "machine", "import", unpack(stored, tmp_path))
        check_timers_and_keys(member, db)
        assert generation_at(member) == 2
