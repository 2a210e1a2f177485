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
_MARK: Final = '"' + UNSET_KEY + r'":\{[^{}]*\}'
_MARK_IN_JSON: Final = re.compile(f",{_MARK}|{_MARK},?")


def json_without_marks(text: str) -> str:
    """Return compact JSON as a reader without the model's class should get it."""
    return _MARK_IN_JSON.sub("", text) if UNSET_KEY in text else text


def utf8_without_marks(data: bytes) -> bytes:
    """Like ``json_without_marks``, for UTF-8."""
    return json_without_marks(data.decode()).encode() if _KEY_AS_BYTES in data else data


def unset_names(record: dict[Any, Any]) -> list[str]:
    """Return the unset fields of a record in plain data."""
    return list(record.get(UNSET_KEY, ()))


def mark_unset(record: dict[Any, Any], names: Iterable[str]) -> None:
    """Add to the unset fields of a record in plain data."""
    if unset := dict.fromkeys([*unset_names(record), *names], True):
        record[UNSET_KEY] = unset


def without_marks(data: Any) -> Any:
    """Return a copy of plain data without the marks at any level."""
    if type(data) is list:
        return [without_marks(element) for element in data]
    if type(data) is dict:
        return {key: without_marks(part) for key, part in data.items() if key != UNSET_KEY}
    return data


def carry_over_marks(old: Any, new: Any) -> None:
    """Mark the fields in ``new`` that were unset in ``old``, from which a conversion has made it.

    A field with a new name counts as renamed if it has the value of an unset field that has disappeared.
    """
    if type(old) is list and type(new) is list and len(old) == len(new):
        for old_element, new_element in zip(old, new, strict=True):
            carry_over_marks(old_element, new_element)
    if type(old) is not dict or type(new) is not dict:
        return
    for key in old.keys() & new.keys():
        carry_over_marks(old[key], new[key])
    unset = unset_names(old)
    removed_values = [old.get(name) for name in unset if name not in new]
    renamed = [name for name, value in new.items() if name not in old and value in removed_values]
    mark_unset(new, [name for name in unset if name in new] + renamed)
