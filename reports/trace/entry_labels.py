"""Short labels for log entries."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from tercet.core.raft import ChangeKind, ConfChange, Entry, EntryKind, decode_conf_change
from tercet.sim.common.characters import is_text, printable

if TYPE_CHECKING:
    from tercet.core.machine_rows import Writes

_COMMAND_HEADER = struct.Struct(">BQQ")
_CHANGE_SIGNS = {ChangeKind.ADD_VOTER: "+", ChangeKind.REMOVE: "-", ChangeKind.ADD_LEARNER: "~"}


def entry_label(entry: Entry, name: Callable[[int], str] = str) -> str:
    """Return the label of an entry. ``name`` maps member IDs to names."""
    if not entry.data:
        return "no-op"
    if entry.kind == EntryKind.CONF_CHANGE:
        try:
            return change_label(decode_conf_change(entry.data), name)
        except msgspec.MsgspecError:
            return "change?"
    return proposal_label(entry.data)


def change_label(change: ConfChange, name: Callable[[int], str] = str) -> str:
    """Return the label of a configuration change: + adds a voter, - removes, ~ adds a learner."""
    if not change.changes:
        return "leave joint"
    return " ".join(f"{_CHANGE_SIGNS[part.kind]}{short_name(part.node_id, name)}" for part in change.changes)


def short_name(node: int, name: Callable[[int], str]) -> str:
    """Return a member's name, or the first 5 hex digits of its ID if the name is long."""
    text = name(node)
    return text if len(text) < 9 else f"{node:x}"[:5]


def proposal_label(data: bytes) -> str:
    """Return the label of a proposal: its text if printable, else its command and key, else its size."""
    if _is_text(data):
        return _short(data)
    if len(data) >= _COMMAND_HEADER.size:
        try:
            return _command_label(data[0], data[_COMMAND_HEADER.size :]) or f"{len(data)} bytes"
        except ImportError:  # no protobuf in the browser; the page already has the labels
            pass
    return f"{len(data)} bytes"


def _command_label(kind: int, body: bytes) -> str:
    """Return the command and its key, or "" for an unknown command."""
    # These imports fail in the browser, where ``proposal_label`` catches the error.
    from google.protobuf.message import DecodeError

    from tercet.core.auth.commands import unwrap
    from tercet.core.command import Command
    from tercet.core.errors import TercetError
    from tercet.core.machine_rows import decode_writes
    from tercet.core.wire.proto import rpc_pb2

    try:
        if kind == Command.AS_USER:
            _, kind, body = unwrap(body)
        command = Command(kind)
        if command == Command.MACHINE_WRITES:
            return _writes_label(decode_writes(body))
        if command == Command.PUT:
            put = rpc_pb2.PutRequest.FromString(body)
            return f"put {_short(put.key)}={_short(put.value)}"
        if command == Command.DELETE_RANGE:
            return f"delete {_short(rpc_pb2.DeleteRangeRequest.FromString(body).key)}"
        if command == Command.TXN:
            request = rpc_pb2.TxnRequest.FromString(body)
            return f"txn {len(request.compare)}?{len(request.success)}:{len(request.failure)}"
    except DecodeError:
        pass  # the command's name is still known
    except (ValueError, TercetError):
        return ""
    labels = {Command.MEMBER_ATTRIBUTES: "member", Command.CLUSTER_VERSION: "version"}
    return labels.get(command, command.name.lower().replace("_", " "))


def _writes_label(writes: Writes) -> str:
    """Return the fields of user state machines that an entry writes."""
    fields: list[str] = []
    for name, group in writes.groups.items():
        # See ``net.statemachine.rows.layout``. NAME.FIELD and NAME/... are listed as a whole. The keys of the
        # group NAME are ordinary fields, and a group that starts with * belongs to no machine.
        if "." in name or "/" in name:
            fields.append(name)
        elif not name.startswith("*"):
            fields += [f"{name}.{key.decode(errors='replace')}" for key in group.put]
    return f"write {', '.join(fields)}" if fields else "state machine"


def _is_text(data: bytes) -> bool:
    text = data.decode(errors="surrogateescape")
    return is_text(text) and printable(text) == text


def _short(data: bytes, max_chars: int = 12) -> str:
    """Return data as text, or in hex if it is not printable, cut to ``max_chars``."""
    text = data.decode() if _is_text(data) else data.hex()
    return text if len(text) <= max_chars else text[: max_chars - 1] + "…"
