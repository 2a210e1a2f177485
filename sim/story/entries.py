"""Describe log entries and their results, and list the objects that they touch."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
from google.protobuf.message import DecodeError, Message

from tercet.core.auth.commands import AUTH_COMMANDS, AUTHENTICATE, unwrap
from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.errors import TercetError
from tercet.core.machine import command_of
from tercet.core.machine_rows import Position, decode_writes
from tercet.core.raft.types import Entry, EntryKind
from tercet.core.v2.values import Expiry, Write
from tercet.core.wire.proto import internal_pb2, rpc_pb2
from tercet.core.wire.services import METHODS

from ..common.objects import Component, ObjectId, is_user_data
from .commands import describe_stored
from .job_rows import describe_job, is_job_index, job_part, user_row
from .messages import MessageReader, describe_key, describe_value, join_first

_CHANGES_MAX: Final = 64  # of the keys or rows of one entry that become its objects
_REQUEST_CHARS: Final = 100  # the line of the client has all of it
_AUTH_NAMES: Final = {command: name for name, command in AUTH_COMMANDS.items()}
_PAYLOADS: Final[dict[int, type[Message]]] = {
    Command.PUT: rpc_pb2.PutRequest,
    Command.DELETE_RANGE: rpc_pb2.DeleteRangeRequest,
    Command.TXN: rpc_pb2.TxnRequest,
    Command.COMPACTION: rpc_pb2.CompactionRequest,
    Command.LEASE_GRANT: rpc_pb2.LeaseGrantRequest,
    Command.LEASE_REVOKE: rpc_pb2.LeaseRevokeRequest,
    Command.LEASE_CHECKPOINT: rpc_pb2.LeaseCheckpointRequest,
    Command.LEASE_EXPIRE: internal_pb2.LeaseExpire,
    Command.ALARM: rpc_pb2.AlarmRequest,
    Command.CLUSTER_VERSION: internal_pb2.ClusterVersion,
    Command.DOWNGRADE: internal_pb2.Downgrade,
    Command.MEMBER_REMOVE: rpc_pb2.MemberRemoveRequest,
    Command.MEMBER_UPDATE: rpc_pb2.MemberUpdateRequest,
    Command.MEMBER_PROMOTE: rpc_pb2.MemberPromoteRequest,
    **{
        command: METHODS[f"/etcdserverpb.Auth/{name}"].request
        for name, command in AUTH_COMMANDS.items()
        if command != AUTHENTICATE  # whose payload is not its request
    },
}
_COMPONENTS: Final[dict[int, Component]] = {
    Command.COMPACTION: Component.COMPACTION,
    Command.RAISE_REVISION: Component.COMPACTION,
    Command.ALARM: Component.ALARMS,
    Command.CAPTURE_STATE: Component.ALARMS,
    Command.MEMBER_ADD: Component.MEMBERSHIP,
    Command.MEMBER_REMOVE: Component.MEMBERSHIP,
    Command.MEMBER_UPDATE: Component.MEMBERSHIP,
    Command.MEMBER_PROMOTE: Component.MEMBERSHIP,
    **{command: Component.AUTH for command in _AUTH_NAMES if command != AUTHENTICATE},
}


class EntryContent(NamedTuple):
    """The request in an entry.

    Attributes:
        command: The name of its command, such as "lease grant".
        arguments: The request, for people; "" if it has none or is malformed.
        proposer: The member that proposed it; "" for an entry that Raft has made itself.
    """

    command: str
    arguments: str = ""
    proposer: str = ""
    objects: tuple[ObjectId, ...] = ()


def read_entry(entry: Entry, reader: MessageReader) -> EntryContent:
    """Return the content of an entry. Never raises for malformed data, which a failing run may have."""
    try:
        return _read_entry(entry, reader)
    except (DecodeError, TercetError, ValueError, msgspec.MsgspecError):
        return EntryContent("malformed command", f"{len(entry.data):,} bytes")


def _read_entry(entry: Entry, reader: MessageReader) -> EntryContent:
    """Decode the command, the proposer and the objects of an entry. Raise if its data is malformed."""
    is_conf_change = entry.kind == EntryKind.CONF_CHANGE
    encoded_command = command_of(entry) if is_conf_change else entry.data
    # Raft makes some entries itself, and those have no command.
    if len(encoded_command) < HEADER.size:
        if is_conf_change:
            return EntryContent("configuration change", objects=(ObjectId.component(Component.MEMBERSHIP),))
        return EntryContent("no-op")
    kind, proposer_id, _sequence = HEADER.unpack_from(encoded_command)
    payload = encoded_command[HEADER.size :]
    if kind == Command.AS_USER:  # it only wraps another command with the caller's identity
        _identity, kind, payload = unwrap(payload)
    arguments, objects = _read_payload(kind, payload, reader)
    if kind in _COMPONENTS:
        objects = (ObjectId.component(_COMPONENTS[kind]), *objects)
    command_name = _AUTH_NAMES.get(kind) or Command(kind).name.lower().replace("_", " ")
    proposer = reader.member(proposer_id) if proposer_id else ""
    return EntryContent(command_name, arguments, proposer, objects)


def _read_payload(kind: int, payload: bytes, reader: MessageReader) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the arguments of a command as text, and the objects that they name. Both may be empty."""
    if kind in _PAYLOADS:
        request = _PAYLOADS[kind].FromString(payload)
        text = textwrap.shorten(
            reader.describe(request), _REQUEST_CHARS, placeholder=" ...", break_on_hyphens=False
        )
        return text, reader.objects(request)
    if kind == Command.MACHINE_WRITES:
        return _read_machine_writes(payload)
    if kind == Command.V2_WRITE:
        write = msgspec.msgpack.decode(payload, type=Write)
        return _describe_v2_write(write), (ObjectId.key(write.path),)
    if kind == Command.V2_EXPIRE:
        paths = [path for path, _ in msgspec.msgpack.decode(payload, type=Expiry).nodes]
        return join_first(paths), tuple(map(ObjectId.key, paths[:_CHANGES_MAX]))
    return "", ()


def _describe_v2_write(write: Write) -> str:
    """Return the method and the path of a v2 write, followed by the options that it sets."""
    parts = [f"{write.method} {write.path}"]
    if write.value:
        parts.append(f"value {describe_value(write.value)}")
    if write.ttl is not None:
        parts.append(f"TTL {write.ttl}")
    if write.refresh:
        parts.append("refresh")
    return ", ".join(parts)


def _read_machine_writes(payload: bytes) -> tuple[str, tuple[ObjectId, ...]]:
    """Return the text and the objects of an entry with the writes of state machines.

    The text is like "3.8 after 3.7: counter.total = 5". It has the position of these writes, the position of
    the writes from which the leader has computed them, and the changed rows.
    """
    writes = decode_writes(payload)
    changes: list[str] = []
    objects: list[ObjectId] = []
    for group, group_writes in writes.groups.items():
        # Such a group is bookkeeping that belongs to no single state machine.
        if group.startswith("*"):
            continue
        machine, *_ = re.split("[./]", group)  # the name of a group begins with that of its state machine
        objects.append(ObjectId.machine(machine))
        if not is_user_data(group) or is_job_index(group):  # a ``CommandEvent`` has the timers and the events
            continue
        if group_writes.clear:
            changes.append(f"clear {group}")
        for key in group_writes.delete:
            if job_part(group) != "values":  # the deletion of a job removes two rows
                changes.append(f"delete {user_row(group, key).name}")
                objects.append(user_row(group, key))
        for key, value in group_writes.put.items():
            row = user_row(group, key)
            if job_part(group) == "jobs":
                changes.append(f"job {row.name} {describe_job(value)}")
            else:
                changes.append(f"{row.name} = {describe_stored(value)}")
            objects.append(row)
    for fence in writes.fences:
        objects += (ObjectId.key(fence.key), ObjectId.lease(fence.lease))
    text = join_first(changes) or "no field changes"
    position = "{}.{} after {}.{}".format(*writes.position, *writes.previous)
    return f"{position}: {text}", tuple(dict.fromkeys(objects))[:_CHANGES_MAX]


def machine_position(entry: Entry) -> Position | None:
    """Return the position of an applied entry with the writes of state machines, or None for another one."""
    if entry.kind == EntryKind.CONF_CHANGE or len(entry.data) < HEADER.size:
        return None
    kind, _proposer, _sequence = HEADER.unpack_from(entry.data)
    if kind != Command.MACHINE_WRITES:
        return None
    try:
        return decode_writes(entry.data[HEADER.size :]).position
    except TercetError:
        return None


def describe_result(result: ApplyResult) -> tuple[str, tuple[ObjectId, ...]]:
    """Return what an entry has done to the keys, or its error, and the objects that it has changed."""
    if result.error is not None:
        return f"rejected: {result.error.message}", ()
    if not result.events:
        return "", ()
    changes = []
    for event in result.events:
        verb = "deletes" if event.record.version == 0 else "writes"  # version 0 marks a deletion
        changes.append(f"{verb} {describe_key(event.record.key)}")
    text = f"revision {result.revision} {join_first(changes)}"
    return text, (ObjectId.revision(result.revision), *_changed_objects(result))


def _changed_objects(result: ApplyResult) -> Iterator[ObjectId]:
    for event in result.events[:_CHANGES_MAX]:
        yield ObjectId.key(event.record.key)
        for record in (event.record, event.previous):
            if record is not None and record.lease:
                yield ObjectId.lease(record.lease)
