"""Convert the replicated state to the contents of an etcd snapshot file.

The state may be in memory (``state_of``) or on disk (``state_in``, ``StoredKeys``). A snapshot is built from
the rows of one backend commit, so it reflects a single log index however slowly it is read.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator

import msgspec

from ..auth.values import encode_role, encode_user
from ..backend_schema import Meta
from ..machine import Machine
from ..machine_rows import BUCKET as MACHINE_BUCKET
from ..mvcc.chunks import Rows, stored_records
from ..mvcc.record import Record
from ..v2.snapshot import saved_rows as saved_v2
from .schema import EtcdState, StoredAuth, StoredLease, StoredMember, key_entry

__all__ = ["StoredKeys", "state_in", "state_of"]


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


def state_in(rows: Rows, meta: Meta) -> EtcdState:
    """Return the state in the rows of one commit, except for the keys."""
    machine = Machine()
    copied = {MACHINE_BUCKET, *machine.v2.loaders()}  # these rows are copied unchanged
    for bucket, load in machine.loaders().items():
        for key, value in rows.scan(bucket) if bucket not in copied else ():
            load(key, value)
    return msgspec.structs.replace(
        state_of(machine),
        applied_index=meta.index,
        compacted=meta.compacted,
        machines=(lambda: rows.scan(MACHINE_BUCKET)) if any(rows.scan(MACHINE_BUCKET)) else None,
        v2=saved_v2(rows.scan),
    )


class StoredKeys:
    """The entries of the ``key`` bucket, read from the rows of one commit (a ``schema.Entries``).

    The rows may include compacted records that have not been physically removed yet. The in-memory store
    identifies them, but it may compact again in the meantime. The first pass therefore records what it
    skipped, and later passes skip the same records.

    Args:
        holds: returns whether the store still has a record (``Store.holds``).
        compacted_now: returns the current compaction revision of that store.
    """

    def __init__(
        self,
        rows: Rows,
        compacted: int,
        holds: Callable[[bytes, int, int], bool],
        compacted_now: Callable[[], int],
    ) -> None:
        self._rows = rows
        self._compacted = compacted
        self._holds = holds
        self._compacted_now = compacted_now
        self._skipped: array[int] | None = None  # mod_revision and sub of each skipped record, in order

    def __call__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._first_pass() if self._skipped is None else self._later_pass(self._skipped)

    def _first_pass(self) -> Iterator[tuple[bytes, bytes]]:
        skipped: array[int] = array("q")
        compacted = self._compacted
        for record, data in stored_records(self._rows):
            if record.mod_revision <= compacted and self._is_superseded(record):
                skipped.extend((record.mod_revision, record.sub))
            else:
                yield key_entry(record, data)
        self._skipped = skipped

    def _is_superseded(self, record: Record) -> bool:
        """Return False if a later compaction may have dropped the record; keeping it is harmless."""
        held = self._holds(record.key, record.mod_revision, record.sub)
        return not held and self._compacted_now() == self._compacted

    def _later_pass(self, skipped: array[int]) -> Iterator[tuple[bytes, bytes]]:
        position, end = 0, len(skipped)
        for record, data in stored_records(self._rows):
            if (
                position < end
                and skipped[position] == record.mod_revision
                and skipped[position + 1] == record.sub
            ):
                position += 2
            else:
                yield key_entry(record, data)
