"""The two forms of a result of a workload file: the value for its checker, and that for the history."""

from __future__ import annotations

import re
from copy import deepcopy
from typing import Any, Final

from ..history.format import Result, Term

_INTEGERS: Final = range(-(2**63), 2**64)  # every reader of CBOR has these
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")  # it would differ in a replay


def snapshot_of(result: object) -> object:
    """Return an equal copy, which a later change of ``result`` does not affect, or else ``result`` itself."""
    try:
        copy = deepcopy(result)
        return copy if copy == result else result
    except Exception:  # for example, it has a lock
        return result


def stored_form(result: Any) -> Result:
    """Return a result itself if a history can store it without a change of its type, or else its text."""
    if type(result) is bool or _is_scalar(result) or (type(result) is tuple and all(map(_is_scalar, result))):
        stored: Result = result
        return stored
    try:
        text = str(result)
    except Exception as error:
        text = f"<{type(result).__name__}, whose text raises {type(error).__name__}>"
    return Term(_encodable(_ADDRESS.sub("", text)))


def _is_scalar(value: object) -> bool:
    if type(value) is str:
        return value == _encodable(value)
    return value is None or (type(value) is int and value in _INTEGERS)


def _encodable(text: str) -> str:
    """Escape the lone surrogates, which UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()
