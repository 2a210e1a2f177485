"""What leaves the program: a CBOR sequence that says what it is, and at its end that it is whole.

The first item is a map with ``format`` and ``version``, the last one ``{"end": n}`` with the number of items
between them: a file that was cut anywhere is told from one that ended. Every language has a reader, and
``python -m cbor2.tool --sequence FILE`` prints one.

Source: RFC 8742 (CBOR sequences), RFC 8949.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Any

import cbor2
import msgspec

__all__ = ["is_sequence", "read_sequence", "write_sequence"]


def is_sequence(data: bytes) -> bool:
    """Whether the data can only be a sequence: it begins with a map, which no text does."""
    return 0xA0 <= data[0] <= 0xBF if data else False


def write_sequence(format_: str, version: int, items: Iterable[object], **about: object) -> Iterator[bytes]:
    """The bytes of a sequence, item by item.

    Args:
        format_: what the items are, e.g. ``tercet-history``.
        version: of that format, from 1; it rises when an older reader would read something wrong.
        items: structs of msgspec, or what CBOR has itself.
        about: more for the first item.
    """
    yield cbor2.dumps({"format": format_, "version": version, **_plain(about)})
    count = 0
    for count, item in enumerate(items, 1):  # noqa: B007
        yield cbor2.dumps(_plain(item))
    yield cbor2.dumps({"end": count})


def _plain(value: object) -> Any:
    return msgspec.to_builtins(value, builtin_types=(bytes,))


def read_sequence(data: bytes, format_: str, version: int, type_: Any) -> tuple[dict[str, Any], list[Any]]:
    """The first item of a sequence, and the others as values of a type.

    Raises:
        ValueError: it is something else, of another version, cut off, or an item is wrong; the message says
            which one, counted from 1.
    """
    stream = io.BytesIO(data)
    decoder = cbor2.CBORDecoder(stream)
    about = _next(decoder, 0)
    if not isinstance(about, dict) or about.get("format") != format_:
        raise ValueError(f"need a sequence of format {format_}")
    if about.get("version") != version:
        raise ValueError(f"version {about.get('version')} of {format_}: this program reads {version}")
    items: list[Any] = []
    while True:
        item = _next(decoder, len(items) + 1)
        if isinstance(item, dict) and item.keys() == {"end"}:
            if item["end"] != len(items):
                raise ValueError(f"{item['end']} items were written, {len(items)} are here")
            if stream.tell() != len(data):
                raise ValueError(f"item {len(items) + 1} ends the sequence, but more data follows")
            return about, items
        try:
            items.append(msgspec.convert(item, type_, builtin_types=(bytes,)))
        except msgspec.ValidationError as error:
            raise ValueError(f"item {len(items) + 1}: {error}") from None


def _next(decoder: cbor2.CBORDecoder, number: int) -> Any:
    try:
        return decoder.decode()
    except cbor2.CBORDecodeEOF:
        raise ValueError(f"the file is cut off: it ends before item {number} does") from None
    except cbor2.CBORDecodeError as error:
        raise ValueError(f"item {number} is no CBOR: {error}") from None
