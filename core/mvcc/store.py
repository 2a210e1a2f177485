"""The MVCC store: each key's history, a sorted key index, and a log of changes by revision.

Reads query ``Store`` at a revision. Writes call ``advance(delta)`` with a delta that was computed without
modifying the store (``mvcc.evaluate``). There are three structures:

- ``_histories``: key -> records (``mvcc.history``). The newest record takes one dict lookup, and an older one
  a binary search.
- ``_keys``: the live keys and the deleted keys that still have history, both sorted (``mvcc.key_index``).
- ``_changes``: the keys that each revision changed (``mvcc.changelog``). Watchers catch up from it.

Record metadata stays in memory, but encoded values may be evicted (``value_cache``). New and dropped records
are queued for the backend committer (``take_fresh``).

Compaction at revision C removes what no read at or after C can see. It takes effect logically at once
(``compacted``) and physically in steps (``purge``). These walk the change log from the previous compaction to
C, because only keys changed in that interval can have obsolete records. Tombstones at C stay until the next
compaction, so a watch from C sees every event (etcd 19179 lost them). An incremental read
(``mvcc.pagination``) pins its revision, so nothing that it needs is dropped.

A large delta is applied one page at a time (``advance_in_pages``). It is invisible until the last page is
applied; meanwhile, current reads use the historical path at the previous revision.

The empty store has revision 1, and ``compacted`` is -1 before the first compaction, as in etcd.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from .changelog import ChangeLog
from .history import (
    History,
    event_at,
    events_between,
    extended,
    first_kept,
    index_from,
    index_of_record,
    record_at,
    without_first,
)
from .incremental import PAGE_KEYS, Steps, clear_in_pages, finish
from .key_index import KeyIndex
from .range_counts import RangeCount, RangeCounts
from .record import Delta, Event, Record, keys_added, share_key
from .value_cache import ValueCache

_by_revision = attrgetter("mod_revision")
_by_position = attrgetter("record.mod_revision", "record.sub")

#: Reading events from one key's history costs about as much as scanning this many changes in the log.
_CHANGES_PER_KEY: Final = 4

#: The most records dropped from one key at a time, so that a very long history does not cause a stall.
_TRIM_RECORDS: Final = 1_000


class Store:
    """Every key at every revision since the last compaction.

    Only ``advance``, ``compact`` and ``skip_to`` change the logical state. ``fresh`` and ``dropped`` hold the
    records added, and those dropped by ``purge``, since the last ``take_fresh``.
    """

    __slots__ = (
        "_changes",
        "_counts",
        "_histories",
        "_keys",
        "_pins",
        "_purge_horizon",
        "_purged_keys",
        "advancing",
        "compacted",
        "dropped",
        "fresh",
        "purged",
        "revision",
        "value_cache",
    )
    PENDING_WORK = ("_pins",)

    def __init__(self) -> None:
        """Create an empty store, which has no backend until ``value_cache`` is connected to one."""
        self.revision = 1
        self.compacted = -1
        #: The newest compaction whose obsolete records have all been dropped; -1 if there is none.
        self.purged = -1
        self.value_cache = ValueCache()
        #: The next revision is partly applied (``advance_in_pages``) and must stay invisible.
        self.advancing = False
        self.fresh: list[Record] = []
        self.dropped: list[Record] = []
        self._histories: dict[bytes, History] = {}
        self._keys = KeyIndex()
        self._changes = ChangeLog()
        self._counts = RangeCounts()
        self._pins: list[int] = []  # revisions of reads in progress
        self._purge_horizon = -1  # the revision up to which ``purge`` is working
        self._purged_keys = 0  # how many keys of the oldest revision in ``_changes`` it has finished

    # ---- reading

    def latest(self, key: bytes) -> Record | None:
        """Return the key's current record, or None if the key does not exist."""
        history = self._histories.get(key)
        if history is None:
            return None
        if self.advancing:
            return record_at(history, self.revision)
        record = history[-1]
        return record if record.version else None

    def at(self, key: bytes, revision: int) -> Record | None:
        """Return the key's record as of ``revision``, or None if the key did not exist then.

        The result is undefined if ``revision`` is below ``compacted``.
        """
        history = self._histories.get(key)
        return None if history is None else record_at(history, revision)

    def select(self, start: bytes, end: bytes | None, revision: int, limit: int = 0) -> list[Record]:
        """Return the records in [start, end) as of ``revision``, sorted by key.

        Args:
            end: Exclusive; None for all keys from ``start`` on.
            revision: Between ``compacted`` and the store's ``revision``.
            limit: The maximum number of records; 0 for no limit.
        """
        if revision >= self.revision and not self.advancing:
            histories = self._histories
            return [histories[key][-1] for key in self._keys.live(start, end, limit)]
        revision = min(revision, self.revision)
        records_or_none = (self.at(key, revision) for key in self._keys.known(start, end))
        records = (record for record in records_or_none if record is not None)
        return list(islice(records, limit)) if limit else list(records)

    def count(self, start: bytes, end: bytes | None, revision: int) -> int:
        """Return the number of keys in [start, end) as of ``revision``; O(log n) for the current one."""
        if revision >= self.revision and not self.advancing:
            return self._keys.live_count(start, end)
        revision = min(revision, self.revision)
        return sum(1 for key in self._keys.known(start, end) if self.at(key, revision) is not None)

    def live_count(self) -> int:
        """Return the number of live keys."""
        return len(self._keys)

    def holds(self, key: bytes, mod_revision: int, sub: int) -> bool:
        """Return whether a record exists and survives ``compacted``, however far ``purge`` has come."""
        history = self._histories.get(key)
        if history is None:
            return False
        newest = history[-1]
        if newest.mod_revision == mod_revision and newest.sub == sub and newest.version:  # a live key
            return True
        index = index_of_record(history, mod_revision, sub)  # -1 if it is absent
        return index >= first_kept(history, self.compacted)

    def records_up_to(self, key: bytes, revision: int) -> Sequence[Record]:
        """Return the records in a key's history up to ``revision``, including tombstones, oldest first."""
        history = self._histories.get(key, ())
        return history[: bisect_right(history, revision, key=_by_revision)]

    def keys_changed(self, first: int, last: int) -> Iterator[bytes]:
        """Yield the key of each change in revisions ``first`` (at least 2, and pinned) to ``last``."""
        for revision in self._changes.between(first, last):
            yield from self._changes.keys_at(revision)

    def sorted_keys_changed(self, first: int, last: int) -> Sequence[bytes]:
        """Like ``keys_changed``, but sorted. Takes constant time right after one large deletion."""
        return self._changes.sorted_keys(first, last)

    def data_of(self, record: Record, *, keep: bool = True) -> bytes:
        """Return a record's encoded value, from memory or from disk.

        Args:
            keep: Cache the value if it was read from disk.

        Raises:
            Corruption: The value is missing. This also happens for a compacted record (see ``may_lack``).
        """
        return self.value_cache.data_of(record, keep=keep)

    def may_lack(self, record: Record) -> bool:
        """Return whether compaction may have removed the value of a record that the caller retained.

        A caller without a pin must check this and read the value without yielding in between.
        """
        return record.data is None and record.mod_revision < self.intact_from

    def data_of_all(self, records: Sequence[Record]) -> list[bytes]:
        """Return the encoded values of ``records``. Values read from disk are not cached."""
        return self.value_cache.data_of_all(records)

    def prefetch(self, records: Sequence[Record], limit: int) -> None:
        """Load the values of the first ``records`` into the cache, up to about ``limit`` bytes."""
        self.value_cache.prefetch(records, limit)

    # ---- incremental reads

    def span(self, start: bytes, end: bytes | None) -> int:
        """Return the number of live and deleted keys in [start, end), in O(log n)."""
        return self._keys.known_count(start, end)

    @property
    def settled(self) -> bool:
        """Whether no revision is partly applied, so current reads can use the fast path."""
        return not self.advancing

    def count_in_pages(self, start: bytes, end: bytes | None, revision: int) -> Steps[int]:
        """Like ``count``, but in steps. ``revision`` must be pinned.

        The count of an old revision comes from the cheapest of three sources: the keys of the range, the keys
        since the list's previous page (``range_counts``), or the changes since that revision.
        """
        keys_in_range = self.span(start, end)
        if keys_in_range <= PAGE_KEYS:
            return self.count(start, end, revision)
        previous_page = self._counts.preceding(revision, start, end)
        keys_to_visit = keys_in_range  # by the cheaper of the two ways that count keys
        if previous_page is not None:
            keys_to_visit = min(keys_in_range, self.span(previous_page.start, start))
        total = yield from self._count_from_changes(start, end, revision, limit=keys_to_visit)
        if total is None:  # there are more changes than keys to visit, or a revision is partly applied
            if previous_page is not None and keys_to_visit < keys_in_range:
                count_since_previous = yield from self._count_from_keys(previous_page.start, start, revision)
                total = previous_page.keys - count_since_previous
            else:
                total = yield from self._count_from_keys(start, end, revision)
        self._counts.add(RangeCount(revision, start, end, total), previous_page)
        return total

    def _count_from_keys(self, start: bytes, end: bytes | None, revision: int) -> Steps[int]:
        """Count the keys of a range at ``revision`` by visiting them, one page per step."""
        total = 0
        for keys in self._pages_of_keys(start, end):
            total += len(self.of_keys(keys, revision))
            if len(keys) == PAGE_KEYS:
                yield
        return total

    def _pages_of_keys(self, start: bytes, end: bytes | None) -> Iterator[list[bytes]]:
        """Yield the live and deleted keys of a range by page. Use each page before the store changes."""
        while keys := self.keys_from(start, end, PAGE_KEYS):
            yield keys
            start = keys[-1] + b"\0"

    def _count_from_changes(
        self, start: bytes, end: bytes | None, revision: int, limit: int
    ) -> Steps[int | None]:
        """Take the current count, and undo the creations and deletions after ``revision``.

        Returns:
            None if there are more than ``limit`` changes, or if the index has a partly applied revision.
        """
        newest = self.revision
        if self.advancing or newest - revision > limit:
            return None
        total = self._keys.live_count(start, end)
        visited_changes = 0
        for later_revision in range(revision + 1, newest + 1):
            keys = self._changes.keys_at(later_revision)
            if visited_changes + len(keys) > limit:
                return None
            for sub, key in enumerate(keys):
                if start <= key and (end is None or key < end):
                    history = self._histories[key]
                    total -= keys_added(event_at(history, index_of_record(history, later_revision, sub)))
                visited_changes += 1
                if visited_changes % PAGE_KEYS == 0:
                    yield
        return total

    def has_history(self, key: bytes) -> bool:
        """Return whether the key has any history."""
        return key in self._histories

    def keys_from(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the first ``limit`` live or deleted keys in [start, end), sorted."""
        return self._keys.first_known(start, end, limit)

    def of_keys(self, keys: Iterable[bytes], revision: int) -> list[Record]:
        """Return the records of indexed ``keys`` as of ``revision``, skipping keys that did not exist."""
        histories = self._histories
        records: list[Record] = []
        for key in keys:
            history = histories[key]
            record = history[-1]  # what follows is ``record_at``, inlined for speed
            if record.mod_revision > revision:
                index = bisect_right(history, revision, key=_by_revision)
                if not index:
                    continue
                record = history[index - 1]
            if record.version:
                records.append(record)
        return records

    def changes(self, first: int, last: int) -> Iterator[Record]:
        """Yield the records written by revisions ``first`` to ``last``, oldest first.

        Args:
            first: Above ``compacted``, and above a pinned revision if the store changes during the iteration.
        """
        histories = self._histories
        keys_at = self._changes.keys_at
        for revision in self._changes.between(first, last):
            for sub, key in enumerate(keys_at(revision)):
                history = histories[key]
                record = history[-1]
                if record.mod_revision != revision or record.sub != sub:
                    record = history[index_of_record(history, revision, sub)]
                yield record

    @property
    def intact_from(self) -> int:
        """The newest compaction that ``purge`` has begun, or -1. All that is visible from there on remains.

        It is at most ``compacted``, and differs between members.
        """
        return max(self.purged, self._purge_horizon)

    def pin(self, revision: int) -> None:
        """Protect everything visible at ``revision`` or later from physical compaction until ``unpin``.

        ``revision`` must be at least ``intact_from``.
        """
        assert revision >= self.intact_from
        self._pins.append(revision)

    def unpin(self, revision: int) -> None:
        """Undo one ``pin`` of this revision."""
        self._pins.remove(revision)

    @property
    def compaction_blocked(self) -> bool:
        """Whether a pin blocks ``purge``."""
        return any(revision < self.compacted for revision in self._pins)

    # ---- scans and events

    def records(self) -> Iterator[Record]:
        """Yield every record visible to a read or watch from the compacted revision, by key and then age.

        The result does not depend on the progress of ``purge``.
        """
        newest = self.revision
        for key in sorted(self._histories):
            history = self._histories[key]
            for record in history[first_kept(history, self.compacted) :]:
                if record.mod_revision <= newest:
                    yield record

    def leased(self) -> list[Record]:
        """Return the records of live keys that are attached to a lease, sorted by key."""
        newest = (history[-1] for history in self._histories.values())
        return sorted((record for record in newest if record.lease), key=attrgetter("key"))

    def events_since(
        self, revision: int, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[Event], int]:
        """Return events in [start, end) from ``revision`` on, in whole revisions and with bounded work.

        Args:
            revision: The first revision to return; at least ``intact_from`` and at least 2.
            end: Exclusive; None for all keys from ``start`` on. For one key, pass ``start + b"\\0"``.
            limit: The approximate number of events to examine, matching or not. At least one revision is
                read.

        Returns:
            The matching events in order, and the revision to resume from (``self.revision + 1`` at the end).
        """
        return finish(self.events_in_pages(revision, start, end, limit))

    def events_in_pages(
        self, revision: int, start: bytes, end: bytes | None, limit: int
    ) -> Steps[tuple[list[Event], int]]:
        """Like ``events_since``, but split a large revision into steps. ``revision`` must be pinned.

        The events come from the histories of the range's keys or from the change log, whichever is cheaper.
        """
        if end == start + b"\0":  # a single key
            return self._events_of_keys((start,), revision, self.revision, limit)
        revision = max(revision, self._changes.first)
        keys_in_range = self.span(start, end)
        cost_of_histories = keys_in_range * _CHANGES_PER_KEY
        if keys_in_range <= PAGE_KEYS and self._changes.has_more_changes(revision, cost_of_histories):
            return self._events_of_keys(self._keys.known(start, end), revision, self.revision, limit)
        return (yield from self._events_from_change_log(revision, start, end, limit, cost_of_histories))

    def change_count(self, revision: int) -> int:
        """Return the number of events of a revision, which must be at least 2 and ``intact_from``."""
        return len(self._changes.keys_at(revision))

    def change_at(self, revision: int, position: int) -> Event:
        """Return one event of a revision. ``position`` is at least 0, and less than ``change_count``."""
        history = self._histories[self._changes.keys_at(revision)[position]]
        return event_at(history, index_from(history, revision, position))

    def _events_from_change_log(
        self, revision: int, start: bytes, end: bytes | None, limit: int, cost_of_histories: int
    ) -> Steps[tuple[list[Event], int]]:
        """Like ``events_in_pages``, but find the changed keys in the change log.

        If few keys of a sorted block are in the range, their histories provide the events of the whole block.
        All other revisions are scanned one at a time.

        Args:
            cost_of_histories: The cost of visiting every key in the range, as a number of scanned changes.
        """
        events: list[Event] = []
        work = 0  # compared with ``limit``
        scan_until = 0  # the last revision of a block in which too many keys match
        # The first iteration always runs, so that the caller makes progress even with a limit of 0.
        while revision <= self.revision and (work < limit or not work):
            revision = self._changes.after_gap(revision)
            if revision > scan_until:
                block, sorted_changes = self._changes.block_at(revision)
                if block is not None:
                    matching_keys = block.keys_in(start, end)
                    if len(matching_keys) * _CHANGES_PER_KEY <= len(block.keys):
                        block_events, revision = self._events_of_keys(
                            matching_keys, revision, block.last, limit - work
                        )
                        events += block_events
                        work += 1 + sorted_changes + max(len(matching_keys), len(block_events))
                        continue
                    scan_until = block.last
            changed_keys = self._changes.keys_at(revision)
            work += len(changed_keys)
            if len(changed_keys) > max(PAGE_KEYS, cost_of_histories):
                events += yield from self._events_of_range(revision, start, end)
            else:
                next_sub = 0  # a key's position can be lower than its sub: see ``ChangeLog.keys_at``
                for position, key in enumerate(changed_keys):
                    if position and position % PAGE_KEYS == 0:
                        yield
                    if start <= key and (end is None or key < end):
                        history = self._histories[key]
                        event = event_at(history, index_from(history, revision, next_sub))
                        next_sub = event.record.sub + 1
                        events.append(event)
            revision += 1
        return events, revision

    def _events_of_keys(
        self, keys: Iterable[bytes], first: int, last: int, limit: int
    ) -> tuple[list[Event], int]:
        """Like ``events_since``, from the histories of distinct ``keys`` and up to the revision ``last``."""
        events_by_key = [
            events_between(history, first, last)
            for history in map(self._histories.get, keys)
            if history is not None and history[-1].mod_revision >= first
        ]
        events: list[Event] = []
        in_order = (
            merge(*events_by_key, key=_by_position) if len(events_by_key) > 1 else chain(*events_by_key)
        )
        for event in in_order:
            revision = event.record.mod_revision
            # Stop only between two revisions.
            if events and len(events) >= limit and revision != events[-1].record.mod_revision:
                return events, revision
            events.append(event)
        return events, last + 1

    def _events_of_range(self, revision: int, start: bytes, end: bytes | None) -> Steps[list[Event]]:
        """Return one revision's events in a range by visiting the keys of the range, a page per step."""
        sorted_pages: list[list[Event]] = []
        for keys in self._pages_of_keys(start, end):
            page: list[Event] = []
            for key in keys:
                page += events_between(self._histories[key], revision, revision)
            sorted_pages.append(sorted(page, key=_by_position))
            yield
        events: list[Event] = []
        merged = merge(*sorted_pages, key=_by_position)
        while page := list(islice(merged, PAGE_KEYS)):
            events += page
            yield
        return events

    # ---- writing

    def advance(self, delta: Delta) -> None:
        """Apply the delta as the next revision. An empty delta changes nothing.

        Its records must have ``mod_revision == self.revision + 1``.
        """
        if len(delta) == 1:
            record = delta[0].record
            previous = delta[0].previous
            if previous is not None and record.version:  # fast path: a put of an existing key
                key = record.key
                self._histories[key] = extended(self._histories[key], record)
            else:
                self._add_records((record,))
            self.fresh.append(record)
            self._changes.append(record.key)
            self.revision += 1
        elif delta:
            records = [event.record for event in delta]
            self._add_records(records)
            self._finish_revision(records, tuple([record.key for record in records]))

    def advance_in_pages(self, delta: Delta) -> Steps[None]:
        """Like ``advance``, but in steps. Readers see the old state until the last step.

        Until then the store is read-only: nothing else may advance it.
        """
        records: list[Record] = []
        keys: list[bytes] = []
        # If the keys ascend, as in the deletion of a range, ``sorted_keys_changed`` need not sort them.
        is_sorted = True
        self.advancing = True
        for first in range(0, len(delta), PAGE_KEYS):
            page = [event.record for event in delta[first : first + PAGE_KEYS]]
            self._add_records(page)
            records += page
            keys += [record.key for record in page]
            latest_keys = keys[-len(page) - 1 :]  # with the last key of the previous page
            is_sorted = is_sorted and latest_keys == sorted(latest_keys)
            yield
        changed_keys = tuple(keys)
        yield from clear_in_pages(keys)
        self.advancing = False
        if delta:
            self._finish_revision(records, changed_keys)
            if is_sorted:
                self._changes.mark_sorted()

    def _add_records(self, records: Iterable[Record]) -> None:
        """Append records to their histories, and update the index for created and deleted keys."""
        histories = self._histories
        for record in records:
            key = record.key
            history = histories.get(key)
            if history is None:
                histories[key] = (record,)
                self._keys.add(key, live=bool(record.version))
                continue
            was_live = history[-1].version > 0
            is_live = record.version > 0
            histories[key] = extended(history, record)
            if is_live != was_live:
                self._keys.move(key, live=is_live)

    def _finish_revision(self, records: list[Record], keys: tuple[bytes, ...]) -> None:
        """Make the next revision visible, once its ``records`` are added. This takes over the list."""
        if len(records) > len(self.fresh):  # copy the shorter list
            records[:0] = self.fresh
            self.fresh = records
        else:
            self.fresh += records
        self._changes.append(keys)
        self.revision += 1

    def compact(self, revision: int) -> None:
        """Compact logically at ``revision``. ``purge`` removes the records later.

        ``revision`` must be above ``compacted`` and at most ``self.revision``
        (``validate.check_compaction``).
        """
        assert self.compacted < revision <= self.revision
        self.compacted = revision

    def skip_to(self, revision: int) -> None:
        """Make ``revision``, which must be above the current one, both current and compacted."""
        assert revision > self.revision
        self._changes.skip_to(revision)
        self.revision = revision
        self.compact(revision)

    def purge(self, limit: int) -> bool:
        """Do one step of physical compaction: examine or drop about ``limit`` records (at most 1,000 more).

        Returns:
            True if nothing is left to drop; further calls are harmless. False if the caller must call again,
            because this step has reached the limit or because a read has pinned an older revision.
        """
        changes = self._changes
        horizon = self._update_purge_horizon()
        # Trim the histories of the keys that each revision up to the horizon has changed, oldest first.
        work = 0
        key_position = self._purged_keys
        while changes.first <= horizon:
            keys = changes.keys_at(changes.first)
            while key_position < len(keys) and work < limit:
                page = keys[key_position : key_position + limit - work]
                finished_keys, dropped_count = self._trim_histories(page, horizon, limit - work)
                key_position += finished_keys
                work += max(finished_keys, dropped_count)
            if key_position < len(keys):  # the limit is reached, and the next call continues here
                break
            if changes.first == horizon:  # its changes stay in the log, because a watch may start there
                break
            changes.forget(changes.first)
            key_position = 0
        self._purged_keys = key_position
        if work >= limit:
            return False
        changes.reclaim()
        self.purged = horizon
        return horizon == self.compacted

    def _update_purge_horizon(self) -> int:
        """Return the revision up to which ``purge`` may work: the compacted one, or an older pinned one."""
        horizon = min([self.compacted, *self._pins])
        if horizon != self._purge_horizon:
            self._purge_horizon = horizon
            # The keys that were trimmed for the previous horizon may have further obsolete records now.
            self._purged_keys = 0
        return horizon

    def _trim_histories(self, keys: Sequence[bytes], horizon: int, limit: int) -> tuple[int, int]:
        """Drop the obsolete records of ``keys`` in order, until about ``limit`` are dropped.

        Returns:
            The number of keys that are finished, and the number of records dropped.
        """
        histories = self._histories
        dropped = self.dropped
        dropped_before = len(dropped)
        # Most keys have a single, live record, and so nothing to drop. Finding the others in one pass lets
        # the processor overlap the cache misses of the lookups.
        candidate_positions = [
            position
            for position, history in enumerate(list(map(histories.get, keys)))
            if history is not None and (len(history) > 1 or not history[0].version)
        ]
        for position in candidate_positions:
            key = keys[position]
            history = histories.get(key)
            if history is None:  # the revision changed this key twice
                continue
            obsolete_count = first_kept(history, horizon)
            if obsolete_count > _TRIM_RECORDS:  # the next call continues with this key
                dropped += history[:_TRIM_RECORDS]
                histories[key] = without_first(history, _TRIM_RECORDS)
                return position, len(dropped) - dropped_before
            if not obsolete_count:
                continue
            dropped += history[:obsolete_count]
            if obsolete_count < len(history):
                histories[key] = without_first(history, obsolete_count)
            else:  # the key was deleted, and none of its history remains
                del histories[key]
                self._keys.forget(key)
            if len(dropped) - dropped_before >= limit:
                return position + 1, len(dropped) - dropped_before
        return len(keys), len(dropped) - dropped_before

    # ---- persistence

    def take_fresh(self) -> tuple[list[Record], list[Record]]:
        """Return the records added (in order) and dropped since the last call. A record may be in both.

        The dropped ones leave the value cache. Pass only the others to ``mark_persisted``.
        """
        fresh = self.fresh
        dropped = self.dropped
        self.fresh = []
        self.dropped = []
        self.value_cache.discard(dropped)
        return fresh, dropped

    def mark_persisted(self, records: Iterable[Record]) -> None:
        """Mark records from ``take_fresh`` as persisted, so that their values can be evicted."""
        self.value_cache.mark_persisted(records)

    # ---- loading

    def load(self, revision: int, compacted: int, records: Iterable[Record]) -> None:
        """Load ``records`` into an empty store.

        No single operation holds the GIL for long, so this can run in a thread without starving others.

        Args:
            records: Oldest first for each key, as from ``records()``. Compacted records may be included.
        """
        assert not self._histories
        self.revision = revision
        self.compacted = compacted
        self.purged = compacted
        histories = self._histories
        self._load_histories(records)
        first_change = max(2, compacted)  # revision 1 is the empty store
        self._changes = ChangeLog.of(histories, first_change, revision)
        self._drop_loaded_obsolete_records()
        self._keys = KeyIndex(
            live=(key for key, history in histories.items() if history[-1].version),
            dead=(key for key, history in histories.items() if not history[-1].version),
        )

    def _load_histories(self, records: Iterable[Record]) -> None:
        """Append each record to the history of its key, without updating the key index."""
        histories = self._histories
        for record in records:
            key = record.key
            history = histories.get(key)
            if history is None:
                histories[key] = (record,)
            else:
                share_key(record, history[0].key)
                histories[key] = extended(history, record)

    def _drop_loaded_obsolete_records(self) -> None:
        """Remove from the loaded histories the records that the last compaction has made obsolete."""
        histories = self._histories
        compacted = self.compacted
        old_keys = [key for key, history in histories.items() if history[0].mod_revision <= compacted]
        for key in old_keys:
            history = histories[key]
            obsolete_count = first_kept(history, compacted)
            if obsolete_count == len(history):
                del histories[key]
            elif obsolete_count:
                histories[key] = without_first(history, obsolete_count)

    @property
    def first_change_revision(self) -> int:
        """The revision up to which physical compaction has trimmed the change log."""
        return self._changes.first
