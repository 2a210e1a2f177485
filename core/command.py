"""The encoding of commands in log entries, and the result of applying one.

An entry's data is a header (command, proposing member, that member's sequence number) followed by a
serialized protobuf request. The proposing member finds the waiting client by (member, sequence). A result
body is a serialized response without field 1, the header, which the serving member prepends.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct as Layout
from typing import Final, TypeAlias

import msgspec

from .mvcc.incremental import Steps
from .mvcc.record import Delta
from .mvcc.responses import References
from .rpc_errors import RpcError

HEADER: Final = Layout(">BQQ")


class Command(IntEnum):
    """The kind of an entry. The number is stored in logs and is never reused.

    A new command needs a new apply version: add it to ``core.apply_version.INTRODUCED_IN``.
    """

    PUT = 1
    DELETE_RANGE = 2
    TXN = 3
    COMPACTION = 4
    LEASE_GRANT = 5
    LEASE_REVOKE = 6
    LEASE_CHECKPOINT = 7
    ALARM = 8
    CLUSTER_VERSION = 9
    MEMBER_ATTRIBUTES = 10
    LEASE_EXPIRE = 11
    DOWNGRADE = 12
    MACHINE_WRITES = 15  # core.machine_rows
    CAPTURE_STATE = 17  # core.state_hash
    APPLY_VERSION = 18  # core.apply_version
    AS_USER = 19  # wraps another command; 20 to 36: core.auth.commands
    MEMBER_ADD = 45  # 45 to 54: core.members
    MEMBER_REMOVE = 46
    MEMBER_UPDATE = 47
    MEMBER_PROMOTE = 48
    INCARNATION = 55  # core.incarnation_rule
    RAISE_REVISION = 56  # core.revision_raise
    LOG_OUT = 57  # core.auth.commands
    V2_WRITE = 60  # core.v2.values.Write
    V2_EXPIRE = 61  # core.v2.values.Expiry


#: Commands that modify etcd's v2 store, and how many changes each one counts as.
COUNTED_BY_V2: Final = {
    Command.CLUSTER_VERSION: 1, Command.MEMBER_ATTRIBUTES: 1, Command.MEMBER_ADD: 1, Command.MEMBER_REMOVE: 2,
    Command.MEMBER_UPDATE: 1, Command.MEMBER_PROMOTE: 1,
}  # fmt: skip


class ApplyResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of one entry. ``member`` and ``sequence`` identify the proposal; both are 0 for a no-op."""

    member: int
    sequence: int
    revision: int  # the store's revision after the entry
    body: bytes = b""  # the serialized response without its header
    error: RpcError | None = None
    events: Delta = ()
    parts: tuple[bytes, ...] = ()  # a large body in parts; replaces ``body``
    references: References | None = None  # replaces ``body``; see ``Machine.encode_response``


#: The result of a command handler: body and events, or a generator that computes them, with the body in
#: parts. References take the place of a body that may contain values.
Handled: TypeAlias = tuple[bytes | References, Delta] | Steps[tuple[list[bytes] | References, Delta]]


def encode_command(kind: Command, member: int, sequence: int, payload: bytes) -> bytes:
    """Return an entry's data. ``member`` and ``sequence`` are unsigned 64-bit integers."""
    return HEADER.pack(kind, member, sequence) + payload
