"""An etcd database round-trips through backend rows, even with a concurrent compaction."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest

from tercet.core.auth.values import Role, User, encode_role, encode_user
from tercet.core.backend_schema import META_BUCKET, META_KEY, decode_meta, load_machine
from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.convert import StoredKeys, StoredState
from tercet.core.etcd.restore import RestoreJob
from tercet.core.etcd.schema import EtcdState, StoredAuth, StoredLease
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.machine import Machine
from tercet.core.members import MemberView
from tercet.core.mvcc.chunks import data_in
from tercet.core.mvcc.record import Record, make_record, make_tombstone

from tests.support.core.etcd.snapshots import FULL, history, key_entries, load, plain, save

MEMBERS = [
    MemberView(7, "a", ("http://a:1",)),
    MemberView(3, "b", ("http://b:1",), ("http://b:2",)),
    MemberView(9, "", ("http://c:1",), is_learner=True),
]


class Table:
    """Rows in memory."""

    def __init__(self) -> None:
        self.rows: dict[str, dict[bytes, bytes]] = {}

    def put(self, bucket: str, key: bytes, value: bytes | None) -> None:
        if value is None:
            self.rows.get(bucket, {}).pop(key, None)
        else:
            self.rows.setdefault(bucket, {})[key] = value

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self.rows.get(bucket, {}).get(key)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = self.rows.get(bucket, {})
        found = [(key, rows[key]) for key in sorted(rows) if key >= start and (end is None or key < end)]
        return iter(found[:limit] if limit else found)


def restored(data: bytes, members: list[MemberView] = MEMBERS) -> Table:
    source = Import(lambda offset, length: data[offset : offset + length], len(data))
    table = Table()
    for bucket, key, value in RestoreJob(source, members, 3, 1, machines=()).changes():
        table.put(bucket, key, value)
    return table


def machine_in(table: Table) -> Machine:
    loaded = load_machine(table)
    store = loaded.machine.store

    def fetch(mod_revision: int, sub: int) -> bytes:
        for _, row in table.scan("key"):
            data = data_in(row, mod_revision, sub)
            if data is not None:
                return data
        raise AssertionError((mod_revision, sub))

    store.value_cache.fetch = fetch
    return loaded.machine


def export(table: Table, machine: Machine) -> bytes:
    row = table.get(META_BUCKET, META_KEY)
    assert row is not None
    meta = decode_meta(row)
    keys = StoredKeys(table, meta.compacted, machine.store.holds, lambda: machine.store.compacted)
    made = Export(StoredState(table, meta, keys, "1.0").buckets)
    for _ in made.measure():
        pass
    return b"".join(made.chunks(4096))


@pytest.mark.parametrize("count", [0, 40, 2000])
def test_snapshot_round_trips_through_backend_rows(count: int) -> None:
    table = restored(save(FULL, history(count)))
    machine = machine_in(table)
    state, records = load(export(table, machine))
    assert plain(state.auth) == plain(FULL.auth)
    assert (state.leases, state.alarms) == (list(FULL.leases), list(FULL.alarms))
    assert (state.compacted, state.cluster_version, state.applied_index) == (20, "3.4.0", 3)
    assert [member.id for member in state.members] == [3, 7, 9]
    kept = [record for record in history(count) if machine.store.holds(*place(record))]
    assert records == kept
    assert [r for r in kept if r.mod_revision > 20] == [r for r in history(count) if r.mod_revision > 20]


def place(record: Record) -> tuple[bytes, int, int]:
    return record.key, record.mod_revision, record.sub


def test_restored_rows_load_into_state_machine() -> None:
    machine = machine_in(restored(save(FULL, history(200))))
    assert machine.revision == 203
    assert [member.is_learner for member in machine.members.all()] == [False, False, True]
    lease = machine.lessor.get(5)
    assert lease is not None
    assert (lease.ttl, lease.remaining, list(lease.keys)) == (1000, 333, [b"first"])
    store = machine.store
    record = store.latest(b"b")
    assert record is not None
    assert store.data_of(record) == make_record(b"b", 203, 203, 1, 1, b"two", 0).data
    assert machine.auth.enabled


def test_empty_database_resumes_at_compaction_revision() -> None:
    state = msgspec.structs.replace(EtcdState(), compacted=50)
    assert machine_in(restored(save(state, ()))).revision == 50


def test_compaction_between_passes_does_not_change_export() -> None:
    """The second pass must skip exactly the records that the first pass found compacted."""
    table = restored(save(msgspec.structs.replace(FULL, compacted=-1), history(300)))
    machine = machine_in(table)
    row = table.get(META_BUCKET, META_KEY)
    assert row is not None
    keys = StoredKeys(table, 100, machine.store.holds, lambda: machine.store.compacted)
    machine.store.compact(100)
    while not machine.store.purge(1000):
        pass
    first = list(keys())
    machine.store.compact(250)
    while not machine.store.purge(1000):
        pass
    assert list(keys()) == first
    assert 0 < len(first) < len(history(300))
    fresh = StoredKeys(table, 100, machine.store.holds, lambda: machine.store.compacted)
    assert len(list(fresh())) == len(history(300))  # after a later compaction, nothing can be skipped safely


@pytest.mark.parametrize("lease", [StoredLease(0, 10), StoredLease(5, 10_000_000_000)])
def test_restore_rejects_invalid_state(lease: StoredLease) -> None:
    data = save(EtcdState(leases=(lease,)), ())
    with pytest.raises(DamagedDatabase, match="contains invalid state"):
        restored(data)


@pytest.mark.costly
def test_measured_layout_is_exact_around_a_full_page() -> None:
    """The sizes, which are computed without the values, count a tombstone and omit a compacted record."""
    state = msgspec.structs.replace(EtcdState(), compacted=3)
    for size in range(3850, 4000):
        records = [
            make_record(b"a", 2, 2, 0, 1, b"old", 0),
            make_record(b"a", 2, 3, 0, 2, bytes(size), 0),
            make_record(b"b", 4, 4, 0, 1, b"", 0),
            make_tombstone(b"b", 5, 0),
        ]
        table = restored(save(state, records))
        assert load(export(table, machine_in(table)))[1] == records[1:]


def test_tombstone_keys_have_a_suffix() -> None:
    rows = dict(key_entries(history(20)))
    assert len({len(name) for name in rows}) == 2  # with and without the tombstone suffix


def test_export_sorts_negative_lease_ids_and_long_names_as_etcd_does() -> None:
    names = ["a", "b" * 300, "c", "d" * 300, "é"]
    auth = StoredAuth(
        enabled=False,
        revision=9,
        users={name.encode(): encode_user(User(name)) for name in names},
        roles={name.encode(): encode_role(Role(name)) for name in names},
    )
    leases = [StoredLease(5, 60, 30), StoredLease(-5, 60)]
    table = restored(save(EtcdState(auth=auth, leases=leases), ()))
    state, _ = load(export(table, machine_in(table)))
    assert (state.auth, state.leases) == (auth, leases)
