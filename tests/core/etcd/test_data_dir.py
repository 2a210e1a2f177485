"""The files of a restored data directory, read back with the readers for etcd's formats."""

from __future__ import annotations

import json
from collections.abc import Sequence

import google_crc32c
import pytest

from tercet.core.etcd.data_dir import LOG_NAME, TERM, log_file, restored_buckets, store_file, store_name
from tercet.core.etcd.membership import read_membership
from tercet.core.etcd.schema import Entries, EtcdState, StoredMember, encode_state
from tercet.core.etcd.snapshot import Export, Import
from tercet.core.etcd.wal import is_etcd_log, read_log
from tercet.core.members import MemberView
from tercet.core.raft.types import HardState

MEMBERS = (
    MemberView(3, "a", ("http://a:1", "http://a:2")),
    MemberView(0xFFFF_FFFF_FFFF_FFF0, "b", ("http://b:1",)),
)
LEARNER = MemberView(5, "c", ("http://c:1",), (), True)


def database(state: EtcdState) -> Import:
    """Return a snapshot with ``state`` and one key."""
    return database_of(encode_state(state, lambda: [(revision_key(2), b"value")]))


def database_of(buckets: Sequence[tuple[bytes, Entries]]) -> Import:
    export = Export(buckets)
    for _ in export.measure():
        pass
    data = b"".join(export.chunks(1 << 16))
    return Import(lambda at, length: data[at : at + length], export.size)


def revision_key(revision: int) -> bytes:
    return revision.to_bytes(8) + b"_" + bytes(8)


@pytest.mark.parametrize("members", [MEMBERS[:1], MEMBERS, (MEMBERS[0], LEARNER, MEMBERS[1])])
def test_wal_adds_all_members_in_committed_entries(members: tuple[MemberView, ...]) -> None:
    data = log_file(members[0].id, 77, members)
    assert is_etcd_log(data[:16])
    log = read_log([(LOG_NAME, data)])
    assert (log.member_id, log.cluster_id) == (members[0].id, 77)
    assert log.hard_state == HardState(TERM, members[0].id, len(members))
    assert log.term_at(len(members)) == TERM
    assert read_membership(log, EtcdState(applied_index=len(members)), ()).members == list(members)


def test_snap_file_holds_members_by_path() -> None:
    data = store_file((MEMBERS[0], LEARNER, MEMBERS[1]))
    start = data.index(b"{")
    store, _ = json.JSONDecoder().raw_decode(data[start:].decode("latin-1"))
    found = store["Root"]["Children"]["0"]["Children"]["members"]["Children"]
    assert list(found) == ["3", "5", "fffffffffffffff0"]
    leaf = found["5"]["Children"]["raftAttributes"]
    assert leaf["Path"] == "/0/members/5/raftAttributes"
    assert json.loads(leaf["Value"]) == {"peerURLs": ["http://c:1"], "isLearner": True}
    assert store["CurrentIndex"] == leaf["ModifiedIndex"] + 1 == 3
    assert store_name(3) == "0000000000000001-0000000000000003.snap"


def test_snap_file_starts_with_checksum() -> None:
    data = store_file(MEMBERS[:1])
    assert data[0] == 8
    end = next(place for place in range(1, 7) if data[place] < 128) + 1
    checksum = sum((byte & 127) << 7 * place for place, byte in enumerate(data[1:end]))
    snapshot = data[end + 1 :]
    while google_crc32c.value(snapshot) != checksum:  # skip the variable-length size field
        snapshot = snapshot[1:]
        assert len(data) - len(snapshot) < 12


def test_restored_database_has_the_new_members_and_no_cluster_version() -> None:
    state = EtcdState(
        applied_index=500, compacted=4, cluster_version="3.4.0", alarms=[(1, 1)], removed=[9],
        members=[StoredMember(id=1, peer_urls=("http://old:1",), name="old")],
    )  # fmt: skip
    restored = database_of(restored_buckets(database(state), MEMBERS))
    found = restored.state()
    assert [(one.id, one.peer_urls) for one in found.members] == [(one.id, one.peer_urls) for one in MEMBERS]
    assert (found.removed, found.applied_index) == ([], len(MEMBERS))
    assert (found.compacted, found.cluster_version, found.alarms) == (4, "", [(1, 1)])
    assert [list(bucket.items()) for name, bucket in restored.buckets() if name == b"key"] == [
        [(b"\0" * 7 + b"\2_" + b"\0" * 8, b"value")]
    ]


def test_bump_counts_from_a_compacted_revision_above_the_last_key() -> None:
    raised = 1_800_000_000_000_000
    buckets = dict(restored_buckets(database(EtcdState(compacted=raised)), MEMBERS, bump=1000))
    assert int.from_bytes(dict(buckets[b"meta"]())[b"scheduledCompactRev"][:8]) == raised + 1000


@pytest.mark.parametrize(
    ("last_value", "finished", "is_bumped"),
    [
        pytest.param(b"", 0, True, id="bumped by etcdutl"),
        pytest.param(b"", 1002, False, id="saved by etcd right after that"),
        pytest.param(b"value", 0, False, id="saved by etcd during a compaction"),
    ],
)
def test_bump_counts_only_until_a_member_has_run_on_it(
    last_value: bytes, finished: int, is_bumped: bool
) -> None:
    keys = [(revision_key(2), b"value"), (revision_key(1002), last_value)]
    meta = [(b"finishedCompactRev", revision_key(finished)), (b"scheduledCompactRev", revision_key(1002))]
    source = database_of([(b"key", lambda: keys), (b"meta", lambda: meta)])
    assert source.is_bumped() == is_bumped
    assert database_of(restored_buckets(source, MEMBERS, bump=1)).is_bumped()


def test_database_without_keys_is_not_bumped() -> None:
    assert not database_of(encode_state(EtcdState(), list)).is_bumped()
