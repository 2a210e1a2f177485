"""Timers and idempotency keys keep their names and types (``tests.support.e2e.stored_names``)."""

from __future__ import annotations

from decimal import Decimal
from pathlib import Path

import pytest

import tercet

from tests.support.e2e.flags import Flag, Flags, OldFlags, TooExpensive
from tests.support.e2e.processes import TIMEOUT, Cluster, Member, wait_until
from tests.support.e2e.samples import each_stored, extract, restore, tercetctl, unpack
from tests.support.e2e.stored_names import FLAGS

pytestmark = pytest.mark.costly


def check_names(member: Member) -> None:
    with tercet.connect_sync(member.endpoint, timeout=TIMEOUT) as db:
        assert db.call(OldFlags.quote, idempotency_key="result") == "abcd"
        with pytest.raises(tercet.Unavailable, match="was applied earlier"):
            db.call(Flags.quote, idempotency_key="result")
        with pytest.raises(TooExpensive) as raised:
            db.call(Flags.quote, idempotency_key="error")
        assert raised.value.price == Decimal("1.10")

        tercetctl(member, "machine", "retry-timer", "flags", "beta")
        wait_until("a suspension", lambda: "suspended" in tercetctl(member, "machine", "timers", "flags"))
        assert db.call(Flags.get, "beta") == Flag(True, "ann")
    assert '"key":"distant"' in tercetctl(member, "machine", "timers", "flags").replace(" ", "")


@each_stored("names-data", "names-backup", "names-export")
def test_sample_is_opened(stored: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, flags=FLAGS, token="etcd-cluster")
    [member] = cluster.members
    if stored.name.startswith("names-data"):
        extract(stored, member.data_dir)
    if stored.name.startswith("names-backup"):
        restore(stored, member)
    with cluster:
        if stored.name.startswith("names-export"):
            tercetctl(member, "machine", "import", unpack(stored, tmp_path))
        check_names(member)
