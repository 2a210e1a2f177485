"""Convert the replicated state to the contents of an etcd snapshot file.

The state may be in memory (``state_of``) or on disk (``StoredState``, ``StoredKeys``). A snapshot is built
from the rows of one backend commit, so it reflects a single log index however slowly it is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from heapq import merge
from itertools import compress
from operator import sub
from typing import Final, TypeVar

import msgspec
from google.protobuf.message import DecodeError

from ..auth.store import ROLES, USERS
from ..auth.values import Role, User, decode_role, decode_user, encode_role, encode_user
from ..backend_schema import Meta
from ..lease.commands import LEASE_BUCKET, decode_lease
from ..machine import Machine
from ..machine_rows import BUCKET as MACHINE_BUCKET
from ..mvcc.chunks import (
    DATA_BUCKET,
    Chunk,
    RecordPosition,
    Rows,
    StoredChunk,
    Values,
    missing_value,
    position_of,
    stored_chunks,
    values_in,
)
from ..mvcc.incremental import Steps
from ..row_key import HASHED_PREFIX
from ..v2.snapshot import saved_rows as saved_v2
from ..wire.proto import kv_pb2
from .bbolt import Batch, BucketWriter
from .schema import (
    BUILD,
    REVISION_KEY_BYTES,
    BatchedEntries,
    Entries,
    EtcdState,
    StoredAuth,
    StoredLease,
    StoredMember,
    encode_lease,
    encode_revision,
    encode_revisions,
    encode_state,
    no_entries,
    tombstone_entry,
)

_Item = TypeVar("_Item")
_Named = TypeVar("_Named", User, Role)

#: What a snapshot does with a stored record. Only ``_SKIPPED`` is false.
_SKIPPED: Final = 0
_PUT: Final = 1
_TOMBSTONE: Final = 2


def state_of(machine: Machine) -> EtcdState:
    """Return the current state, except for the keys."""
    members, removed = machine.members.dump()
    return EtcdState(
        applied_index=machine.applied_index,
        compacted=machine.store.compacted,
        cluster_version=machine.cluster_version,
        downgrade=machine.downgrade,
        apply_version=machine.apply_version.active,
        leases=[
            StoredLease(lease.id, lease.ttl, lease.remaining)
            for lease in sorted(machine.lessor, key=lambda lease: lease.id)
        ],
        alarms=[(alarm.member, alarm.kind) for alarm in machine.alarms],
        members=[
            StoredMember(
                id=member.id,
                peer_urls=member.peer_urls,
                is_learner=member.is_learner,
                name=member.name,
                client_urls=member.client_urls,
            )
            for member in members
        ],
        removed=removed,
        auth=_auth_of(machine),
        machines=machine.custom.rows if machine.custom.groups else None,
        v2=saved_v2(machine.v2.scan),
    )


def _auth_of(machine: Machine) -> StoredAuth:
    auth = machine.auth
    untouched = auth.revision == 1 and not auth.enabled  # etcd has not written authEnabled yet
    return StoredAuth(
        enabled=None if untouched else auth.enabled,
        revision=auth.revision,
        users={name.encode(): encode_user(user) for name, user in auth.users.items()},
        roles={name.encode(): encode_role(role) for name, role in auth.roles.items()},
    )


class StoredState:
    """The state in the rows of one commit, as etcd's buckets.

    The constructor loads only the small components, such as the members. Everything that clients can create
    in large numbers is converted while its bucket is read.

    Args:
        keys: the entries of the ``key`` bucket, usually ``StoredKeys``.
        build: the version of Tercet that the snapshot records.
    """

    def __init__(self, rows: Rows, meta: Meta, keys: Entries, build: str) -> None:
        """Load the small components from ``rows``, whose meta row is ``meta``."""
        machine = Machine()
        large_buckets = {LEASE_BUCKET, USERS, ROLES, MACHINE_BUCKET, *machine.v2.loaders()}
        for bucket, load in machine.loaders().items():
            if bucket not in large_buckets:
                for key, value in rows.scan(bucket):
                    load(key, value)
        has_machines = any(rows.scan(MACHINE_BUCKET))
        state = msgspec.structs.replace(
            state_of(machine),
            applied_index=meta.index,
            compacted=meta.compacted,
            machines=partial(rows.scan, MACHINE_BUCKET) if has_machines else None,
            v2=saved_v2(rows.scan),
        )
        streamed_buckets: dict[bytes, Entries] = {
            b"lease": partial(_lease_entries, rows),
            b"authUsers": lambda: _entries_by_name(rows, USERS, decode_user, encode_user),
            b"authRoles": lambda: _entries_by_name(rows, ROLES, decode_role, encode_role),
        }
        # ``state`` has no leases, users or roles, so their streams replace its empty buckets.
        all_buckets = dict(encode_state(state, keys)) | streamed_buckets
        all_buckets[BUILD + build.encode()] = no_entries
        #: All buckets, sorted by name, for ``snapshot.Export``.
        self.buckets = sorted(all_buckets.items())
        self.cluster_version = state.cluster_version


def _lease_entries(rows: Rows) -> Iterator[tuple[bytes, bytes]]:
    for key, value in rows.scan(LEASE_BUCKET):  # etcd uses the same keys, so the order is right
        yield encode_lease(StoredLease(*decode_lease(key, value)))


def _entries_by_name(
    rows: Rows, bucket: str, decode: Callable[[bytes], _Named], encode: Callable[[_Named], bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield users or roles by name. The rows have that order, except those whose long names are hashed."""

    def entries(start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for _, value in rows.scan(bucket, start, end):
            named = decode(value)
            yield named.name.encode(), encode(named)

    short_names = entries(b"", HASHED_PREFIX)
    long_names = sorted(entries(HASHED_PREFIX, None))
    yield from merge(short_names, long_names)


class StoredKeys(BatchedEntries):
    """The entries of the ``key`` bucket, read from the rows of one commit. Each chunk is one batch.

    The rows may include compacted records that have not been physically removed yet. The in-memory store
    identifies them, but it may compact again in the meantime. The first pass therefore records what it
    skipped, and later passes skip the same records. That takes one byte per record.

    Args:
        holds: returns whether the store still has a record (``Store.holds``). None if the rows already omit
            or mark all compacted records, which saves a lookup for each record.
        compacted_now: returns the current compaction revision of that store.
    """

    def __init__(
        self,
        rows: Rows,
        compacted: int,
        holds: Callable[[bytes, int, int], bool] | None,
        compacted_now: Callable[[], int],
    ) -> None:
        self._rows = rows
        self._compacted = compacted
        self._holds = holds
        self._compacted_now = compacted_now
        self._first_pass_kinds: bytearray | None = None  # of every stored record, in order

    def batches(self) -> Iterator[Batch]:
        if self._first_pass_kinds is not None:
            return self._later_pass(self._first_pass_kinds)
        return (_batch_of(values_in(chunk.row), kinds) for chunk, kinds in self._first_pass())

    def add_to(self, writer: BucketWriter) -> Steps[None]:
        """Give a writer that only counts pages the sizes, for which no value is decoded."""
        if not writer.only_counts:
            yield from super().add_to(writer)
            return
        for chunk, kinds in self._first_pass():
            writer.add_sizes(*_sizes_of(chunk, kinds))
            yield

    def _first_pass(self) -> Iterator[tuple[StoredChunk, bytearray]]:
        """Yield the chunks with the kind of each record, and remember the kinds."""
        all_kinds = bytearray()
        for chunk in stored_chunks(self._rows):
            kinds = self._kinds_of(chunk.records, chunk.gone)
            all_kinds += kinds
            yield chunk, kinds
        self._first_pass_kinds = all_kinds

    def _kinds_of(self, chunk: Chunk, gone: frozenset[RecordPosition]) -> bytearray:
        """Return one byte per record: ``_PUT``, ``_TOMBSTONE``, or ``_SKIPPED`` if it is compacted.

        ``gone`` has the positions that the backend already lists as compacted.
        """
        kinds = bytearray([_PUT if record.version else _TOMBSTONE for record in chunk])
        if gone:
            for index, record in enumerate(chunk):
                if position_of(record) in gone:
                    kinds[index] = _SKIPPED
        # Also skip the compacted records that the backend does not list yet. The store identifies them,
        # unless it has compacted again: then it may lack records that this commit needs. In that case the
        # obsolete records stay in the snapshot, which is harmless.
        compacted = self._compacted
        holds = self._holds
        if holds is not None and self._compacted_now() == compacted:
            for index, record in enumerate(chunk):
                if record.mod_revision > compacted:
                    break
                if not holds(record.key, record.mod_revision, record.sub):
                    kinds[index] = _SKIPPED
        return kinds

    def _later_pass(self, all_kinds: bytearray) -> Iterator[Batch]:
        """Yield the same batches as the first pass, which has recorded ``all_kinds``."""
        end = 0
        for _, row in self._rows.scan(DATA_BUCKET):
            values = values_in(row)
            revisions, _, _ = values
            begin = end
            end = begin + len(revisions)
            yield _batch_of(values, all_kinds[begin:end])


def _batch_of(chunk: Values, kinds: bytearray) -> Batch:
    """Return the entries of a chunk, given the kind of each of its records."""
    revisions, subs, stored_values = chunk
    keys = encode_revisions(revisions, subs)
    values = list(stored_values)
    # A put is stored as etcd stores it. Only the tombstones must be encoded again.
    for position in _tombstones_in(kinds):
        try:
            deleted_key = kv_pb2.KeyValue.FromString(values[position]).key
        except DecodeError:  # only a restore that ignores checksums reads a damaged row
            raise missing_value(revisions[position], subs[position]) from None
        keys[position], values[position] = tombstone_entry(keys[position], deleted_key)
    return _without_skipped(keys, kinds), _without_skipped(values, kinds)


def _sizes_of(chunk: StoredChunk, kinds: bytearray) -> tuple[list[int], list[int]]:
    """Return the sizes of the keys and of the values that ``_batch_of`` returns for a chunk."""
    key_sizes = [REVISION_KEY_BYTES] * len(kinds)
    value_sizes = list(map(sub, chunk.value_ends, (0, *chunk.value_ends)))
    for position in _tombstones_in(kinds):
        record = chunk.records[position]
        entry = tombstone_entry(encode_revision(record.mod_revision, record.sub), record.key)
        key_sizes[position], value_sizes[position] = map(len, entry)
    return _without_skipped(key_sizes, kinds), _without_skipped(value_sizes, kinds)


def _tombstones_in(kinds: bytearray) -> Iterator[int]:
    position = -1
    while (position := kinds.find(_TOMBSTONE, position + 1)) >= 0:
        yield position


def _without_skipped(column: list[_Item], kinds: bytearray) -> list[_Item]:
    return list(compress(column, kinds)) if _SKIPPED in kinds else column  # only that kind is false
