"""The *mark* with which an encoded Pydantic model names its unset fields.

A patch needs to know which fields were set, and stored data needs every value, because a default may change.
So a model is encoded with all its fields, and then with one more key whose value names the unset ones, as in
``{"name": "ann", "email": null, "tercet:unset": {"email": true}}``. A model without unset fields has no mark.
An argument omits an unset field that has a fixed default, and marks only the others.

A decoder that does not know the key ignores it. Users never see it: it is removed from their plain data.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

#: No field can have this name.
UNSET_KEY: Final = "tercet:unset"
_KEY_AS_BYTES: Final = UNSET_KEY.encode()
#: This cannot match inside a string, where a quote is escaped.
_MARK: Final = '"' + UNSET_KEY + r'":\{"[^"]+":true(?:,"[^"]+":true)*\}'
_MARK_IN_JSON: Final = re.compile(f",{_MARK}|{_MARK},?")


def json_without_marks(text: str) -> str:
    """Return compact JSON as a reader without the model's class should get it."""
    return _MARK_IN_JSON.sub("", text) if UNSET_KEY in text else text


def utf8_without_marks(data: bytes) -> bytes:
    """Like ``json_without_marks``, for UTF-8."""
    return json_without_marks(data.decode()).encode() if _KEY_AS_BYTES in data else data


def is_mark(key: Any, value: Any) -> bool:
    """Return whether an item of a dict is a mark. A user's dict may have that key with any other value."""
    if key != UNSET_KEY or type(value) is not dict or not value:
        return False
    return all(flag is True for flag in value.values())


def unset_names(record: dict[Any, Any]) -> list[str]:
    """Return the unset fields of a record in plain data."""
    mark = record.get(UNSET_KEY, {})
    return list(mark) if is_mark(UNSET_KEY, mark) else []


def mark_unset(record: dict[Any, Any], names: Iterable[str]) -> None:
    """Add to the unset fields of a record in plain data."""
    if unset := dict.fromkeys([*unset_names(record), *names], True):
        record[UNSET_KEY] = unset


def without_marks(data: Any) -> Any:
    """Return a copy of plain data without the marks at any level."""
    if type(data) is list:
        return [without_marks(element) for element in data]
    if type(data) is dict:
        return {key: without_marks(part) for key, part in data.items() if not is_mark(key, part)}
    return data
