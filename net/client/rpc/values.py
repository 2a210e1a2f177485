"""Immutable request and result types of the low-level client, and their protobuf conversions.

Operations (``Put``, ``Get``, ``Delete``, ``Txn``, ``Compare``) convert to protobuf with ``request``. The
functions at the end convert responses. Revisions, lease IDs and versions are int64, as in etcd; keys and
values are bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import AnyStr, Final, Generic, TypeAlias

import msgspec

from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.range_columns import RangeColumns


class Header(msgspec.Struct, frozen=True):
    """The header of a response.

    Attributes:
        cluster_id: The ID of the cluster.
        member_id: The ID of the responding member.
        revision: That member's revision.
        raft_term: Its Raft term.
    """

    cluster_id: int
    member_id: int
    revision: int
    raft_term: int


class KeyValue(msgspec.Struct, Generic[AnyStr], frozen=True, gc=False):
    """A key with its value and metadata at some revision. The field names are etcd's.

    Example::

        await db.put("greeting", "hello")
        entry = await db.entry("greeting")
        assert entry.value == "hello" and entry.version == 1

    Attributes:
        key: The key.
        value: The value.
        create_revision: The revision at which the key was created.
        mod_revision: The revision at which the key was last modified.
        version: The number of writes since the key was created, starting at 1.
        lease: The ID of the lease that the key is attached to; 0: none.
    """

    key: AnyStr
    value: AnyStr
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class Event(msgspec.Struct, frozen=True, gc=False):
    """One change. ``kind`` is "put" or "delete". For a deletion, ``kv`` has only key and mod_revision."""

    kind: str
    kv: KeyValue[bytes]
    prev: KeyValue[bytes] | None  # only with ``prev_kv``, and if the key existed


class WatchBatch(msgspec.Struct, frozen=True):
    """The events of one watch response.

    ``events`` is empty in a progress notification, which guarantees that all events up to ``revision`` have
    been delivered.
    """

    revision: int
    events: tuple[Event, ...]


class PutResult(msgspec.Struct, frozen=True):
    header: Header
    prev: KeyValue[bytes] | None


class GetResult(msgspec.Struct, frozen=True):
    header: Header
    kvs: tuple[KeyValue[bytes], ...]
    count: int  # keys in the range, regardless of the limit
    more: bool


#: The fields of a ``GetResult``, with keys and values in the caller's string type.
Rows: TypeAlias = tuple[Header, tuple[KeyValue[AnyStr], ...], int, bool]


class DeleteResult(msgspec.Struct, frozen=True):
    header: Header
    deleted: int
    prevs: tuple[KeyValue[bytes], ...]


class TxnResult(msgspec.Struct, frozen=True):
    header: Header
    succeeded: bool
    responses: tuple[Result, ...]


Result: TypeAlias = PutResult | GetResult | DeleteResult | TxnResult


class LeaseGrant(msgspec.Struct, frozen=True):
    """A granted lease; ``ttl`` in seconds."""

    id: int
    ttl: int


class LeaseState(msgspec.Struct, frozen=True):
    """The state of a lease. ``ttl`` is the remaining seconds, or -1 if the lease does not exist."""

    id: int
    ttl: int
    granted_ttl: int
    keys: tuple[bytes, ...]


class Member(msgspec.Struct, frozen=True):
    """A member of the cluster, returned by ``Client.members``.

    Example::

        assert [member.name for member in await db.members()] == ["n1"]

    Attributes:
        id: The member ID, which ``tercetctl`` prints in hexadecimal.
        name: The member's name; "" until it has started.
        peer_urls: The URLs that other members dial.
        client_urls: The URLs that it advertises to clients; empty until it has started, or if it has none.
        is_learner: True if it does not vote.
    """

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool


def member_of(message: rpc.Member) -> Member:
    """Convert a protobuf member."""
    return Member(
        message.ID, message.name, tuple(message.peerURLs), tuple(message.clientURLs), message.isLearner
    )


class Status(msgspec.Struct, frozen=True):
    """The status that one member reports, returned by ``Client.status``.

    Example::

        status = await db.status()
        assert status.version.startswith("3.") and not status.errors

    Attributes:
        header: The member's ``cluster_id``, ``member_id``, ``revision`` and ``raft_term``.
        version: The etcd version that it reports, such as "3.4.23".
        leader: The member ID of its leader; 0: it has none.
        raft_index: Its commit index.
        raft_term: The newest term that it has saved.
        raft_applied_index: The index of the last entry that it has applied.
        errors: Active alarms, and a message if it has no leader.
        db_size: The size of its backend in bytes.
    """

    header: Header
    version: str
    leader: int
    raft_index: int
    raft_term: int
    raft_applied_index: int
    errors: tuple[str, ...]
    db_size: int = 0


_ORDERS: Final = {
    "": rpc.RangeRequest.NONE,
    "ascend": rpc.RangeRequest.ASCEND,
    "descend": rpc.RangeRequest.DESCEND,
}
_TARGETS: Final = {
    "key": rpc.RangeRequest.KEY,
    "version": rpc.RangeRequest.VERSION,
    "create": rpc.RangeRequest.CREATE,
    "mod": rpc.RangeRequest.MOD,
    "value": rpc.RangeRequest.VALUE,
}


class Put(msgspec.Struct, frozen=True):
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False

    def request(self) -> rpc.PutRequest:
        return rpc.PutRequest(
            key=self.key,
            value=self.value,
            lease=self.lease,
            prev_kv=self.prev_kv,
            ignore_value=self.ignore_value,
            ignore_lease=self.ignore_lease,
        )


class Get(msgspec.Struct, frozen=True):
    """A range read.

    ``range_end`` is exclusive; b"" selects one key, and b"\\0" all keys from ``key`` on. ``limit`` 0 means no
    limit, and ``revision`` 0 the latest revision.
    """

    key: bytes
    range_end: bytes = b""
    serializable: bool = False
    revision: int = 0
    limit: int = 0
    keys_only: bool = False
    count_only: bool = False
    sort_order: str = ""  # ascend or descend
    sort_target: str = "key"  # key, version, create, mod or value
    max_create_revision: int = 0  # these four filters are inclusive bounds; 0: no bound
    min_create_revision: int = 0
    min_mod_revision: int = 0
    max_mod_revision: int = 0

    def request(self) -> rpc.RangeRequest:
        """Return the protobuf request. Raise ``KeyError`` for an unknown sort order or sort target."""
        return rpc.RangeRequest(
            key=self.key,
            range_end=self.range_end,
            serializable=self.serializable,
            revision=self.revision,
            limit=self.limit,
            keys_only=self.keys_only,
            count_only=self.count_only,
            sort_order=_ORDERS[self.sort_order],
            sort_target=_TARGETS[self.sort_target],
            max_create_revision=self.max_create_revision,
            min_create_revision=self.min_create_revision,
            min_mod_revision=self.min_mod_revision,
            max_mod_revision=self.max_mod_revision,
        )


class Delete(msgspec.Struct, frozen=True):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False

    def request(self) -> rpc.DeleteRangeRequest:
        return rpc.DeleteRangeRequest(key=self.key, range_end=self.range_end, prev_kv=self.prev_kv)


class Compare(msgspec.Struct, frozen=True):
    """A condition for ``Client.txn``, such as ``Key("a").exists`` or ``Key("a").version < 3``."""

    field: str
    key: bytes
    relation: str  # =, !=, > or <
    wanted: int | bytes
    range_end: bytes = b""

    @classmethod
    def value(cls, key: bytes, relation: str, wanted: bytes, range_end: bytes = b"") -> Compare:
        """Internal: compare the value. If the key does not exist, every relation is false."""
        return cls("value", key, relation, wanted, range_end)

    @classmethod
    def version(cls, key: bytes, relation: str, wanted: int, range_end: bytes = b"") -> Compare:
        """Internal: compare the version, which is 0 if the key does not exist."""
        return cls("version", key, relation, wanted, range_end)

    @classmethod
    def create_revision(cls, key: bytes, relation: str, wanted: int, range_end: bytes = b"") -> Compare:
        return cls("create_revision", key, relation, wanted, range_end)

    @classmethod
    def mod_revision(cls, key: bytes, relation: str, wanted: int, range_end: bytes = b"") -> Compare:
        return cls("mod_revision", key, relation, wanted, range_end)

    @classmethod
    def lease(cls, key: bytes, relation: str, wanted: int, range_end: bytes = b"") -> Compare:
        return cls("lease", key, relation, wanted, range_end)

    def request(self) -> rpc.Compare:
        message = rpc.Compare(
            result=_RELATIONS[self.relation],
            target=_COMPARE_TARGETS[self.field],
            key=self.key,
            range_end=self.range_end,
        )
        setattr(message, self.field, self.wanted)
        return message


_RELATIONS: Final = {
    "=": rpc.Compare.EQUAL,
    ">": rpc.Compare.GREATER,
    "<": rpc.Compare.LESS,
    "!=": rpc.Compare.NOT_EQUAL,
}
_COMPARE_TARGETS: Final = {
    "version": rpc.Compare.VERSION,
    "create_revision": rpc.Compare.CREATE,
    "mod_revision": rpc.Compare.MOD,
    "value": rpc.Compare.VALUE,
    "lease": rpc.Compare.LEASE,
}


class Txn(msgspec.Struct, frozen=True):
    """A transaction: ``success`` runs if all comparisons are true, else ``failure``. May be nested."""

    compares: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()

    def request(self) -> rpc.TxnRequest:
        return rpc.TxnRequest(
            compare=[compare.request() for compare in self.compares],
            success=[_operation(operation) for operation in self.success],
            failure=[_operation(operation) for operation in self.failure],
        )


Operation: TypeAlias = Put | Get | Delete | Txn


def _operation(operation: Operation) -> rpc.RequestOp:
    match operation:
        case Put():
            return rpc.RequestOp(request_put=operation.request())
        case Get():
            return rpc.RequestOp(request_range=operation.request())
        case Delete():
            return rpc.RequestOp(request_delete_range=operation.request())
        case Txn():
            return rpc.RequestOp(request_txn=operation.request())


def header_of(message: rpc.ResponseHeader) -> Header:
    return Header(message.cluster_id, message.member_id, message.revision, message.raft_term)


def key_value_of(message: kv_pb2.KeyValue) -> KeyValue[bytes]:
    return KeyValue(
        message.key,
        message.value,
        message.create_revision,
        message.mod_revision,
        message.version,
        message.lease,
    )


def event_of(message: kv_pb2.Event) -> Event:
    return Event(
        "delete" if message.type == kv_pb2.Event.DELETE else "put",
        key_value_of(message.kv),
        key_value_of(message.prev_kv) if message.HasField("prev_kv") else None,
    )


def read_put(message: rpc.PutResponse) -> PutResult:
    return PutResult(
        header_of(message.header), key_value_of(message.prev_kv) if message.HasField("prev_kv") else None
    )


def read_get(message: rpc.RangeResponse) -> GetResult:
    kvs = tuple(map(key_value_of, message.kvs))
    return GetResult(header_of(message.header), kvs, message.count, message.more)


def unchanged(data: bytes) -> bytes:
    """Return stored bytes as they are, for a caller whose string type is ``bytes``."""
    return data


def read_rows(parts: Iterable[bytes], read: Callable[[bytes], AnyStr]) -> Rows[AnyStr]:
    """Merge the parts of a ``RangeResponse``. Build each row once, with the strings that ``read`` returns."""
    response = rpc.RangeResponse()
    rows: list[KeyValue[AnyStr]] = []
    for part in parts:
        columns = RangeColumns(part)
        response.MergeFromString(columns.without_rows)
        keys, values, *numbers = map(columns.column, KeyValue.__struct_fields__)
        if read is not unchanged:
            keys = map(read, keys)
            values = map(read, values)
        rows += map(KeyValue, keys, values, *numbers)
    return header_of(response.header), tuple(rows), response.count, response.more


def read_delete(message: rpc.DeleteRangeResponse) -> DeleteResult:
    prevs = tuple(key_value_of(kv) for kv in message.prev_kvs)
    return DeleteResult(header_of(message.header), message.deleted, prevs)


def read_txn(message: rpc.TxnResponse) -> TxnResult:
    responses = tuple(map(_response, message.responses))
    return TxnResult(header_of(message.header), message.succeeded, responses)


def _response(message: rpc.ResponseOp) -> Result:
    match message.WhichOneof("response"):
        case "response_put":
            return read_put(message.response_put)
        case "response_range":
            return read_get(message.response_range)
        case "response_delete_range":
            return read_delete(message.response_delete_range)
        case _:
            return read_txn(message.response_txn)
