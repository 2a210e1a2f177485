"""The v2 event history as rows: how many are written, and when they are deleted."""

from __future__ import annotations

import msgspec
import pytest

from tercet.core.errors import Corruption
from tercet.core.v2.event_history import HISTORY_BUCKET, ROW_SIZE, EventRows
from tercet.core.v2.store import EVENTS_KEPT, V2Store
from tercet.core.v2.values import Write


def put(store: V2Store, value: str) -> None:
    store.write(msgspec.msgpack.encode(Write("PUT", "/a", 0, value)))


def take(store: V2Store, rows: dict[bytes, bytes]) -> int:
    """Apply the store's changed rows to ``rows`` and return how many were written."""
    written = 0
    for bucket, key, value in store.take_rows():
        if bucket == HISTORY_BUCKET and value is not None:
            rows[key] = value
            written += 1
        elif bucket == HISTORY_BUCKET:
            del rows[key]
    return written


def indexes(rows: dict[bytes, bytes]) -> list[int]:
    """Load the rows in reverse order and return the indexes of their events."""
    history = EventRows()
    for key in reversed(rows):
        history.loaders()[HISTORY_BUCKET](key, rows[key])
    return [event.node.modified for event in history.finish_loading()]


def test_small_events_share_a_row_and_large_event_ends_it() -> None:
    store, rows = V2Store(), dict[bytes, bytes]()
    for _ in range(100):
        put(store, "small")
    assert take(store, rows) == 1
    for value in ("x" * ROW_SIZE, "y" * ROW_SIZE, "z"):
        put(store, value)
    assert take(store, rows) == 3  # the last event includes the previous large value
    assert indexes(rows) == list(range(1, 104))


def test_rows_are_deleted_when_older_than_history() -> None:
    store, rows = V2Store(), dict[bytes, bytes]()
    for number in range(3 * EVENTS_KEPT):
        put(store, str(number))
        if number % 10 == 0:
            take(store, rows)
    take(store, rows)
    assert len(rows) <= EVENTS_KEPT // 10 + 1
    assert indexes(rows)[-EVENTS_KEPT:] == list(range(2 * EVENTS_KEPT + 1, 3 * EVENTS_KEPT + 1))


def test_long_keys_count_toward_row_size() -> None:
    store, rows = V2Store(), dict[bytes, bytes]()
    for _ in range(4):
        store.write(msgspec.msgpack.encode(Write("PUT", "/" + "n" * ROW_SIZE, 0)))
    assert take(store, rows) == 4


@pytest.mark.parametrize("row", [b"", b"\x90", b"\xa1x"])
def test_undecodable_row_raises_corruption(row: bytes) -> None:
    with pytest.raises(Corruption, match=HISTORY_BUCKET):
        V2Store().loaders()[HISTORY_BUCKET](bytes(8), row)
