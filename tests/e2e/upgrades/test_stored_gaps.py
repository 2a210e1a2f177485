"""The gaps between the numbers of events are kept (``tests.support.e2e.stored_gaps``)."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.processes import TIMEOUT, Cluster, Member
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.shop import Shop, Sold
from tests.support.e2e.stored_gaps import FLAGS

pytestmark = pytest.mark.costly


def check_events(member: Member) -> None:
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        db.call(Shop.sell, "next")
        events = {sale.item: number for number, sale in islice(db.subscribe(Shop, Sold, since=0), 4)}
        raised = events["recovered"]
        assert raised > 10**12
        assert events == {"first": 1, "imported": 5, "recovered": raised, "next": raised + 1}
        for since in (2, 3, 6):
            with pytest.raises(tercet.EventsLost, match=f"no event {since}:"):
                next(db.subscribe(Shop, Sold, since=since))
    assert f"{raised}  Sold" in tercetctl(member, "machine", "events", "shop")
    response = member.http("/v3/machine/events", {"machine": "shop", "after": 5})
    assert (response["first"], response["skipped"]) == (str(raised), str(raised - 6))


@each_stored("gaps-data")
def test_data_directory_is_opened(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    extract(stored, member.data_dir)
    (member.data_dir / "member/backend").unlink()  # the backup covers the rows, so replay the log
    with cluster:
        check_events(member)


@each_stored("gaps-backup")
def test_backup_is_restored(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    restore(stored, member)
    with cluster:
        check_events(member)


@each_stored("gaps-export")
def test_export_is_imported(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS)
    [member] = cluster.members
    with cluster:
        tercetctl(member, "machine", "import", unpack(stored, tmp_path))
        check_events(member)
