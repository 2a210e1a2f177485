"""Find the callers whose class was rejected, and numbers an enum differently from the active class.

A call has only the values of enum members, so the leader cannot recognize such a caller. But an embedded
member has both the class of its program and the stored schema, and so can reject those calls.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec

from tercet.core.group import Group

from ..classes.definition import Definition, definition_of
from ..evolution.compatibility import contents_of, renumbered_enum, why_unreadable
from ..evolution.schema import Schema
from ..rows.layout import SCHEMAS


def why_misread(machine: type[Any], groups: Mapping[str, Group], writes_max: int) -> str:
    """Return why the class ``machine`` must not be used for calls or events, with the remedy; "" if it may.

    Args:
        groups: The rows that the member has applied.
        writes_max: As in ``Candidate``.
    """
    definition = definition_of(machine)
    schema_row = groups[SCHEMAS].get(definition.name.encode()) if SCHEMAS in groups else None
    if schema_row is None:
        return ""
    active, problem = _compare(definition, schema_row)
    if not problem:
        return ""
    contents = contents_of(groups, definition.name, active)
    if not why_unreadable(definition.candidate(writes_max), definition.name, active, contents):
        return ""  # its ``upgrade`` translates the values, or no event with them is retained
    return (
        f"this program cannot use the state machine {definition.name}, because its class {machine.__name__} "
        f"numbers an enum differently from the active class: {problem}"
    )


@lru_cache(64)
def _compare(definition: Definition, schema_row: bytes) -> tuple[Schema, str]:
    active = msgspec.msgpack.decode(schema_row, type=Schema)
    return active, renumbered_enum(definition.schema, active)
