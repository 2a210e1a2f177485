"""Read Jepsen's events from JSON as EDN maps, so that one set of rules applies to both notations."""

from __future__ import annotations

import json
import re
from typing import Any, Final

from .edn import Form, Map, to_text
from .format import Term

_SEPARATOR: Final = re.compile(r"[\s,]*")
#: The fields whose strings are keywords in EDN.
_KEYWORD_FIELDS: Final = ("process", "type", "f")


def parse_events(text: str) -> list[Form]:
    """Return a map for each object in a series of objects, or in one array.

    Raises:
        ValueError: The text is malformed or truncated. The message starts with the line.
    """
    text = text.rstrip()
    if text.lstrip().startswith("["):
        if not text.endswith("]"):
            raise ValueError("line 1: '[' is never closed; the input may be truncated")
        text = text.replace("[", " ", 1).removesuffix("]")
    decoder = json.JSONDecoder(object_pairs_hook=_without_duplicates)
    events: list[Form] = []
    line = 1
    start = end = 0
    while (separator := _SEPARATOR.match(text, end)) and separator.end() < len(text):
        line += text.count("\n", start, separator.end())
        start = separator.end()
        try:
            event, end = decoder.raw_decode(text, start)
            events.append(_event_map(event, line))
        except (ValueError, RecursionError) as error:
            raise ValueError(f"line {line}: {error}") from None
    return events


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("an object has a duplicate key")
    return fields


def _event_map(event: object, line: int) -> Map:
    if not isinstance(event, dict):
        raise ValueError(f"need an object for each event, got {event!r:.200}")
    fields = {f":{name}": _form(value, line) for name, value in event.items()}
    for name in _KEYWORD_FIELDS:
        if isinstance(event.get(name), str):
            fields[f":{name}"] = Term(f":{event[name].removeprefix(':')}")
    return Map(fields, line)


def _form(value: object, line: int) -> Form:
    if isinstance(value, bool | float):
        return Term(str(value).lower())
    if isinstance(value, list):
        return [_form(item, line) for item in value]
    if isinstance(value, dict):
        return Map({to_text(key): _form(item, line) for key, item in value.items()}, line)
    assert value is None or isinstance(value, int | str)
    return value
