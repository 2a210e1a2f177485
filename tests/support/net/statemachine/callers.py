"""Typed calls to a ``Harness``, from a class that may differ from the active one."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from tercet.net.statemachine.calls.caller_types import TYPES_NEEDED
from tercet.net.statemachine.calls.requests import Calls, Options
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.values.arguments import encode_arguments

from .harness import Harness


def calls_of(method: Any, *args: Any, idempotency_key: str = "", **named: Any) -> Calls:
    """Return one call as a client first sends it: with the digest of its types."""
    definition = definition_of(method.owner)
    return Calls(
        definition.name,
        method.name,
        [encode_arguments(method.function, args, named)],
        options=[Options(idempotency_key=idempotency_key)],
        version=definition.schema.version,
        types_digest=definition.methods[method.name].types.digest,
    )


def typed_call(harness: Harness, method: Any, *args: Any, **named: Any) -> Any:
    """Make a call, and describe its types if necessary. Return its result as plain data, or its failure."""
    calls = calls_of(method, *args, **named)
    [outcome] = harness.request(calls)
    if outcome == TYPES_NEEDED:
        types = definition_of(method.owner).methods[method.name].types
        [outcome] = harness.request(replace(calls, types=types.encoded))
    return outcome
