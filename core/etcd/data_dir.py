"""Build a data directory in the format of etcd's ``snapshot restore``. Both etcd and Tercet can start on it.

The directory has three parts, and each names the new members, because etcd releases look for them in
different places. The database is the snapshot's, but without its cluster and storage version, so that every
release from 3.4 to 3.7 accepts it. The WAL starts with one entry per new member, all committed in term 1. A
small ``.snap`` file holds the v2 store after these entries.

``core.etcd.wal`` describes and reads the WAL format.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from struct import Struct as Layout
from typing import Any, Final

import google_crc32c
import msgspec

from ..members import MemberView
from ..v2.store import V2Store
from ..v2.tree import Tree, parent_of
from ..wire.proto import stored_pb2 as stored
from ..wire.varint import encode_varint
from .bbolt import Bucket
from .schema import (
    CLUSTER_ID,
    SAVED_AT,
    V2_STORE,
    BucketEntries,
    Entries,
    StoredMember,
    encode_revision,
    no_entries,
)
from .snapshot import Import
from .wal import records

#: The term of the entries that add the members.
TERM: Final = 1
#: The name of the first WAL segment: its sequence number and its first index.
LOG_NAME: Final = f"{0:016x}-{0:016x}.wal"

_METADATA = 1
_ENTRY = 2
_STATE = 3
_CRC = 4
_SNAPSHOT = 5
_CONF_CHANGE = 1
_ADD = 0
_ADD_LEARNER = 3
_LENGTH = Layout("<Q")
_INDEX = Layout(">Q")
_NO_TIME = "0001-01-01T00:00:00Z"


def relies_on_clock(member_count: int, bump: int) -> bool:
    """Return whether only the clock keeps a restore from repeating revisions (``core.revision_raise``)."""
    return member_count == 1 and not bump


def restored_buckets(
    source: Import, members: Sequence[MemberView], bump: int = 0
) -> list[tuple[bytes, Entries]]:
    """Return the snapshot's buckets with the new members, and the applied index at the last one's entry.

    The v2 store is omitted, because it belongs in ``store_file``. The cluster ID belongs in ``log_file``.

    ``bump`` skips that many revisions and marks all earlier ones as compacted, for clients that have seen
    revisions newer than the snapshot. Like etcdutl, it writes an empty tombstone at the last skipped
    revision.
    """
    source_buckets = dict(source.buckets())
    meta = _restored_meta(source_buckets.get(b"meta"), members)
    omitted: tuple[bytes, ...] = (V2_STORE, CLUSTER_ID)
    if not relies_on_clock(len(members), bump):
        omitted += (SAVED_AT,)
    buckets: dict[bytes, Entries] = {
        name: BucketEntries(bucket) for name, bucket in source_buckets.items() if not name.startswith(omitted)
    }
    if bump:
        # After a raise of the revision, the compacted one can be far above that of the last key.
        revision = max(source.last_revision(), source.state().compacted)
        last_skipped = encode_revision(revision + bump, 0)
        meta[b"scheduledCompactRev"] = last_skipped
        empty_tombstone = ([last_skipped + b"t"], [b""])
        buckets[b"key"] = BucketEntries(source_buckets.get(b"key"), empty_tombstone)
    buckets[b"cluster"] = no_entries
    buckets[b"members_removed"] = no_entries
    member_entries = [(b"%x" % member.id, _member_json(member)) for member in members]
    buckets[b"members"] = partial(sorted, member_entries)
    buckets[b"meta"] = partial(sorted, meta.items())
    return sorted(buckets.items())


def _restored_meta(source: Bucket | None, members: Sequence[MemberView]) -> dict[bytes, bytes]:
    """Return the entries of the new ``meta`` bucket. It keeps only the compaction of the ``source``."""
    meta = {}
    if source is not None:
        meta = {key: value for key, value in source.items() if key in _KEPT_META}
    meta[b"consistent_index"] = _INDEX.pack(len(members))  # the log has one entry per member
    meta[b"term"] = _INDEX.pack(TERM)
    voters, learners = _voters_and_learners(members)
    meta[b"confState"] = msgspec.json.encode({"voters": voters, "learners": learners})
    return meta


def _voters_and_learners(members: Sequence[MemberView]) -> tuple[list[int], list[int]]:
    """Return the IDs of the voters and of the learners."""
    voters = [member.id for member in members if not member.is_learner]
    learners = [member.id for member in members if member.is_learner]
    return voters, learners


def _conf_state(members: Sequence[MemberView]) -> bytes:
    """Encode etcd's ``raftpb.ConfState``."""
    voters, learners = _voters_and_learners(members)
    return _message({1: voters, 2: learners})


_KEPT_META: Final = frozenset({b"finishedCompactRev", b"scheduledCompactRev"})


def log_file(member_id: int, cluster_id: int, members: Sequence[MemberView]) -> bytes:
    """Return the WAL segment of one member.

    Args:
        member_id: the member that owns the WAL.
        cluster_id: the ID of the new cluster.
        members: all members, by ascending ID.
    """
    last_index = len(members)
    log = _Log()
    log.add(_METADATA, _wal_metadata(member_id, cluster_id))
    log.add(_SNAPSHOT, _wal_snapshot(index=0, term=0))
    for index, member in enumerate(members, 1):
        log.add(_ENTRY, _member_add_entry(index, member))
    log.add(_STATE, _hard_state(term=TERM, vote=members[0].id, commit_index=last_index))
    log.add(_SNAPSHOT, _wal_snapshot(index=last_index, term=TERM, conf_state=_conf_state(members)))
    return log.data


def _wal_metadata(member_id: int, cluster_id: int) -> bytes:
    """Encode the record that names the owner of a WAL."""
    return _message({1: member_id, 2: cluster_id})


def _wal_snapshot(*, index: int, term: int, conf_state: bytes | None = None) -> bytes:
    """Encode etcd's ``walpb.Snapshot``."""
    if conf_state is None:
        return _message({1: index, 2: term})
    return _message({1: index, 2: term, 3: conf_state})


def _hard_state(*, term: int, vote: int, commit_index: int) -> bytes:
    """Encode etcd's ``raftpb.HardState``."""
    return _message({1: term, 2: vote, 3: commit_index})


def _member_add_entry(index: int, member: MemberView) -> bytes:
    """Encode the ``raftpb.Entry`` whose configuration change adds ``member``."""
    change_id = 0
    change_type = _ADD_LEARNER if member.is_learner else _ADD
    change = _message({1: change_id, 2: change_type, 3: member.id, 4: _member_json(member)})
    return _message({1: _CONF_CHANGE, 2: TERM, 3: index, 4: change})


def log_with_cluster_id(files: Iterable[tuple[str, bytes]], cluster_id: int) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each WAL segment with the cluster ID replaced.

    Raises:
        Corruption: a record is corrupt.
    """
    checksum = 0
    for name, segment_records in groupby(records(files), key=itemgetter(0)):
        log = _Log(checksum)
        for _, record in segment_records:
            data = record.data
            if record.type == _METADATA:
                member_id = stored.WalMetadata.FromString(data).member_id
                data = _wal_metadata(member_id, cluster_id)
            log.add(record.type, data)
        checksum = log.checksum
        yield name, log.data


def store_name(members: int) -> str:
    """Return the name of the ``.snap`` file of a cluster with this many members."""
    return f"{TERM:016x}-{members:016x}.snap"


def store_file(members: Sequence[MemberView], v2: V2Store | None = None) -> bytes:
    """Return the content of the ``.snap`` file: ``members`` as in ``log_file``, and the v2 store."""
    last_index = len(members)
    metadata = _message({1: _conf_state(members), 2: last_index, 3: TERM})
    store = json.dumps(_etcd_store(members, v2 or V2Store()), separators=(",", ":")).encode()
    snapshot = _message({1: store, 2: metadata})
    return _message({1: google_crc32c.value(snapshot), 2: snapshot})


def _member_json(member: MemberView) -> bytes:
    return msgspec.json.encode(
        StoredMember(id=member.id, peer_urls=member.peer_urls, is_learner=member.is_learner, name=member.name)
    )


def _etcd_store(members: Sequence[MemberView], v2: V2Store) -> dict[str, Any]:
    """Return the v2 store after adding the members, one change each.

    etcd's tree has the members under ``/0``, the keys under ``/1``, and users and roles under ``/2``.
    """
    member_nodes = {}
    for index, member in enumerate(members, 1):
        path = f"/0/members/{member.id:x}"
        leaf = _etcd_node(f"{path}/raftAttributes", index, children=None, value=_raft_attributes(member))
        member_nodes[f"{member.id:x}"] = _etcd_node(path, index, children={"raftAttributes": leaf})
    members_dir = _etcd_node("/0/members", index=1, children=member_nodes)
    top_level = {
        "0": _etcd_node("/0", index=0, children={"members": members_dir}),
        "1": _etcd_subtree(v2.tree, top="/", prefix="/1"),
    }
    if "/2" in v2.secrets.nodes:
        top_level["2"] = _etcd_subtree(v2.secrets, top="/2", prefix="")
    return {
        "Root": _etcd_node("/", index=0, children=top_level),
        "CurrentIndex": max(len(members), v2.index),
        "CurrentVersion": 2,
    }


def _etcd_subtree(tree: Tree, top: str, prefix: str) -> dict[str, Any]:
    """Convert the subtree at ``top``, prefixing each path with ``prefix``."""
    converted: dict[str, dict[str, Any]] = {}  # by path in ``tree``
    for path in (top, *tree.descendants(top)):
        node = tree.nodes[path]
        children: dict[str, Any] | None = {} if node.dir else None
        etcd_node = _etcd_node((prefix + path).rstrip("/"), node.created, children, node.value or "")
        etcd_node["ModifiedIndex"] = node.modified
        etcd_node["ExpireTime"] = node.expiration or _NO_TIME
        converted[path] = etcd_node
        if path != top:
            name = path.rpartition("/")[2]
            converted[parent_of(path)]["Children"][name] = etcd_node
    return converted[top]


def _raft_attributes(member: MemberView) -> str:
    """Return the JSON that etcd stores as a member's ``raftAttributes``."""
    attributes: dict[str, Any] = {"peerURLs": list(member.peer_urls)}
    if member.is_learner:
        attributes["isLearner"] = True
    return json.dumps(attributes, separators=(",", ":"))


def _etcd_node(path: str, index: int, children: dict[str, Any] | None, value: str = "") -> dict[str, Any]:
    """Return a node created at ``index``; it is a leaf if ``children`` is None."""
    return {
        "Path": path, "CreatedIndex": index, "ModifiedIndex": index, "ExpireTime": _NO_TIME, "Value": value,
        "Children": children,
    }  # fmt: skip


class _Log:
    """Builds a WAL segment: framed records, each with a running checksum over all data so far.

    ``checksum`` starts as that at the end of the previous segment.
    """

    def __init__(self, checksum: int = 0) -> None:
        self.checksum = checksum
        self._frames: list[bytes] = []
        self._append_frame(_message({1: _CRC, 2: checksum}))

    def add(self, kind: int, data: bytes) -> None:
        self.checksum = google_crc32c.extend(self.checksum, data)
        self._append_frame(_message({1: kind, 2: self.checksum, 3: data}))

    def _append_frame(self, record: bytes) -> None:
        """Append a record with its length, padded to a multiple of 8 bytes."""
        padding = -len(record) % 8
        length = len(record)
        if padding:
            length |= (0x80 | padding) << 56  # the top byte has a flag and the size of the padding
        self._frames.append(_LENGTH.pack(length) + record + bytes(padding))

    @property
    def data(self) -> bytes:
        return b"".join(self._frames)


def _message(fields: dict[int, int | bytes | list[int]]) -> bytes:
    """Encode a protobuf message including its zero-valued fields, as etcd's encoder does.

    Args:
        fields: the values by field number. A list is a repeated field.
    """
    parts = []
    for number, value in fields.items():
        # A tag is the field number and a 3-bit wire type: 2 for bytes, and 0 for an integer.
        if isinstance(value, bytes):
            parts.append(encode_varint(number << 3 | 2) + encode_varint(len(value)) + value)
        else:
            integers = value if isinstance(value, list) else [value]
            for integer in integers:
                parts.append(encode_varint(number << 3) + encode_varint(integer))
    return b"".join(parts)
