"""Export and import of etcd snapshot files."""

from __future__ import annotations

import hashlib
import io
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.etcd.bbolt import DamagedDatabase
from tercet.core.etcd.schema import (
    FUTURE_DATE,
    SAVED_AT,
    EtcdState,
    decode_record,
    decode_state,
    encode_revision,
    encode_state,
    no_entries,
)
from tercet.core.etcd.snapshot import (
    HASH_BYTES,
    DatabaseHash,
    Export,
    database_writes,
    has_hash,
    snapshot_status,
)
from tercet.core.mvcc.incremental import finish
from tercet.core.mvcc.record import make_record
from tercet.core.wire.proto import kv_pb2

from tests.support.core.etcd.snapshots import FULL, history, key_entries, load, plain, save


@pytest.mark.parametrize("count", [0, 5, 3000])
def test_state_and_keys_round_trip(count: int) -> None:
    records = history(count)
    state, found = load(save(FULL, records))
    assert plain(state) == plain(FULL)
    assert found == records


def test_empty_state_round_trips() -> None:
    state, found = load(save(EtcdState(), ()))
    assert plain(state) == plain(EtcdState())
    assert found == []


def test_last_chunk_is_sha256_of_database() -> None:
    data = save(FULL, history(500), chunk_bytes=1000)
    assert data[-HASH_BYTES:] == hashlib.sha256(data[:-HASH_BYTES]).digest()
    assert has_hash(len(data))
    assert not has_hash(len(data) - HASH_BYTES)
    assert not has_hash(len(data) - 7)


def test_export_fails_before_its_hash_if_the_entries_differ_from_the_measured_ones() -> None:
    entries = {b"a": b"x"}
    export = Export([(b"key", entries.items)])
    finish(export.measure())
    entries[b"a"] = b"x" * 5000
    with pytest.raises(DamagedDatabase, match="planned 5 pages"):
        list(export.chunks(4096))


def test_single_pass_writes_the_same_database_which_is_invalid_until_the_end() -> None:
    records = history(3000)
    buckets = encode_state(FULL, partial(next, iter([key_entries(records)])))  # a second call fails
    file = io.BytesIO()
    for offset, data in database_writes(buckets):
        with pytest.raises(DamagedDatabase):
            load(file.getvalue())
        file.seek(offset)
        file.write(data)
    assert file.getvalue() == save(FULL, records)[:-HASH_BYTES]


def test_imported_record_has_the_encoding_of_a_local_put() -> None:
    """Members compare hashes of these bytes."""
    record = make_record(b"key", 2, 300, 0, 7, b"value", -5)
    assert record.data is not None
    version_first, unknown_field = b"\x20\x07", b"\x78\x01"
    foreign = msgspec.structs.replace(record, data=version_first + record.data + unknown_field)
    assert load(save(FULL, [foreign]))[1] == [record]


def test_import_and_status_reject_an_invalid_record() -> None:
    data = save(FULL, [msgspec.structs.replace(history(0)[0], data=b"\xff")])
    with pytest.raises(DamagedDatabase, match="cannot be decoded"):
        load(data)
    with pytest.raises(DamagedDatabase, match="cannot be decoded"):
        snapshot_status(lambda offset, length: data[offset : offset + length], len(data))


def test_snapshot_status_counts_the_keys_that_exist() -> None:
    records = history(100)
    data = save(FULL, records)
    status = snapshot_status(lambda offset, length: data[offset : offset + length], len(data))
    latest = {record.key: record.version for record in records}
    assert (status.revision, status.total_key) == (103, sum(map(bool, latest.values())))
    assert status.total_key < len(records)
    assert status.total_size == len(data) - HASH_BYTES


def test_database_hash_excludes_applied_index() -> None:
    def computed(index: int, version: str) -> int:
        state = msgspec.structs.replace(FULL, applied_index=index, cluster_version=version)
        summed = DatabaseHash(encode_state(state, lambda: key_entries(history(1500))))
        steps = sum(1 for _ in summed.compute())
        assert steps > 1
        return summed.value

    assert computed(1, "3.4.0") == computed(2, "3.4.0")
    assert computed(1, "3.4.0") != computed(1, "3.5.0")


@pytest.mark.parametrize("label", [SAVED_AT, FUTURE_DATE])
def test_database_hash_excludes_what_depends_on_a_members_clock(label: bytes) -> None:
    summed = DatabaseHash([(label + b"1", no_entries)])
    finish(summed.compute())
    assert summed.value == 0


def put(**changes: Any) -> bytes:
    """Return a put that is valid at revision 5 without the changes."""
    fields = {"key": b"k", "create_revision": 5, "mod_revision": 5, "version": 1} | changes
    return kv_pb2.KeyValue(**fields).SerializeToString()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (encode_revision(5, 0) + b"x", put()),
        (encode_revision(5, 0).replace(b"_", b"-"), put()),
        (encode_revision(5, -1), put()),
        (encode_revision(5, 0), put(key=b"")),
        (encode_revision(5, 0), put(create_revision=0)),
        (encode_revision(5, 0), put(create_revision=6)),
        (encode_revision(5, 0), put(mod_revision=6)),
        (encode_revision(5, 0), put(version=0)),
        (b"short", b""),
        (encode_revision(5, 0), b"\xff"),
        (encode_revision(-1, 0) + b"t", kv_pb2.KeyValue(key=b"k").SerializeToString()),
        (encode_revision(5, 0) + b"t", b""),
    ],
)
def test_decode_record_rejects_invalid_record(name: bytes, value: bytes) -> None:
    with pytest.raises(DamagedDatabase):
        decode_record(name, value)


@pytest.mark.parametrize(
    ("bucket", "key", "value"),
    [
        (b"lease", b"12345678", b""),
        (b"members", b"x", b"{}"),
        (b"members", b"x", b'{"id":"text"}'),
        (b"members_removed", b"xyz", b"removed"),
        (b"alarm", b"\xff", b""),
        (b"meta", b"consistent_index", b"1"),
        (b"meta", b"finishedCompactRev", b"1"),
        (b"cluster", b"clusterVersion", b"\xff"),
        (b"authUsers", b"u", b"\xff"),
        (b"auth", b"authRevision", b""),
    ],
)
def test_decode_state_rejects_invalid_entry(bucket: bytes, key: bytes, value: bytes) -> None:
    with pytest.raises(DamagedDatabase, match="invalid entry"):
        decode_state({bucket: [(key, value)]})


entries = st.lists(st.tuples(st.binary(max_size=20), st.binary(max_size=30)), max_size=3)


@pytest.mark.costly
@given(st.dictionaries(st.sampled_from([name for name, _ in encode_state(EtcdState(), list)]), entries))
@settings(max_examples=100, deadline=None)
def test_arbitrary_entries_raise_only_damaged_database(
    buckets: dict[bytes, list[tuple[bytes, bytes]]],
) -> None:
    try:
        state = decode_state(buckets)
    except DamagedDatabase:
        return
    assert isinstance(state, EtcdState)


@pytest.mark.needs("etcdctl", "etcdutl37")
@pytest.mark.parametrize("count", [0, 4000])
def test_etcdctl_reads_and_restores_exported_snapshot(tmp_path: Path, count: int) -> None:
    data = save(FULL, history(count))
    path = tmp_path / "a.db"
    path.write_bytes(data)
    status = snapshot_status(lambda offset, length: data[offset : offset + length], len(data))
    shown = subprocess.check_output(["etcdutl37", "snapshot", "status", path, "-w", "json"])
    expected = msgspec.json.decode(shown)
    expected["revision"] = max(expected["revision"], FULL.compacted)  # a documented difference
    assert expected == {
        "hash": status.hash,
        "revision": status.revision,
        "totalKey": status.total_key,
        "totalSize": status.total_size,
        "version": status.version,
    }
    etcdctl("snapshot", "restore", str(path), "--data-dir", str(tmp_path / "data"))
    restored = (tmp_path / "data" / "member" / "snap" / "db").read_bytes()
    state, found = load(restored)
    assert [record for record in found if record.mod_revision >= FULL.compacted] == [
        record for record in history(count) if record.mod_revision >= FULL.compacted
    ]
    assert (state.leases, state.alarms) == (list(FULL.leases), list(FULL.alarms))
    assert plain(state.auth) == plain(FULL.auth)


def etcdctl(*args: str) -> bytes:
    done = subprocess.run(["etcdctl", *args], capture_output=True, timeout=30, env={"ETCDCTL_API": "3"})
    assert done.returncode == 0, done.stderr
    return done.stdout
