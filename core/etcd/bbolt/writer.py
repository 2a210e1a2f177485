"""Stream a bbolt file from sorted entries, page by page.

The writer emits pages as they fill, so its memory use is one page per tree level. It omits the head of the
file, whose meta pages hold the root page and the file size and are known only at the end (``encode_head``).
A caller that must send the head first computes it beforehand, from the sizes of the entries alone.

The buckets come first, then the root page that lists them. New leaves are packed full, and a value that does
not fit gets overflow pages. A small bucket is inlined in the root page, as in bbolt.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, repeat
from operator import add, lt
from typing import Final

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
    Leaf,
    Meta,
    encode_meta,
)  # fmt: skip

_FIRST_PAGE = 4  # in a new etcd file, pages 2 and 3 are already free
_BODY_BYTES = PAGE_BYTES - PAGE_HEADER_BYTES
_TRANSACTION = 2  # transaction ID of meta page 0; page 1 has the previous one
#: The size of the head. The writer's first page has this offset.
HEAD_BYTES: Final = _FIRST_PAGE * PAGE_BYTES


def encode_head(meta: Meta) -> bytes:
    """Return the start of the file for the result of ``DatabaseWriter.finish``: the meta and free pages."""
    older_meta = meta._replace(transaction=meta.transaction - 1)
    return (encode_meta(0, meta) + encode_meta(1, older_meta)).ljust(HEAD_BYTES, b"\0")


class DatabaseWriter:
    """Writes the pages of one file that follow its head.

    Args:
        only_counts: Emit no bytes. Its buckets then also accept ``BucketWriter.add_sizes``.
    """

    def __init__(self, *, only_counts: bool = False) -> None:
        self.only_counts = only_counts
        self._pending_pages: list[bytes] = []
        #: The number of bytes that ``take`` would return.
        self.pending_bytes = 0
        self._next_page = _FIRST_PAGE
        self._last_name: bytes | None = None
        self._open_bucket: BucketWriter | None = None
        self._root_bucket = BucketWriter(self, BUCKET_FLAG)

    def bucket(self, name: bytes) -> BucketWriter:
        """Close the current bucket and start the next one. Names must ascend."""
        self._close_bucket()
        if self._last_name is not None and name <= self._last_name:
            raise ValueError(f"buckets must ascend, {name!r} came after {self._last_name!r}")
        self._last_name = name
        self._open_bucket = BucketWriter(self)
        return self._open_bucket

    def take(self) -> bytes:
        """Return the bytes produced since the last call."""
        data = b"".join(self._pending_pages)
        self._pending_pages.clear()
        self.pending_bytes = 0
        return data

    def finish(self) -> Meta:
        """Write the root, and return the content of the meta pages."""
        self._close_bucket()
        return Meta(PAGE_BYTES, self._root_bucket.close(), self._next_page, _TRANSACTION)

    def _close_bucket(self) -> None:
        """Finish the open bucket, if there is one, and list it in the root bucket."""
        if self._open_bucket is None:
            return
        assert self._last_name is not None
        value = self._open_bucket.inline()
        if value is None:  # the bucket is too large to be inlined
            root_page = self._open_bucket.close()
            value = BUCKET_HEADER.pack(root_page, 0)  # its sequence number is 0
        self._root_bucket.add_all([self._last_name], [value])
        self._open_bucket = None

    def append_page(self, kind: int, count: int, size: int, body: Sequence[bytes]) -> int:
        """Append a page to the file and return its number.

        Args:
            count: the number of its elements.
            size: the page size in bytes, including header and elements.
            body: the parts that follow its header; ignored with ``only_counts``.
        """
        number = self._next_page
        page_count = (size + PAGE_BYTES - 1) // PAGE_BYTES
        self._next_page += page_count
        if not self.only_counts:
            header = PAGE_HEADER.pack(number, kind, count, page_count - 1)
            self._pending_pages.append(b"".join((header, *body, bytes(-size % PAGE_BYTES))))
            self.pending_bytes += page_count * PAGE_BYTES
        return number


class BucketWriter:
    """Writes one bucket in ascending key order. Each of its elements gets the ``flags``."""

    __slots__ = ("_data", "_database", "_flags", "_key_sizes", "_last_key", "_levels", "_value_sizes")

    def __init__(self, database: DatabaseWriter, flags: int = 0) -> None:
        self._database = database
        self._flags = flags
        self._last_key = b""
        # The elements that are in no page yet. Between calls, they form one incomplete leaf.
        self._key_sizes: list[int] = []
        self._value_sizes: list[int] = []
        self._data: list[bytes] = []  # alternately a key and its value; empty with ``only_counts``
        self._levels: list[_Level] = []  # branch levels, lowest first

    def add_all(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Add entries. Raises ``ValueError`` if a key is empty or not greater than the previous one."""
        if not keys:
            return
        # ``map`` and slices keep the loops over single keys out of the interpreter.
        if not all(map(lt, (self._last_key, *keys), keys)):
            raise ValueError(f"keys must ascend, but those from {keys[0]!r} to {keys[-1]!r} do not")
        self._last_key = keys[-1]
        if not self.only_counts:
            data = [b""] * (2 * len(keys))
            data[::2] = keys
            data[1::2] = values
            self._data += data
        self.add_sizes(list(map(len, keys)), list(map(len, values)))

    def add_leaf(self, leaf: Leaf) -> None:
        """Like ``add_all`` for the entries of another file's leaf. One that fits a page is copied whole."""
        keys = leaf.keys
        is_copyable = len(leaf.page) == PAGE_BYTES and not any(leaf.bucket_flags)
        if not (is_copyable and keys and keys[0] > self._last_key):
            self.add_all(*leaf.batch())
            return
        self._flush_open_leaf()
        self._last_key = keys[-1]
        body = [leaf.page[PAGE_HEADER_BYTES:]]
        self._add_child(0, keys[0], self._database.append_page(LEAF, len(keys), PAGE_BYTES, body))

    @property
    def only_counts(self) -> bool:
        """Whether ``add_sizes`` may replace ``add_all``."""
        return self._database.only_counts

    def add_sizes(self, key_sizes: Sequence[int], value_sizes: Sequence[int]) -> None:
        """Like ``add_all`` for entries of these sizes in bytes, with ``only_counts``."""
        self._key_sizes += key_sizes
        self._value_sizes += value_sizes
        data_sizes = map(add, self._key_sizes, self._value_sizes)
        bytes_before = list(accumulate(map(add, data_sizes, repeat(ELEMENT_BYTES)), initial=0))  # by element
        begin = 0
        while True:
            end_that_fits = bisect_right(bytes_before, bytes_before[begin] + _BODY_BYTES, begin) - 1
            end = max(end_that_fits, begin + 2)  # a leaf takes two elements even if they overflow it
            if end >= len(self._key_sizes):  # the last leaf stays open for the next call
                break
            self._flush_leaf(begin, end, bytes_before[end] - bytes_before[begin])
            begin = end
        self._drop(begin)

    def inline(self) -> bytes | None:
        """Return the inline encoding of the bucket, or None if it is too large."""
        count = len(self._key_sizes)
        body_bytes = self._open_leaf_bytes()
        if self._levels or PAGE_HEADER_BYTES + body_bytes > INLINE_BYTES_MAX:
            return None
        head = BUCKET_HEADER.pack(0, 0) + PAGE_HEADER.pack(0, LEAF, count, 0)
        return head + (bytes(body_bytes) if self.only_counts else b"".join(self._leaf_body(0, count)))

    def close(self) -> int:
        """Write the remaining pages and return the root page number."""
        if not self._levels:
            return self._append_leaf(0, len(self._key_sizes), self._open_leaf_bytes())
        self._flush_open_leaf()
        # Write the incomplete branches from the bottom up. Writing the top one appends a level to the list.
        for height, level in enumerate(self._levels):
            is_top = height == len(self._levels) - 1
            if is_top and len(level.elements) == 1:  # its only child is the root
                return level.elements[0][1]
            self._flush_level(height)
        raise AssertionError("unreachable: every tree has a root")

    def _open_leaf_bytes(self) -> int:
        return len(self._key_sizes) * ELEMENT_BYTES + sum(self._key_sizes) + sum(self._value_sizes)

    def _flush_open_leaf(self) -> None:
        if count := len(self._key_sizes):
            self._flush_leaf(0, count, self._open_leaf_bytes())
            self._drop(count)

    def _drop(self, count: int) -> None:
        """Forget the first pending elements, which are in a page now."""
        del self._key_sizes[:count], self._value_sizes[:count], self._data[: 2 * count]

    def _flush_leaf(self, begin: int, end: int, body_bytes: int) -> None:
        """Write the pending elements from ``begin`` to ``end`` as a leaf, and add it to its parent."""
        # Only the size of a key affects the layout.
        first_key = bytes(self._key_sizes[begin]) if self.only_counts else self._data[2 * begin]
        self._add_child(0, first_key, self._append_leaf(begin, end, body_bytes))

    def _append_leaf(self, begin: int, end: int, body_bytes: int) -> int:
        body = () if self.only_counts else self._leaf_body(begin, end)
        return self._database.append_page(LEAF, end - begin, PAGE_HEADER_BYTES + body_bytes, body)

    def _leaf_body(self, begin: int, end: int) -> list[bytes]:
        """Return the body of a leaf page in parts: all element headers, then all keys and values."""
        parts = []
        pack = LEAF_ELEMENT.pack
        flags = self._flags
        offset = (end - begin) * ELEMENT_BYTES
        for key_bytes, value_bytes in zip(
            self._key_sizes[begin:end], self._value_sizes[begin:end], strict=True
        ):
            parts.append(pack(flags, offset, key_bytes, value_bytes))
            offset += key_bytes + value_bytes - ELEMENT_BYTES  # relative to the next element's header
        return parts + self._data[2 * begin : 2 * end]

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
        first_key = level.elements[0][0]
        number = self._database.append_page(BRANCH, len(level.elements), level.size, level.body())
        level.clear()
        self._add_child(height + 1, first_key, number)


class _Level:
    """The incomplete branch page of one tree level."""

    __slots__ = ("elements", "size")

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.elements: list[tuple[bytes, int]] = []  # the first key and the number of each child
        self.size = PAGE_HEADER_BYTES

    def add(self, key: bytes, number: int) -> None:
        self.elements.append((key, number))
        self.size += ELEMENT_BYTES + len(key)

    def body(self) -> list[bytes]:
        """Return the body of the page in parts: all element headers, then all keys."""
        heads: list[bytes] = []
        offset = len(self.elements) * ELEMENT_BYTES
        for key, child in self.elements:
            heads.append(BRANCH_ELEMENT.pack(offset, len(key), child))
            offset += len(key) - ELEMENT_BYTES  # relative to the next element's header
        return heads + [key for key, _ in self.elements]
