"""Compare the types of a caller with those of the active class, and reject a call that would misread an enum.

A typed call carries the digest of its description (``values.call_types``). If that matches, nothing more
runs. Otherwise the member asks for the description itself, and ``attributes`` checks each call with it.
A caller whose signature has no record or enum sends no digest, and is not checked.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ..classes.definition import Function
from ..errors import Failure
from ..evolution.enums import corresponding_shapes, enum_problem
from ..evolution.schema import Schema, event_label, last_version
from ..values.call_types import DESCRIPTION_BYTES_MAX, CallTypes, Description
from ..values.filled_attributes import lacked_attributes
from ..values.shape import Shape
from .attributes import BY_NAME, OtherCaller
from .compact_types import read_either_form
from .requests import Calls

TYPES_NEEDED: Final = Failure(
    Status.FAILED_PRECONDITION,
    "the active class has other types than the caller: make a new call that describes them",
    rpc.CallFailure.TYPES_NEEDED,
)


def compare_caller(function: Function, calls: Calls) -> OtherCaller | Failure | None:
    """Return how each of ``calls`` must be checked, or the failure of them all; None: not at all."""
    if not calls.version:
        return BY_NAME if function.types.has_records else None
    if calls.types_digest in (0, function.types.digest):
        return None
    if not calls.types:
        return TYPES_NEEDED
    if len(calls.types) > DESCRIPTION_BYTES_MAX:
        return _too_large(calls.types, DESCRIPTION_BYTES_MAX)
    return _compare(function.types, f"{calls.machine}.{function.name}", calls.types)


@lru_cache(128)
def _compare(types: CallTypes, method: str, encoded: bytes) -> OtherCaller | Failure:
    try:
        caller = read_either_form(encoded)
    except ValueError as problem:
        return _invalid_description(problem)
    active = types.description
    parameters = list(_corresponding_parameters(active, caller))
    places = [(f"the argument {name}", own, other) for name, own, other in parameters]
    places.append(("the result", active.result, caller.result))
    for path, own, other in places:
        if problem_text := enum_problem(path, own, other.without_conversions()):
            return _renumbered(f"call {method}", problem_text)
    pairs = [pair for _, own, other in parameters for _, *pair in corresponding_shapes("", own, other)]
    return OtherCaller(caller, lacked_attributes((own, other) for own, other in pairs))


def _corresponding_parameters(active: Description, caller: Description) -> Iterator[tuple[str, Shape, Shape]]:
    """Yield the name and both shapes of each parameter. A caller still reaches a renamed one by position."""
    by_position = dict(zip(active.values, caller.values.values(), strict=False))
    for name, shape in active.values.items():
        other = caller.values.get(name) or by_position.get(name)
        if other is not None:
            yield name, shape, other


def subscriber_failure(schema_row: bytes, machine: str, version: int, encoded: bytes) -> Failure | None:
    """Return the failure of a subscriber that would misread an enum in its events; None if it would not.

    A class that was converted between the two versions is left to the subscriber's check of versions.

    Args:
        schema_row: The active schema.
        version, encoded: The ``version`` and the ``types`` of an ``EventsRequest``.
    """
    # The schema lists the enums of the active class, so however large they are, an equal class fits.
    bytes_max = DESCRIPTION_BYTES_MAX + len(schema_row)
    if len(encoded) > bytes_max:
        return _too_large(encoded, bytes_max)
    return _compare_events(schema_row, machine, version, encoded)


@lru_cache(128)
def _compare_events(schema_row: bytes, machine: str, version: int, encoded: bytes) -> Failure | None:
    try:
        subscriber = read_either_form(encoded)
    except ValueError as problem:
        return _invalid_description(problem)
    active = msgspec.msgpack.decode(schema_row, type=Schema)
    conversions = active.known_conversions()
    for name, stored in active.stored_events.items():
        declared = subscriber.values.get(name)
        if declared is None:
            continue
        is_converted_by_cluster = 0 < version < last_version(conversions.get(event_label(name), ()))
        is_converted_by_subscriber = max(declared.conversion_versions(), default=0) > active.version
        if is_converted_by_cluster or is_converted_by_subscriber:
            continue
        if problem_text := enum_problem(f"the event {name}", stored, declared.without_conversions()):
            return _renumbered(f"subscribe to {machine}", problem_text)
    return None


def _renumbered(action: str, problem: str) -> Failure:
    text = f"this program cannot {action}, because it numbers an enum differently from the active class"
    return Failure(Status.INVALID_ARGUMENT, f"{text}: {problem[:1000]}")


def _too_large(encoded: bytes, bytes_max: int) -> Failure:
    """Reject a description before a cache keeps it."""
    return _invalid_description(f"it has {len(encoded):,} bytes, more than {bytes_max:,}")


def _invalid_description(problem: object) -> Failure:
    return Failure(Status.INVALID_ARGUMENT, f"the description of the caller's types is invalid: {problem}")
