"""Parse request bodies as the gateway of etcd 3.6 and later does, with the rules of Go's protojson.

A field has its protobuf or lowerCamelCase name and may appear once. Unknown fields, unknown enum names and
nulls are ignored. An integer is any JSON number without a fraction, quoted or not. Bytes are base64 in either
alphabet, with or without padding. Errors have Go's text, with the line and column of the token.
Unlike etcd, this parser rejects a revision that a client has probably rounded.

``json_codec`` checks the syntax first, so this parser only walks valid JSON.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto
from google.protobuf.message import Message

from tercet.core.revision_raise import ROUNDED_MIN

from .json_codec import DEPTH_MAX, INTEGER_BOUNDS, InputError, documents

_SEPARATORS: Final = re.compile(r"[ \t\r\n,:]*")
_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
#: Revisions that count microseconds stay below this until 2286. A larger number stands for "no limit".
_ROUNDED_END: Final = 10**16
_EVENT_NUMBERS: Final = ("tercetpb.EventsRequest.after", "tercetpb.SubscriptionRequest.position")
_decode = json.JSONDecoder().raw_decode


def parse_protojson(message_class: type[Message], body: bytes) -> Iterator[Message]:
    """Yield a message for each JSON value in the body. Raises ``InputError`` at the first invalid one."""
    text = body.decode("utf-8", "surrogateescape")
    for start, _ in documents(text):
        message = message_class()
        _Parser(text, start).fill(message, DEPTH_MAX)
        yield message


class _Parser:
    """Reads the JSON value that begins at offset ``start``."""

    def __init__(self, text: str, start: int) -> None:
        self._text = text
        self._start = start
        # The offsets of the last token.
        self._token_start = start
        self._token_end = start
        self._next_token_start = start  # the offset that ``_peek`` found

    def fill(self, message: Message, depth: int) -> None:
        """Read an object into ``message``. ``depth`` is the number of nesting levels that remain allowed."""
        if depth == 0:
            raise InputError("proto: exceeded max recursion depth")
        self._expect("{")
        fields = _fields(type(message))
        seen: set[object] = set()  # fields and oneofs
        while self._peek() != "}":
            name = self._read_token()
            field = fields.get(name)
            if field is None:
                self._skip_value()
                continue
            if field in seen:
                raise self._error(f"duplicate field {self._token}")
            seen.add(field)
            if self._peek() == "n":  # null
                self._read_token()
                continue
            oneof = field.containing_oneof
            if oneof is not None:
                if oneof in seen:
                    raise self._error(f"error parsing {self._token}, oneof {oneof.full_name} is already set")
                seen.add(oneof)
            self._read_field(message, field, depth)
        self._read_token()  # the closing brace

    def _skip_value(self) -> None:
        self._peek()
        _, self._token_end = _decode(self._text, self._next_token_start)

    def _read_field(self, message: Message, field: FieldDescriptor, depth: int) -> None:
        """Read the value of a field into ``message``. An unknown enum name leaves the field unset."""
        if field.is_repeated:
            self._read_array(getattr(message, field.name), field, depth)
        elif field.message_type is not None:
            getattr(message, field.name).SetInParent()
            self.fill(getattr(message, field.name), depth - 1)
        else:
            value = self._read_scalar(field)
            if value is not None:
                setattr(message, field.name, value)

    def _read_array(self, items: Any, field: FieldDescriptor, depth: int) -> None:
        """Read an array into ``items``, the container of a repeated field."""
        self._expect("[")
        while self._peek() != "]":
            if field.message_type is not None:
                self.fill(items.add(), depth - 1)
            else:
                value = self._read_scalar(field)
                if value is not None:  # otherwise it is an unknown enum name
                    items.append(value)
        self._read_token()  # the closing bracket

    def _read_scalar(self, field: FieldDescriptor) -> Any:
        """Read the value of a scalar field; None for an unknown enum name."""
        value = self._read_token()
        kind = _KINDS[field.type]
        advice = ""
        # A failed conversion, like a value of the wrong JSON type, ends in the error below.
        with suppress(ValueError, ArithmeticError):
            match kind, value:
                case ("bool", bool()) | ("string", str()):
                    return value
                case "bytes", str():
                    return _bytes(value)
                case "enum", str():
                    assert field.enum_type is not None
                    known = field.enum_type.values_by_name.get(value)
                    return None if known is None else known.number
                case "enum", _:
                    return _integer("int32", self._token)
                case _ if kind in INTEGER_BOUNDS:
                    text = value if isinstance(value, str) else self._token
                    number = _integer(kind, text)
                    if not _may_be_rounded(field, text, number):
                        return number
                    advice = "; this number may be rounded, so write all its digits"
        raise self._error(f"invalid value for {kind} field {field.json_name}: {self._token}{advice}")

    def _peek(self) -> str:
        """Return the first character of the next token."""
        separators = _SEPARATORS.match(self._text, self._token_end)
        assert separators is not None
        self._next_token_start = separators.end()
        return self._text[self._next_token_start]

    def _read_token(self) -> Any:
        """Consume a token and return its value; None for null and for a bracket."""
        first = self._peek()
        self._token_start = self._next_token_start
        if first in "{}[]":
            self._token_end = self._token_start + 1
            return None
        value, self._token_end = _decode(self._text, self._token_start)
        # The body was decoded with ``surrogateescape``, so each invalid byte has become a surrogate.
        if first == '"' and not value.isascii() and _SURROGATE.search(value):
            raise self._error("invalid UTF-8 in string", "syntax error ")
        return value

    def _expect(self, bracket: str) -> None:
        self._read_token()
        if self._token != bracket:
            raise self._error(f"unexpected token {self._token}", "syntax error ")

    @property
    def _token(self) -> str:
        return self._text[self._token_start : self._token_end]

    def _error(self, problem: str, prefix: str = "") -> InputError:
        """Return an error with the line and the column of the last token."""
        *earlier_lines, line_so_far = self._text[self._start : self._token_start].split("\n")
        return InputError(f"proto: {prefix}(line {len(earlier_lines) + 1}:{len(line_so_far) + 1}): {problem}")


_KINDS: Final[dict[int, str]] = {
    number: name.removeprefix("TYPE_").lower() for name, number in FieldDescriptorProto.Type.items()
}


def _fields_of(message_class: Any) -> dict[str, FieldDescriptor]:
    return {
        name: field for field in message_class.DESCRIPTOR.fields for name in (field.name, field.json_name)
    }


_fields: Final[Callable[[Any], dict[str, FieldDescriptor]]] = cache(_fields_of)


def _integer(kind: str, text: str) -> int:
    """Convert a JSON number to an integer of this protobuf type. Raises ``ValueError``."""
    low, high = INTEGER_BOUNDS[kind]
    if not _NUMBER.fullmatch(text):
        raise ValueError(text)
    number = Decimal(text)
    if not low <= number <= high or number != int(number):
        raise ValueError(text)
    return int(number)


def _may_be_rounded(field: FieldDescriptor, text: str, number: int) -> bool:
    """Return whether a revision or an event's number has an exponent, as from a client with 14 digits."""
    is_revision = field.name == "rev" or field.name.endswith("revision")
    is_raised = is_revision or field.full_name in _EVENT_NUMBERS
    return is_raised and ROUNDED_MIN <= number < _ROUNDED_END and "e" in text.lower()


def _bytes(text: str) -> bytes:
    """Decode base64 in the standard or the URL-safe alphabet, padded or not. Raises ``ValueError``."""
    is_url_safe = "-" in text or "_" in text
    is_padded = len(text) % 4 == 0  # line breaks count here
    text = text.replace("\r", "").replace("\n", "")
    if is_url_safe and ("+" in text or "/" in text):
        raise ValueError(text)
    if not is_padded:
        if "=" in text:
            raise ValueError(text)
        text += "=" * (-len(text) % 4)
    return base64.b64decode(text, altchars=b"-_" if is_url_safe else None, validate=True)
