"""Keep a call from losing the value of an attribute that only one side's class has, unless it is the default.

These failures use up no idempotency key, because the same call may succeed after the rollout.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ..classes.definition import Definition, Function
from ..errors import Failure
from ..rows.layout import Rows, Write, is_scheduler_table
from ..values.call_types import ANY, Description
from ..values.codec import to_json
from ..values.filled_attributes import Filled, Lacked
from ..values.unknown_attributes import Typed, Unknown, default_as_json, unknown_attributes

_PATH_CHARACTERS_MAX: Final = 200  # in a message


class OtherCaller(NamedTuple):
    """A caller whose types differ from those of the active class."""

    description: Description
    lacked: Lacked


#: It has no defaults. Its omissions may be deliberate, so it lacks no attribute.
BY_NAME: Final = OtherCaller(Description({}), Lacked((), frozenset(), ()))


def decode_without_loss(
    name: str, function: Function, caller: OtherCaller, arguments: str
) -> msgspec.Struct | Failure:
    """Decode the JSON arguments of the method ``name``, unless that would drop the value of an attribute.

    An unknown attribute that has the caller's default is removed. May raise ``InvalidCall``.
    """
    try:
        values = msgspec.json.decode(arguments)
        unknown = list(_unknown_in_arguments(function.types.description, caller.description, values))
        lost = next((attribute for attribute in unknown if not attribute.has_default(default_as_json)), None)
    except (msgspec.DecodeError, ValueError, TypeError, LookupError, RecursionError) as problem:
        decoded = function.decode_arguments(arguments)  # it explains invalid arguments
        if not arguments:
            return decoded
        return Failure(Status.INVALID_ARGUMENT, f"{name}: its attributes cannot be checked: {problem!s:.200}")
    if lost is None:
        for attribute in reversed(unknown):  # so that the indexes of an array stay valid
            del attribute.record[attribute.key]
        return function.decode_arguments(to_json(values).decode() if unknown else arguments)

    path = lost.path[:_PATH_CHARACTERS_MAX]
    if caller is BY_NAME:
        function.decode_arguments(arguments)  # a misspelled attribute may also be missing
        text = f"{name} was not run: the argument has the unknown attribute {path}. Correct or remove it"
        return Failure(Status.INVALID_ARGUMENT, text)
    return _unavailable(
        f"{name} was not run: the active class lacks the attribute {path}, so its value would be lost. "
        "Leave it at its default until a majority of the voters has it. A default that varies, such as a "
        "timestamp or an ID, counts as a value: declare such an attribute with the default None"
    )


def _unknown_in_arguments(active: Description, caller: Description, values: Any) -> Iterator[Unknown]:
    described = caller.values
    if isinstance(values, list):
        described = dict(zip(active.values, caller.values.values(), strict=False))
        values = dict(zip(active.values, values, strict=False))
    elif not isinstance(values, dict):
        return
    for name, shape in active.values.items():
        yield from unknown_attributes(name, values.get(name), Typed(described.get(name, ANY)), Typed(shape))


def erasure_failure(
    name: str, active: Definition, rows: Rows, writes: Sequence[Write], filled: Filled
) -> Failure | None:
    """Return the failure of the command ``name`` if its ``writes`` replace a value with a ``filled`` one."""
    tables = {
        table.group: table.value for field, table in active.tables.items() if not is_scheduler_table(field)
    }
    scalars = {scalar.row: scalar.codec for scalar in active.scalars.values()}
    for group, key, new_row in writes:
        if key is None or new_row is None:
            continue  # a deletion
        codec = scalars.get(key) if group == active.name else tables.get(group)
        old_row = rows[group].get(key)
        if codec is None or old_row is None:
            continue
        try:
            old = codec.decode(old_row)
        except Exception:  # overwriting is how an unreadable value is repaired
            continue
        if attribute := filled.erased_attribute(old, codec.decode(new_row)):
            return _unavailable(
                f"{name} was not applied: it would erase the attribute {attribute} in {codec.name}, which "
                "this program's class lacks. Update this program"
            )
    return None


def _unavailable(text: str) -> Failure:
    # With UNAVAILABLE, a client would try other members, although all of them give this response.
    return Failure(Status.FAILED_PRECONDITION, text, rpc.CallFailure.OTHER_VERSION)
