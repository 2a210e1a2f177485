"""Import, rename and delete state machines on the leader, a bounded number of rows per entry.

The first entry replaces the active schema with an ``Operation``, and the last entry does the reverse. The
entries between them delete, move or add rows. All progress is in the rows, so any leader continues, with or
without the class. The leader drives renaming and deleting by itself. An import advances as the client sends
rows. A client repeats its request until the operation is done, and its ID makes that safe.

The groups of a state machine all start with its name. A state machine is unavailable without an active
schema. An operation first deletes the rows that its name already has (``Operation.is_deleting``).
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

from ...values.codec import encode
from ..calls.idempotency import check_imported_key_row, shift_imported_key_row
from ..calls.subscriptions import SUBSCRIPTIONS, without_consumer
from ..classes.fingerprints import reset_attempts
from ..deployment.rewrite import Position
from ..evolution.compatibility import Candidate, contents_of, why_unreadable
from ..evolution.schema import Contents, Schema
from ..jobs.rows import part_name
from ..jobs.stored import imported_table_row
from ..rows.event_log import check_gap_row, floor_writes
from ..rows.layout import (
    COMPLETED,
    EVENT_GAPS,
    EVENTS,
    GENERATIONS,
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
from ..rows.table_keys import decode_key
from ..rows.timers import TimerQueue
from .operations import Operation, generation_of, groups_of, require_schema_row, stored_operations
from .protocol import ROWS_MAX, SUPERSEDED

_MOVED_BYTES: Final = 256 << 10  # an entry moves no further row after this many bytes
_ROW_OVERHEAD_BYTES: Final = 32  # bytes that the quota charges for a row, besides its name, key and value
_COMPLETED_IDS_MAX: Final = 64  # remembered IDs
_ROW_COUNT_BYTES: Final = 8  # of the number of rows at the start of a digest
_REASON_CHARACTERS_MAX: Final = 1500  # so that the remedy still fits into the message
_GROUP_SUFFIX: Final = re.compile(r"([./][^\0]+)?")  # of the name of a group

_encode: Final = msgspec.msgpack.encode


def _failed_precondition(text: str) -> RpcRejected:
    return RpcRejected(Status.FAILED_PRECONDITION, text)


def _invalid_argument(text: str) -> RpcRejected:
    return RpcRejected(Status.INVALID_ARGUMENT, text)


class Lifecycle:
    """The operations in the leader's ``rows``."""

    def __init__(self, rows: PendingRows) -> None:
        self._rows = rows
        #: By name, the unfinished imports, renamings and deletions, and the markers of renamed machines.
        self.operations = stored_operations(rows)
        #: The class that each member runs, by state machine and member ID. The leader sets this per request.
        self.deployed: Mapping[str, Mapping[int, Candidate]] = {}
        #: An operation still has rows to move or delete, so the leader must call ``advance_operation``.
        self.has_work = self._next_name_to_advance() is not None
        #: A state machine has appeared or disappeared, so whatever was derived from the rows is outdated.
        self.has_changed_schemas = False

    def record_initial_state(self, machine: str) -> None:
        """Remember the rows of a state machine that was just created, which an operation may overwrite."""
        self._rows.write(INITIAL, machine.encode(), self._data_digest(machine))

    # ---- requests

    def serve(
        self, request: rpc.ManageRequest, user: str, free_bytes: float, time_shift: float
    ) -> rpc.ManageResponse:
        """Start or continue an operation, and return its progress.

        The client repeats its request, with the same ID, until the operation is done. The first request
        starts it. The later ones bring the rows of an import, or only ask for the progress.

        Args:
            free_bytes: The bytes by which the database may grow.
            time_shift: The seconds by which operators have set the time of this cluster back
                (``Time.shift``). Imported timers are adjusted to it.

        Raises:
            RpcRejected: With the reason and the remedy. Nothing was written.
        """
        _validate(request)
        if request.id in self._completed_ids():
            return self._progress_response(request)
        operation = self.operations.get(request.machine)
        if operation is None or operation.id != request.id:  # this ID has no running operation
            self._start_or_take_over(request, user, free_bytes)
        elif operation.kind == "import" and not operation.is_deleting:
            # An import accepts rows only after the leader has deleted those that the name had before.
            self._import_rows(request, operation, free_bytes, time_shift)
        return self._progress_response(request)

    def _progress_response(self, request: rpc.ManageRequest) -> rpc.ManageResponse:
        """Return the response that tells the client how far its operation has come."""
        ids_of_members_with_class = list(self.deployed.get(request.machine, {}))
        response = rpc.ManageResponse(members=ids_of_members_with_class)
        if request.id in self._completed_ids():
            response.is_done = True
            return response
        operation = self.operations[request.machine]
        if operation.is_deleting:
            response.is_deleting = True
            response.rows_left = self._count_exported_rows(request.machine)
        else:
            response.rows_stored = self._count_exported_rows(request.machine)
            # The rows that are still under the former name have yet to be moved.
            if operation.kind == "rename":
                response.rows_left = self._count_exported_rows(operation.other)
        return response

    def _start_or_take_over(self, request: rpc.ManageRequest, user: str, free_bytes: float) -> None:
        """Start the operation of a request, or let the request take over an equal unfinished operation.

        The caller has found neither a running nor a completed operation with the ID of the request.

        Raises ``RpcRejected`` if the request is outdated, or if another operation is in its way.
        """
        if request.has_started:
            # The client has seen its operation start, but it is gone, so another request has replaced it.
            raise SUPERSEDED.fresh()
        name = request.machine
        unfinished = self.operations.get(name)
        if unfinished is not None:
            if _is_same_command(unfinished, request):
                # The operator has run the command again, so the new request takes over the progress so far.
                self._store_operation(name, replace(unfinished, id=request.id, user=user))
                return
            self._check_can_replace(name, unfinished, request)

        if request.kind == request.DELETE:
            if unfinished is None:
                require_schema_row(self._rows, name)  # raises NOT_FOUND if there is nothing to delete
            self._reserve_name(name, Operation("delete", request.id, user))
        elif request.kind == request.IMPORT:
            self._start_import(request, user, free_bytes)
        else:
            self._start_rename(request, user)

    def _start_import(self, request: rpc.ManageRequest, user: str, free_bytes: float) -> None:
        """Check the schema and the size of an export, and reserve the name for its rows."""
        imported = _decode_schema(request.schema)
        # ``exported`` summarizes the file's rows, so the deployed classes can be checked before they arrive.
        summary = imported.exported or Contents()
        self._check_destination(request, imported, summary)
        if _quota_cost(request.machine, request.row_count, request.size) > free_bytes:
            raise RpcRejected(
                Status.RESOURCE_EXHAUSTED,
                f"the file has {request.size:,} bytes of rows, which exceed the free database space: "
                "free some and disarm any NOSPACE alarm, or raise --quota-backend-bytes",
            )
        # The summary describes only the file, and must not become part of the active schema.
        schema = _encode(replace(imported, exported=None))
        operation = Operation("import", request.id, user, schema=schema, checksum=request.checksum)
        self._reserve_name(request.machine, operation)

    def _start_rename(self, request: rpc.ManageRequest, user: str) -> None:
        """Check that the state can move to its new name, and reserve both names."""
        old_name = request.source
        new_name = request.machine
        if old_name == new_name:
            raise _invalid_argument(f"the new name must differ from {new_name}")
        schema_row = require_schema_row(self._rows, old_name)
        schema = _decode_schema(schema_row)
        self._check_destination(request, schema, contents_of(self._rows, old_name, schema))
        # The "renamed" operation makes the former name unavailable, and stays to tell callers the new name.
        # The "rename" operation moves the rows, and then makes the schema active under the new name.
        self._reserve_name(old_name, Operation("renamed", request.id, user, other=new_name))
        self._reserve_name(new_name, Operation("rename", request.id, user, other=old_name, schema=schema_row))

    def _check_can_replace(self, name: str, current: Operation, request: rpc.ManageRequest) -> None:
        """Raise ``RpcRejected`` unless ``request`` may replace the ``current`` operation of a name.

        That is allowed in two cases. A deletion may abandon an import. And any request may reuse the former
        name of a state machine once its renaming has finished.
        """
        abandons_import = current.kind == "import" and request.kind == request.DELETE
        if abandons_import:
            return
        if current.kind != "renamed":
            raise current.rejection(name)
        # A renaming has two operations, whose ``other`` names refer to each other. "renamed" stays under the
        # former name. "rename" is under the new name, and exists only until all rows have moved.
        new_name = current.other
        renaming = self.operations.get(new_name)
        if renaming is not None and renaming.kind == "rename" and renaming.other == name:
            raise renaming.rejection(new_name)

    def _check_destination(
        self, request: rpc.ManageRequest, state_schema: Schema, contents: Contents
    ) -> None:
        """Raise ``RpcRejected`` unless a state may be imported or renamed to the name ``request.machine``.

        All classes that are deployed for that name must be able to read the state. If the name already has
        data, the request must have the option ``replace``.

        Args:
            state_schema: The schema of the state.
            contents: The summary of its rows.
        """
        name = request.machine
        self._check_deployed_classes_can_read(name, state_schema, contents)
        if not request.replace and self._has_data(name):
            raise RpcRejected(
                Status.ALREADY_EXISTS,
                f"the state machine {name} already has data. Save it with 'tercetctl machine export {name} "
                "FILE' if you need it, and pass --replace to delete it",
            )

    def _check_deployed_classes_can_read(self, name: str, state_schema: Schema, contents: Contents) -> None:
        """Raise ``RpcRejected`` if some member's class for ``name`` cannot read a state with this schema."""
        for member_id, deployed_class in self.deployed.get(name, {}).items():
            reason = why_unreadable(deployed_class, name, state_schema, contents)
            if reason:
                reason = reason[:_REASON_CHARACTERS_MAX]
                raise _failed_precondition(
                    f"the member {member_id:x} cannot read this state: {reason}. First deploy a class "
                    "that can read or convert it, or choose another name"
                )

    def _has_data(self, name: str) -> bool:
        """Return whether a state machine has changed since its creation, so overwriting it loses data."""
        if name.encode() not in self._rows[SCHEMAS]:
            return False
        row_count = sum(len(self._rows[group]) for group in self._data_groups(name))
        if row_count == 0:
            return False
        # When a class creates a state machine, the leader stores a digest of its initial rows.
        initial_digest: bytes | None = self._rows[INITIAL].get(name.encode())
        if initial_digest is None:
            return True  # it was imported or renamed, and not created by a class, so all its rows are data
        # A digest starts with the number of rows. Comparing that first avoids hashing a large state.
        initial_row_count = int.from_bytes(initial_digest[:_ROW_COUNT_BYTES])
        if row_count != initial_row_count:
            return True
        return self._data_digest(name) != initial_digest

    def _data_digest(self, name: str) -> bytes:
        """Return a fingerprint of the user's data in a state machine: the number of rows, and their hash."""
        count = 0
        digest = blake2b(digest_size=16)
        for group in self._data_groups(name):
            rows = list(self._rows[group].items())
            count += len(rows)
            digest.update(_encode((group, rows)))
        return count.to_bytes(_ROW_COUNT_BYTES) + digest.digest()

    def _data_groups(self, name: str) -> list[str]:
        """Return the groups of a state machine whose rows count as the user's data.

        These rows show whether the state machine has been used, so that overwriting it would lose data.
        """
        # ``NOT_EXPORTED`` names internal groups, such as indexes. Subscriptions prove no use either: a
        # consumer that is deployed with a renamed class subscribes before any command has run. Nor does the
        # header of a job table, in which the leader plans the periodic jobs immediately, or a presence table.
        schema = msgspec.msgpack.decode(self._rows[SCHEMAS][name.encode()], type=Schema)
        presence_groups = {f"{name}.{row}" for row in schema.presence_rows()}
        return [
            group
            for group in self._nonempty_groups(name)
            if not group.endswith((SUBSCRIPTIONS, part_name("", "header"), *NOT_EXPORTED))
            and group not in presence_groups
        ]

    def _import_rows(
        self, request: rpc.ManageRequest, operation: Operation, free_bytes: float, time_shift: float
    ) -> None:
        """Store the rows of one request of an import, and finish the import after the last.

        Args:
            free_bytes: The bytes by which the database may grow before it exceeds its quota.
            time_shift: The seconds by which operators have set the time of this cluster back. The due times
                of imported timers are adjusted to it.
        """
        name = request.machine
        # ``offset`` is the number of rows that precede those of this request in the file.
        stored_row_count = self._count_exported_rows(name)
        if request.offset != stored_row_count:
            return  # a repeated request; the response tells the client where to continue
        writes_by_group = self._validated_rows(request, time_shift)
        _check_rows_fit_quota(request, free_bytes)

        for group, writes in writes_by_group.items():
            for key, value in writes.put.items():
                self._store_imported_row(name, group, key, value)

        # The client sets ``is_last`` only after it has verified the checksum at the end of the file, so
        # having all rows is not enough to make the state available.
        has_all_rows = request.offset + len(request.rows) == request.row_count
        if has_all_rows and request.is_last:
            reset_attempts(self._rows, name, operation.id)  # the replaced state may have caused stops
            self._finish_operation(name, operation)

    def _store_imported_row(self, name: str, group: str, key: bytes, value: bytes) -> None:
        """Write a row of the state machine ``name``, and add it to the indexes, which an export omits."""
        if group == name + TIMERS:
            timer = msgspec.msgpack.decode(value, type=Timer)
            # ``update_indexes`` treats a stored timer with the same name as replaced, and removes it from the
            # indexes. So it must run before the row of the new timer is written.
            TimerQueue(self._rows, name).update_indexes({timer.name: timer})
        elif group == name + EVENTS:
            self._index_event(name, msgspec.msgpack.decode(value, type=Event))
        self._rows.write(group, key, value)

    def _validated_rows(self, request: rpc.ManageRequest, time_shift: float) -> dict[str, GroupWrites]:
        """Return the rows of an import request by group. Raises ``RpcRejected`` if one is invalid.

        Args:
            time_shift: The seconds by which stored due times are ahead of Unix time in this cluster
                (``Time.shift``). The request has the same figure for the exporting cluster. Imported timers
                are moved by the difference, so that they fire at the same Unix time.
        """
        if len(request.rows) > ROWS_MAX:
            raise _invalid_argument(f"a request can have at most {ROWS_MAX} rows")
        shift_difference = time_shift - request.time_shift
        writes_by_group: dict[str, GroupWrites] = {}
        for row in request.rows:
            group = _full_group_name(request.machine, suffix=row.group)
            if group not in writes_by_group:
                writes_by_group[group] = GroupWrites()
            new_rows = writes_by_group[group].put
            is_duplicate = row.key in new_rows or row.key in self._rows[group]
            if is_duplicate:
                raise _invalid_argument(
                    f"the key {row.key[:100]!r} occurs twice in the group {row.group[:100]!r}"
                )
            new_rows[row.key] = _imported_value(row, shift_difference)
        _check_members_can_decode(writes_by_group)
        return writes_by_group

    def _index_event(self, name: str, event: Event) -> None:
        """Add an imported event to the index that has the number of the newest event of each class.

        A deployment uses that index to tell which classes still have retained events.
        """
        key = short_key(event.type.encode())
        encoded_newest_number = self._rows[name + NEWEST_EVENTS].get(key)
        if encoded_newest_number is None or msgspec.msgpack.decode(encoded_newest_number) < event.number:
            self._rows.write(name + NEWEST_EVENTS, key, _encode(event.number))

    # ---- work that needs no client

    def advance_operation(self) -> None:
        """Continue to delete, import or rename a state machine, with as much work as fits into one log entry.

        Each of these operations first deletes the rows that exist under its target name. A renaming then
        moves the rows of the former name there. An import gets its rows from the client instead.

        The call that ends a phase does no other work, so that the members see each phase in a separate entry
        and can log it. Call this only if ``has_work`` is true.
        """
        name = self._next_name_to_advance()
        assert name is not None
        operation = self.operations[name]
        if operation.is_deleting:
            self._advance_deletion(name, operation)
        else:
            self._advance_renaming(name, operation)

    def _advance_deletion(self, name: str, operation: Operation) -> None:
        """Delete some rows that a name had before ``operation``, or end that phase if none are left."""
        if self._nonempty_groups(name):
            self._delete_some_rows(name)
        elif operation.kind == "delete":
            self._finish_operation(name, operation)
        else:
            # The name is now free for the imported or renamed rows.
            self._store_operation(name, replace(operation, is_deleting=False))

    def _advance_renaming(self, new_name: str, operation: Operation) -> None:
        """Move some rows to the new name, or finish the renaming if the former name has none left."""
        former_name = operation.other
        if self._nonempty_groups(former_name):
            self._move_some_rows(former_name, new_name)
        else:
            self._finish_operation(new_name, operation)

    def _delete_some_rows(self, name: str) -> None:
        """Delete up to ``ROWS_MAX`` rows of a state machine."""
        for group, key, _value in self._first_rows(name):
            self._rows.write(group, key, value=None)

    def _move_some_rows(self, old_name: str, new_name: str) -> None:
        """Move rows of a state machine to its new name: up to ``ROWS_MAX``, or about ``_MOVED_BYTES``."""
        moved_bytes = 0
        for group, key, value in self._first_rows(old_name):
            new_group = new_name + group.removeprefix(old_name)
            self._rows.write(group, key, value=None)
            self._rows.write(new_group, key, value)
            moved_bytes += len(key) + len(value)
            if moved_bytes >= _MOVED_BYTES:
                return

    def _first_rows(self, name: str) -> list[tuple[str, bytes, bytes]]:
        """Return the group, the key and the value of the first ``ROWS_MAX`` rows of a state machine."""
        rows: list[tuple[str, bytes, bytes]] = []
        for group in self._nonempty_groups(name):
            for key, value in islice(self._rows[group].items(), ROWS_MAX - len(rows)):
                rows.append((group, key, value))
        return rows

    def _next_name_to_advance(self) -> str | None:
        """Return the name of a state machine whose operation the leader can continue by itself, or None.

        The leader can delete old rows, which any operation may have to do first, and can move the rows of a
        renaming. The rest of an import must wait for the rows that the client sends.
        """
        for name, operation in self.operations.items():
            if operation.is_deleting or operation.kind == "rename":
                return name
        return None

    # ---- rows

    def _reserve_name(self, name: str, operation: Operation) -> None:
        """Record ``operation`` for a name, which makes its state machine unavailable until it has ended."""
        is_deleting = self._must_delete_rows_first(name, operation)
        # Calls, timers and readers all require the active schema, so deleting it locks them out.
        self._rows.write(SCHEMAS, name.encode(), value=None)
        # The digest of the state machine's initial rows describes a state that is going away.
        self._rows.write(INITIAL, name.encode(), value=None)
        self._rows.write(GENERATIONS, name.encode(), _encode(generation_of(self._rows, name) + 1))
        for write in floor_writes(self._rows, name):
            self._rows.write(*write)
        self._store_operation(name, replace(operation, is_deleting=is_deleting))
        self.has_changed_schemas = True

    def _must_delete_rows_first(self, name: str, operation: Operation) -> bool:
        """Return whether a new operation starts by deleting the rows of the state machine ``name``."""
        if operation.kind == "delete":
            return True
        if operation.kind == "renamed":
            # ``name`` is the source of a renaming, so its rows will be moved and must stay until then.
            return False
        # ``name`` is the target of an import or a renaming, which replaces any rows that it has.
        return bool(self._nonempty_groups(name))

    def _store_operation(self, name: str, operation: Operation) -> None:
        self.operations[name] = operation
        self._rows.write(OPERATIONS, name.encode(), _encode(operation))
        self.has_work = self._next_name_to_advance() is not None

    def _finish_operation(self, name: str, operation: Operation) -> None:
        """End an operation. After an import or a renaming, this makes the state machine available."""
        del self.operations[name]
        self._rows.write(OPERATIONS, name.encode(), value=None)
        self._remember_completed_id(operation.id)
        if operation.schema:  # only an import or a renaming has one; storing it lets calls find the state
            self._rows.write(SCHEMAS, name.encode(), operation.schema)
        self.has_work = self._next_name_to_advance() is not None
        self.has_changed_schemas = True  # makes the leader rebuild what it has derived from the rows

    def _remember_completed_id(self, operation_id: int) -> None:
        """Store the ID of a finished operation, so that a repeated request does not start it again."""
        completed_ids = [*self._completed_ids(), operation_id]
        self._rows.write(COMPLETED, b"", _encode(completed_ids[-_COMPLETED_IDS_MAX:]))

    def _completed_ids(self) -> list[int]:
        """Return the IDs of the last completed operations, oldest first."""
        row = self._rows[COMPLETED].get(b"")  # the only row of this group has an empty key
        return [] if row is None else msgspec.msgpack.decode(row, type=list[int])

    def _nonempty_groups(self, name: str) -> list[str]:
        """Return the groups of a state machine that have rows, sorted."""
        return [group for group in groups_of(name, self._rows) if self._rows[group]]

    def _count_exported_rows(self, name: str) -> int:
        """Return the number of rows that an export of a state machine would have."""
        return sum(
            len(self._rows[group])
            for group in self._nonempty_groups(name)
            if not group.endswith(NOT_EXPORTED)
        )


def _validate(request: rpc.ManageRequest) -> None:
    """Raise ``RpcRejected`` unless a request has valid names, an ID and a known kind."""
    names = [request.machine]
    if request.kind == request.RENAME:
        names.append(request.source)
    for name in names:
        if not MACHINE_NAME.fullmatch(name):
            raise _invalid_argument(
                f"{name[:100]!r} is not a valid state machine name: use a-z, 0-9, - and _"
            )
    if not request.id or request.kind not in (request.IMPORT, request.RENAME, request.DELETE):
        raise _invalid_argument("a request needs an ID and the kind IMPORT, RENAME or DELETE")


def _is_same_command(operation: Operation, request: rpc.ManageRequest) -> bool:
    """Return whether a request repeats the operator's command that has started an unfinished operation."""
    requested_kind = request.Kind.Name(request.kind).lower()  # such as "import" for IMPORT
    return (
        operation.kind == requested_kind
        and operation.checksum == request.checksum  # for an import, this identifies the file
        and operation.other == request.source  # for a renaming, both are the former name
    )


def _decode_schema(data: bytes) -> Schema:
    """Decode a schema that may come from a file. Raises ``RpcRejected`` if it is invalid."""
    try:
        schema = msgspec.msgpack.decode(data, type=Schema)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as problem:
        raise _invalid_argument(f"the schema is not valid: {problem}") from None
    if not schema.is_complete():
        raise _invalid_argument("the schema is not valid: it does not describe how its fields are stored")
    return schema


def _full_group_name(machine: str, suffix: str) -> str:
    """Return "shop.orders" for the group ".orders" of an import. Raises ``RpcRejected`` if it is invalid."""
    if not _GROUP_SUFFIX.fullmatch(suffix) or suffix in NOT_EXPORTED:
        raise _invalid_argument(f"{suffix[:100]!r} is not a valid group")
    return machine + suffix


def _quota_cost(name: str, row_count: int, size: int) -> int:
    """Return the bytes that the quota charges for rows whose keys and values total ``size`` bytes."""
    return size + row_count * (len(name) + _ROW_OVERHEAD_BYTES)


def _check_rows_fit_quota(request: rpc.ManageRequest, free_bytes: float) -> None:
    """Raise ``NO_SPACE`` if the rows of an import request need more than ``free_bytes``."""
    if not request.rows:
        return  # ``free_bytes`` may be negative, but such a request adds no row
    size = sum(len(row.key) + len(row.value) for row in request.rows)
    if _quota_cost(request.machine, len(request.rows), size) > free_bytes:
        raise NO_SPACE.fresh()


def _check_members_can_decode(groups: dict[str, GroupWrites]) -> None:
    """Raise ``RpcRejected`` if the members would reject an entry with these writes.

    The members accept or reject a log entry as a whole, and one entry holds the writes of many requests. An
    invalid imported row would therefore also fail unrelated calls.
    """
    # Only the groups matter for this trial, so the other fields are placeholders.
    trial_entry = Writes(position=(0, 0), previous=(0, 0), auth_revision=0, groups=groups)
    try:
        decode_writes(_encode(trial_entry))
    except RpcError:
        raise _invalid_argument("a key or the name of a group is too long") from None


def _imported_value(row: rpc.MachineRow, shift_difference: float) -> bytes:
    """Return the value to store for an imported row. Raises ``RpcRejected`` if the row is malformed.

    This checks what Tercet itself decodes outside any call. A malformed value of a field is accepted,
    because it fails only the calls that read it.

    Args:
        shift_difference: The seconds to add to the time of a timer or a key; see ``_imported_timer``.
    """
    try:
        if row.group == TIMERS:
            return _imported_timer(row, shift_difference)
        if row.group == SUBSCRIPTIONS:
            return _imported_subscription(row)
        _check_row_is_decodable(row)
        if row.group.startswith("."):
            return imported_table_row(row.group, row.key, row.value, shift_difference)
        return shift_imported_key_row(row.group, row.value, shift_difference)
    except (msgspec.MsgspecError, ValueError, LookupError, OverflowError, RecursionError) as problem:
        raise _invalid_argument(f"the row {row.key[:100]!r} of {row.group} is not valid: {problem}") from None


def _imported_timer(row: rpc.MachineRow, shift_difference: float) -> bytes:
    """Return the row of a timer that fires at the same Unix time as it would in the exporting cluster.

    Args:
        shift_difference: ``Time.shift`` of this cluster minus that of the exporting one. A cluster's stored
            due times are ahead of Unix time by its shift, so this difference is added to the due time.
    """
    timer = msgspec.msgpack.decode(row.value, type=Timer)
    if short_key(timer.name.encode()) != row.key:
        raise ValueError("its key is not its name")
    due = timer.due + shift_difference
    if not isfinite(due):
        raise ValueError("its due time is not finite")
    # The index of due times sorts by the bytes of each float, which gives the wrong order if the sign bit is
    # set. So a negative due time, or -0.0, becomes 0.0.
    if due <= 0:
        return _encode(replace(timer, due=0.0))
    if shift_difference == 0:
        return row.value  # no adjustment is needed
    return _encode(replace(timer, due=due))


def _imported_subscription(row: rpc.MachineRow) -> bytes:
    """Return the row to store for an imported subscription: its position, without its current consumer.

    The consumer may still be running, and may have received events after the export was made. The imported
    state lacks those events, and may have others with their numbers, which an acknowledgment would skip. With
    the consumer removed, it must open the subscription again before it can acknowledge.
    """
    row.key.decode()  # raises unless the name is UTF-8
    return without_consumer(row.value)


def _check_row_is_decodable(row: rpc.MachineRow) -> None:
    """Decode a row that is imported as it is, so that a malformed one raises now, and not later."""
    if row.group == EVENTS:
        event = msgspec.msgpack.decode(row.value, type=Event)
        if event_key(event.number) != row.key:
            raise ValueError("its key is not its number")
    elif row.group == EVENT_GAPS:
        check_gap_row(row.key, row.value)
    elif row.group.startswith("."):  # a table
        # To estimate the size of a table, a later deployment encodes its keys as msgpack, which raises for an
        # integer of more than 64 bits. Do the same here, so that the import rejects such a key.
        encode(decode_key(row.key))
    elif row.group == REWRITES:  # the progress of a background conversion
        msgspec.msgpack.decode(row.value, type=Position)
    else:
        check_imported_key_row(row.group, row.key, row.value)
