"""Find the keys that one presence table must update, by following the change log of the key-value store.

The table's ``Cursor`` is replicated in the same entry as its items and the timers of ``on_change``. Any
leader thus continues where the last entry has stopped, and sees even a key that has come and gone meanwhile.
Only a table without a usable cursor is reconciled: a new one, or one after an import, a restore, or a
compaction of changes that it has not read.

A change only names a key. The token comes from the present state of the store, so the order in which changes
and a reconciliation are handled does not matter.

All methods run on the event loop, because they read the store. Each does a bounded amount of work.
"""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.group import Group
from tercet.core.mvcc.record import Event
from tercet.core.mvcc.store import Store
from tercet.core.remote.keys import address_of, end_of, key_prefix, service_prefix

from ..rows.presence import Cursor, PresenceCodec
from ..rows.table_keys import decode_key

#: The changes that one entry takes. It has room for as many timers (``TIMERS_PER_ENTRY``).
KEYS_PER_ENTRY: Final = 256
#: The changes of other keys that one step passes over.
_SKIPPED_PER_STEP: Final = 1024
#: A cursor is stored at least once in this many revisions, which bounds what the next leader reads again.
_REVISIONS_UNSTORED_MAX: Final = 10_000
#: ``serve`` leaves one row for a key. This bounds the work for rows that were written in another way.
_ROWS_PER_KEY_MAX: Final = 16


class PresenceUpdate(NamedTuple):
    """What one entry writes for a presence table."""

    machine: str
    field: str
    tokens: dict[str, int | None]  # by changed key; None: it is not served
    cursor: Cursor


def reconciling_cursor(service: str, revision: int) -> Cursor:
    """Return a cursor that starts a reconciliation, and follows the changes after ``revision``."""
    return Cursor(service, revision + 1, next_item=b"", next_instance=service_prefix(service))


class PresenceFeed:
    """Follows the keys of the class ``service`` for one table, from its ``stored`` cursor if it has one."""

    def __init__(
        self, machine: str, field: str, codec: PresenceCodec, service: str, stored: Cursor | None
    ) -> None:
        self.machine = machine
        self.codec = codec
        self._field = field
        self._service = service
        self._prefix = service_prefix(service)
        self._stored = stored  # as of the last update
        # The next change to read. It is ahead of ``_stored`` by changes that do not concern the table.
        self._revision = 0 if stored is None else stored.revision
        self._position = 0 if stored is None else stored.position

    def has_work(self, store: Store) -> bool:
        """Pass over some changes of other keys, and return whether ``next_update`` must be called."""
        if not store.settled:
            return False  # an entry is partly applied, and the leader asks again at its end
        if self._stored is None or self._stored.is_reconciling or self._has_lost_changes(store):
            return True
        for _ in range(_SKIPPED_PER_STEP):
            if self._revision > store.revision:
                return self._revision - self._stored.revision >= _REVISIONS_UNSTORED_MAX
            if self._changed_key(store.change_at(self._revision, self._position)) is not None:
                break
            self._advance(store)
        return True

    def next_update(self, store: Store, items: Group) -> PresenceUpdate | None:
        """Return what the next entry must write; None if nothing. ``items`` are the table's rows by then."""
        if not self.has_work(store):
            return None
        cursor = self._stored
        if cursor is None or self._has_lost_changes(store):
            # The changes since the compaction can still be read, and may show a key that has come and gone.
            known_from = store.revision if cursor is None else min(store.compacted, store.revision)
            cursor = reconciling_cursor(self._service, max(known_from, 1))
            self._revision = cursor.revision
            self._position = 0

        tokens = {key: self._token_of(store, key) for key in dict.fromkeys(self._read_changes(store))}
        if cursor.is_reconciling:
            cursor, keys = self._next_keys_to_compare(store, items, cursor)
            for key in keys:
                token = self._token_of(store, key)
                row_key = self.codec.row_key(key)
                if row_key is not None and items.get(row_key) != self.codec.row(token):
                    tokens[key] = token
        is_only_skipping = not tokens and cursor == self._stored
        if is_only_skipping and self._revision - cursor.revision < _REVISIONS_UNSTORED_MAX:
            return None
        self._stored = replace(cursor, revision=self._revision, position=self._position)
        return PresenceUpdate(self.machine, self._field, tokens, self._stored)

    def _has_lost_changes(self, store: Store) -> bool:
        # A restore raises and compacts the revision. A tool that rebuilds a store may also lower it.
        return not store.compacted < self._revision <= store.revision + 1

    def _advance(self, store: Store) -> None:
        self._position += 1
        if self._position >= store.change_count(self._revision):
            self._revision += 1
            self._position = 0

    def _read_changes(self, store: Store) -> list[str]:
        """Advance over the next changes, and return the served keys that they concern."""
        keys: list[str] = []
        for _ in range(_SKIPPED_PER_STEP):
            if self._revision > store.revision or len(keys) == KEYS_PER_ENTRY:
                break
            key = self._changed_key(store.change_at(self._revision, self._position))
            if key is not None:
                keys.append(key)
            self._advance(store)
        return keys

    def _changed_key(self, event: Event) -> str | None:
        """Return the key of the instance that an event adds or removes; None if there is none."""
        row = event.record.key
        if not row.startswith(self._prefix):
            return None
        was_instance = event.previous is not None and event.previous.lease != 0
        is_instance = event.record.lease != 0  # a tombstone has no lease either
        address = address_of(row)
        if address is None or is_instance == was_instance or self.codec.row_key(address.key) is None:
            return None
        return address.key

    def _token_of(self, store: Store, key: str) -> int | None:
        prefix = key_prefix(self._service, key)
        rows = store.select(prefix, end_of(prefix), store.revision, _ROWS_PER_KEY_MAX)
        return max((row.create_revision for row in rows if row.lease and address_of(row.key)), default=None)

    def _next_keys_to_compare(self, store: Store, items: Group, cursor: Cursor) -> tuple[Cursor, list[str]]:
        """Return the next page of a reconciliation, and the cursor after it."""
        keys: list[str] = []
        if cursor.next_item is not None:
            row_keys = [row_key for row_key, _ in islice(items.scan(cursor.next_item), KEYS_PER_ENTRY)]
            # An imported file may have any key, which no call could read either.
            keys = [key for key in map(decode_key, row_keys) if isinstance(key, str)]
            if len(row_keys) == KEYS_PER_ENTRY:
                return replace(cursor, next_item=row_keys[-1] + b"\0"), keys
        assert cursor.next_instance is not None
        rows = store.select(cursor.next_instance, end_of(self._prefix), store.revision, KEYS_PER_ENTRY)
        addresses = (address_of(row.key) for row in rows)
        keys += [address.key for address in addresses if address is not None]
        next_instance = rows[-1].key + b"\0" if len(rows) == KEYS_PER_ENTRY else None
        return replace(cursor, next_item=None, next_instance=next_instance), keys
