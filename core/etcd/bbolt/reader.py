"""Read a bbolt file of any size in little memory, through a positional read function.

The file is untrusted. Offsets are checked against their page and pages against the file, elements must not
overlap, keys must ascend, and trees must be acyclic and of bounded depth. Any corrupt input therefore raises
``DamagedDatabase`` in bounded time and memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, pairwise
from operator import lt
from typing import Protocol

from .format import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET_FLAG,
    BUCKET_HEADER,
    ELEMENT_BYTES,
    LEAF,
    LEAF_ELEMENT,
    META_BYTES,
    PAGE_HEADER,
    PAGE_HEADER_BYTES,
    DamagedDatabase,
    Leaf,
    Meta,
    decode_meta,
)  # fmt: skip

_DEPTH_MAX = 32  # enough for 2**32 pages with a fan-out of 2
_LIKELY_PAGE_SIZES = tuple(1 << power for power in range(9, 17))  # 512 bytes to 64 KiB


class Read(Protocol):
    """A positional read function."""

    def __call__(self, offset: int, length: int) -> bytes:
        """Return the bytes at ``offset``; fewer than ``length`` only at the end of the file."""


class Database:
    """An open bbolt file. Data after the last page, such as a snapshot's hash, is ignored.

    Args:
        read: reads the file.
        size: the file size in bytes.

    Raises:
        DamagedDatabase: there is no valid meta page, or the file is truncated.
    """

    def __init__(self, read: Read, size: int) -> None:
        self._read = read
        self.meta = _newest_meta(read, size)
        if self.meta.page_count * self.meta.page_bytes > size:
            raise DamagedDatabase(
                f"the database has {self.meta.page_count} pages of {self.meta.page_bytes} bytes, but the "
                f"file has only {size} bytes"
            )

    @property
    def size(self) -> int:
        """The database size in bytes."""
        return self.meta.page_count * self.meta.page_bytes

    @property
    def root(self) -> Bucket:
        """The root bucket."""
        return Bucket(self, self.meta.root)

    def buckets(self) -> Iterator[tuple[bytes, Bucket]]:
        """Yield the top-level buckets with their names, in order."""
        root = self.root
        for name, value, is_bucket in root.entries():
            if is_bucket:
                yield name, root.nested(name, value)

    def bucket(self, name: bytes) -> Bucket | None:
        """Return the top-level bucket with this name, or None."""
        for known, bucket in self.buckets():
            if known == name:
                return bucket
        return None

    def page(self, number: int) -> bytes:
        """Return a page including its overflow pages. Raises ``DamagedDatabase``."""
        page_bytes = self.meta.page_bytes
        if not 2 <= number < self.meta.page_count:  # pages 0 and 1 are meta pages
            raise DamagedDatabase(f"page {number} is outside of the database")
        first_page = self._read_exactly(number * page_bytes, page_bytes)
        stored_number, _, _, overflow_pages = PAGE_HEADER.unpack_from(first_page)
        if stored_number != number:
            raise DamagedDatabase(f"page {number} has the page number {stored_number} in its header")
        if number + overflow_pages >= self.meta.page_count:
            raise DamagedDatabase(f"page {number} is longer than the database")
        if not overflow_pages:
            return first_page
        return first_page + self._read_exactly((number + 1) * page_bytes, overflow_pages * page_bytes)

    def _read_exactly(self, offset: int, length: int) -> bytes:
        data = self._read(offset, length)
        if len(data) != length:
            raise DamagedDatabase(f"the file ends before byte {offset + length}")
        return data


class Bucket:
    """One bucket: a tree of pages, or a single page stored in its parent's value (``inline``)."""

    __slots__ = ("_database", "_inline_page", "_root_page")

    def __init__(self, database: Database, root: int, inline: bytes = b"") -> None:
        self._database = database
        self._root_page = root  # 0 for an inline bucket
        self._inline_page = inline

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield keys and values in order, without nested buckets. May raise ``DamagedDatabase``."""
        return chain.from_iterable(zip(*leaf.batch(), strict=True) for leaf in self.leaves())

    def entries(self) -> Iterator[tuple[bytes, bytes, bool]]:
        """Yield each element in order, with a flag that says whether it is a bucket."""
        for leaf in self.leaves():
            yield from zip(leaf.keys, leaf.values, map(bool, leaf.bucket_flags), strict=True)

    def leaves(self) -> Iterator[Leaf]:
        """Yield the leaves from left to right, after checking their elements and the order of their keys."""
        last_key = b""  # bbolt has no empty key
        for page in self._leaf_pages():
            leaf = _decode_leaf(page)
            keys = [last_key, *leaf.keys]
            if not all(map(lt, keys, leaf.keys)):
                key = next(key for previous, key in pairwise(keys) if key <= previous)
                raise DamagedDatabase(f"the key {key[:32].hex()} is out of order")
            last_key = keys[-1]
            yield leaf

    def last_key(self) -> bytes:
        """Return the greatest key, or b"" if there is none."""
        return self.last_item()[0]

    def last_item(self) -> tuple[bytes, bytes]:
        """Return the greatest key and its value, or b"" twice. It reads one page for each level."""
        page = self._database.page(self._root_page) if self._root_page else self._inline_page
        number = self._root_page
        for _ in range(_DEPTH_MAX):
            if _page_type(page) == LEAF:
                leaf = _decode_leaf(page)
                return max(zip(leaf.keys, leaf.values, strict=True), default=(b"", b""))
            if _page_type(page) != BRANCH:
                break
            number = _children(page, number)[-1]
            page = self._database.page(number)
        raise DamagedDatabase(f"page {number} of type {_page_type(page)} is invalid at its depth")

    def nested(self, name: bytes, value: bytes) -> Bucket:
        """Open the nested bucket in an element of this one. Raises ``DamagedDatabase``."""
        if len(value) < BUCKET_HEADER.size:
            raise DamagedDatabase(f"the bucket {name[:32]!r} has no header")
        root, _ = BUCKET_HEADER.unpack_from(value)
        if root:
            return Bucket(self._database, root)
        inline = value[BUCKET_HEADER.size :]
        if len(inline) < PAGE_HEADER_BYTES:
            raise DamagedDatabase(f"the bucket {name[:32]!r} has no page")
        return Bucket(self._database, 0, inline)

    def _leaf_pages(self) -> Iterator[bytes]:
        """Yield the leaf pages from left to right."""
        if not self._root_page:
            if _page_type(self._inline_page) != LEAF:
                raise DamagedDatabase("an inline bucket is not a leaf page")
            yield self._inline_page
            return
        database = self._database
        visits_left = database.meta.page_count  # a valid tree visits each page at most once
        unvisited_by_level: list[Iterator[int]] = [iter((self._root_page,))]
        while unvisited_by_level:
            number = next(unvisited_by_level[-1], None)
            if number is None:
                unvisited_by_level.pop()
                continue
            visits_left -= 1
            if visits_left < 0:
                raise DamagedDatabase(f"page {number} is referenced more than once")
            page = database.page(number)
            kind = _page_type(page)
            if kind == LEAF:
                yield page
            elif kind == BRANCH and len(unvisited_by_level) < _DEPTH_MAX:
                unvisited_by_level.append(iter(_children(page, number)))
            else:
                raise DamagedDatabase(
                    f"page {number} of type {kind} is invalid at depth {len(unvisited_by_level)}"
                )


def _newest_meta(read: Read, size: int) -> Meta:
    """Return the valid meta page with the highest transaction ID. Raises ``DamagedDatabase``."""
    first = _meta_at(read, size, offset=0)
    valid_pages = [] if first is None else [first]
    # The second meta page starts after one page. If the first is damaged, try each likely page size.
    page_sizes = _LIKELY_PAGE_SIZES if first is None else (first.page_bytes,)
    for page_bytes in page_sizes:
        second = _meta_at(read, size, offset=page_bytes)
        if second is not None and second.page_bytes == page_bytes:
            valid_pages.append(second)
    if not valid_pages:
        raise DamagedDatabase("invalid database")
    return max(valid_pages, key=lambda meta: meta.transaction)


def _meta_at(read: Read, size: int, offset: int) -> Meta | None:
    """Return the meta page at ``offset`` in a file of ``size`` bytes, or None if there is no valid one."""
    if offset + META_BYTES > size:
        return None
    return decode_meta(read(offset, META_BYTES))


def _page_type(page: bytes) -> int:
    kind: int = PAGE_HEADER.unpack_from(page)[1]
    return kind


def _element_count(page: bytes) -> int:
    """Return the number of a page's elements, after checking that their headers fit in it."""
    count: int = PAGE_HEADER.unpack_from(page)[2]
    if PAGE_HEADER_BYTES + count * ELEMENT_BYTES > len(page):
        raise DamagedDatabase(f"a page of {len(page)} bytes cannot have {count} elements")
    return count


def _children(page: bytes, number: int) -> list[int]:
    """Return the page numbers of the children of the branch page ``number``."""
    count = _element_count(page)
    if not count:
        raise DamagedDatabase(f"branch page {number} is empty")
    end = PAGE_HEADER_BYTES + count * ELEMENT_BYTES
    return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(page[PAGE_HEADER_BYTES:end])]


def _decode_leaf(page: bytes) -> Leaf:
    """Split a leaf page into its elements. Raises ``DamagedDatabase``."""
    keys = []
    values = []
    bucket_flags = []
    end = PAGE_HEADER_BYTES + _element_count(page) * ELEMENT_BYTES  # of the headers, then of each value
    header_start = PAGE_HEADER_BYTES
    for flags, key_offset, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(page[header_start:end]):
        key_start = header_start + key_offset  # the offset is relative to the element's own header
        if key_start < end:
            raise DamagedDatabase("an element overlaps the data before it")
        value_start = key_start + key_bytes
        end = value_start + value_bytes
        keys.append(page[key_start:value_start])
        values.append(page[value_start:end])
        bucket_flags.append(flags & BUCKET_FLAG)
        header_start += ELEMENT_BYTES
    if end > len(page):
        raise DamagedDatabase("an element lies outside of its page")
    return Leaf(page, keys, values, bucket_flags)
