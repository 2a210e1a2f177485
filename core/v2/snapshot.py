"""The v2 store in a snapshot: its backend rows, without the event history."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from .store import INDEX_KEY, V2Store

__all__ = ["restored_store", "saved_rows"]

#: Sorted by name.
_BUCKETS: Final = ("v2", "v2_secrets")

Rows = Iterable[tuple[bytes, bytes]]


def saved_rows(scan: Callable[[str], Rows]) -> Callable[[], Rows] | None:
    """Return a function that yields all nodes, users and roles by key; None if there are none.

    Args:
        scan: yields a bucket's rows by key, from one backend commit or from ``V2Store.scan``.
    """
    if not any(key != INDEX_KEY for bucket in _BUCKETS for key, _ in scan(bucket)):
        return None
    return lambda: ((f"{bucket}/".encode() + key, row) for bucket in _BUCKETS for key, row in scan(bucket))


def restored_store(rows: Rows) -> V2Store | None:
    """Rebuild the store from saved rows, with all nodes marked dirty; return None if there are no rows.

    A watch cannot start before the restored index. Raises ``Corruption`` for an invalid row.
    """
    store = V2Store()
    loaders = store.loaders()
    for name, row in _in_known_buckets(rows):
        bucket, _, key = name.partition(b"/")
        loaders[bucket.decode()](key, row)
    if not store.index:
        return None
    store.known_from = store.index + 1
    for tree in (store.tree, store.secrets):
        tree.touched.update(dict.fromkeys(path for path in tree.nodes if path != "/"))
    return store


def _in_known_buckets(rows: Rows) -> Iterator[tuple[bytes, bytes]]:
    """Return the rows whose names, of the form "BUCKET/KEY", start with one of ``_BUCKETS``."""
    return (row for row in rows if row[0].partition(b"/")[0].decode("latin-1") in _BUCKETS)
