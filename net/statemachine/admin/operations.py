"""The stored record of an import, a renaming or a deletion (``lifecycle``), which any member can read.

While a name has an ``Operation``, it has no active schema and no class is activated for it. Calls, timers and
readers all require the schema, so none of them sees the rows that the operation has left so far.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Literal

import msgspec

from tercet.core.group import Group
from tercet.core.machine_rows import decode_writes
from tercet.core.rpc_errors import RpcRejected, Status

from ..rows.layout import GENERATIONS, OPERATIONS, SCHEMAS

#: Occurs in every entry that starts or ends an operation.
OPERATIONS_MARK: Final = OPERATIONS.encode()


class Operation(msgspec.Struct, frozen=True, array_like=True):
    """An unfinished import, renaming or deletion of the state machine with one name.

    A renaming has two: "rename" under the new name, and "renamed" under the former one. The latter remains
    afterward, to tell callers the new name.
    """

    kind: Literal["import", "rename", "renamed", "delete"]
    id: int  # chosen by the client
    user: str  # the user that has requested it; "": auth was disabled
    other: str = ""  # rename: the former name; renamed: the new name
    schema: bytes = b""  # import, rename: the row that becomes the active schema at the end
    checksum: str = ""  # import: identifies the file
    is_deleting: bool = False  # the earlier rows of this name are still being deleted

    def rejection(self, machine: str) -> RpcRejected:
        """Return the error for a request that needs the state machine."""
        if self.kind == "renamed":
            return RpcRejected(
                Status.NOT_FOUND,
                f"the state machine {machine} was renamed to {self.other}: use that name. To start a new "
                f"state machine with the old name: tercetctl machine delete {machine}",
            )
        if self.kind == "import":
            text = (
                f"is being imported. If tercetctl has stopped, finish with 'tercetctl machine import FILE "
                f"{machine}' and the same file, or abandon it with 'tercetctl machine delete {machine}'"
            )
        else:
            action = "being deleted" if self.kind == "delete" else f"receiving the state of {self.other}"
            text = f"is {action}. The cluster finishes this by itself: try again later"
        return RpcRejected(Status.FAILED_PRECONDITION, f"the state machine {machine} {text}")


_decode: Final = msgspec.msgpack.Decoder(Operation).decode


def stored_operations(groups: Mapping[str, Group]) -> dict[str, Operation]:
    """Return the unfinished import, renaming or deletion of each state machine that has one, by name.

    The old name of a renamed state machine also has an entry, which stays after the renaming has finished.
    """
    rows = groups.get(OPERATIONS)
    if not rows:
        return {}
    return {name.decode(): _decode(data) for name, data in rows.items()}


def unavailability_error(groups: Mapping[str, Group], machine: str) -> RpcRejected | None:
    """Return the error for a request to a state machine that is being imported, renamed or deleted.

    The old name of a renamed state machine gets an error too. For any other name, return None.
    """
    rows = groups.get(OPERATIONS)
    if not rows:
        return None
    data = rows.get(machine.encode())
    if data is None:
        return None
    return _decode(data).rejection(machine)


def generation_of(groups: Mapping[str, Group], machine: str) -> int:
    """Return a number from 1 that rises with each operation on a name, which may undo events."""
    rows = groups.get(GENERATIONS)
    row = rows.get(machine.encode()) if rows else None
    return 1 if row is None else msgspec.msgpack.decode(row, type=int)


def require_schema_row(groups: Mapping[str, Group], machine: str) -> bytes:
    """Return the row of the active schema. Raises ``RpcRejected`` with the reason if there is none."""
    schemas: Mapping[bytes, bytes] = groups.get(SCHEMAS) or {}
    row = schemas.get(machine.encode())
    if row is not None:
        return row
    # An import, a renaming or a deletion removes the schema, and has a more helpful error.
    rejection = unavailability_error(groups, machine)
    if rejection is not None:
        raise rejection
    names = ", ".join(sorted(name.decode() for name in schemas)) or "none"
    raise RpcRejected(Status.NOT_FOUND, f"no state machine {machine[:100]!r} is active; available: {names}")


def groups_of(machine: str, names: Iterable[str]) -> list[str]:
    """Return those of the groups ``names`` that belong to a state machine, sorted."""
    prefixes = f"{machine}.", f"{machine}/"
    return sorted(name for name in names if name == machine or name.startswith(prefixes))


def operation_log_lines(payload: bytes) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield a log message and its fields for each operation that an applied entry starts, changes or ends.

    Args:
        payload: The encoded writes of a ``MACHINE_WRITES`` entry.
    """
    writes = decode_writes(payload).groups.get(OPERATIONS)
    if writes is None:
        return
    for name, data in writes.put.items():
        log_line = _progress_log_line(name.decode(), _decode(data))
        if log_line is not None:
            yield log_line
    for name in writes.delete:
        # An entry can both delete and put the row of a name: one operation has ended, and the next has
        # started. In that case, only the start is logged, by the loop above.
        if name not in writes.put:
            yield "finished deleting, importing or renaming a state machine", {"machine": name.decode()}


def _progress_log_line(machine: str, operation: Operation) -> tuple[str, dict[str, object]] | None:
    """Return the message and the fields that describe the current phase of an operation.

    A renaming consists of two operations: "rename" under the new name, and "renamed" under the former one.
    Return None for the second, so that the renaming is logged only once.
    """
    fields: dict[str, object] = {"machine": machine}
    if operation.user:
        fields["requested-by"] = operation.user
    # This is a deletion, or the first phase of an import or a renaming, which clears the target name.
    if operation.is_deleting:
        return "deleting a state machine", fields
    if operation.kind == "import":
        return "importing a state machine", {**fields, "sha256": operation.checksum}
    if operation.kind == "rename":
        return "renaming a state machine", {**fields, "former-name": operation.other}
    return None
