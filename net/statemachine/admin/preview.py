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
from typing import Any, Final, Literal, NamedTuple

import msgspec

from ...values.round_trip import NESTING_MAX

#: Stands where the rest of a value is omitted.
CUT: Final = "...(cut)"
#: The stored bytes that a preview shows. Each element counts as ``_ELEMENT_BYTES`` more.
PREVIEW_BYTES: Final = 16 << 10
_ELEMENT_BYTES: Final = 16
_DEPTH_MAX: Final = 64
_EXTENSION_TYPE_BYTES: Final = 1  # the body of an extension starts with its type
_TIMESTAMP_TYPE: Final = 0xFF  # the extension type -1


class _Format(NamedTuple):
    """What the first byte of a msgpack value says about it.

    The length counts the elements of an array or a map, and otherwise the bytes after the header. It is the
    sum of ``fixed_length`` and the number in the ``length_bytes`` bytes that follow the first byte.
    """

    kind: Literal["scalar", "str", "bytes", "ext", "array", "map"]
    length_bytes: int = 0
    fixed_length: int = 0


#: The formats that have only one first byte. The comments give their names in the specification.
_FORMATS_WITH_ONE_FIRST_BYTE: Final = {
    0xC0: _Format("scalar"),  # nil
    0xC2: _Format("scalar"),  # false
    0xC3: _Format("scalar"),  # true
    0xC4: _Format("bytes", length_bytes=1),  # bin 8
    0xC5: _Format("bytes", length_bytes=2),  # bin 16
    0xC6: _Format("bytes", length_bytes=4),  # bin 32
    0xC7: _Format("ext", length_bytes=1, fixed_length=_EXTENSION_TYPE_BYTES),  # ext 8
    0xC8: _Format("ext", length_bytes=2, fixed_length=_EXTENSION_TYPE_BYTES),  # ext 16
    0xC9: _Format("ext", length_bytes=4, fixed_length=_EXTENSION_TYPE_BYTES),  # ext 32
    0xCA: _Format("scalar", fixed_length=4),  # float 32
    0xCB: _Format("scalar", fixed_length=8),  # float 64
    0xCC: _Format("scalar", fixed_length=1),  # uint 8
    0xCD: _Format("scalar", fixed_length=2),  # uint 16
    0xCE: _Format("scalar", fixed_length=4),  # uint 32
    0xCF: _Format("scalar", fixed_length=8),  # uint 64
    0xD0: _Format("scalar", fixed_length=1),  # int 8
    0xD1: _Format("scalar", fixed_length=2),  # int 16
    0xD2: _Format("scalar", fixed_length=4),  # int 32
    0xD3: _Format("scalar", fixed_length=8),  # int 64
    0xD4: _Format("ext", fixed_length=_EXTENSION_TYPE_BYTES + 1),  # fixext 1
    0xD5: _Format("ext", fixed_length=_EXTENSION_TYPE_BYTES + 2),  # fixext 2
    0xD6: _Format("ext", fixed_length=_EXTENSION_TYPE_BYTES + 4),  # fixext 4
    0xD7: _Format("ext", fixed_length=_EXTENSION_TYPE_BYTES + 8),  # fixext 8
    0xD8: _Format("ext", fixed_length=_EXTENSION_TYPE_BYTES + 16),  # fixext 16
    0xD9: _Format("str", length_bytes=1),  # str 8
    0xDA: _Format("str", length_bytes=2),  # str 16
    0xDB: _Format("str", length_bytes=4),  # str 32
    0xDC: _Format("array", length_bytes=2),  # array 16
    0xDD: _Format("array", length_bytes=4),  # array 32
    0xDE: _Format("map", length_bytes=2),  # map 16
    0xDF: _Format("map", length_bytes=4),  # map 32
}
# The first bytes of the other formats, which hold a small integer or a short length in that byte itself.
_POSITIVE_FIXINT: Final = range(0x80)
_FIXMAP: Final = range(0x80, 0x90)
_FIXARRAY: Final = range(0x90, 0xA0)
_FIXSTR: Final = range(0xA0, 0xC0)
_NEGATIVE_FIXINT: Final = range(0xE0, 0x100)


def _formats() -> dict[int, _Format]:
    """Return the format of a msgpack value for each valid first byte."""
    formats = dict(_FORMATS_WITH_ONE_FIRST_BYTE)
    # A small integer consists of its first byte alone.
    for first_byte in (*_POSITIVE_FIXINT, *_NEGATIVE_FIXINT):
        formats[first_byte] = _Format("scalar")
    # A short map, array or string has one first byte for each length, from 0 up.
    for length, first_byte in enumerate(_FIXMAP):
        formats[first_byte] = _Format("map", fixed_length=length)
    for length, first_byte in enumerate(_FIXARRAY):
        formats[first_byte] = _Format("array", fixed_length=length)
    for length, first_byte in enumerate(_FIXSTR):
        formats[first_byte] = _Format("str", fixed_length=length)
    return formats


_FORMATS: Final = _formats()


class _Preview(NamedTuple):
    """The start of a value."""

    json: str
    is_cut: bool  # a part of the value is omitted


def preview(data: bytes | msgspec.Raw, budget: int = PREVIEW_BYTES, depth: int = _DEPTH_MAX) -> _Preview:
    """Return the start of a msgpack value as valid JSON, and whether anything is omitted.

    Malformed input does not raise, but is omitted entirely.

    Args:
        budget: About how many stored bytes to show. ``CUT`` stands for the rest.
        depth: The number of nesting levels to show.
    """
    reader = _Reader(memoryview(data), budget)
    try:
        value = reader.read(depth)
        return _Preview(msgspec.json.encode(value).decode(), reader.is_cut)
    except (LookupError, msgspec.DecodeError):
        # A ``LookupError`` means that the data ends early or has an invalid first byte.
        return _Preview(json.dumps(CUT), is_cut=True)


def complete_json(data: bytes) -> str:
    """Return a msgpack value as JSON, like ``preview``, but without a limit on the size or the work."""
    # Give ``preview`` a budget that it cannot use up. Each element costs ``_ELEMENT_BYTES`` plus its size,
    # and at worst every byte is an element of its own. The budget suffices for one byte more than that.
    cost_per_byte_max = _ELEMENT_BYTES + 1
    budget = (len(data) + 1) * cost_per_byte_max
    return preview(data, budget, depth=NESTING_MAX + 1).json


def preview_json(text: str) -> _Preview:
    """Return a short JSON text unchanged, and the start of a long one as a JSON string, which is valid."""
    if len(text) <= PREVIEW_BYTES:
        return _Preview(text, is_cut=False)
    return _Preview(json.dumps(shorten(text), ensure_ascii=False), is_cut=True)


def shorten(text: str) -> str:
    """Return ``text`` if it is short, and otherwise its start followed by the marker ``CUT``."""
    return text if len(text) <= PREVIEW_BYTES else text[:PREVIEW_BYTES] + CUT


def _decode_scalar(encoded: memoryview) -> Any:
    """Decode None, a bool or a number. NaN and the infinities become strings, because JSON lacks them."""
    value = msgspec.msgpack.decode(encoded)
    if isinstance(value, float) and not isfinite(value):
        return json.dumps(value)  # "NaN", "Infinity" or "-Infinity"
    return value


class _Reader:
    """Decodes msgpack into values that JSON can represent, until its budget is spent."""

    def __init__(self, data: memoryview, budget: int) -> None:
        self._data = data
        self._offset = 0  # of the next value
        self._budget_bytes = budget  # the bytes that may still be shown
        self.is_cut = False  # a part was omitted, so reading has stopped

    def read(self, levels_left: int) -> Any:
        """Return the next value, or the marker ``CUT`` once the budget is spent or the nesting is too deep.

        Args:
            levels_left: The number of nesting levels that may still be shown.
        """
        if self.is_cut or self._budget_bytes <= 0 or levels_left == 0:
            self.is_cut = True
            return CUT
        self._budget_bytes -= _ELEMENT_BYTES

        header_start = self._offset
        kind, length = self._read_header()
        body_start = self._offset
        if kind == "array":
            return self._read_array(length, levels_left - 1)
        if kind == "map":
            return self._read_map(length, levels_left - 1)

        # For all other kinds, the length is in bytes.
        self._offset += length
        encoded = self._data[header_start : self._offset]
        if kind == "scalar":
            return _decode_scalar(encoded)
        body = self._take_bytes(body_start, length)
        if kind == "str":
            return self._show_text(body)
        if kind == "bytes":
            return self._show_bytes(body)
        return self._show_extension(body, encoded)

    def _read_header(self) -> tuple[str, int]:
        """Move past the header of the next value, and return the kind and the length of the value.

        The length counts the elements of an array or a map, and otherwise the bytes after the header.
        """
        # The first byte tells the format. It either implies the length, or is followed by bytes that hold it.
        value_format = _FORMATS[self._data[self._offset]]
        length_start = self._offset + 1
        length_end = length_start + value_format.length_bytes
        self._offset = length_end
        stored_length = int.from_bytes(self._data[length_start:length_end])
        return value_format.kind, value_format.fixed_length + stored_length

    def _show_text(self, body: bytes) -> str:
        if self.is_cut:
            return body.decode(errors="ignore") + CUT  # the cut may have split the last character
        return body.decode(errors="replace")

    def _show_bytes(self, body: bytes) -> str:
        text = b64encode(body).decode()
        return text + CUT if self.is_cut else text

    def _show_extension(self, body: bytes, encoded: memoryview) -> Any:
        """Return a timestamp as a datetime, and any other extension as its type and its bytes.

        Args:
            body: The byte with the type of the extension, and as much of its data as may be shown.
            encoded: The whole value, with its header.
        """
        if body[0] == _TIMESTAMP_TYPE and not self.is_cut:
            return msgspec.msgpack.decode(encoded)
        extension_type = int.from_bytes(body[:_EXTENSION_TYPE_BYTES], signed=True)
        return {"ext": extension_type, "data": self._show_bytes(body[_EXTENSION_TYPE_BYTES:])}

    def _take_bytes(self, start: int, length: int) -> bytes:
        """Return as many of ``length`` bytes as the budget allows, and set ``is_cut`` if some are missing."""
        allowed = max(self._budget_bytes, _ELEMENT_BYTES)  # show at least a few, even if the budget is spent
        body = bytes(self._data[start : start + min(length, allowed)])
        self._budget_bytes -= length
        self.is_cut = len(body) < length
        return body

    def _read_array(self, length: int, levels_left: int) -> list[Any]:
        elements: list[Any] = []
        while len(elements) < length and not self.is_cut:
            elements.append(self.read(levels_left))
        return elements

    def _read_map(self, length: int, levels_left: int) -> Any:
        """Return a map as a dict if JSON can represent its keys, and otherwise as a list of pairs."""
        pairs: list[tuple[Any, Any]] = []
        while len(pairs) < length and not self.is_cut:
            key = self.read(levels_left)
            value = self.read(levels_left)
            pairs.append((key, value))
        if all(type(key) in (str, int) for key, _ in pairs):
            as_object = {str(key): value for key, value in pairs}
            if len(as_object) == len(pairs):  # otherwise keys such as 1 and "1" have collided
                return as_object
        return pairs
