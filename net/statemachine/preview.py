"""Show the start of a msgpack value as JSON, without its type and with bounded work.

msgspec can only decode a whole value, which blocks the event loop for a list of a million elements, and it
rejects a map whose keys are maps. So this module walks arrays and maps itself.

| Stored                             | JSON                                 |
|------------------------------------|--------------------------------------|
| bytes                              | base64, as in the result of a query  |
| NaN and the infinities             | "NaN", "Infinity", "-Infinity"       |
| a timestamp                        | RFC 3339                             |
| another extension type             | {"ext": code, "data": base64}        |
| a map with only str or int keys    | an object                            |
| any other map                      | a list of [key, value]               |

Source: the MessagePack specification, "Formats".
"""

from __future__ import annotations

import json
from base64 import b64encode
from math import isfinite
from typing import Any, Final

import msgspec

__all__ = ["CUT", "PREVIEW_BYTES", "complete_json", "preview", "preview_json", "shorten"]

#: Stands where the rest of a value is omitted.
CUT: Final = "...(cut)"
#: The stored bytes that a preview shows. Each element counts as ``_ELEMENT_BYTES`` more.
PREVIEW_BYTES: Final = 16 << 10
_ELEMENT_BYTES: Final = 16
_DEPTH_MAX: Final = 64

#: By first byte: the kind, the width of the length that follows, and a constant to add to that length.
_FORMATS: Final[dict[int, tuple[str, int, int]]] = {
    **dict.fromkeys((*range(128), 192, 194, 195, *range(224, 256)), ("scalar", 0, 0)),
    **{0x80 + n: ("map", 0, n) for n in range(16)},
    **{0x90 + n: ("array", 0, n) for n in range(16)},
    **{0xA0 + n: ("str", 0, n) for n in range(32)},
    **{0xC4 + n: ("bytes", 1 << n, 0) for n in range(3)},
    **{0xC7 + n: ("ext", 1 << n, 1) for n in range(3)},
    **{0xCA + n: ("scalar", 0, size) for n, size in enumerate((4, 8, 1, 2, 4, 8, 1, 2, 4, 8))},
    **{0xD4 + n: ("ext", 0, 1 + (1 << n)) for n in range(5)},
    **{0xD9 + n: ("str", 1 << n, 0) for n in range(3)},
    **{0xDC + n: ("array", 2 << n, 0) for n in range(2)},
    **{0xDE + n: ("map", 2 << n, 0) for n in range(2)},
}


def preview(data: bytes | msgspec.Raw, budget: int = PREVIEW_BYTES) -> tuple[str, bool]:
    """Return valid JSON for any input, and whether a part is omitted. Malformed input is omitted entirely."""
    reader = _Reader(memoryview(data), budget)
    try:
        return msgspec.json.encode(reader.read(_DEPTH_MAX)).decode(), reader.is_cut
    except (LookupError, msgspec.DecodeError):
        return json.dumps(CUT), True


def complete_json(data: bytes) -> str:
    """Like ``preview``, but without a limit on the size or the work."""
    return preview(data, (len(data) + 1) * (_ELEMENT_BYTES + 1))[0]


def preview_json(text: str) -> tuple[str, bool]:
    """Like ``preview``, for JSON. The start of a long text becomes a JSON string."""
    short = shorten(text)
    return (text, False) if short is text else (json.dumps(short, ensure_ascii=False), True)


def shorten(text: str) -> str:
    """Return ``text`` itself, or its start and ``CUT``."""
    return text if len(text) <= PREVIEW_BYTES else text[:PREVIEW_BYTES] + CUT


class _Reader:
    def __init__(self, data: memoryview, budget: int) -> None:
        self._data = data
        self._offset = 0
        self._budget = budget
        self.is_cut = False

    def read(self, depth: int) -> Any:
        if self.is_cut or self._budget <= 0 or not depth:
            self.is_cut = True
            return CUT
        data, first = self._data, self._offset
        kind, width, length = _FORMATS[data[first]]
        self._offset = start = first + 1 + width
        length += int.from_bytes(data[first + 1 : start])
        self._budget -= _ELEMENT_BYTES
        if kind in ("array", "map"):
            return self._container(kind, length, depth - 1)
        self._offset += length
        if kind == "scalar":
            value = msgspec.msgpack.decode(data[first : self._offset])
            return json.dumps(value) if isinstance(value, float) and not isfinite(value) else value
        body = bytes(data[start : start + min(length, max(self._budget, _ELEMENT_BYTES))])
        self._budget -= length
        self.is_cut = len(body) < length
        mark = CUT * self.is_cut
        if kind == "str":
            return body.decode(errors="ignore" if mark else "replace") + mark
        if kind == "bytes":
            return b64encode(body).decode() + mark
        if body[0] == 0xFF and not mark:
            return msgspec.msgpack.decode(data[first : self._offset])  # a timestamp
        return {"ext": int.from_bytes(body[:1], signed=True), "data": b64encode(body[1:]).decode() + mark}

    def _container(self, kind: str, length: int, depth: int) -> Any:
        parts: list[Any] = []
        while len(parts) < length and not self.is_cut:
            parts.append(self.read(depth) if kind == "array" else (self.read(depth), self.read(depth)))
        if kind == "map" and all(type(key) in (str, int) for key, _ in parts):
            named = {str(key): value for key, value in parts}
            if len(named) == len(parts):  # not so for the keys 1 and "1"
                return named
        return parts
