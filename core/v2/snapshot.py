"""The store of API 2 in a snapshot: the rows that a backend holds of it, but for its events."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from .store import INDEX_KEY, V2Store

__all__ = ["restored_store", "saved_rows"]

#: In the order of their names.
_BUCKETS: Final = ("v2", "v2_secrets")

Rows = Iterable[tuple[bytes, bytes]]


def saved_rows(scan: Callable[[str], Rows]) -> Callable[[], Rows] | None:
    """All nodes, users and roles by key; None when there are none.

    Args:
        scan: gives the rows of a bucket by key: of one commit, or ``V2Store.scan``.
    """
    if not any(key != INDEX_KEY for bucket in _BUCKETS for key, _ in scan(bucket)):
        return None
    return lambda: ((f"{bucket}/".encode() + key, row) for bucket in _BUCKETS for key, row in scan(bucket))


def restored_store(rows: Rows) -> V2Store | None:
    """The store whose rows were saved, all of them to be written again; None when there are none.

    A watch cannot begin before its index. Raises ``Corruption`` for what is no row of it.
    """
    store = V2Store()
    loaders = store.loaders()
    for name, row in _known(rows):
        bucket, _, key = name.partition(b"/")
        loaders[bucket.decode()](key, row)
    if not store.index:
        return None
    store.known_from = store.index + 1
    for tree in (store.tree, store.secrets):
        tree.touched.update(dict.fromkeys(path for path in tree.nodes if path != "/"))
    return store


def _known(rows: Rows) -> Iterator[tuple[bytes, bytes]]:
    return (row for row in rows if row[0].partition(b"/")[0].decode("latin-1") in _BUCKETS)
