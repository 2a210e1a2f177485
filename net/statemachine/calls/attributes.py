"""Keep a call from losing a value that only one side's class has a name for, unless it is the default.

These failures use up no idempotency key, because the same call may succeed after the rollout.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ...values.arguments import by_name
from ...values.codec import Codec, to_json
from ...values.filled_attributes import NOTHING_LACKED, Filled
from ...values.large_integers import may_have_large_integer
from ...values.sender_values import rounded_integer
from ...values.signatures import (
    RENAME_ADVICE,
    LostValue,
    OtherCaller,
    remove_unknown_defaults,
    with_receiving_names,
)
from ...values.unknown_attributes import default_as_json
from ..classes.definition import Definition, Function
from ..errors import Failure
from ..rows.layout import Rows, Write, is_scheduler_table

#: It has no defaults. Its omissions may be deliberate, so it lacks no attribute.
BY_NAME: Final = OtherCaller({}, {}, NOTHING_LACKED)


def for_active_class(name: str, function: Function, caller: OtherCaller, arguments: str) -> str | Failure:
    """Return JSON arguments as the method ``name`` must decode them, unless that would drop a value.

    Each argument reaches the parameter of its name. An unknown one that has the caller's default is removed,
    and so is such an attribute. May raise ``InvalidCall``.
    """
    types = function.types
    own = types.description
    may_be_rounded = caller is BY_NAME and types.has_floats and may_have_large_integer(arguments)
    if caller is BY_NAME and not (may_be_rounded or types.has_records or types.present_names):
        return arguments
    try:
        sent = msgspec.json.decode(arguments or "[]")
        values = _with_active_names(function, caller, sent)
        if values is None:
            return arguments  # decoding explains why they are invalid
        if may_be_rounded and (number := rounded_integer(values, own.values)):
            text = f"{name} was not run: an argument has the int {number!s:.100}, which its float would round"
            return Failure(Status.INVALID_ARGUMENT, text)
        is_as_sent = values == sent or (
            isinstance(sent, list) and list(values) == function.parameters[: len(values)]
        )
        has_removed = remove_unknown_defaults(values, caller, own, default_as_json)
    except LostValue as lost:
        return _failure_for(name, function, caller, lost, values)
    except (msgspec.DecodeError, ValueError, TypeError, LookupError, RecursionError) as problem:
        function.decode_arguments(arguments)
        return Failure(Status.INVALID_ARGUMENT, f"{name}: its attributes cannot be checked: {problem!s:.200}")
    return arguments if is_as_sent and not has_removed else to_json(values).decode()


def _with_active_names(function: Function, caller: OtherCaller, sent: Any) -> dict[str, Any] | None:
    """Return plain JSON arguments by the names of the active class; None if they are invalid."""
    if isinstance(sent, list):
        return by_name(sent, function.parameters if caller is BY_NAME else list(caller.parameters))
    if not isinstance(sent, dict):
        return None
    names = function.types.present_names if caller is BY_NAME else caller.receiving_names
    return with_receiving_names(sent, names)


def _failure_for(
    name: str, function: Function, caller: OtherCaller, lost: LostValue, arguments: Any
) -> Failure:
    """Return the failure of a call that would lose a value. May raise ``InvalidCall``."""
    path = lost.path
    if caller is BY_NAME:
        # This reports an unknown parameter. A misspelled attribute may also be missing.
        function.decode_arguments(to_json(arguments).decode())
        text = f"{name} was not run: the argument has the unknown attribute {path}. Correct or remove it"
        return Failure(Status.INVALID_ARGUMENT, text)
    if lost.is_parameter:
        return unavailable(
            f"{name} was not run: the active class has no parameter {path}. Pass a new parameter only once a "
            f"majority of the voters has it. {RENAME_ADVICE}"
        )
    return unavailable(
        f"{name} was not run: the active class lacks the attribute {path}, so its value would be lost. "
        "Leave it at its default until a majority of the voters has it. A default that varies, such as a "
        "timestamp or an ID, counts as a value: declare such an attribute with the default None"
    )


def erasure_failure(
    name: str, active: Definition, rows: Rows, writes: Sequence[Write], filled: Filled
) -> Failure | None:
    """Return the failure of the command ``name`` if its ``writes`` replace a value with a ``filled`` one."""
    for field, changes in _changes_by_field(active, rows, writes).items():
        # The rows of a table also count together, because the command may have moved a value to another key.
        together = ([old for old, _ in changes], [new for _, new in changes])
        for old, new in (*changes, together):
            if attribute := filled.erased_attribute(old, new):
                return unavailable(
                    f"{name} was not applied: it would erase the attribute {attribute} in {field}, which "
                    "the caller's class lacks. Update that program"
                )
    return None


def _changes_by_field(
    active: Definition, rows: Rows, writes: Sequence[Write]
) -> dict[str, list[tuple[Any, Any]]]:
    """Return the old and the new value of each row that ``writes`` change. A missing row is None."""
    tables = {
        table.group: table.value for field, table in active.tables.items() if not is_scheduler_table(field)
    }
    scalars = {scalar.row: scalar.codec for scalar in active.scalars.values()}
    changes = defaultdict[str, list[tuple[Any, Any]]](list)
    for (group, key), new_row in dict(_row_writes(rows, writes)).items():
        codec = scalars.get(key) if group == active.name else tables.get(group)
        if codec is not None:
            changes[codec.name].append((_decoded(codec, rows[group].get(key)), _decoded(codec, new_row)))
    return changes


def _row_writes(rows: Rows, writes: Sequence[Write]) -> Iterator[tuple[tuple[str, bytes], bytes | None]]:
    """Yield the group, the key and the new value of each write. Clearing a table deletes each of its rows."""
    for group, key, new_row in writes:
        for row_key in rows[group] if key is None else [key]:
            yield (group, row_key), new_row


def _decoded(codec: Codec, row: bytes | None) -> Any:
    with suppress(Exception):  # overwriting is how an unreadable value is repaired
        return None if row is None else codec.decode(row)
    return None


def unavailable(text: str) -> Failure:
    """Return the failure that a caller raises as ``Unavailable``."""
    # With UNAVAILABLE, a client would try other members, although all of them give this response.
    return Failure(Status.FAILED_PRECONDITION, text, rpc.CallFailure.OTHER_VERSION)
