"""Convert an etcd database (a snapshot or the backend of a stopped etcd) to backend rows.

Keys, leases, alarms, users and the cluster version come from the database. The caller supplies the members:
as in etcd, a restored cluster takes new members from its flags. The rows represent the state after a given
entry and the log starts after that entry, so a member that joins later receives a snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import TypeAlias

from ..auth.store import AUTH, ROLES, USERS
from ..backend_schema import META_BUCKET, META_KEY, Meta, encode_meta
from ..incarnation import Incarnation
from ..machine import Command, Machine, encode_command
from ..machine_rows import BUCKET as MACHINE_BUCKET
from ..members import MemberCommand, MemberView, conf_change
from ..mvcc.chunks import (
    DATA_BUCKET,
    INDEX_BUCKET,
    chunk_key,
    encode_data,
    encode_index,
    position_of,
    split_into_chunks,
)
from ..mvcc.record import Record
from ..raft.types import Entry, EntryKind, SnapshotMeta, encode_conf_change
from ..v2.store import V2Store
from ..wire.proto import internal_pb2 as internal
from ..wire.proto import rpc_pb2 as rpc
from .bbolt import DamagedDatabase
from .schema import EtcdState
from .snapshot import Import
from .wal import member_add_payload

Change: TypeAlias = tuple[str, bytes, "bytes | None"]


class RestoreJob:
    """Restores one database into a data directory.

    Args:
        source: the database.
        members: all members of the cluster.
        index: the index of the last entry that the state includes.
        term: the term of that entry.
        v2: the v2 store; None for an empty one.
        machines: the rows of the user state machines, in the current layout.
        is_snapshot: all members start from this same state, unlike those of a migrated cluster.

    Raises:
        DamagedDatabase: the snapshot is invalid. ``changes`` may raise it too.
    """

    def __init__(
        self,
        source: Import,
        members: Sequence[MemberView],
        index: int,
        term: int,
        v2: V2Store | None = None,
        *,
        machines: Iterable[tuple[bytes, bytes]],
        is_snapshot: bool = True,
    ) -> None:
        """Read everything except the keys and the rows of user state machines, which ``changes`` streams."""
        state = source.state()
        self._source = source
        self._machine_rows = machines
        self._is_snapshot = is_snapshot
        self._machine = _machine_of(state, members)
        if v2 is not None:
            self._machine.v2 = v2
        self._compacted = state.compacted
        self.base = SnapshotMeta(
            index,
            term,
            tuple(sorted(member.id for member in members if not member.is_learner)),
            learners=tuple(sorted(member.id for member in members if member.is_learner)),
        )
        self.revision = 1  # known after ``changes``

    def changes(self) -> Iterator[Change]:
        """Yield all rows. The meta row, which makes them valid, comes last."""
        digest = blake2b(digest_size=8)
        for bucket, key, value in self._state_rows():
            # The other rows depend on the flags, or on the tool that has restored the snapshot.
            if bucket in (INDEX_BUCKET, DATA_BUCKET, MACHINE_BUCKET, AUTH, "lease"):
                digest.update(key + value)
            yield bucket, key, value
        if self._is_snapshot:
            origin = int.from_bytes(digest.digest())
            yield Incarnation(origin=origin, created_at=float(self._source.future_date())).row()
        else:
            yield Incarnation(origin=None).row()
        yield self._meta_row()

    def _state_rows(self) -> Iterator[tuple[str, bytes, bytes]]:
        for (bucket, key), value in self._machine.take_changes().items():
            if value is not None:  # a new backend has nothing to delete, and rejects the v2 root's empty key
                yield bucket, key, value
        yield from ((MACHINE_BUCKET, key, value) for key, value in self._machine_rows)
        for chunk in split_into_chunks(self._records()):
            key = chunk_key(position_of(chunk[0]))
            yield INDEX_BUCKET, key, encode_index(chunk)
            yield DATA_BUCKET, key, encode_data(chunk)

    def _meta_row(self) -> Change:
        """Return the meta row. Call this after all records have been read."""
        # The compaction may have removed the newest record, if that was a deletion.
        self.revision = max(self.revision, self._compacted)
        base = self.base
        meta = Meta(
            index=base.index,
            term=base.term,
            revision=self.revision,
            compacted=self._compacted,
            configuration=base,
            base_index=base.index,
            base_term=base.term,
        )
        return META_BUCKET, META_KEY, encode_meta(meta)

    def _records(self) -> Iterator[Record]:
        """Yield the source's records, and keep ``revision`` at that of the latest one."""
        for record in self._source.records():
            self.revision = record.mod_revision
            yield record


def _machine_of(state: EtcdState, members: Sequence[MemberView]) -> Machine:
    """Build a state machine with everything except the keys, mostly by applying equivalent requests."""
    machine = Machine()
    machine.apply_version.adopt(state.apply_version, "the snapshot")
    entries = [(_member_add_entry(member), EntryKind.CONF_CHANGE) for member in members]
    for command, request in _requests(state):
        entries.append((encode_command(command, member=0, sequence=0, payload=request), EntryKind.NORMAL))
    for data, kind in entries:
        result = machine.apply(Entry(term=1, index=machine.applied_index + 1, data=data, kind=kind))
        if result.error is not None:
            raise DamagedDatabase(f"the snapshot contains invalid state: {result.error.message}")
    _restore_auth(machine, state)
    return machine


def _restore_auth(machine: Machine, state: EtcdState) -> None:
    """Load the users, the roles and the auth settings, and record their rows for the new backend."""
    loaders = machine.auth.loaders()
    for bucket, key, value in _auth_rows(state):
        loaders[bucket](key, value)
    for bucket, key, row in machine.auth.rows():  # a loader records no changes
        machine.change(bucket, key, row)


def _member_add_entry(member: MemberView) -> bytes:
    """Return the data of the entry that adds a member."""
    header = encode_command(Command.MEMBER_ADD, 0, 0, b"")
    change = conf_change(MemberCommand.ADD, member_add_payload(member), header)
    return encode_conf_change(change)


def _requests(state: EtcdState) -> Iterator[tuple[Command, bytes]]:
    """Yield the commands and payloads that recreate the leases, versions and alarms of ``state``."""
    for lease in state.leases:
        yield Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease.id, TTL=lease.ttl).SerializeToString()
        if lease.remaining:
            checkpoint = rpc.LeaseCheckpoint(ID=lease.id, remaining_TTL=lease.remaining)
            request = rpc.LeaseCheckpointRequest(checkpoints=[checkpoint])
            yield Command.LEASE_CHECKPOINT, request.SerializeToString()
    if state.cluster_version:
        version = internal.ClusterVersion(version=state.cluster_version)
        yield Command.CLUSTER_VERSION, version.SerializeToString()
    if state.downgrade:
        yield Command.DOWNGRADE, internal.Downgrade(target=state.downgrade).SerializeToString()
    for member, kind in state.alarms:
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member, alarm=kind)  # type: ignore[arg-type]
        yield Command.ALARM, alarm.SerializeToString()


def _auth_rows(state: EtcdState) -> Iterator[tuple[str, bytes, bytes]]:
    """Yield the auth state as the backend's rows: bucket, key and value."""
    yield AUTH, b"authEnabled", b"\1" if state.auth.enabled else b"\0"
    yield AUTH, b"authRevision", state.auth.revision.to_bytes(8, "big")
    for name, role in state.auth.roles.items():
        yield ROLES, name, role
    for name, user in state.auth.users.items():
        yield USERS, name, user
