"""Compare the types of a caller with those of the active class, and reject a call that could misread a value.

A typed call carries the digest of its description (``values.call_types``). If that matches, nothing more
runs. Otherwise the member asks for the description itself, and ``attributes`` checks each call with it.
A caller that sends no digest, such as a client in another language, is not compared.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import msgspec

from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ...values.call_types import DESCRIPTION_BYTES_MAX, CallTypes, Description, read_description, reduced
from ...values.names import misreading
from ...values.signatures import OtherCaller, compare
from ..classes.definition import Function
from ..errors import Failure
from ..evolution.schema import Schema, event_label, last_version
from .attributes import BY_NAME, unavailable
from .requests import Calls

TYPES_NEEDED: Final = Failure(
    Status.FAILED_PRECONDITION,
    "the active class has other types than the caller: make a new call that describes them",
    rpc.CallFailure.TYPES_NEEDED,
)


def compare_caller(function: Function, calls: Calls) -> OtherCaller | Failure | None:
    """Return how each of ``calls`` must be checked, or the failure of them all; None: not at all."""
    types = function.types
    if not calls.version:
        return BY_NAME if types.has_records or types.has_floats or types.present_names else None
    if calls.types_digest in (0, types.digest):
        return None
    return _description_failure(function, calls) or _compare(
        types, f"{calls.machine}.{function.name}", calls.types
    )


def description_of_caller(function: Function | None, calls: Calls) -> Description | Failure | None:
    """Return the types of a caller; None if it sends none. ``function`` is None if the class lacks it."""
    if not calls.version or not calls.types_digest:
        return None
    if function is not None and calls.types_digest == function.types.digest:
        return function.types.description
    return _description_failure(function, calls) or _read(calls.types)


def _description_failure(function: Function | None, calls: Calls) -> Failure | None:
    if not calls.types:
        return TYPES_NEEDED
    # However large the enums of the active class are, a similar class fits.
    bytes_max = DESCRIPTION_BYTES_MAX + (0 if function is None else len(function.types.encoded))
    return _too_large(calls.types, bytes_max) if len(calls.types) > bytes_max else None


@lru_cache(128)
def _read(encoded: bytes) -> Description | Failure:
    try:
        return read_description(encoded)
    except ValueError as problem:
        return _invalid_description(problem)


@lru_cache(128)
def _compare(types: CallTypes, method: str, encoded: bytes) -> OtherCaller | Failure:
    caller = _read(encoded)
    if isinstance(caller, Failure):
        return caller
    try:
        compared = compare(caller, types.description)
        if not compared.result_problem:
            return compared
        problem = compared.result_problem
    except ValueError as mismatch:
        problem = str(mismatch)
    return unavailable(f"{method} was not run, because its types differ in the active class: {problem:.1000}")


def subscriber_failure(schema_row: bytes, machine: str, version: int, encoded: bytes) -> Failure | None:
    """Return the failure of a subscriber that could misread its events; None if it cannot.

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
    subscriber = _read(encoded)
    if isinstance(subscriber, Failure):
        return subscriber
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
        if problem := misreading(f"the event {name}", reduced(stored), declared.without_conversions()):
            text = f"this program cannot subscribe to {machine}, because its types differ in the active class"
            return Failure(Status.INVALID_ARGUMENT, f"{text}: {problem:.1000}")
    return None


def _too_large(encoded: bytes, bytes_max: int) -> Failure:
    """Reject a description before a cache keeps it."""
    return _invalid_description(f"it has {len(encoded):,} bytes, more than {bytes_max:,}")


def _invalid_description(problem: object) -> Failure:
    return Failure(Status.INVALID_ARGUMENT, f"the description of the caller's types is invalid: {problem}")
