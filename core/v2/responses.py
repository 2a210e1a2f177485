"""Answers of API 2 as bytes: JSON in the order, with the escapes and the line end of etcd."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

from .errors import V2Error
from .values import Event, Node

__all__ = ["error_json", "event_json", "go_json"]

#: What Go's encoder writes in another way than others do, with an escaped backslash before it.
_ESCAPED: Final = re.compile(rb"[<>&]|\xe2\x80[\xa8\xa9]|\\.")
_GO: Final = {
    b"<": b"\\u003c", b">": b"\\u003e", b"&": b"\\u0026", b"\xe2\x80\xa8": b"\\u2028",
    b"\xe2\x80\xa9": b"\\u2029", b"\\b": b"\\u0008", b"\\f": b"\\u000c",
}  # fmt: skip

_BACKSLASH, _LESS, _GREATER, _AND = b"\\<>&"

_encode: Final = msgspec.json.Encoder().encode


class _Answer(msgspec.Struct, omit_defaults=True):
    action: str
    node: Node | None = None
    previous: Node | None = msgspec.field(name="prevNode", default=None)


class _Refusal(msgspec.Struct):
    reason: int = msgspec.field(name="errorCode")
    message: str
    cause: str
    index: int


def go_json(value: Any) -> bytes:
    """Compact JSON, escaped as Go escapes it."""
    data = _encode(value)
    # Looking for a number takes a fifth of the time that looking for bytes does.
    if _BACKSLASH in data or _LESS in data or _GREATER in data or _AND in data or not data.isascii():
        return _ESCAPED.sub(lambda found: _GO.get(found[0], found[0]), data)
    return data


def event_json(event: Event) -> bytes:
    """What has been read or done."""
    return go_json(_Answer(event.action, event.node, event.previous)) + b"\n"


def error_json(error: V2Error) -> bytes:
    """Why a request was refused."""
    return go_json(_Refusal(error.reason, error.message, error.cause, error.index)) + b"\n"
