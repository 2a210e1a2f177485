"""Conversion between ``str`` and stored bytes. Results have the same type as the key in the request.

Strings are encoded as UTF-8. Invalid bytes are decoded to lone surrogates (``surrogateescape``, as for file
names in Python), so they round-trip unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import AnyStr, cast

from .prefix import prefix_end
from .values import unchanged

#: Converts stored bytes to the type that the caller used: ``str`` or ``bytes``.
Reader = Callable[[bytes], AnyStr]
#: A key and the end of its range; an empty end selects only that key.
Span = tuple[bytes, bytes]


def encode(text: str | bytes) -> bytes:
    """Return the bytes to store. Raise ``TypeError`` unless ``text`` is ``str`` or ``bytes``."""
    if isinstance(text, str):
        return text.encode("utf-8", "surrogateescape")
    if isinstance(text, bytes):
        return text
    raise TypeError(f"expected str or bytes, got {text!r}; serialize it first, for example with json.dumps")


def decode(data: bytes) -> str:
    """Decode stored bytes to a string."""
    return data.decode("utf-8", "surrogateescape")


def reader_of(sample: AnyStr) -> Reader[AnyStr]:
    """Return the function that converts stored bytes to the type of ``sample``."""
    return cast("Reader[AnyStr]", decode if isinstance(sample, str) else unchanged)


def span_of(key: AnyStr | None, prefix: AnyStr | None) -> tuple[Span, Reader[AnyStr]]:
    """Return the range for one key or for a prefix, and the decoder for its results."""
    key_or_prefix = key if prefix is None else prefix
    if key_or_prefix is None or (key is not None and prefix is not None):
        raise TypeError(f"pass either a key or prefix=..., got key={key!r} and prefix={prefix!r}")
    span = (encode(key_or_prefix), b"") if prefix is None else prefix_span(key_or_prefix)
    return span, reader_of(key_or_prefix)


def prefix_span(prefix: str | bytes) -> Span:
    """Return the range of all keys that start with ``prefix``."""
    data = encode(prefix)
    start = data or b"\0"  # a key cannot be empty, so this is the lowest one
    return start, prefix_end(data)
