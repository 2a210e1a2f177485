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
from typing import Final, NamedTuple, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from tercet.core.wire.varint import decode_varint
from tercet.net.common.work_budget import WorkBudget

from .json_codec import to_json

#: Approximate bytes converted per step; a few milliseconds of work.
PIECE_BYTES: Final = 128 << 10

# Protobuf's wire types.
_VARINT = 0
_BYTES = 2


class _Run(NamedTuple):
    """Adjacent values of one field in a serialized message, between two offsets."""

    field: FieldDescriptor
    start: int
    end: int
    #: If the run is one large nested message, the offset of that message; otherwise None.
    nested_start: int | None = None


async def json_chunks(
    budget: WorkBudget, message_class: type[Message], parts: deque[bytes]
) -> AsyncGenerator[str, None]:
    """Yield the JSON of a message in chunks of about ``PIECE_BYTES``, converting each one on demand.

    Args:
        parts: The serialized message. They are removed, so that only one copy stays in memory.
    """
    message = await _join_parts(budget, parts)
    pieces = _cut_large_pieces(json_pieces(message_class, memoryview(message)))
    while chunk := await budget.call(partial(_next_chunk, pieces)):
        yield chunk


async def _join_parts(budget: WorkBudget, parts: deque[bytes]) -> bytes | bytearray:
    """Empty ``parts`` and return their concatenation. One part is copied per step."""
    if len(parts) == 1:
        return parts.popleft()
    joined = bytearray()
    while parts:
        await budget.call(partial(joined.extend, parts.popleft()))
    return joined


def _cut_large_pieces(pieces: Iterator[str]) -> Iterator[str]:
    """Cut pieces to ``PIECE_BYTES``. One value can be large, and a transport copies a chunk several times."""
    for piece in pieces:
        for start in range(0, len(piece), PIECE_BYTES):
            yield piece[start : start + PIECE_BYTES]


def _next_chunk(pieces: Iterator[str]) -> str:
    """Join the next pieces until they have ``PIECE_BYTES``. Return "" after the last one."""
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
    previous: FieldDescriptor | None = None
    yield "{"
    for run in _runs(fields, data):
        field = run.field
        if previous is None:
            yield _opening(field)
        elif field.number != previous.number:
            yield _closing(previous) + "," + _opening(field)
        else:  # the same array continues
            yield ","
        previous = field
        if run.nested_start is not None:
            assert field.message_type is not None
            yield from json_pieces(GetMessageClass(field.message_type), data[run.nested_start : run.end])
        else:
            yield _values_json(message_class, field, bytes(data[run.start : run.end]))
    yield "}" if previous is None else _closing(previous) + "}"


def _values_json(message_class: type[Message], field: FieldDescriptor, run_bytes: bytes) -> str:
    """Return the JSON of only the values in a run: ``A,B`` if its message would be ``{"kvs":[A,B]}``."""
    text = to_json(message_class.FromString(run_bytes))
    prefix = "{" + _opening(field)
    suffix = _closing(field) + "}"
    return text[len(prefix) : -len(suffix)]


def _opening(field: FieldDescriptor) -> str:
    """Return the JSON that precedes the first value of a field."""
    return f'"{field.name}":[' if field.is_repeated else f'"{field.name}":'


def _closing(field: FieldDescriptor) -> str:
    """Return the JSON that follows the last value of a field."""
    return "]" if field.is_repeated else ""


def _runs(fields: Mapping[int, FieldDescriptor], data: memoryview) -> Iterator[_Run]:
    """Split a serialized message into runs of about ``PIECE_BYTES`` at most. Unknown fields are skipped.

    A larger nested message is a run of its own, so that the caller can split it in turn.
    """
    run_field: FieldDescriptor | None = None  # of the run that is being collected
    run_start = 0
    offset = 0
    while offset < len(data):
        number, value_start, end = _read_field(data, offset)
        field = fields.get(number)
        is_message = field is not None and field.message_type is not None
        is_large_message = is_message and end - value_start > PIECE_BYTES
        is_run_full = end - run_start > PIECE_BYTES
        ends_run = field is not run_field or is_large_message or is_run_full
        if run_field is not None and ends_run:
            yield _Run(run_field, run_start, offset)
            run_field = None
        if is_large_message and field is not None:
            yield _Run(field, offset, end, nested_start=value_start)
        elif run_field is None:
            run_field = field
            run_start = offset
        offset = end
    if run_field is not None:
        yield _Run(run_field, run_start, offset)


def _read_field(data: memoryview, offset: int) -> tuple[int, int, int]:
    """Return the number of the field at ``offset``, and the start and the end of its value."""
    tag, start = _varint(data, offset)
    number = tag >> 3
    wire_type = tag & 7
    end = start
    if wire_type == _BYTES:
        size, start = _varint(data, start)
        end = start + size
    elif wire_type == _VARINT:
        _, end = _varint(data, start)
    if end > len(data) or wire_type not in (_BYTES, _VARINT):
        raise DecodeError(f"cannot decode field {number}")
    return number, start, end


def _varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Return the varint at ``offset`` and its end offset."""
    try:
        return decode_varint(data, offset)
    except ValueError as error:
        raise DecodeError(str(error)) from None
