"""Import, rename and delete state machines on the leader, a bounded number of rows per entry.

The first entry replaces the active schema with an ``Operation``, and the last entry does the reverse. The
entries between them delete, move or add rows. All progress is in the rows, so any leader continues, with or
without the class. The leader drives renaming and deleting by itself. An import advances as the client sends
rows. A client repeats its request until the operation is done, and its ID makes that safe.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import blake2b
from itertools import islice
from math import isfinite
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.machine_rows import GroupWrites, Writes, decode_writes
from tercet.core.rpc_errors import NO_SPACE, RpcError, RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from .codec import encode
from .compatibility import Candidate, contents_of, why_unreadable
from .layout import (
    COMPLETED,
    EVENTS,
    INITIAL,
    MACHINE_NAME,
    NEWEST_EVENTS,
    NOT_EXPORTED,
    OPERATIONS,
    REWRITES,
    SCHEMAS,
    TIMERS,
    Event,
    PendingRows,
    Timer,
    event_key,
    short_key,
)
from .operations import Operation, groups_of, require_stored, stored_operations
from .rewrite import Position
from .schema import Contents, Schema
from .subscriptions import SUBSCRIPTIONS, without_consumer
from .table_keys import decode_key
from .timers import TimerQueue

__all__ = ["ROWS_MAX", "SUPERSEDED", "Lifecycle"]

#: The rows that one entry imports, moves or deletes.
ROWS_MAX: Final = 1000
_MOVED_BYTES: Final = 256 << 10  # an entry moves no further row after this many bytes
_ROW_COST: Final = 32  # bytes that the quota charges for a row, besides its name, key and value
_COMPLETED_MAX: Final = 64  # remembered IDs
_SUFFIX: Final = re.compile(r"([./][^\0]+)?")  # of the name of a group
#: The error for a request whose operation is no longer the current one of its name.
SUPERSEDED: Final = RpcRejected(
    Status.FAILED_PRECONDITION, "another command has taken over or abandoned this operation"
)

_encode: Final = msgspec.msgpack.encode


def _refused(text: str) -> RpcRejected:
    return RpcRejected(Status.FAILED_PRECONDITION, text)


def _invalid(text: str) -> RpcRejected:
    return RpcRejected(Status.INVALID_ARGUMENT, text)


class Lifecycle:
    """The operations in the leader's ``rows``."""

    def __init__(self, rows: PendingRows) -> None:
        self._rows = rows
        self.operations = stored_operations(rows)
        #: The announced classes by state machine and member. The leader sets this before each request.
        self.deployed: Mapping[str, Mapping[int, Candidate]] = {}
        #: The leader must call ``advance`` in further entries.
        self.has_work = self._next() is not None
        #: A state machine has appeared or disappeared, so whatever was derived from the rows is outdated.
        self.has_changed_schemas = False

    def record_initial_state(self, machine: str) -> None:
        """Remember the rows of a state machine that was just created, which an operation may overwrite."""
        self._rows.write(INITIAL, machine.encode(), self._digest(machine))

    # ---- requests

    def serve(self, request: rpc.ManageRequest, user: str, room: float, shift: float) -> rpc.ManageResponse:
        """Start or continue an operation, and return its progress.

        Args:
            room: The bytes by which the database may grow.
            shift: ``Time.shift`` of this cluster.

        Raises:
            RpcRejected: With the reason and the remedy. Nothing was written.
        """
        name = request.machine
        for one in (name, request.source) if request.kind == request.RENAME else (name,):
            if not MACHINE_NAME.fullmatch(one):
                raise _invalid(f"{one[:100]!r} is not a valid state machine name: use a-z, 0-9, - and _")
        if not request.id or request.kind not in (request.IMPORT, request.RENAME, request.DELETE):
            raise _invalid("a request needs an ID and the kind IMPORT, RENAME or DELETE")
        if request.id not in self._completed():
            operation = self.operations.get(name)
            if operation is None or operation.id != request.id:
                self._start(request, user, room)
            elif operation.kind == "import" and not operation.is_deleting:
                self._import(request, operation, room, shift)
        return self._progress(request)

    def _progress(self, request: rpc.ManageRequest) -> rpc.ManageResponse:
        response = rpc.ManageResponse(members=list(self.deployed.get(request.machine, ())))
        if request.id in self._completed():
            response.is_done = True
            return response
        operation, rows = self.operations[request.machine], self._count(request.machine)
        if operation.is_deleting:
            response.is_deleting, response.rows_left = True, rows
        else:
            response.rows_stored = rows
            response.rows_left = self._count(operation.other) if operation.kind == "rename" else 0
        return response

    def _start(self, request: rpc.ManageRequest, user: str, room: float) -> None:
        name, current = request.machine, self.operations.get(request.machine)
        if request.has_started:
            raise SUPERSEDED.with_traceback(None)
        if current is not None:
            wanted = request.Kind.Name(request.kind).lower(), request.checksum, request.source
            if (current.kind, current.checksum, current.other) == wanted:  # the same command was run again
                self._set(name, replace(current, id=request.id, user=user))
                return
            self._check_can_end(name, current, request)
        if request.kind == request.DELETE:
            if current is None:
                require_stored(self._rows, name)
            self._take_name(name, Operation("delete", request.id, user))
        elif request.kind == request.IMPORT:
            imported = _decode_schema(request.schema)
            self._check_target(request, imported, imported.exported or Contents())
            if _cost(name, request.row_count, request.size) > room:
                raise RpcRejected(
                    Status.RESOURCE_EXHAUSTED,
                    f"the file has {request.size:,} bytes of rows, which exceed the free database space: "
                    "free some and disarm any NOSPACE alarm, or raise --quota-backend-bytes",
                )
            schema = _encode(replace(imported, exported=None))
            self._take_name(name, Operation("import", request.id, user, "", schema, request.checksum))
        else:
            if request.source == name:
                raise _invalid(f"the new name must differ from {name}")
            schema = require_stored(self._rows, request.source)
            active = _decode_schema(schema)
            self._check_target(request, active, contents_of(self._rows, request.source, active))
            self._take_name(request.source, Operation("renamed", request.id, user, name))
            self._take_name(name, Operation("rename", request.id, user, request.source, schema))

    def _check_can_end(self, name: str, current: Operation, request: rpc.ManageRequest) -> None:
        """Allow a request to replace only an unfinished import, or the mark of a finished renaming."""
        if current.kind == "renamed":
            successor = self.operations.get(current.other)
            if successor is not None and (successor.kind, successor.other) == ("rename", name):
                raise successor.rejection(current.other)
        elif current.kind != "import" or request.kind != request.DELETE:
            raise current.rejection(name)

    def _check_target(self, request: rpc.ManageRequest, stored: Schema, contents: Contents) -> None:
        """Refuse to overwrite data without ``replace``, and to store what a deployed class cannot read."""
        name = request.machine
        for member, candidate in self.deployed.get(name, {}).items():
            if reason := why_unreadable(candidate, name, stored, contents):
                raise _refused(
                    f"the member {member:x} cannot read this state: {reason[:1500]}. First deploy a class "
                    "that can read or convert it, or choose another name"
                )
        if not request.replace and self._has_data(name):
            raise RpcRejected(
                Status.ALREADY_EXISTS,
                f"the state machine {name} already has data. Save it with 'tercetctl machine export {name} "
                "FILE' if you need it, and pass --replace to delete it",
            )

    def _has_data(self, name: str) -> bool:
        count = sum(len(self._rows[group]) for group in self._data_groups(name))
        if name.encode() not in self._rows[SCHEMAS] or not count:
            return False
        initial = self._rows[INITIAL].get(name.encode())
        # The count comes first, so that no more rows are hashed than one activation has written.
        return initial is None or int.from_bytes(initial[:8]) != count or initial != self._digest(name)

    def _digest(self, name: str) -> bytes:
        """Return the number of rows in 8 bytes, followed by their hash."""
        digest, groups = blake2b(digest_size=16), self._data_groups(name)
        for group in groups:
            digest.update(_encode((group, list(self._rows[group].items()))))
        return sum(len(self._rows[group]) for group in groups).to_bytes(8) + digest.digest()

    def _data_groups(self, name: str) -> list[str]:
        # A consumer that is deployed together with a renamed class subscribes before any command has run.
        return [group for group in self._groups(name) if not group.endswith((SUBSCRIPTIONS, *NOT_EXPORTED))]

    def _import(self, request: rpc.ManageRequest, operation: Operation, room: float, shift: float) -> None:
        name = request.machine
        if request.offset != self._count(name):
            return  # a repeated request; the response tells the client where to continue
        if len(request.rows) > ROWS_MAX:
            raise _invalid(f"a request can have at most {ROWS_MAX} rows")
        groups: dict[str, GroupWrites] = {}
        for row in request.rows:
            if not _SUFFIX.fullmatch(row.group) or row.group in NOT_EXPORTED:
                raise _invalid(f"{row.group[:100]!r} is not a valid group")
            group = name + row.group
            puts = (groups.get(group) or groups.setdefault(group, GroupWrites())).put
            if row.key in puts or row.key in self._rows[group]:
                raise _invalid(f"the key {row.key[:100]!r} occurs twice in the group {row.group[:100]!r}")
            puts[row.key] = _imported(row, shift - request.time_shift)
        try:  # an entry that the members reject would also fail the calls of other state machines in it
            decode_writes(_encode(Writes((0, 0), (0, 0), 0, groups)))
        except RpcError:
            raise _invalid("a key or the name of a group is too long") from None
        size = sum(len(row.key) + len(row.value) for row in request.rows)
        if request.rows and _cost(name, len(request.rows), size) > room:
            raise NO_SPACE.with_traceback(None)
        for group, writes in groups.items():
            for key, value in writes.put.items():
                if group == name + TIMERS:
                    timer = msgspec.msgpack.decode(value, type=Timer)
                    TimerQueue(self._rows, name).reorder({timer.name: timer})
                elif group == name + EVENTS:
                    self._index_event(name, msgspec.msgpack.decode(value, type=Event))
                self._rows.write(group, key, value)
        if request.offset + len(request.rows) == request.row_count and request.is_last:
            self._finish(name, operation)

    def _index_event(self, name: str, event: Event) -> None:
        key = short_key(event.type.encode())
        newest = self._rows[name + NEWEST_EVENTS].get(key)
        if newest is None or msgspec.msgpack.decode(newest) < event.number:
            self._rows.write(name + NEWEST_EVENTS, key, _encode(event.number))

    # ---- work that needs no client

    def advance(self) -> None:
        """Delete or move some rows, or finish an operation that has none left. Requires ``has_work``."""
        name = self._next()
        assert name is not None
        operation = self.operations[name]
        source = name if operation.is_deleting else operation.other
        groups, count, size = self._groups(source), 0, 0
        for group in groups:
            for key, value in list(islice(self._rows[group].items(), ROWS_MAX - count)):
                self._rows.write(group, key, None)
                if not operation.is_deleting:
                    self._rows.write(name + group.removeprefix(source), key, value)
                    size += len(key) + len(value)
                count += 1
                if count == ROWS_MAX or size >= _MOVED_BYTES:
                    return
        if groups:
            return  # the next entry ends this phase, so that the log shows each phase
        if operation.is_deleting and operation.kind != "delete":
            self._set(name, replace(operation, is_deleting=False))
        else:
            self._finish(name, operation)

    def _next(self) -> str | None:
        names = (name for name, one in self.operations.items() if one.is_deleting or one.kind == "rename")
        return next(names, None)

    # ---- rows

    def _take_name(self, name: str, operation: Operation) -> None:
        """Make a state machine unavailable for the duration of an operation."""
        is_deleting = operation.kind == "delete" or (operation.kind != "renamed" and bool(self._groups(name)))
        self._rows.write(SCHEMAS, name.encode(), None)
        self._rows.write(INITIAL, name.encode(), None)
        self._set(name, replace(operation, is_deleting=is_deleting))
        self.has_changed_schemas = True

    def _set(self, name: str, operation: Operation) -> None:
        self.operations[name] = operation
        self._rows.write(OPERATIONS, name.encode(), _encode(operation))
        self.has_work = self._next() is not None

    def _finish(self, name: str, operation: Operation) -> None:
        del self.operations[name]
        self._rows.write(OPERATIONS, name.encode(), None)
        self._rows.write(COMPLETED, b"", _encode([*self._completed(), operation.id][-_COMPLETED_MAX:]))
        if operation.schema:
            self._rows.write(SCHEMAS, name.encode(), operation.schema)
        self.has_work, self.has_changed_schemas = self._next() is not None, True

    def _completed(self) -> list[int]:
        row = self._rows[COMPLETED].get(b"")
        return [] if row is None else msgspec.msgpack.decode(row, type=list[int])

    def _groups(self, name: str) -> list[str]:
        return [group for group in groups_of(name, self._rows) if self._rows[group]]

    def _count(self, name: str) -> int:
        return sum(len(self._rows[group]) for group in self._groups(name) if not group.endswith(NOT_EXPORTED))


def _decode_schema(data: bytes) -> Schema:
    try:
        schema = msgspec.msgpack.decode(data, type=Schema)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as problem:
        raise _invalid(f"the schema is not valid: {problem}") from None
    if not schema.is_complete():
        raise _invalid("the schema is not valid: it does not describe how its fields are stored")
    return schema


def _cost(name: str, rows: int, size: int) -> int:
    return size + rows * (len(name) + _ROW_COST)


def _imported(row: rpc.MachineRow, shift: float) -> bytes:
    """Return the value to store. Rows that Tercet itself decodes, outside any call, must be valid.

    Args:
        shift: By how many seconds ``Time.shift`` of this cluster exceeds that of the exporting one.
    """
    try:
        if row.group == EVENTS:
            if event_key(msgspec.msgpack.decode(row.value, type=Event).number) != row.key:
                raise ValueError("its key is not its number")
        elif row.group == SUBSCRIPTIONS:
            row.key.decode()
            # A consumer that is still running has seen later events, whose numbers will be used again. Its
            # acknowledgment would skip the new events with those numbers.
            return without_consumer(row.value)
        elif row.group.startswith("."):
            encode(decode_key(row.key))  # as ``contents_of`` does; it fails for an integer beyond 64 bits
        elif row.group == REWRITES:
            msgspec.msgpack.decode(row.value, type=Position)
        elif row.group == TIMERS:
            timer = msgspec.msgpack.decode(row.value, type=Timer)
            if short_key(timer.name.encode()) != row.key:
                raise ValueError("its key is not its name")
            if not isfinite(timer.due + shift):
                raise ValueError("its due time is not finite")
            if shift or timer.due <= 0:
                return _encode(replace(timer, due=max(0.0, timer.due + shift)))
    except (msgspec.MsgspecError, ValueError, LookupError, OverflowError, RecursionError) as problem:
        raise _invalid(f"the row {row.key[:100]!r} of {row.group} is not valid: {problem}") from None
    return row.value
