"""Text and bytes: who asks in text is answered in text, who asks in bytes in bytes.

Text is UTF-8. Bytes that are none come as lone surrogates, as file names do in Python, and go back
unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import AnyStr, cast

from .rpc.prefix import prefix_end

__all__ = ["Reader", "Span", "below", "decode", "encode", "reader_of", "span_of"]

#: Makes text or bytes of what the cluster stores, as the question was.
Reader = Callable[[bytes], AnyStr]
#: A key and where its range ends; b"" for the key alone.
Span = tuple[bytes, bytes]


def encode(text: str | bytes) -> bytes:
    """The bytes that are stored; ``TypeError`` for anything else than text or bytes."""
    if isinstance(text, str):
        return text.encode("utf-8", "surrogateescape")
    if isinstance(text, bytes):
        return text
    raise TypeError(f"need text or bytes, got {text!r}: make it one of them first, as by json.dumps")


def decode(data: bytes) -> str:
    """Text of stored bytes."""
    return data.decode("utf-8", "surrogateescape")


def reader_of(question: AnyStr) -> Reader[AnyStr]:
    """What makes answers of the question's own type."""
    return cast("Reader[AnyStr]", decode if isinstance(question, str) else bytes)


def span_of(key: AnyStr | None, prefix: AnyStr | None) -> tuple[Span, Reader[AnyStr]]:
    """The range of one key, or of all that begin with ``prefix``, and what reads its answers."""
    given = key if prefix is None else prefix
    if given is None or (key is not None and prefix is not None):
        raise TypeError(f"need either a key or prefix=..., got key={key!r} and prefix={prefix!r}")
    return (encode(given), b"") if prefix is None else below(given), reader_of(given)


def below(prefix: str | bytes) -> Span:
    """The range of all keys that begin with ``prefix``."""
    data = encode(prefix)
    return data or b"\0", prefix_end(data)
