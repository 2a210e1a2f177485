"""Describe in one sentence where a response first differs from the model."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

import msgspec

from tercet.net.client.rpc.values import KeyValue

__all__ = ["ModelEvent", "describe_mismatch", "describe_wrong_event"]

#: The revision, the key, and its new row; None for a deletion.
ModelEvent: TypeAlias = tuple[int, bytes, KeyValue[bytes] | None]

_CHARACTERS_MAX: Final = 80  # of a value; a longer one is described by the part that differs


def describe_mismatch(what: str, found: object, expected: object) -> str:
    """Return a sentence such as "the keys[2].version: 3, should be 4". The values must differ."""
    if max(len(repr(found)), len(repr(expected))) > _CHARACTERS_MAX:
        found_parts = _parts(found)
        expected_parts = _parts(expected)
        for path in {**expected_parts, **found_parts} if type(found) is type(expected) else ():
            if path not in found_parts:
                return f"{what}{path} is missing: {_short(expected_parts[path])}"
            if path not in expected_parts:
                return f"{what}{path} should not exist: {_short(found_parts[path])}"
            if found_parts[path] != expected_parts[path]:
                return describe_mismatch(what + path, found_parts[path], expected_parts[path])
    return f"{what}: {_short(found)}, should be {_short(expected)}"


def describe_wrong_event(watch: str, received: Sequence[ModelEvent], expected: Sequence[ModelEvent]) -> str:
    """Return a sentence about the first event that is missing, repeated or wrong. The events must differ."""
    position = 0
    while position < min(len(received), len(expected)) and received[position] == expected[position]:
        position += 1
    later = [event[:2] for event in received[position:]]
    if later and later[0] in [event[:2] for event in received[:position]]:
        return f"the event of revision {later[0][0]} was delivered twice to {watch}"
    if later and later[0] not in [event[:2] for event in expected]:
        return f"an event of revision {later[0][0]} for {later[0][1]!r} should not have reached {watch}"
    revision, key, row = expected[position]
    if (revision, key) not in later:
        return f"the event of revision {revision} is missing from {watch}"
    if (revision, key) != later[0]:
        return f"the event of revision {revision} reached {watch} out of order"
    return describe_mismatch(
        f"in the event of revision {revision} of {watch}, kv", received[position][2], row
    )


def _parts(value: object) -> dict[str, object]:
    """Return the items or fields of a value, each by the expression that selects it."""
    if isinstance(value, msgspec.Struct):
        return {f".{name}": getattr(value, name) for name in value.__struct_fields__}
    if dataclasses.is_dataclass(value):
        return {f".{field.name}": getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, list | tuple):
        return {f"[{index}]": item for index, item in enumerate(value)}
    if isinstance(value, set | frozenset):
        return {f"[{item!r}]": item for item in sorted(value, key=repr)}
    if isinstance(value, str | bytes) and len(value) > _CHARACTERS_MAX // 2:
        step = _CHARACTERS_MAX // 2
        return {f"[{at}:{at + step}]": value[at : at + step] for at in range(0, len(value), step)}
    return {}


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _CHARACTERS_MAX else f"{text[:_CHARACTERS_MAX]}..."
