"""Stream a bbolt file from sorted entries, page by page.

The meta pages at the start hold the root page and the file size, so the writer needs two passes over the same
entries. The first (``DatabaseWriter(None)``) only computes sizes. The second (``DatabaseWriter(plan)``) emits
pages as they fill, and ``finish`` checks that the sizes agree. Memory use is one page per tree level.

The buckets come first, then the root page that lists them. Leaves are packed full, and a value that does not
fit gets overflow pages. A small bucket is inlined in the root page, as in bbolt.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, repeat
from operator import add, lt

from .format import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET_FLAG,
    BUCKET_HEADER,
    ELEMENT_BYTES,
    INLINE_BYTES_MAX,
    LEAF,
    LEAF_ELEMENT,
    PAGE_BYTES,
    PAGE_HEADER,
    PAGE_HEADER_BYTES,
    DamagedDatabase,
    Meta,
    encode_meta,
)  # fmt: skip

__all__ = ["BucketWriter", "DatabaseWriter"]

_FIRST_PAGE = 4  # in a new etcd file, pages 2 and 3 are already free
_TRANSACTION = 2  # transaction ID of meta page 0; page 1 has the previous one


class DatabaseWriter:
    """Writes one file.

    Args:
        plan: the result of ``finish`` in the first pass; None for the first pass, which emits no bytes.
    """

    def __init__(self, plan: Meta | None) -> None:
        """Start the file. The second pass begins with the two meta pages and the free pages."""
        self.plan = plan
        self._pages: list[bytes] = []
        self._pending_bytes = 0
        self.next_page = _FIRST_PAGE
        self._last_name: bytes | None = None
        self._open: BucketWriter | None = None
        if plan is not None:
            second = Meta(plan.page_bytes, plan.root, plan.page_count, plan.transaction - 1)
            self._push(encode_meta(0, plan) + encode_meta(1, second))
            self._push(bytes((_FIRST_PAGE - 2) * PAGE_BYTES))
        self._root = BucketWriter(self)

    def bucket(self, name: bytes) -> BucketWriter:
        """Close the current bucket and start the next one. Names must ascend."""
        self._close_bucket()
        if self._last_name is not None and name <= self._last_name:
            raise ValueError(f"buckets must ascend, {name!r} came after {self._last_name!r}")
        self._last_name = name
        self._open = BucketWriter(self)
        return self._open

    @property
    def pending_bytes(self) -> int:
        """The number of bytes that ``take`` would return."""
        return self._pending_bytes

    def take(self) -> bytes:
        """Return the bytes produced since the last call."""
        data = b"".join(self._pages)
        self._pages.clear()
        self._pending_bytes = 0
        return data

    def finish(self) -> Meta:
        """Write the root and return the plan for the second pass, whose ``page_count`` gives the file size.

        Raises:
            DamagedDatabase: the second pass received different entries than the first.
        """
        self._close_bucket()
        meta = Meta(PAGE_BYTES, self._root.close(), self.next_page, _TRANSACTION)
        if self.plan is not None and self.plan != meta:
            raise DamagedDatabase(f"planned {self.plan.page_count} pages, but wrote {meta.page_count}")
        return meta

    def _close_bucket(self) -> None:
        """Finish the open bucket, if there is one, and list it in the root bucket."""
        if self._open is None:
            return
        assert self._last_name is not None
        value = self._open.inline()
        if value is None:
            value = BUCKET_HEADER.pack(self._open.close(), 0)
        self._root.add(self._last_name, value, flags=BUCKET_FLAG)
        self._open = None

    def append_page(self, kind: int, elements: list[tuple[bytes, bytes]], size: int, flags: int) -> int:
        """Append a page to the file and return its number.

        Args:
            elements: keys and children (8 bytes, little-endian) for a branch; keys and values for a leaf.
            size: the page size in bytes, including header and elements.
            flags: the flags of every element of a leaf.
        """
        number = self.next_page
        pages = (size + PAGE_BYTES - 1) // PAGE_BYTES
        self.next_page += pages
        if self.plan is not None:
            head = PAGE_HEADER.pack(number, kind, len(elements), pages - 1)
            parts = _leaf_parts(elements, flags) if kind == LEAF else _branch_parts(elements)
            self._push(b"".join((head, *parts)).ljust(pages * PAGE_BYTES, b"\0"))
        return number

    def _push(self, data: bytes) -> None:
        self._pages.append(data)
        self._pending_bytes += len(data)


class BucketWriter:
    """Writes one bucket in ascending key order."""

    __slots__ = ("_database", "_elements", "_flags", "_last", "_levels", "_size")

    def __init__(self, database: DatabaseWriter) -> None:
        self._database = database
        self._elements: list[tuple[bytes, bytes]] = []
        self._size = PAGE_HEADER_BYTES
        self._flags = 0
        self._last: bytes | None = None
        self._levels: list[_Level] = []  # branch levels, lowest first

    def add(self, key: bytes, value: bytes, flags: int = 0) -> None:
        """Add an entry. Raises ``ValueError`` if the key is empty or not greater than the previous one."""
        if not key or (self._last is not None and key <= self._last):
            raise ValueError(f"keys must ascend, {key!r} came after {self._last!r}")
        self._last = key
        size = ELEMENT_BYTES + len(key) + len(value)
        # A leaf takes two elements even if they overflow it.
        if self._size + size > PAGE_BYTES and len(self._elements) > 1:
            self._flush_leaf()
        self._flags = flags
        self._size += size
        self._elements.append((key, value))

    def add_all(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Like ``add`` for each key and value, but fill a leaf at a time."""
        if not keys:
            return
        # ``map`` keeps the loops over single keys out of the interpreter.
        predecessors = (self._last or b"", *keys)
        if not all(map(lt, predecessors, keys)):
            raise ValueError(f"keys must ascend, but those from {keys[0]!r} to {keys[-1]!r} do not")
        self._last = keys[-1]
        elements = list(zip(keys, values, strict=True))
        sizes = map(add, map(add, map(len, keys), map(len, values)), repeat(ELEMENT_BYTES))
        offsets = list(accumulate(sizes, initial=0))  # the bytes before each element
        begin = 0
        while begin < len(elements):
            free_bytes = PAGE_BYTES - self._size
            end = (
                bisect_right(offsets, offsets[begin] + free_bytes, begin + 1) - 1
            )  # after the last that fits
            if len(self._elements) + end - begin < 2:  # a leaf takes two elements even if they overflow it
                end = min(begin + 2 - len(self._elements), len(elements))
            self._elements += elements[begin:end]
            self._size += offsets[end] - offsets[begin]
            if end < len(elements):
                self._flush_leaf()
            begin = end

    def inline(self) -> bytes | None:
        """Return the inline encoding of the bucket, or None if it is too large."""
        if self._levels or self._size > INLINE_BYTES_MAX:
            return None
        head = BUCKET_HEADER.pack(0, 0) + PAGE_HEADER.pack(0, LEAF, len(self._elements), 0)
        return b"".join((head, *_leaf_parts(self._elements, 0)))

    def close(self) -> int:
        """Write the remaining pages and return the root page number."""
        if not self._levels:
            return self._database.append_page(LEAF, self._elements, self._size, self._flags)
        self._flush_leaf()
        for height, level in enumerate(self._levels):  # the list grows during the iteration
            # The top level has a single child, which is therefore the root.
            if height == len(self._levels) - 1 and len(level.elements) == 1:
                return level.last_child
            self._flush_level(height)
        raise AssertionError("unreachable: every tree has a root")

    def _flush_leaf(self) -> None:
        """Write the current leaf, and add it to its parent."""
        number = self._database.append_page(LEAF, self._elements, self._size, self._flags)
        first = self._elements[0][0]
        self._elements = []
        self._size = PAGE_HEADER_BYTES
        self._add_child(0, first, number)

    def _add_child(self, height: int, key: bytes, number: int) -> None:
        """Add page ``number``, whose first key is ``key``, to the incomplete branch at ``height``."""
        if height == len(self._levels):
            self._levels.append(_Level())
        level = self._levels[height]
        # A branch takes two children even if they overflow it, so each level is smaller than the one below.
        if level.size + ELEMENT_BYTES + len(key) > PAGE_BYTES and len(level.elements) > 1:
            self._flush_level(height)
        level.add(key, number)

    def _flush_level(self, height: int) -> None:
        """Write the incomplete branch at ``height``, and add it to its parent."""
        level = self._levels[height]
        first = level.elements[0][0]
        number = self._database.append_page(BRANCH, level.elements, level.size, 0)
        level.clear()
        self._add_child(height + 1, first, number)


class _Level:
    """The incomplete branch page of one tree level."""

    __slots__ = ("elements", "last_child", "size")

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.elements: list[tuple[bytes, bytes]] = []
        self.size = PAGE_HEADER_BYTES
        self.last_child = 0

    def add(self, key: bytes, number: int) -> None:
        self.elements.append((key, number.to_bytes(8, "little")))
        self.size += ELEMENT_BYTES + len(key)
        self.last_child = number


def _leaf_parts(elements: list[tuple[bytes, bytes]], flags: int) -> list[bytes]:
    """Return the body of a leaf page in parts: all element headers, then all keys and values."""
    heads: list[bytes] = []
    data: list[bytes] = []
    offset = len(elements) * ELEMENT_BYTES
    pack = LEAF_ELEMENT.pack
    for key, value in elements:
        key_bytes = len(key)
        value_bytes = len(value)
        heads.append(pack(flags, offset, key_bytes, value_bytes))
        data += (key, value)
        offset += key_bytes + value_bytes - ELEMENT_BYTES  # relative to the next element's header
    return heads + data


def _branch_parts(elements: list[tuple[bytes, bytes]]) -> list[bytes]:
    """Return the body of a branch page in parts: all element headers, then all keys."""
    heads: list[bytes] = []
    offset = len(elements) * ELEMENT_BYTES
    for key, child in elements:
        heads.append(BRANCH_ELEMENT.pack(offset, len(key), int.from_bytes(child, "little")))
        offset += len(key) - ELEMENT_BYTES  # relative to the next element's header
    return heads + [key for key, _ in elements]
