"""HashKV: the hash of a store's history, computed as in etcd so that mixed members can be compared.

The hash is CRC-32C over the string ``key`` and then each record's position and contents, in revision order.
The position is the main and sub revision, 8 bytes each, joined by ``_`` and followed by ``t`` for a
tombstone. A tombstone's contents are only its key.

A record at or below the compacted revision counts only if it is the newest of its key at the requested
revision. If no key exists at that revision, all records that the compaction kept count. This matches etcd
3.4, and the result does not depend on the progress of physical compaction.

Hashing visits every record, so it can run in steps (``mvcc.incremental``) while the store changes. Once the
disk reflects the last compaction, the records up to it are read from the chunks, which are in revision order.
Until then, and in a store without a backend, they are found by key and sorted, which takes longer.
"""

from __future__ import annotations

from heapq import merge
from itertools import chain, islice, repeat
from operator import attrgetter
from struct import Struct as Layout

import google_crc32c

from ..wire.varint import encode_varint
from .chunks import RecordPosition, position_of
from .incremental import PAGE_KEYS, Pace, Steps, finish
from .pagination import encoded_values_in_pages
from .record import Record
from .store import Store

__all__ = ["hash_history", "hash_in_pages"]

_POSITION = Layout(">qcq")
_by_position = attrgetter("mod_revision", "sub")


def hash_history(store: Store, revision: int) -> int:
    """Return the hash of the history up to ``revision``. Visits every record: O(n log n).

    Args:
        revision: From ``store.compacted`` to ``store.revision``.
    """
    return finish(hash_in_pages(store, revision))


def hash_in_pages(store: Store, revision: int) -> Steps[int]:
    """Like ``hash_history``, but in steps. Changes after the first step do not affect the result."""
    total: int = google_crc32c.value(b"key")
    if revision < 0:
        return total  # no record precedes revision 0
    compacted = store.compacted
    store.pin(compacted)
    try:
        runs: list[list[Record]] = []
        stored = yield from _extend_from_chunks(store, total, compacted, revision)
        if stored is not None:
            total = stored
        elif compacted > 1:
            runs = yield from _kept_by_compaction(store, compacted, revision)
        later = store.changes(max(compacted, 1) + 1, revision)  # revision 1 is the empty store
        records = chain(merge(*runs, key=_by_position), later)
        while page := list(islice(records, PAGE_KEYS)):
            total = yield from _extend(store, total, page)
            if len(page) == PAGE_KEYS:
                yield
        return total
    finally:
        store.unpin(compacted)


def _extend_from_chunks(store: Store, total: int, compacted: int, revision: int) -> Steps[int | None]:
    """Add the records up to the compaction to the hash. Return None if the chunks cannot provide them."""
    omitted: set[RecordPosition] = set()
    scan = store.value_cache.scan
    chunks = scan(compacted, omitted) if scan is not None and compacted > 1 else None
    if chunks is None:
        return None
    exists = False  # whether any key exists at ``revision``
    pace = Pace()
    # Only these keys can have kept records that are tombstones or are not the newest at ``revision``.
    for key in store.keys_changed(compacted, revision):
        newest = store.at(key, revision)
        exists = exists or newest is not None
        omitted.update(position_of(one) for one in store.records_up_to(key, compacted) if one is not newest)
        if pace.add():
            yield
    for revisions, subs, values in chunks:
        exists = exists or bool(values)
        parts = [b""] * (2 * len(values))
        parts[::2] = map(_POSITION.pack, revisions, repeat(b"_"), subs)
        parts[1::2] = values
        data = b"".join(parts)
        total = google_crc32c.extend(total, data)
        if pace.add(1 + len(values), len(data)):
            yield
    return total if exists else None


def _kept_by_compaction(store: Store, compacted: int, revision: int) -> Steps[list[list[Record]]]:
    """Return the hashed records up to the compaction, at most one per key, as pages sorted by age."""
    every: list[list[Record]] = []
    newest: list[list[Record]] = []
    exists = False  # whether any key exists at ``revision``
    start = b""
    while True:
        keys = store.keys_from(start, None, PAGE_KEYS)
        now = {record.key: record for record in store.of_keys(keys, revision)}
        page = store.of_keys(keys, compacted)
        exists = exists or bool(now)
        page.sort(key=_by_position)
        every.append(page)
        newest.append([record for record in page if now.get(record.key) is record])
        if len(keys) < PAGE_KEYS:
            return newest if exists else every
        yield
        start = keys[-1] + b"\0"


def _extend(store: Store, total: int, records: list[Record]) -> Steps[int]:
    for number, (found, values) in enumerate(encoded_values_in_pages(store, records)):
        if number:
            yield
        parts: list[bytes] = []
        for record, data in zip(found, values, strict=True):
            if record.version:
                parts += (_POSITION.pack(record.mod_revision, b"_", record.sub), data)
            else:
                key = b"".join((b"\n", encode_varint(len(record.key)), record.key))
                parts += (_POSITION.pack(record.mod_revision, b"_", record.sub), b"t", key)
        total = google_crc32c.extend(total, b"".join(parts))
    return total
