"""Find the job workers that end with a lease, in the rows of user state machines.

A worker is a row of its job table, whose key is the ID of its lease (``net.statemachine.jobs.rows``). The
lease has no key that would protect it. It is therefore authorized as if it had the *guard key* of that table,
``machine/NAME/FIELD.report``, with which a user may end the attempts of its workers anyway.

The results of entries depend on what this module reads, so a change to those parts of the rows needs a new
apply version.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias

import msgspec

from ..group import Group
from .lessor import Lessor

#: The rows of all user state machines, as in ``MachineRows.groups``.
Groups: TypeAlias = Mapping[str, Group]
NO_GROUPS: Final[Groups] = MappingProxyType({})

_SCHEMAS: Final = "*schemas"
_WORKERS_SUFFIX: Final = ":workers"
#: The positions of ``Schema.stored`` and of ``WorkerRow.is_imported`` in their arrays.
_STORED: Final = 6
_IS_IMPORTED: Final = 13
#: A converted row starts with this byte and a number (``conversion.split_stamp``).
_STAMP_MARKER: Final = b"\xc1"
_STAMP_PREFIX_BYTES: Final = 5

_decode_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_TRUE: Final = msgspec.Raw(msgspec.msgpack.encode(True))


class Join(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lease with which a worker joins, and the guard key of its job table."""

    lease: int
    guard_key: bytes

    def is_allowed(self, lessor: Lessor, groups: Groups) -> bool:
        """Return whether the lease exists, and has neither a key nor a worker of another table.

        A shared lease could be renewed only by a user with the permissions for all of its uses.
        """
        lease = lessor.get(self.lease)
        if lease is None or lease.keys:
            return False
        return all(key == self.guard_key for key in guard_keys(groups, [self.lease]))


def guard_key(machine: str, field: str) -> bytes:
    """Return the key whose write permission protects the leases of a job table's workers."""
    return f"machine/{machine}/{field}.report".encode()


def guard_keys(groups: Groups, lease_ids: Iterable[int]) -> Iterator[bytes]:
    """Yield the guard key of each worker that has one of these leases, even if the lease has just ended."""
    if _SCHEMAS not in groups:
        return
    all_tables = _all_job_tables(_SchemasKey(groups[_SCHEMAS]))
    tables = [table for table in all_tables if table.workers_group in groups]
    for lease_id in lease_ids:
        row_key = b"i" + (lease_id + 2**64).to_bytes(9)  # as in ``table_keys``
        for table in tables:
            row = groups[table.workers_group].get(row_key)
            # An import copies the workers of the original, which have no permission for the copy.
            if row is not None and not _is_imported(row):
                yield table.guard_key


class _JobTable(NamedTuple):
    workers_group: str
    guard_key: bytes


class _StoredField(msgspec.Struct, array_like=True):
    row: str  # the name under which a field is stored, which a rename does not change


class _SchemasKey:
    """Identifies the content of a group in constant time.

    An entry replaces the groups that it changes. Only loading changes one in place, and that adds rows.
    """

    def __init__(self, schemas: Group) -> None:
        self.schemas = schemas  # while this refers to it, no other group has its ``id``
        self._identity = (id(schemas), len(schemas))

    def __hash__(self) -> int:
        return hash(self._identity)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _SchemasKey) and self._identity == other._identity


@lru_cache(16)  # each member in this process needs one result
def _all_job_tables(key: _SchemasKey) -> list[_JobTable]:
    return [table for machine, row in key.schemas.items() for table in _job_tables(machine, row)]


def _job_tables(machine: bytes, schema_row: bytes) -> list[_JobTable]:
    try:
        name = machine.decode()
        fields = msgspec.msgpack.decode(_decode_array(schema_row)[_STORED], type=dict[str, _StoredField])
    except (msgspec.MsgspecError, UnicodeDecodeError, IndexError):
        return []  # no class can serve such a schema, and no entry may stop a member
    return [
        _JobTable(f"{name}.{stored.row}", guard_key(name, field.removesuffix(_WORKERS_SUFFIX)))
        for field, stored in fields.items()
        if field.endswith(_WORKERS_SUFFIX)
    ]


def _is_imported(row: bytes) -> bool:
    if row.startswith(_STAMP_MARKER):
        row = row[_STAMP_PREFIX_BYTES:]
    try:
        return _decode_array(row)[_IS_IMPORTED] == _TRUE
    except (msgspec.MsgspecError, IndexError):  # the row of an earlier build has fewer attributes
        return False
