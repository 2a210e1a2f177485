"""etcd's database schema: encode the state as entries of etcd's buckets, and decode it.

There are 10 root buckets: ``key`` (every revision of every key), ``lease``, ``alarm``, ``members``,
``members_removed``, ``cluster`` (the cluster version), ``auth``, ``authUsers``, ``authRoles`` and ``meta``
(applied index, compaction and storage version). The encodings are the same in etcd 3.4 to 3.7. Tercet
adds buckets for its versions and its build and, if they are not empty, ``tercetMachines`` (user state
machines) and ``tercetV2`` (the v2 store). etcd ignores them.

An entry of ``key`` is named by its revision: main and sub revision, 8 bytes each, big-endian, joined by
``_``, plus a ``t`` for a tombstone. Its value is a ``mvccpb.KeyValue``, which for a tombstone has only the
key.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from struct import Struct as Layout
from typing import NamedTuple, TypeAlias

import msgspec
from google.protobuf.message import DecodeError

from ..apply_version import INITIAL
from ..data_format import (
    BACKUP_FORMAT,
    OLDEST_BACKUP_FORMAT,
    UNRECORDED_BUILD,
    UnsupportedFormat,
    missing_format,
)
from ..mvcc.incremental import Steps
from ..versions import read_version_rows, storage_version, version_rows
from ..wire.proto import auth_pb2, kv_pb2, stored_pb2
from ..wire.proto import rpc_pb2 as rpc
from .bbolt import Batch, Bucket, BucketWriter, DamagedDatabase

#: All root buckets, in order.
BUCKETS = (
    b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"key", b"lease", b"members",
    b"members_removed", b"meta",
)  # fmt: skip

#: The prefix of an empty bucket whose name holds Tercet's versions, such as ``tercet:format=2:apply=1``.
#: A file without it is read as etcd's.
VERSIONS = b"tercet:"
_VERSIONS = re.compile(rb"tercet:format=(?P<format>\d{1,9})(?::apply=(?P<apply>\d{1,9})$)?")

#: The prefix of an empty bucket whose name ends with the version of the build that has saved the file.
BUILD = b"tercetBuild="

#: The prefix of an empty bucket whose name ends with the hexadecimal ID of a cluster with ``peers``.
CLUSTER_ID = b"tercetCluster="

#: The prefix of an empty bucket whose name ends with the Unix time, in whole seconds, at which a running
#: member has saved the file.
SAVED_AT = b"tercetSaved="

#: The prefix of an empty bucket whose name ends with the date of the incarnation, in Unix seconds and rounded
#: up. It is omitted unless that date was in the future when the file was saved.
FUTURE_DATE = b"tercetDated="

#: The rows of user state machines (``core.machine_rows``); omitted if empty.
MACHINES = b"tercetMachines"

#: The v2 store (``v2.snapshot``); omitted if empty. etcd's own snapshots never include it.
V2_STORE = b"tercetV2"

#: Yields one bucket's entries by ascending key. Each call must yield the same entries.
Entries: TypeAlias = Callable[[], Iterable[tuple[bytes, bytes]]]

_REVISION_KEY = Layout(">qcq")
#: The size of the key of a put. That of a tombstone has one more byte.
REVISION_KEY_BYTES = _REVISION_KEY.size
_NUMBER = Layout(">Q")
_SIGNED = Layout(">q")
_SEPARATOR = ord("_")  # in a revision key
_parse_record = kv_pb2.KeyValue.FromString


class BatchedEntries(ABC):
    """``Entries`` that are read in batches, which is faster than one at a time."""

    @abstractmethod
    def batches(self) -> Iterator[Batch]:
        """Yield the entries in order. Producing one batch must take a bounded amount of work."""

    def add_to(self, writer: BucketWriter) -> Steps[None]:
        """Add the entries to a bucket, one batch per step."""
        for keys, values in self.batches():
            writer.add_all(keys, values)
            yield

    def __call__(self) -> Iterator[tuple[bytes, bytes]]:
        for keys, values in self.batches():
            yield from zip(keys, values, strict=True)


class BucketEntries(BatchedEntries):
    """The entries of a bucket in a file, or of none, followed by the ``appended`` ones."""

    def __init__(self, bucket: Bucket | None, appended: Batch = ((), ())) -> None:
        self._bucket = bucket
        self._appended = appended

    def batches(self) -> Iterator[Batch]:
        for leaf in self._bucket.leaves() if self._bucket else ():
            yield leaf.batch()
        yield self._appended

    def add_to(self, writer: BucketWriter) -> Steps[None]:
        """Add whole leaves, which spares packing their entries again."""
        for leaf in self._bucket.leaves() if self._bucket else ():
            writer.add_leaf(leaf)
            yield
        writer.add_all(*self._appended)


class Versions(NamedTuple):
    """The versions in a snapshot file. The defaults are those of a file of etcd."""

    format: int | None = None
    apply: int = INITIAL  # at which a restored cluster starts
    build: str = ""


class StoredLease(msgspec.Struct, frozen=True, array_like=True):
    """A lease. Attachments are stored with the keys."""

    id: int
    ttl: int  # seconds, as granted
    remaining: int = 0  # seconds left at the last checkpoint; 0: none


class StoredMember(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A member, in etcd's JSON encoding."""

    id: int
    peer_urls: tuple[str, ...] | None = msgspec.field(name="peerURLs", default=())
    is_learner: bool = msgspec.field(name="isLearner", default=False)
    name: str = ""
    client_urls: tuple[str, ...] | None = msgspec.field(name="clientURLs", default=())


class StoredAuth(msgspec.Struct, frozen=True):
    """Users and roles, as serialized ``authpb.User`` and ``authpb.Role`` by name."""

    enabled: bool | None = None  # None: never enabled or disabled
    revision: int = 1
    users: Mapping[bytes, bytes] = {}
    roles: Mapping[bytes, bytes] = {}


class EtcdState(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a snapshot, except for the keys."""

    applied_index: int = 0
    compacted: int = -1  # -1: never
    cluster_version: str = ""  # "": not yet decided
    downgrade: str = ""  # "": no downgrade in progress
    apply_version: int = INITIAL
    leases: Sequence[StoredLease] = ()
    alarms: Sequence[tuple[int, int]] = ()  # member and kind, ascending
    members: Sequence[StoredMember] = ()
    removed: Sequence[int] = ()  # IDs of removed members
    auth: StoredAuth = StoredAuth()
    machines: Entries | None = None  # the ``MACHINES`` bucket; None if absent
    v2: Entries | None = None  # the ``V2_STORE`` bucket; None if absent


# ---- keys


def encode_revision(revision: int, sub: int) -> bytes:
    """Encode a revision as a 17-byte key. The caller appends ``t`` for a tombstone."""
    return _REVISION_KEY.pack(revision, b"_", sub)


def encode_revisions(revisions: Iterable[int], subs: Iterable[int]) -> list[bytes]:
    """Like ``encode_revision``, for many revisions."""
    return list(map(_REVISION_KEY.pack, revisions, repeat(b"_"), subs))


def tombstone_entry(revision_key: bytes, key: bytes) -> tuple[bytes, bytes]:
    """Return the entry of the ``key`` bucket that deletes ``key`` at an encoded revision."""
    return revision_key + b"t", kv_pb2.KeyValue(key=key).SerializeToString()


def decode_record(name: bytes, value: bytes) -> tuple[int, int, bool, kv_pb2.KeyValue]:
    """Decode an entry of the ``key`` bucket into revision, sub revision, tombstone flag and content.

    Raises:
        DamagedDatabase: the entry is invalid.
    """
    is_tombstone = len(name) != REVISION_KEY_BYTES
    if (is_tombstone and name[REVISION_KEY_BYTES:] != b"t") or name[8] != _SEPARATOR:
        raise DamagedDatabase(f"{name[:32].hex()} is not a valid revision key")
    revision, _, sub = _REVISION_KEY.unpack_from(name)
    try:
        content = _parse_record(value)
    except DecodeError as error:
        raise DamagedDatabase(f"the record {revision}_{sub} cannot be decoded") from error
    has_valid_numbers = is_tombstone or (
        1 <= content.create_revision <= revision == content.mod_revision and content.version >= 1
    )
    if not (has_valid_numbers and content.key and revision >= 1 and sub >= 0):
        raise DamagedDatabase(f"the record {revision}_{sub} is inconsistent")
    return revision, sub, is_tombstone, content


# ---- everything else


def encode_state(state: EtcdState, keys: Entries) -> list[tuple[bytes, Entries]]:
    """Return all buckets, sorted by name, for ``snapshot.Export``."""
    small_buckets = _small_buckets(state)
    buckets: list[tuple[bytes, Entries]] = []
    for name in BUCKETS:
        entries = keys if name == b"key" else _as_entries(sorted(small_buckets[name]))
        buckets.append((name, entries))
    versions_name = VERSIONS + b"format=%d:apply=%d" % (BACKUP_FORMAT, state.apply_version)
    buckets.append((versions_name, no_entries))
    if state.machines is not None:
        buckets.append((MACHINES, state.machines))
    if state.v2 is not None:
        buckets.append((V2_STORE, state.v2))
    return buckets


def _small_buckets(state: EtcdState) -> dict[bytes, Iterable[tuple[bytes, bytes]]]:
    """Return the unsorted entries of each of etcd's buckets, except ``key``."""
    auth = state.auth
    auth_entries = [(b"authRevision", _NUMBER.pack(auth.revision))]
    if auth.enabled is not None:
        auth_entries.append((b"authEnabled", b"\1" if auth.enabled else b"\0"))
    return {
        b"alarm": [
            (rpc.AlarmMember(memberID=member, alarm=kind).SerializeToString(), b"")  # type: ignore[arg-type]
            for member, kind in state.alarms
        ],
        b"auth": auth_entries,
        b"authRoles": auth.roles.items(),
        b"authUsers": auth.users.items(),
        b"cluster": version_rows(state.cluster_version, state.downgrade),
        b"lease": [encode_lease(lease) for lease in state.leases],
        b"members": [(b"%x" % member.id, msgspec.json.encode(member)) for member in state.members],
        b"members_removed": [(b"%x" % member, b"removed") for member in state.removed],
        b"meta": _meta_entries(state),
    }


def _meta_entries(state: EtcdState) -> list[tuple[bytes, bytes]]:
    """Return the entries of ``meta``: the applied index and, if set, the compaction and storage version."""
    entries = [(b"consistent_index", _NUMBER.pack(state.applied_index))]
    if state.compacted > 0:
        revision_key = encode_revision(state.compacted, 0)
        entries += [(b"finishedCompactRev", revision_key), (b"scheduledCompactRev", revision_key)]
    version = storage_version(state.cluster_version)
    if version:
        entries.append((b"storageVersion", version.encode()))
    return entries


def no_entries() -> Iterable[tuple[bytes, bytes]]:
    """Serve as the ``Entries`` of an empty bucket."""
    return ()


def _as_entries(entries: list[tuple[bytes, bytes]]) -> Entries:
    return lambda: entries


def encode_lease(lease: StoredLease) -> tuple[bytes, bytes]:
    """Return the entry of the ``lease`` bucket."""
    stored = stored_pb2.Lease(ID=lease.id, TTL=lease.ttl, remaining_TTL=lease.remaining)
    return _SIGNED.pack(lease.id), stored.SerializeToString()


def read_versions(bucket_names: Collection[bytes]) -> Versions:
    """Return the versions of a file.

    Raises:
        UnsupportedFormat: this build cannot restore the file, or it has user state machines but no version.
        DamagedDatabase: the name of the ``VERSIONS`` bucket is malformed.
    """
    name = next((name for name in bucket_names if name.startswith(VERSIONS)), None)
    if name is None:
        if MACHINES in bucket_names:  # Tercet wrote this file, but the layout of these rows is unknown
            raise missing_format("the snapshot")
        return Versions()
    builds = (bucket.removeprefix(BUILD) for bucket in bucket_names if bucket.startswith(BUILD))
    build = next(builds, b"").decode(errors="replace") or UNRECORDED_BUILD
    match = _VERSIONS.match(name)
    # Check the format first, because another one may have other fields.
    if match is not None and not OLDEST_BACKUP_FORMAT <= int(match["format"]) <= BACKUP_FORMAT:
        raise UnsupportedFormat(
            f"the snapshot has format version {int(match['format'])}, but this build restores "
            f"{OLDEST_BACKUP_FORMAT} to {BACKUP_FORMAT}: use the build that saved it, Tercet {build}"
        )
    if match is None or match["apply"] is None:
        raise DamagedDatabase(f"the snapshot's versions are malformed: {name[:60]!r}")
    # A snapshot has no log entries, so its cluster needs no apply version that has been retired.
    return Versions(int(match["format"]), max(int(match["apply"]), INITIAL), build)


def decode_state(buckets: Mapping[bytes, Iterable[tuple[bytes, bytes]]]) -> EtcdState:
    """Decode the buckets that ``encode_state`` or etcd wrote, except ``key``. Missing buckets count as empty.

    Raises:
        DamagedDatabase: an entry is invalid for its bucket.
    """
    try:
        return _decode_state(buckets)
    except (DecodeError, msgspec.MsgspecError, ValueError, IndexError) as error:
        raise DamagedDatabase(f"the snapshot has an invalid entry: {error}") from error


def _decode_state(buckets: Mapping[bytes, Iterable[tuple[bytes, bytes]]]) -> EtcdState:
    """Like ``decode_state``, but raise the decoders' own errors."""

    def entries(name: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iter(buckets.get(name, ()))

    meta = dict(entries(b"meta"))
    auth = dict(entries(b"auth"))
    version, downgrade = read_version_rows(entries(b"cluster"))
    alarms = [rpc.AlarmMember.FromString(key) for key, _ in entries(b"alarm")]
    users = dict(entries(b"authUsers"))
    roles = dict(entries(b"authRoles"))
    # Users and roles stay serialized, so decode them only to validate them.
    for value in users.values():
        auth_pb2.User.FromString(value)
    for value in roles.values():
        auth_pb2.Role.FromString(value)
    enabled = auth.get(b"authEnabled")
    return EtcdState(
        applied_index=_decode_number(meta.get(b"consistent_index")),
        compacted=max(
            _decode_main_revision(meta.get(name)) for name in (b"finishedCompactRev", b"scheduledCompactRev")
        ),
        cluster_version=version,
        downgrade=downgrade,
        apply_version=read_versions(buckets).apply,
        leases=[_decode_lease(key, value) for key, value in entries(b"lease")],
        alarms=sorted((alarm.memberID, int(alarm.alarm)) for alarm in alarms),
        members=[msgspec.json.decode(value, type=StoredMember) for _, value in entries(b"members")],
        removed=[int(key, 16) for key, _ in entries(b"members_removed")],
        auth=StoredAuth(
            enabled=None if enabled is None else enabled == b"\1",
            revision=_decode_number(auth.get(b"authRevision")) or 1,
            users=users,
            roles=roles,
        ),
    )


def _decode_lease(key: bytes, value: bytes) -> StoredLease:
    lease = stored_pb2.Lease.FromString(value)
    if key != _SIGNED.pack(lease.ID) or lease.TTL < 0 or lease.remaining_TTL < 0:
        raise ValueError(f"the lease {key[:32].hex()} is inconsistent")
    return StoredLease(lease.ID, lease.TTL, min(lease.remaining_TTL, lease.TTL))


def _decode_number(value: bytes | None) -> int:
    """Decode an unsigned 8-byte integer; 0 for a missing entry."""
    if value is None:
        return 0
    if len(value) != _NUMBER.size:
        raise ValueError(f"invalid number length: {len(value)} bytes")
    number: int = _NUMBER.unpack(value)[0]
    return number


def _decode_main_revision(value: bytes | None) -> int:
    """Decode the main revision of a revision key; -1 for a missing entry."""
    if value is None:
        return -1
    if len(value) != _REVISION_KEY.size:
        raise ValueError(f"invalid revision length: {len(value)} bytes")
    revision: int = _REVISION_KEY.unpack(value)[0]
    return revision
