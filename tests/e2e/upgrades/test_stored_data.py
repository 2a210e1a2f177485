"""This build serves the data that earlier builds have saved (``tests.support.e2e.stored_data``).

Format 4 has three backups, because its state machines changed twice without a new version.
"""

from __future__ import annotations

import json
import lzma
from pathlib import Path

import msgspec
import pytest

import tercet
from tercet.core import __version__
from tercet.core.data_format import DATA_FORMAT
from tercet.core.revision_raise import TICKS
from tercet.net.cli.ctl.definitions.etcdutl import ETCDUTL
from tercet.net.cli.ctl.run import run_program
from tercet.net.statemachine.admin.backup_rows import machine_rows_of
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.evolution.schema import Schema

from tests.support.e2e.processes import TIMEOUT, Cluster
from tests.support.e2e.samples import each_stored, extract, read_backup, restore, tercetctl, unpack
from tests.support.e2e.shop import Shop, Sold
from tests.support.e2e.stored_data import FLAGS, LEASE

pytestmark = pytest.mark.needs("etcdctl")


def use_machine(db: tercet.SyncClient) -> None:
    assert db.call(Shop.numbers) == {"tea": 1, "jam": 2}
    assert db.call(Shop.swap_note, "restored") == "saved"
    assert db.call(Shop.sell, "oil") == 3
    db.call(Shop.sell_later, "wine", 0.0)  # replaces the stored timer
    with db.subscribe(Shop, Sold, name="mailer") as events:
        for number, item in enumerate(["jam", "oil", "wine"], 2):
            assert next(events) == (number, Sold(item, number))


def use_everything(cluster: Cluster) -> None:
    [member] = cluster.members

    def as_ann(command: str) -> str:
        return cluster.etcdctl("--user=ann:secret", *command.split(), check=False)

    assert as_ann("get /app/ --prefix").split() == ["/app/key", "new", "/app/leased", "value"]
    assert as_ann("get /app/key --rev 5").split() == ["/app/key", "old"]
    assert "compacted" in as_ann("get /app/key --rev 2 --keys-only")
    assert "permission denied" in as_ann("put /other value")
    assert as_ann("put /app/key newer") == "OK\n"
    assert "TTL(3600)" in as_ann(f"lease keep-alive --once {LEASE:x}")
    assert "revoked" in as_ann(f"lease revoke {LEASE:x}")
    assert as_ann("get /app/ --prefix").split() == ["/app/key", "newer"]
    assert member.http("/v2/keys/queue")["node"]["nodes"][0]["value"] == "saved"
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT, user="root", password="secret") as db:
        use_machine(db)
    assert (member.data_dir / "member/format").read_text().split() == [str(DATA_FORMAT), __version__]


@each_stored("backup")
def test_status_names_the_build(stored: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run_program(ETCDUTL, ["snapshot", "status", unpack(stored, tmp_path)], {}) == 0
    output, log = capfd.readouterr()
    assert "state machine shop (version: 1, rows: 7," in output
    _, version, commit = stored.name.removesuffix(".db.xz").split("-")
    assert json.loads(log)["format"] == int(version)
    assert (f"+g{commit}" if int(version) >= 6 else "0.1.0") in json.loads(log)["build"]


@each_stored("backup")
def test_backup_has_the_rows_that_protect_events_and_timers_in_a_deployment(stored: Path) -> None:
    rows = dict(machine_rows_of(read_backup(lzma.decompress(stored.read_bytes()))))
    assert rows[b"shop/newest-events\0Sold"] == b"\2"
    by_position = rows.get(b"shop/timer-counts\0[sell")
    by_name = rows.get(b"shop/timer-counts\0{sell")  # from 0.3 on
    assert {by_position, by_name} == {b"\1", None}
    assert b"shop/event-types\0Sold" not in rows
    schema = msgspec.msgpack.decode(rows[b"*schemas\0shop"], type=Schema)
    assert schema.stored_events == definition_of(Shop).schema.events


@each_stored("backup")
def test_backup_has_its_time_from_apply_version_12_on(stored: Path) -> None:
    backup = read_backup(lzma.decompress(stored.read_bytes()))
    assert (backup.saved_at() > TICKS.start) == (backup.versions.apply >= 12)


@pytest.mark.costly
@each_stored("backup")
def test_backup_is_restored(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    restore(stored, member)
    with cluster:
        use_everything(cluster)


@pytest.mark.costly
@each_stored("data")
@pytest.mark.parametrize("source", ["backend", "wal"])
def test_data_directory_is_opened(stored: Path, source: str, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    extract(stored, member.data_dir)
    if source == "wal":
        (member.data_dir / "member/backend").unlink()
    with cluster:
        use_everything(cluster)


@pytest.mark.costly
@each_stored("export")
def test_export_is_imported(stored: Path, tmp_path: Path) -> None:
    with Cluster(tmp_path, flags=FLAGS) as cluster:
        tercetctl(cluster.members[0], "machine", "import", unpack(stored, tmp_path))
        with tercet.connect_sync(cluster.endpoints, timeout=TIMEOUT) as db:
            use_machine(db)
