"""Reading etcd's WAL: unapplied entries are converted, and corruption is detected."""

from __future__ import annotations

from struct import Struct as Layout

import google_crc32c
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.errors import Corruption
from tercet.core.etcd.data_dir import store_file
from tercet.core.etcd.membership import read_membership
from tercet.core.etcd.schema import EtcdState, StoredMember
from tercet.core.etcd.wal import (
    EtcdLog,
    MigrationError,
    convert,
    is_etcd_log,
    read_log,
    v2_store_at,
)
from tercet.core.machine import Command, Machine, encode_command
from tercet.core.members import MemberView
from tercet.core.raft.types import Entry, EntryKind, HardState
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto import stored_pb2 as stored

METADATA, ENTRY, STATE, CRC, SNAPSHOT = 1, 2, 3, 4, 5
_LENGTH = Layout("<Q")


class Writer:
    """Writes etcd WAL segments."""

    def __init__(self) -> None:
        self.files: list[tuple[str, bytes]] = []
        self._crc = 0

    def file(self, *records: tuple[int, bytes]) -> None:
        parts = [self._frame(CRC, self._crc, b"")]
        for kind, data in records:
            self._crc = google_crc32c.extend(self._crc, data)
            parts.append(self._frame(kind, self._crc, data))
        name = f"{len(self.files):016x}-{0:016x}.wal"
        self.files.append((name, b"".join(parts) + bytes(64)))

    def _frame(self, kind: int, crc: int, data: bytes) -> bytes:
        record = stored.WalRecord(type=kind, crc=crc, data=data).SerializeToString()
        if not crc:
            record = record + b"\x10\x00"  # etcd also encodes zero-valued fields
        padding = -len(record) % 8
        length = len(record) | (0x80 | padding) << 56 if padding else len(record)
        return _LENGTH.pack(length) + record + bytes(padding)


def entry(index: int, term: int = 2, data: bytes = b"", kind: int = 0) -> tuple[int, bytes]:
    return ENTRY, stored.RaftEntry(type=kind, term=term, index=index, data=data).SerializeToString()


def raft_request(**fields: bytes) -> bytes:
    return stored.RaftRequest(ID=5, **fields).SerializeToString()  # type: ignore[arg-type]


PUT = rpc.PutRequest(key=b"k", value=b"v").SerializeToString()
ADDED = stored.ConfChange(
    type=0, member_id=7, context=msgspec.json.encode(StoredMember(id=7, peer_urls=("http://a:1",), name="a"))
).SerializeToString()
STATE_RECORD = (STATE, stored.RaftHardState(term=2, vote=7, commit=4).SerializeToString())
METADATA_RECORD = (METADATA, stored.WalMetadata(member_id=7, cluster_id=9).SerializeToString())


def example() -> Writer:
    writer = Writer()
    writer.file(
        METADATA_RECORD,
        (SNAPSHOT, b""),
        entry(1, 1, ADDED, 1),
        entry(2),
        entry(3, data=raft_request(put=PUT)),
    )
    writer.file(
        METADATA_RECORD,
        STATE_RECORD,
        entry(4, data=raft_request(v2=b"PUT")),
        entry(5, data=raft_request(delete_range=PUT)),
    )
    return writer


def test_read_log_spans_segments() -> None:
    log = read_log(example().files)
    assert (log.member_id, log.cluster_id, log.hard_state) == (7, 9, HardState(2, 7, 4))
    assert sorted(log.entries) == [1, 2, 3, 4, 5]
    assert (log.term_at(1), log.term_at(3), log.term_at(9)) == (1, 2, None)
    assert log.term_at(0) == 0
    assert all(is_etcd_log(data[:16]) for _, data in example().files)
    assert not is_etcd_log(b"TERCETWL" + bytes(8))


def test_unapplied_entries_are_converted() -> None:
    entries = convert(read_log(example().files), 2)
    assert entries == (
        Entry(2, 3, encode_command(Command.PUT, 0, 0, PUT)),
        Entry(2, 4, b""),
        Entry(2, 5, encode_command(Command.DELETE_RANGE, 0, 0, PUT)),
    )
    machine = Machine()
    machine.applied_index = 2
    assert machine.apply(entries[0]).error is None
    assert convert(read_log(example().files), 5) == ()


def test_overwritten_entry_truncates_later_entries() -> None:
    writer = Writer()
    writer.file(METADATA_RECORD, entry(1), entry(2), entry(3), entry(2, 4))
    log = read_log(writer.files)
    assert (sorted(log.entries), log.term_at(2)) == ([1, 2], 4)


@pytest.mark.parametrize(
    "data",
    [
        raft_request() + b"\xe2\x7f\x02hi",  # an unknown field
        raft_request(UserAdd=rpc.AuthUserAddRequest(name="u", password="plain").SerializeToString()),
    ],
)
def test_convert_rejects_unknown_requests_and_unhashed_passwords(data: bytes) -> None:
    writer = Writer()
    writer.file(METADATA_RECORD, entry(1), entry(2, 2, data))
    with pytest.raises(MigrationError, match="entry 2"):
        convert(read_log(writer.files), 1)
    assert convert(read_log(writer.files), 2) == ()


def test_converted_auth_entries_are_authorized_as_their_user() -> None:
    root = rpc.AuthUserAddRequest(name="root", hashedPassword="aGFzaA==").SerializeToString()
    grant = rpc.AuthUserGrantRoleRequest(user="root", role="root").SerializeToString()
    requests = [raft_request(UserAdd=root), raft_request(UserGrantRole=grant), raft_request(AuthEnable=b"")]
    for user in ("stranger", "root"):
        header = stored.RaftRequestHeader(username=user, auth_revision=9)
        requests.append(stored.RaftRequest(put=PUT, header=header).SerializeToString())
    requests.append(raft_request(auth_status=b""))
    writer, machine = Writer(), Machine()
    writer.file(METADATA_RECORD, *(entry(index, 2, data) for index, data in enumerate(requests, 1)))
    failed = [machine.apply(one).error is not None for one in convert(read_log(writer.files), 0)]
    assert (failed, machine.store.revision) == ([False, False, False, True, False, False], 2)


def test_torn_last_record_ends_the_log_but_a_hole_is_corruption() -> None:
    writer = Writer()
    writer.file(METADATA_RECORD, entry(1), entry(2, 2, b"x" * 2000))
    name, data = writer.files[0]
    assert list(read_log([(name, data[:1024] + bytes(2000))]).entries) == [1]
    with pytest.raises(Corruption):
        read_log([(name, data[:1024] + bytes(512) + data[1536:])])


def conf_change(kind: int, member: StoredMember, *, promoted: bool = False) -> bytes:
    """Encode a configuration change as etcd does."""
    context = msgspec.json.decode(msgspec.json.encode(member)) | ({"isPromote": True} if promoted else {})
    change = stored.ConfChange(type=kind, member_id=member.id, context=msgspec.json.encode(context))
    return change.SerializeToString()


def test_unapplied_conf_changes_are_converted() -> None:
    new = StoredMember(id=8, peer_urls=("http://b:1",), is_learner=True)
    writer = Writer()
    writer.file(
        METADATA_RECORD,
        entry(1, 1, ADDED, 1),
        entry(2, 2, conf_change(3, new), 1),
        entry(3, 2, conf_change(0, StoredMember(id=8), promoted=True), 1),
        entry(4, 2, conf_change(2, StoredMember(id=8, peer_urls=("http://c:1",))), 1),
        entry(5, 2, stored.ConfChange(type=1, member_id=7).SerializeToString(), 1),
    )
    log = read_log(writer.files)
    machine = Machine()
    seen = []
    for one in convert(log, 0):
        assert machine.apply(one).error is None
        seen.append([(m.id, m.peer_urls, m.is_learner) for m in machine.members.all()])
        database = EtcdState(applied_index=one.index, members=[new])
        members = read_membership(log, database, ()).members
        from_log = [(m.id, m.peer_urls, m.is_learner) for m in members]
        assert from_log == seen[-1]
    first = (7, ("http://a:1",), False)
    assert seen == [
        [first],
        [first, (8, ("http://b:1",), True)],
        [first, (8, ("http://b:1",), False)],
        [first, (8, ("http://c:1",), False)],
        [(8, ("http://c:1",), False)],
    ]
    assert [one.kind == EntryKind.CONF_CHANGE for one in convert(log, 0)] == [True, True, True, False, True]


def at(host: str, member_id: int, *, is_learner: bool = False) -> StoredMember:
    return StoredMember(id=member_id, peer_urls=(f"http://{host}:1",), is_learner=is_learner)


def purged_log(*changes: bytes) -> EtcdLog:
    """Return a log that follows ``SNAP_FILE``: an empty entry 2, and then the configuration changes."""
    entries = {2: stored.RaftEntry(term=1, index=2)}
    for index, change in enumerate(changes, 3):
        entries[index] = stored.RaftEntry(type=1, term=1, index=index, data=change)
    return EtcdLog(member_id=7, entries=entries, snapshots={1: 1})


SNAP_FILE = store_file([MemberView(7, "a", ("http://a:1",))])
STALE_DATABASE = EtcdState(applied_index=2, cluster_version="3.4.0", members=[at("old", 3), at("a", 7)])
ADD_LEARNER = conf_change(3, at("b", 8, is_learner=True))


def test_members_come_from_the_newest_snap_file_that_is_intact_and_in_the_wal() -> None:
    unrecorded = store_file([MemberView(1, "x", ("http://x:1",)), MemberView(2, "y", ("http://y:1",))])
    members, _ = read_membership(purged_log(), STALE_DATABASE, [SNAP_FILE[:-9], unrecorded, SNAP_FILE])
    assert [member.id for member in members] == [7]


@pytest.mark.parametrize("files", [[], [SNAP_FILE[:-9]]], ids=["missing", "truncated"])
def test_purged_log_without_its_snap_file_is_rejected(files: list[bytes]) -> None:
    with pytest.raises(MigrationError, match="cannot determine etcd's members: its WAL lacks entry 1"):
        read_membership(purged_log(), STALE_DATABASE, files)


def test_further_learner_needs_the_decision_in_the_database() -> None:
    log = purged_log(ADD_LEARNER, conf_change(3, at("c", 9, is_learner=True)))

    def imported_ids(applied: int, *in_database: StoredMember) -> list[int]:
        database = EtcdState(applied_index=applied, cluster_version="3.5.0", members=in_database)
        return [member.id for member in read_membership(log, database, [SNAP_FILE]).members]

    assert imported_ids(4) == [7, 8]
    assert imported_ids(4, at("c", 9, is_learner=True)) == [7, 8, 9]
    with pytest.raises(MigrationError, match="entry 4 adds a further learner"):
        imported_ids(3)


def test_promotion_of_an_updated_learner_depends_on_the_release() -> None:
    promotion = conf_change(0, StoredMember(id=8), promoted=True)
    log = purged_log(ADD_LEARNER, conf_change(2, at("c", 8)), promotion)

    def rejected(version: str) -> set[int]:
        database = EtcdState(applied_index=2, cluster_version=version, members=[at("a", 7)])
        return read_membership(log, database, [SNAP_FILE]).rejected

    assert (rejected("3.4.0"), rejected("3.7.0")) == ({5}, set())
    assert convert(log, 2, {5})[-1] == Entry(1, 5, b"")
    with pytest.raises(MigrationError, match="entry 5 promotes learner 8"):
        rejected("3.5.0")


def test_removed_member_cannot_be_added_again() -> None:
    removal = stored.ConfChange(type=1, member_id=8).SerializeToString()
    log = purged_log(ADD_LEARNER, removal, ADD_LEARNER)
    assert read_membership(log, STALE_DATABASE, [SNAP_FILE]).rejected == {5}


def test_segment_with_wrong_initial_checksum_is_rejected() -> None:
    first, second = example(), Writer()
    second.file(METADATA_RECORD, entry(9))
    second.file(METADATA_RECORD, entry(10))
    with pytest.raises(Corruption, match="does not continue"):
        read_log([first.files[0], second.files[1]])


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 1000), st.integers(1, 255), st.integers(0, 400))
def test_corruption_is_detected_or_harmless(place: int, bits: int, cut: int) -> None:
    name, data = example().files[0]
    damaged = bytearray(data[: len(data) - cut] if cut < len(data) else data)
    damaged[place % len(damaged)] ^= bits
    try:
        log = read_log([(name, bytes(damaged))])
    except Corruption:
        return
    whole = read_log([(name, data)])
    for index, found in log.entries.items():
        assert found == whole.entries[index]


def test_truncated_snap_file_falls_back_to_previous() -> None:
    whole = store_file([MemberView(7, "a", ("http://a:1",), ())])
    none = EtcdLog(entries={}, snapshots={})
    store = v2_store_at(none, 1, [whole[:-9], b"", whole])
    assert store is not None and store.index == 1
    with pytest.raises(Corruption):
        v2_store_at(none, 1, [whole[:-9]])


def test_snap_file_beyond_the_applied_index_is_ignored() -> None:
    """A follower saves a received snapshot's file before its database, and may be killed in between."""
    members = [MemberView(number, f"n{number}", (f"http://n{number}:1",), ()) for number in (7, 8, 9)]
    file_at_index_3 = store_file(members)
    first_entry = stored.RaftEntry(type=1, term=1, index=1)  # adds a member

    whole_log = EtcdLog(entries={1: first_entry}, snapshots={})
    store = v2_store_at(whole_log, 1, [file_at_index_3])
    assert store is not None and store.index == 1

    truncated_log = EtcdLog(entries={}, snapshots={})
    assert v2_store_at(truncated_log, 1, [file_at_index_3]) is None


def log_with_snapshot_at_5(*, entry_terms: dict[int, int], commit_index: int) -> EtcdLog:
    entries = {index: stored.RaftEntry(term=term, index=index) for index, term in entry_terms.items()}
    return EtcdLog(hard_state=HardState(2, 0, commit_index), entries=entries, snapshots={5: 2})


@pytest.mark.parametrize(
    "entry_terms",
    [{1: 1, 2: 1, 6: 2}, {1: 1, 2: 1, 3: 1, 4: 1, 5: 1}],
    ids=["acknowledged entry after the snapshot", "uncommitted entries of an old leader"],
)
def test_log_that_continues_a_snapshot_which_the_database_lacks_is_rejected(
    entry_terms: dict[int, int],
) -> None:
    log = log_with_snapshot_at_5(entry_terms=entry_terms, commit_index=5)
    with pytest.raises(MigrationError, match="snapshot at index 5: start and stop etcd"):
        convert(log, 1)


def test_snapshot_that_the_entries_cover_or_that_etcd_ignores_is_no_obstacle() -> None:
    covered = log_with_snapshot_at_5(entry_terms={3: 1, 4: 2, 5: 2}, commit_index=5)
    assert [entry.index for entry in convert(covered, 3)] == [4, 5]
    uncommitted = log_with_snapshot_at_5(entry_terms={1: 1, 2: 1}, commit_index=2)
    assert [entry.index for entry in convert(uncommitted, 1)] == [2]
