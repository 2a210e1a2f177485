"""HPACK decoder (RFC 7541) with a dynamic table.

The ``hpack`` package is too slow here: grpc-go adds every ``grpc-timeout`` to the dynamic table, so no two
blocks of a connection are identical. The package needs up to 24 µs for such a block, this decoder 2 to 4 µs.
Fields are shared with their table entries, so field lists are cheap to hash and compare.

Every length is checked before memory is allocated for it.
"""

from __future__ import annotations

from typing import TypeAlias

from .hpack_huffman import decode_huffman
from .hpack_static import STATIC

__all__ = ["Field", "HeaderDecoder", "HeaderListTooLarge", "HpackError"]

Field: TypeAlias = tuple[bytes, bytes]

_STATIC_LENGTH = len(STATIC)
_ENTRY_OVERHEAD = 32  # RFC 7541, 4.1
_SMALL_BLOCK = 512  # bytes; a small block with few fields cannot exceed the list limit


class HpackError(Exception):
    """The block is invalid HPACK; the connection's compression state is lost (COMPRESSION_ERROR)."""


class HeaderListTooLarge(Exception):
    """The fields exceed the announced SETTINGS_MAX_HEADER_LIST_SIZE."""


class HeaderDecoder:
    """The decoding state of one connection.

    Args:
        max_table_bytes: the advertised SETTINGS_HEADER_TABLE_SIZE.
        max_list_bytes: the limit on the sum of name + value + 32 over the fields of one block.
    """

    __slots__ = ("_max_list", "_max_table", "_safe_fields", "_size", "_table", "_table_limit", "changed")

    def __init__(self, max_table_bytes: int = 4096, max_list_bytes: int = 65536) -> None:
        self._table: list[Field] = []  # oldest first
        self._size = 0
        self._max_table = max_table_bytes
        self._table_limit = max_table_bytes
        self._max_list = max_list_bytes
        self._safe_fields = max_list_bytes // (max_table_bytes + 2 * _SMALL_BLOCK)
        #: Whether the last block changed the dynamic table, so that the same bytes may now decode
        #: differently.
        self.changed = False

    def decode(self, block: bytes) -> list[Field]:
        """Decode one complete header block.

        Raises:
            HpackError: malformed; the decoder must not be used again.
            HeaderListTooLarge: the list is over the limit; the decoder must not be used again.
        """
        self.changed = False
        fields: list[Field] = []
        table = self._table
        position = 0
        end = len(block)
        try:
            while position < end:
                byte = block[position]
                if byte >= 0x80:
                    index = byte & 0x7F
                    position += 1
                    if index == 0x7F:
                        index, position = _integer(block, position, 0x7F)
                    field = (
                        table[-(index - _STATIC_LENGTH)] if index > _STATIC_LENGTH else self._static(index)
                    )
                elif byte >= 0x40:
                    field, position = self._literal(block, position, 0x3F)
                    self._add(field)
                elif byte >= 0x20:
                    if fields:
                        raise HpackError("table size update after a field")
                    position = self._resize(block, position)
                    continue
                else:
                    field, position = self._literal(block, position, 0x0F)
                fields.append(field)
        except IndexError:
            raise HpackError("truncated field or index out of range") from None
        if len(fields) > self._safe_fields or end > _SMALL_BLOCK:
            # Only the block's literals have been copied so far: an indexed field is a reference.
            if sum(len(name) + len(value) + _ENTRY_OVERHEAD for name, value in fields) > self._max_list:
                raise HeaderListTooLarge(f"more than {self._max_list} bytes of header fields")
        return fields

    def _static(self, index: int) -> Field:
        if index == 0:
            raise HpackError("invalid index 0")
        return STATIC[index - 1]

    def _literal(self, block: bytes, position: int, mask: int) -> tuple[Field, int]:
        index = block[position] & mask
        position += 1
        if index == mask:
            index, position = _integer(block, position, mask)
        if index == 0:
            name, position = _string(block, position)
        elif index > _STATIC_LENGTH:
            name = self._table[-(index - _STATIC_LENGTH)][0]
        else:
            name = STATIC[index - 1][0]
        value, position = _string(block, position)
        return (name, value), position

    def _add(self, field: Field) -> None:
        self.changed = True
        self._size += len(field[0]) + len(field[1]) + _ENTRY_OVERHEAD
        self._table.append(field)
        if self._size > self._table_limit:
            self._evict()

    def _evict(self) -> None:
        drop = 0
        while self._size > self._table_limit:
            name, value = self._table[drop]
            self._size -= len(name) + len(value) + _ENTRY_OVERHEAD
            drop += 1
        del self._table[:drop]

    def _resize(self, block: bytes, position: int) -> int:
        limit = block[position] & 0x1F
        position += 1
        if limit == 0x1F:
            limit, position = _integer(block, position, 0x1F)
        if limit > self._max_table:
            raise HpackError(f"need a table size <= {self._max_table}, got {limit}")
        self.changed = True
        self._table_limit = limit
        self._evict()
        return position


def _integer(block: bytes, position: int, start: int) -> tuple[int, int]:
    """Decode the rest of an integer whose prefix is all ones: at most 4 more bytes (RFC 7541, 5.1)."""
    number = start
    for shift in (0, 7, 14, 21):
        byte = block[position]
        position += 1
        number += (byte & 0x7F) << shift
        if byte < 0x80:
            return number, position
    raise HpackError("integer has too many bytes")


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    first = block[position]
    position += 1
    length = first & 0x7F
    if length == 0x7F:
        length, position = _integer(block, position, 0x7F)
    end = position + length
    if end > len(block):
        raise HpackError("truncated string")
    text = block[position:end]
    if first >= 0x80:
        try:
            return decode_huffman(text), end
        except ValueError:
            raise HpackError("invalid Huffman code in a string") from None
    return text, end
