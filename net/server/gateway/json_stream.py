"""Incremental JSON encoding of large responses.

Converting a million keys to JSON takes many seconds, and even parsing the message would block the event loop.
This module walks the wire format instead and converts runs of adjacent fields with ``json_codec``. It
recurses into large nested messages.

It assumes that fields are in field-number order and that repeated fields are contiguous, as members write
them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Iterator, Mapping
from functools import partial
from typing import Final, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from tercet.net.work_budget import WorkBudget

from .json_codec import to_json

__all__ = ["PIECE_BYTES", "json_chunks", "json_pieces"]

#: Approximate bytes converted per step; a few milliseconds of work.
PIECE_BYTES: Final = 128 << 10

_VARINT = 0
_BYTES = 2


async def json_chunks(
    budget: WorkBudget, message_class: type[Message], parts: deque[bytes]
) -> AsyncGenerator[str, None]:
    """Yield the JSON of a message in chunks of about ``PIECE_BYTES``, converting each one on demand.

    Args:
        parts: The serialized message. They are removed, so that only one copy stays in memory.
    """
    data: bytes | bytearray = parts.popleft() if len(parts) == 1 else bytearray()
    while parts:
        assert isinstance(data, bytearray)
        await budget.call(partial(data.extend, parts.popleft()))
    pieces = (  # a single value can be large, and the transports copy a chunk several times
        piece[start : start + PIECE_BYTES]
        for piece in json_pieces(message_class, memoryview(data))
        for start in range(0, len(piece), PIECE_BYTES)
    )
    while chunk := await budget.call(partial(_next_chunk, pieces)):
        yield chunk


def _next_chunk(pieces: Iterator[str]) -> str:
    chunk = ""
    for piece in pieces:
        chunk += piece
        if len(chunk) >= PIECE_BYTES:
            break
    return chunk


def json_pieces(message_class: type[Message], data: memoryview) -> Iterator[str]:
    """Yield the output of ``json_codec.to_json`` for a serialized message, in chunks.

    Raises:
        DecodeError: The data is not a valid message of this class.
    """
    if len(data) <= PIECE_BYTES:
        yield to_json(message_class.FromString(bytes(data)))
        return
    fields = cast("Mapping[int, FieldDescriptor]", message_class.DESCRIPTOR.fields_by_number)
    before, listed = 0, False  # last field number written, and whether its array is still open
    yield "{"
    for field, begin, content, end in _runs(fields, data):
        number = field.number
        if number != before:
            yield ("]," if listed else "," if before else "") + _opening(field)
        else:
            yield ","
        before = number
        listed = bool(field.is_repeated)
        if content:
            assert field.message_type is not None
            yield from json_pieces(GetMessageClass(field.message_type), data[content:end])
        else:
            yield to_json(message_class.FromString(bytes(data[begin:end])))[
                1 + len(_opening(field)) : -2 if listed else -1
            ]
    yield "]}" if listed else "}"


def _opening(field: FieldDescriptor) -> str:
    return f'"{field.name}":[' if field.is_repeated else f'"{field.name}":'


def _runs(
    fields: Mapping[int, FieldDescriptor], data: memoryview
) -> Iterator[tuple[FieldDescriptor, int, int, int]]:
    """Yield (field, begin, content, end) for each run of one field, about ``PIECE_BYTES`` at most.

    ``content`` is 0, except for a single oversized nested message, where it is the offset of the payload.
    """
    run: FieldDescriptor | None = None
    begin = at = 0
    while at < len(data):
        tag, content = _varint(data, at)
        field = fields.get(tag >> 3)
        end = content
        if tag & 7 == _BYTES:
            size, content = _varint(data, content)
            end = content + size
        elif tag & 7 == _VARINT:
            _, end = _varint(data, content)
        if end > len(data) or tag & 7 not in (_BYTES, _VARINT):
            raise DecodeError(f"cannot decode field {tag >> 3}")
        alone = field is not None and field.message_type is not None and end - content > PIECE_BYTES
        if run is not None and (field is not run or alone or end - begin > PIECE_BYTES):
            yield run, begin, 0, at
            run = None
        if alone and field is not None:
            yield field, at, content, end
        elif run is None:
            run = field
            begin = at
        at = end
    if run is not None:
        yield run, begin, 0, at


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the varint at ``at`` and its end offset."""
    number = shift = 0
    while at < len(data):
        byte = data[at]
        at += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, at
        shift += 7
    raise DecodeError("truncated varint")
