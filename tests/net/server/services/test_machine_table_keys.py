"""A reader of a table's feed has exactly the rows of its range whenever a response says that it is current.

``tests/net/client/mirror/test_draft.py`` searches longer histories.
"""

from __future__ import annotations

from itertools import product

import pytest

from tercet.core.group import Group
from tercet.core.machine_rows import GroupWrites
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.server.services import machine_table_keys

KEYS = [b"a", b"b", b"c", b"d", b"e"]
RANGES = [(b"", b""), (b"b", b"e"), (b"c", b"")]
#: The changes between two requests. None deletes a key.
WRITES = [{}, {b"a": b"1"}, {b"b": None, b"d": b"2"}, {b"c": b"3", b"e": b"3"}, dict.fromkeys(KEYS, b"4")]


@pytest.fixture(autouse=True)
def small_responses(monkeypatch):
    monkeypatch.setattr(machine_table_keys, "CHANGES_MAX", 2)
    monkeypatch.setattr(machine_table_keys, "PAGE_KEYS", 2)


def feed_with(value, feed_id=1):
    feed = machine_table_keys._Feed(feed_id, Group(), with_values=True)
    write(feed, dict.fromkeys(KEYS, value))
    return feed


def write(feed, changes):
    rows = feed.rows.copy()
    for key, value in changes.items():
        if value is None:
            rows.discard(key)
        else:
            rows[key] = value
    feed.advance(rows)


class Reader:
    def __init__(self, start=b"", stop=b""):
        self._request = rpc.TableKeysRequest(start=start, stop=stop, with_values=True)
        self._rows = {}

    def poll(self, feed):
        """Send a long poll, and return whether the reader is then current."""
        request = self._request
        if feed.skip_other_ranges(request):  # the member would wait for the next change
            self._assert_equals(feed)
            return True
        response = feed.read(request)
        if response.is_first_page:
            self._rows.clear()
        for key in response.absent:
            self._rows.pop(key, None)
        self._rows.update(zip(response.present, response.values, strict=True))
        request.cursor.CopyFrom(response.cursor)
        if response.has_more or response.cursor.next_key:
            return False
        self._assert_equals(feed)
        return True

    def catch_up(self, feed):
        assert any(self.poll(feed) for _ in range(10))

    def _assert_equals(self, feed):
        assert self._rows == dict(feed.rows.scan(self._request.start, self._request.stop or None))


@pytest.mark.parametrize(
    ("entries", "changed"),
    [
        ([GroupWrites(put={b"a": b""})], []),
        ([GroupWrites(delete={b"a": None, b"x": None}), GroupWrites(put={b"a": b""})], [b"a"]),
        ([GroupWrites(clear=True, put={b"a": b""}), GroupWrites(put={b"a": b"", b"b": b""})], [b"b"]),
        ([GroupWrites(clear=True), GroupWrites(clear=True, put={b"a": b"", b"b": b""})], [b"a", b"b"]),
    ],
    ids=["update", "deletion", "clear", "two clears"],
)
def test_key_that_is_inserted_again_has_changed(entries, changed):
    rows = Group({b"a": b"", b"b": b""})
    assert machine_table_keys._Feed(1, rows, with_values=False).advance(rows.copy(), entries) == changed


@pytest.mark.parametrize(("start", "stop"), RANGES)
def test_current_reader_has_the_rows_of_its_range(start, stop):
    for history in product(WRITES, repeat=3):
        feed = feed_with(b"0")
        reader = Reader(start, stop)
        for changes in history:
            reader.poll(feed)
            write(feed, changes)
        reader.catch_up(feed)


@pytest.mark.parametrize(
    ("feed_id", "write_count"), [(2, 0), (1, 1)], ids=["of another member", "ahead of the feed"]
)
def test_cursor_that_the_feed_has_not_issued_starts_a_listing(feed_id, write_count):
    other = feed_with(b"other", feed_id)
    for _ in range(write_count):
        write(other, {b"a": b"later"})
    reader = Reader()
    reader.catch_up(other)
    reader.catch_up(feed_with(b"0"))
