"""The layout of a bbolt file.

A file is a sequence of pages. Each has a 16-byte header: page number, type, element count and number of
overflow pages (for large values). All integers are little-endian.

- Pages 0 and 1 are *meta* pages: page size, root bucket page, page count, transaction ID, and an FNV-1a
  checksum. The valid one with the higher transaction ID is current.
- A *branch* page has 16-byte elements (key offset, key length, child page), followed by the keys.
- A *leaf* page has 16-byte elements (flags, key offset, key length, value length), followed by keys and
  values. Offsets are relative to the element.

A bucket is a B+tree of such pages. A nested bucket is a leaf element with flag 1 whose value holds its root
page and a sequence number. Root page 0 means that a whole leaf page, with header, follows inline.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from struct import Struct as Layout
from typing import Final, NamedTuple, TypeAlias

from ...errors import Corruption

#: The page size of written files. The reader also supports other sizes.
PAGE_BYTES: Final = 4096
PAGE_HEADER: Final = Layout("<QHHI")  # number, type, elements, overflow pages
PAGE_HEADER_BYTES: Final = PAGE_HEADER.size
BRANCH_ELEMENT: Final = Layout("<IIQ")  # offset, key length, child
LEAF_ELEMENT: Final = Layout("<IIII")  # flags, offset, key length, value length
ELEMENT_BYTES: Final = 16  # of either kind
BUCKET_HEADER: Final = Layout("<QQ")  # root page (0: inline), sequence
BRANCH: Final = 1  # page types
LEAF: Final = 2
META: Final = 4
BUCKET_FLAG: Final = 1  # of a leaf element
INLINE_BYTES_MAX: Final = PAGE_BYTES // 4  # a larger bucket gets separate pages

#: The keys and the values of consecutive entries, as two sequences of equal length. Both may be empty.
Batch: TypeAlias = tuple[Sequence[bytes], Sequence[bytes]]

_MAGIC = 0xED0CDAED
_VERSION = 2
_PAGE_BYTES_MIN = 512
_PAGE_BYTES_MAX = 1 << 20
_NO_FREE_LIST = 0xFFFF_FFFF_FFFF_FFFF  # bbolt rebuilds the free list when it opens the file
_META = Layout("<IIIIQQQQQ")  # magic, version, page size, flags, root, sequence, free list, pages, txid
_CHECKSUM = Layout("<Q")
META_BYTES: Final = PAGE_HEADER_BYTES + _META.size + _CHECKSUM.size


class DamagedDatabase(Corruption):
    """The bbolt file is corrupt or incomplete."""


class Meta(NamedTuple):
    """The content of a meta page. Page numbers are offsets in units of ``page_bytes``."""

    page_bytes: int
    root: int
    page_count: int
    transaction: int


class Leaf(NamedTuple):
    """A leaf page with its overflow pages, and its elements as columns of equal length."""

    page: bytes
    keys: list[bytes]
    values: list[bytes]
    bucket_flags: list[int]  # not 0 for a nested bucket

    def batch(self) -> Batch:
        """Return the elements that are not nested buckets."""
        if not any(self.bucket_flags):
            return self.keys, self.values
        are_entries = [not flag for flag in self.bucket_flags]
        return list(compress(self.keys, are_entries)), list(compress(self.values, are_entries))


def _fnv(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash."""
    total = 0xCBF29CE484222325
    for byte in data:
        total = ((total ^ byte) * 0x100000001B3) & 0xFFFF_FFFF_FFFF_FFFF
    return total


def encode_meta(number: int, meta: Meta) -> bytes:
    """Encode meta page ``number`` (0 or 1), padded to the page size."""
    body = _META.pack(
        _MAGIC, _VERSION, meta.page_bytes, 0, meta.root, 0, _NO_FREE_LIST, meta.page_count, meta.transaction
    )
    page = PAGE_HEADER.pack(number, META, 0, 0) + body + _CHECKSUM.pack(_fnv(body))
    return page.ljust(meta.page_bytes, b"\0")


def decode_meta(page: bytes) -> Meta | None:
    """Decode a meta page from its first ``META_BYTES``; return None if it is invalid."""
    if len(page) < META_BYTES:
        return None
    body = page[PAGE_HEADER_BYTES : PAGE_HEADER_BYTES + _META.size]
    magic, version, page_bytes, _, root, _, _, page_count, transaction = _META.unpack(body)
    (checksum,) = _CHECKSUM.unpack_from(page, PAGE_HEADER_BYTES + _META.size)
    if magic != _MAGIC or version != _VERSION or checksum != _fnv(body):
        return None
    is_power_of_two = page_bytes.bit_count() == 1
    if not is_power_of_two or not _PAGE_BYTES_MIN <= page_bytes <= _PAGE_BYTES_MAX:
        return None
    return Meta(page_bytes, root, page_count, transaction)
