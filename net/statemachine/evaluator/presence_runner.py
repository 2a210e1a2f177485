"""Keep the presence tables of the served state machines equal to the served keys.

The leader reads the updates on its event loop (``presence_feed``), and the evaluation writes them first in
its entry. The timers of ``on_change`` then usually fire in the same entry, before any request.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from tercet.core.mvcc.store import Store

from ..calls.presence_changes import store_change
from ..classes.definition import Definition
from ..rows.layout import PRESENCE
from ..rows.presence import Cursor, PresenceCodec
from .batch import Batch
from .entry import EntryBuilder
from .presence_feed import PresenceFeed, PresenceUpdate, reconciling_cursor


class PresenceRunner:
    """Follows the presence tables of the ``served`` state machines."""

    def __init__(self, entry: EntryBuilder, served: Mapping[str, Definition]) -> None:
        self._entry = entry
        self._served = served
        # An activation replaces this list, and never changes it, because the event loop may be reading it.
        self._feeds = [feed for definition in served.values() for feed in self._feeds_of(definition)]

    def has_work(self, store: Store) -> bool:
        """Return whether a table needs an entry. Call this on the event loop, also during an evaluation."""
        for feed in self._feeds:  # noqa: SIM110 - without a table, this must cost next to nothing
            if feed.has_work(store):
                return True
        return False

    def read_updates(self, store: Store) -> list[PresenceUpdate]:
        """Return ``Batch.presence`` for the next evaluation. Call this on the event loop, just before it."""
        updates = []
        for feed in self._feeds:
            update = feed.next_update(store, self._entry.rows[feed.codec.group])
            if update is not None:
                updates.append(update)
        return updates

    def write_updates(self, batch: Batch) -> None:
        """Add ``batch.presence`` to the entry.

        The quota does not apply: a full database must still learn that a process has died. No key can come
        in one, so the rows are bounded by the keys that were served.
        """
        rows = self._entry.rows
        for update in batch.presence:
            definition = self._served[update.machine]
            for key, token in update.tokens.items():
                size = store_change(rows, definition, update.field, key, token, self._entry.time.elapsed)
                batch.free_bytes -= size
                batch.add_bytes(size)
            self._write_cursor(definition, update.field, update.cursor)

    def follow_new_class(self, definition: Definition, revision: int) -> None:
        """Follow the tables of a class that has just become active, while the store is at ``revision``.

        A table that the previous class had for the same keys keeps its cursor, and so misses no change.
        """
        cursors = {field: self._stored_cursor(definition, field) for field in definition.presence}
        group = definition.name + PRESENCE
        if self._entry.rows.get(group):
            self._entry.rows.write(group, None, None)
        for field, cursor in cursors.items():
            service = definition.presence[field].service
            self._write_cursor(definition, field, cursor or reconciling_cursor(service, revision))
        others = [feed for feed in self._feeds if feed.machine != definition.name]
        self._feeds = others + self._feeds_of(definition)

    def _feeds_of(self, definition: Definition) -> list[PresenceFeed]:
        feeds = []
        for field, presence in definition.presence.items():
            codec = definition.tables[field]
            assert isinstance(codec, PresenceCodec)
            cursor = self._stored_cursor(definition, field)
            feeds.append(PresenceFeed(definition.name, field, codec, presence.service, cursor))
        return feeds

    def _stored_cursor(self, definition: Definition, field: str) -> Cursor | None:
        """Return the cursor of a table; None if it has none, or has followed another class so far."""
        row = self._entry.rows[definition.name + PRESENCE].get(_cursor_key(definition, field))
        if row is None:
            return None
        cursor = msgspec.msgpack.decode(row, type=Cursor)
        return cursor if cursor.service == definition.presence[field].service else None

    def _write_cursor(self, definition: Definition, field: str, cursor: Cursor) -> None:
        row = msgspec.msgpack.encode(cursor)
        self._entry.rows.write(definition.name + PRESENCE, _cursor_key(definition, field), row)


def _cursor_key(definition: Definition, field: str) -> bytes:
    return definition.active.stored[field].row.encode()  # a rename of the field does not change it
