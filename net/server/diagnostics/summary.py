"""Describe a request or a log entry without its values, passwords, tokens and arguments.

Only keys and the fields in ``_SHOWN_FIELDS`` are read, so a new field stays hidden until it is listed. The
lists of methods and commands work the other way: a new one is audited until it is listed as an exception.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec
from google.protobuf.message import DecodeError, Message

from tercet.core import rpc_errors
from tercet.core.auth import commands as auth
from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.machine import command_of
from tercet.core.mvcc.compare import Branch, Put
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.rpc_errors import RpcError
from tercet.core.v2.values import Expiry, Write
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import machines_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.statemachine.calls.requests import CALLS_MAX

#: A longer key or range end is truncated.
KEY_BYTES_MAX: Final = 4096
#: The same for names, URLs and error texts.
NAME_CHARACTERS_MAX: Final = 256
#: The comparisons and operations that are read from a transaction's request. An invalid one has any number.
_OPERATIONS_MAX: Final = 1024
_LIST_ITEMS_MAX: Final = 4

AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
MACHINES: Final = "/tercetpb.Machines/"
#: Followed by an operation, the path of a record of the v2 API or the console. Its message is the URL's path.
HTTP: Final = "/http/"
_V2_KEYS: Final = "/v2/keys"

_READS: Final = {
    "etcdserverpb.KV": "Range RangeStream",
    "etcdserverpb.Watch": "Watch",
    "etcdserverpb.Lease": "LeaseKeepAlive LeaseTimeToLive LeaseLeases",
    "etcdserverpb.Cluster": "MemberList",
    "etcdserverpb.Maintenance": "Status Hash HashKV",
    "etcdserverpb.Auth": "AuthStatus UserGet UserList RoleGet RoleList",
    "v3electionpb.Election": "Leader Observe",
    "grpc.health.v1.Health": "Check List Watch",
    "grpc.reflection.v1.ServerReflection": "ServerReflectionInfo",
    "grpc.reflection.v1alpha.ServerReflection": "ServerReflectionInfo",
    "tercetpb.Machines": "List OpenSession Events Inspect TableKeys Attempts",
    "tercetpb.Traffic": "Top",
    "tercetpb.ClusterHealth": "Reports Incarnation",
}
#: The methods that the audit log omits: they change no key, user, member or state, and download no backup.
READ_METHODS: Final = frozenset(
    f"/{service}/{method}" for service, methods in _READS.items() for method in methods.split()
)
#: The commands that it omits: reads, bookkeeping, and those whose requests it has instead of their entries.
UNAUDITED_COMMANDS: Final = frozenset({
    auth.STATUS, auth.USER_GET, auth.USER_LIST, auth.ROLE_GET, auth.ROLE_LIST,
    Command.LEASE_CHECKPOINT, Command.CLUSTER_VERSION, Command.MEMBER_ATTRIBUTES, Command.CAPTURE_STATE,
    Command.APPLY_VERSION, Command.INCARNATION, Command.RAISE_REVISION,
    auth.AUTHENTICATE, Command.LOG_OUT, Command.MACHINE_WRITES,
})  # fmt: skip

#: The operation and the payload's type, by command.
_COMMANDS: Final[Mapping[int, tuple[str, type[Message] | None]]] = {
    **{command: (command.name.title().replace("_", ""), None) for command in Command},
    **{
        command: (name, METHODS[f"/etcdserverpb.Auth/{name}"].request)
        for name, command in auth.AUTH_COMMANDS.items()
    },
    auth.AUTHENTICATE: ("Authenticate", None),
    Command.PUT: ("Put", rpc.PutRequest),
    Command.DELETE_RANGE: ("DeleteRange", rpc.DeleteRangeRequest),
    Command.TXN: ("Txn", rpc.TxnRequest),
    Command.COMPACTION: ("Compact", rpc.CompactionRequest),
    Command.LEASE_GRANT: ("LeaseGrant", rpc.LeaseGrantRequest),
    Command.LEASE_REVOKE: ("LeaseRevoke", rpc.LeaseRevokeRequest),
    Command.LEASE_EXPIRE: ("LeaseExpire", internal.LeaseExpire),
    Command.ALARM: ("Alarm", rpc.AlarmRequest),
    Command.DOWNGRADE: ("Downgrade", internal.Downgrade),
    Command.MEMBER_ADD: ("MemberAdd", rpc.Member),
    Command.MEMBER_REMOVE: ("MemberRemove", rpc.MemberRemoveRequest),
    Command.MEMBER_UPDATE: ("MemberUpdate", rpc.MemberUpdateRequest),
    Command.MEMBER_PROMOTE: ("MemberPromote", rpc.MemberPromoteRequest),
}

_HEXADECIMAL_FIELDS: Final = ("ID", "memberID", "targetID", "lease")  # as ``etcdctl`` prints them
_SHOWN_FIELDS: Final = frozenset({
    *_HEXADECIMAL_FIELDS, "TTL", "revision", "name", "user", "role", "perm", "permType", "key", "range_end",
    "leader", "peerURLs", "isLearner", "action", "alarm", "version", "target", "machine", "method", "calls",
    "kind", "source", "cancel", "calls_with_options",
})  # fmt: skip

#: The errors whose text is constant.
_CONSTANT_ERRORS: Final = frozenset(
    error for error in vars(rpc_errors).values() if isinstance(error, RpcError)
)


class Key(msgspec.Struct, omit_defaults=True, gc=False):
    """A key or a range, and what a request does with it.

    The ``_base64`` fields are set if the bytes are not UTF-8, and the ``_size`` fields if they are truncated.
    """

    key: str
    action: str  # put, delete, get or compare
    range_end: str | None = None
    deleted: int | None = None  # the number of keys; None unless a deletion was applied
    key_base64: str | None = None
    key_size: int | None = None
    range_end_base64: str | None = None
    range_end_size: int | None = None

    @property
    def is_write(self) -> bool:
        """Whether the action changes the key."""
        return self.action in ("put", "delete")


class Summary(NamedTuple):
    """The part of a request that may be shown."""

    operation: str  # such as DeleteRange
    keys: list[Key]
    details: dict[str, Any]  # its other fields
    is_change: bool = True  # False if the request shows that it only reads
    is_truncated: bool = False  # the request may have further keys

    def text(self) -> str:
        """Return one line in the style of etcd's log: ``key:"a/" range_end:"a0"``."""
        words = [self._key_text(key) for key in self.keys[:_LIST_ITEMS_MAX]]
        if len(self.keys) > _LIST_ITEMS_MAX:
            words.append("...")
        words += [f"{name}:{_quoted(value)}" for name, value in self.details.items()]
        return " ".join(words)

    def _key_text(self, key: Key) -> str:
        """Describe one key. A transaction also shows what it does with each: ``put:<key:"a">``."""
        fields = f"key:{_quoted(shortened(key.key))}"
        if key.range_end is not None:
            fields += f" range_end:{_quoted(shortened(key.range_end))}"
        return f"{key.action}:<{fields}>" if self.operation == "Txn" else fields


class LoggedCommand(NamedTuple):
    """The command in an entry."""

    kind: int
    payload: bytes
    user: str  # "" unless the members authorize the command when they apply it


def key_of(action: str, key: bytes, range_end: bytes = b"", deleted: int | None = None) -> Key:
    """Return the description of a key, or of a range if ``range_end`` is not empty."""
    text, encoded, size = _describe_bytes(key)
    described = Key(text, action, deleted=deleted, key_base64=encoded, key_size=size)
    if range_end:
        described.range_end, described.range_end_base64, described.range_end_size = _describe_bytes(range_end)
    return described


def _describe_bytes(data: bytes) -> tuple[str, str | None, int | None]:
    """Return readable text, the base64 form if the text is not exact, and the size if both are truncated."""
    size = len(data) if len(data) > KEY_BYTES_MAX else None
    data = data[:KEY_BYTES_MAX]
    try:
        return data.decode(), None, size
    except UnicodeDecodeError:
        return data.decode(errors="backslashreplace"), b64encode(data).decode(), size


def shortened(text: str, characters_max: int = NAME_CHARACTERS_MAX) -> str:
    """Return the text, or its first ``characters_max`` characters followed by "..." if it has more."""
    return text if len(text) <= characters_max else f"{text[:characters_max]}..."


def _quoted(value: object) -> str:
    return msgspec.json.encode(value).decode()


def result_of(path: str, error: RpcError | None) -> str:
    """Return "OK" or the error of a request to the method ``path``."""
    if error is None:
        return "OK"
    # The code of a state machine writes its own errors, which can quote its arguments and its state.
    if path.startswith(MACHINES) and error not in _CONSTANT_ERRORS:
        return error.code.name
    return shortened(error.message)


def summarize(path: str, message: bytes) -> Summary:
    """Describe a request to the method ``path``. The request may be malformed."""
    operation = path.rpartition("/")[2]
    if not path.startswith(HTTP):
        return _summarize_message(operation, METHODS[path].request, message)
    url_path = message.decode(errors="replace")
    if url_path.startswith(_V2_KEYS):
        action = "delete" if operation == "V2Delete" else "put"
        return Summary(operation, [key_of(action, message[len(_V2_KEYS) :])], {})
    return Summary(operation, [], {"path": shortened(url_path)})


def summarize_batch(message: bytes) -> Iterator[Summary]:
    """Describe each group of commands in a ``CallManyRequest``. An empty or malformed one has one summary."""
    try:
        request = machines_pb2.CallManyRequest.FromString(message)
    except DecodeError:
        request = machines_pb2.CallManyRequest()
    groups = request.calls or request.calls_with_options
    if not groups and not request.HasField("queries"):
        yield Summary("CallMany", [], {})
    # A request with more groups is invalid, but it may be cancelled before it is rejected.
    for group in groups[:CALLS_MAX]:
        yield Summary("CallMany", [], {**_details_of(group), "commands": len(group.arguments)})


def read_command(entry: Entry) -> LoggedCommand | None:
    """Return the command in an applied entry; None if it has none, or a malformed one."""
    data = command_of(entry) if entry.kind == EntryKind.CONF_CHANGE else entry.data
    if not data:
        return None
    outer_kind = data[0]
    outer_payload = data[HEADER.size :]
    if outer_kind != Command.AS_USER:
        return LoggedCommand(outer_kind, outer_payload, user="")
    try:
        identity, kind, payload = auth.unwrap(outer_payload)
    except RpcError:
        return None
    return LoggedCommand(kind, payload, identity.name)


def summarize_command(command: LoggedCommand) -> Summary:
    """Describe the request in an entry."""
    operation, request_type = _COMMANDS.get(command.kind, (f"Command{command.kind}", None))
    if request_type is not None:
        return _summarize_message(operation, request_type, command.payload)
    try:
        if command.kind == Command.V2_WRITE:
            return _summarize_v2_write(msgspec.msgpack.decode(command.payload, type=Write))
        if command.kind == Command.V2_EXPIRE:
            nodes = msgspec.msgpack.decode(command.payload, type=Expiry).nodes
            return Summary(operation, [key_of("delete", path.encode()) for path, _ in nodes], {})
    except msgspec.MsgspecError:
        pass  # the state machine has rejected it for the same reason
    return Summary(operation, [], {})


def _summarize_v2_write(write: Write) -> Summary:
    operation = f"V2{write.method.title()}"
    if write.secret:  # a user or a role
        return Summary(operation, [], {"path": shortened(write.path)})
    key = key_of("delete" if write.method == "DELETE" else "put", write.path.encode())
    return Summary(operation, [key], {"recursive": True} if write.recursive else {})


def _summarize_message(operation: str, request_type: type[Message], message: bytes) -> Summary:
    """Describe a serialized request. A malformed one has only its operation."""
    try:
        request = request_type.FromString(message)
    except DecodeError:
        return Summary(operation, [], {})
    match request:
        case rpc.PutRequest():
            details = {"lease": _hexadecimal(request.lease)} if request.lease else {}
            return Summary(operation, [key_of("put", request.key)], details)
        case rpc.DeleteRangeRequest():
            return Summary(operation, [key_of("delete", request.key, request.range_end)], {})
        case rpc.RangeRequest():
            return Summary(operation, [key_of("get", request.key, request.range_end)], {}, is_change=False)
        case rpc.TxnRequest():
            return _summarize_txn(operation, request)
        case rpc.AlarmRequest():
            return Summary(operation, [], _details_of(request), is_change=request.action != request.GET)
        case rpc.DowngradeRequest():
            return Summary(operation, [], _details_of(request), is_change=request.action != request.VALIDATE)
    return Summary(operation, [], _details_of(request))


def _summarize_txn(operation: str, request: rpc.TxnRequest) -> Summary:
    """Describe a transaction by the keys of its first ``_OPERATIONS_MAX`` operations and comparisons."""
    items = list(islice(_requested_keys(request), _OPERATIONS_MAX))
    keys = [key for key in items if key is not None]
    is_cut_off = len(items) == _OPERATIONS_MAX  # the rest may contain a write
    is_change = is_cut_off or any(key.is_write for key in keys)
    return Summary(operation, keys, {}, is_change=is_change, is_truncated=is_cut_off)


def _requested_keys(request: rpc.TxnRequest) -> Iterator[Key | None]:
    """Yield one item for each operation of both branches and each comparison; None if it has no key."""
    for operations in (request.success, request.failure):
        for operation in operations:
            match operation.WhichOneof("request"):
                case "request_put":
                    yield key_of("put", operation.request_put.key)
                case "request_delete_range":
                    deletion = operation.request_delete_range
                    yield key_of("delete", deletion.key, deletion.range_end)
                case "request_range":
                    yield key_of("get", operation.request_range.key, operation.request_range.range_end)
                case _:  # a nested transaction, or an empty operation
                    yield None
                    yield from _requested_keys(operation.request_txn)
    for compare in request.compare:
        yield key_of("compare", compare.key, compare.range_end)


def changed_keys(result: ApplyResult) -> Iterable[Key]:
    """Return the writes that an entry has executed, lazily: a lease can have millions of keys."""
    references = result.references
    if references is None:
        records = (event.record for event in result.events)  # that of a deletion has version 0
        return (
            key_of("put", record.key) if record.version else key_of("delete", record.key, deleted=1)
            for record in records
        )
    return _executed_keys([references.operation], iter(references.deleted_counts))


def _executed_keys(operations: Iterable[object], deleted_counts: Iterator[int]) -> Iterator[Key]:
    """Yield the writes among executed operations. ``deleted_counts`` has one number per deletion."""
    for operation in operations:
        if isinstance(operation, Put | rpc.PutRequest):
            yield key_of("put", operation.key)
        elif isinstance(operation, rpc.DeleteRangeRequest):
            yield key_of("delete", operation.key, operation.range_end, next(deleted_counts))
        elif isinstance(operation, Branch):
            yield from _executed_keys(operation.operations, deleted_counts)


def _details_of(request: Message) -> dict[str, Any]:
    """Return those of the ``_SHOWN_FIELDS`` that are set."""
    details: dict[str, Any] = {}
    for field, value in request.ListFields():
        if field.name not in _SHOWN_FIELDS:
            continue
        if field.is_repeated:
            details[field.name] = [_shown(item) for item in value[:_LIST_ITEMS_MAX]]
            if len(value) > _LIST_ITEMS_MAX:
                details[field.name].append(f"... {len(value) - _LIST_ITEMS_MAX} more")
        elif field.name in _HEXADECIMAL_FIELDS:
            details[field.name] = _hexadecimal(value)
        elif field.enum_type is not None and value in field.enum_type.values_by_number:
            details[field.name] = field.enum_type.values_by_number[value].name
        else:
            details[field.name] = _shown(value)
    return details


def _shown(value: object) -> object:
    """Return a field's value for a summary: truncated, and for a message only its shown fields."""
    if isinstance(value, Message):
        return _details_of(value)
    if isinstance(value, bytes):
        return shortened(value[:KEY_BYTES_MAX].decode(errors="backslashreplace"))
    return shortened(value) if isinstance(value, str) else value


def _hexadecimal(number: int) -> str:
    return f"{number:x}"
