"""Describe in one sentence where a response first differs from the model, and name the key that differs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tercet.core.errors import TercetError
from tercet.net.client.rpc.values import Event, KeyValue
from tercet.sim.common.objects import ObjectId, key_text
from tercet.sim.common.violation import Discrepancy

_CHARACTERS_MAX: Final = 80  # of a value; a longer one is described by the part that differs
#: The keys of feature workloads begin with one of these (``FeatureClient.name``), unlike their values.
_KEY_PREFIXES: Final = ("g/", "/g/")
_ABSENT: Final = object()


class ModelEvent(NamedTuple):
    """A change of one key, as a watch must deliver it."""

    revision: int
    key: bytes
    row: KeyValue[bytes] | None  # None for a deletion

    @property
    def identity(self) -> tuple[int, bytes]:
        """The revision and the key, which no other event shares."""
        return self.revision, self.key


def model_event_of(event: Event) -> ModelEvent:
    """Convert an event that a watch has delivered."""
    row = event.kv if event.kind == "put" else None
    return ModelEvent(event.kv.mod_revision, event.kv.key, row)


def describe_mismatch(what: str, actual: object, expected: object) -> Discrepancy:
    """Return a sentence such as "the keys[2].version: 3, should be 4". The values must differ."""
    objects = tuple(dict.fromkeys(_differing_keys(actual, expected)))
    # Descend into the part that differs, until both values are short enough to be shown in full.
    while max(len(repr(actual)), len(repr(expected))) > _CHARACTERS_MAX:
        difference = _first_difference(actual, expected)
        if difference is None:
            break
        path, actual, expected = difference
        what += path
        if actual is _ABSENT:
            return Discrepancy(
                f"{what} is missing: {_short_repr(expected)}", objects, _short_repr(expected), "nothing"
            )
        if expected is _ABSENT:
            return Discrepancy(
                f"{what} should not exist: {_short_repr(actual)}", objects, "nothing", _short_repr(actual)
            )
    detail = f"{what}: {_short_repr(actual)}, should be {_short_repr(expected)}"
    if isinstance(actual, TercetError) or isinstance(expected, TercetError):
        return Discrepancy(detail, objects, _outcome(expected), _outcome(actual))
    return Discrepancy(detail, objects, _short_repr(expected), _short_repr(actual))


def _outcome(value: object) -> str:
    """Describe a value that a check compares with an error."""
    return f'the error "{value}"' if isinstance(value, TercetError) else "success"


def describe_wrong_event(
    watch: str, received: Sequence[ModelEvent], expected: Sequence[ModelEvent]
) -> Discrepancy:
    """Return a sentence about the first event that is missing, repeated or wrong. The events must differ."""
    position = _common_prefix_length(received, expected)

    def discrepancy(detail: str, event: ModelEvent) -> Discrepancy:
        objects = (ObjectId.key(event.key), ObjectId.revision(event.revision))
        return Discrepancy(detail, objects, _event_at(expected, position), _event_at(received, position))

    if position < len(received):
        wrong = received[position]
        if _includes(received[:position], wrong):
            return discrepancy(
                f"the event of revision {wrong.revision} was delivered twice to {watch}", wrong
            )
        if not _includes(expected, wrong):
            detail = (
                f"an event of revision {wrong.revision} for {wrong.key!r} should not have reached {watch}"
            )
            return discrepancy(detail, wrong)
    # The watch has delivered no surplus event here, so the next expected one is missing, late or different.
    awaited = expected[position]
    if not _includes(received[position:], awaited):
        return discrepancy(f"the event of revision {awaited.revision} is missing from {watch}", awaited)
    if awaited.identity != received[position].identity:
        return discrepancy(f"the event of revision {awaited.revision} reached {watch} out of order", awaited)
    what = f"in the event of revision {awaited.revision} of {watch}, kv"
    mismatch = describe_mismatch(what, received[position].row, awaited.row)
    return mismatch._replace(objects=(ObjectId.key(awaited.key), ObjectId.revision(awaited.revision)))


def _common_prefix_length(received: Sequence[ModelEvent], expected: Sequence[ModelEvent]) -> int:
    length = 0
    while length < min(len(received), len(expected)) and received[length] == expected[length]:
        length += 1
    return length


def _includes(events: Sequence[ModelEvent], event: ModelEvent) -> bool:
    """Return whether one of the events has the same revision and key, whatever its row."""
    return any(other.identity == event.identity for other in events)


def _event_at(events: Sequence[ModelEvent], position: int) -> str:
    if position >= len(events):
        return f"no event after the first {position}"
    revision, key, row = events[position]
    change = "deletion" if row is None else "put"
    return f"event {position + 1} is the {change} of {key_text(key)!r} at revision {revision}"


def _first_difference(actual: object, expected: object) -> tuple[str, object, object] | None:
    """Return the path and both values of the first part that differs, or None if there are no such parts."""
    if type(actual) is not type(expected):
        return None
    actual_parts = _parts_by_path(actual)
    expected_parts = _parts_by_path(expected)
    for path in {**expected_parts, **actual_parts}:
        actual_part = actual_parts.get(path, _ABSENT)
        expected_part = expected_parts.get(path, _ABSENT)
        if actual_part != expected_part:
            return path, actual_part, expected_part
    return None


def _differing_keys(actual: object, expected: object) -> list[ObjectId]:
    """Return the store's keys that the first difference between two values is about.

    Descend into the differing parts, and prefer the innermost one that has a key. For two lists of rows that
    differ in one row's version, the result is the key of that row.
    """
    keys = [*_keys_of(expected), *_keys_of(actual)]
    if isinstance(actual, Mapping) and isinstance(expected, Mapping):
        differing = (key for key in {**expected, **actual} if actual.get(key) != expected.get(key))
        keys += _keys_of(next(differing, None))
    difference = None if isinstance(actual, str | bytes) else _first_difference(actual, expected)
    if difference is None:
        return keys
    _, actual_part, expected_part = difference
    return _differing_keys(actual_part, expected_part) or keys


def _keys_of(value: object) -> Iterator[ObjectId]:
    """Yield the key that a value is, or that a row, an event or a v2 response is about."""
    if isinstance(value, str | bytes):
        if key_text(value).startswith(_KEY_PREFIXES):
            yield ObjectId.key(value)
        return
    for field in ("key", "kv", "node"):
        part = value.get(field) if isinstance(value, Mapping) else getattr(value, field, None)
        if part is not None:
            yield from _keys_of(part)


def _parts_by_path(value: object) -> dict[str, object]:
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


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _CHARACTERS_MAX else f"{text[:_CHARACTERS_MAX]}..."
