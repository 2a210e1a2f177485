"""The state of one watch: its filters, position and pending events.

A watcher is *synced* if all of its undelivered events are in its queue, and *lagging* if it must read them
from the store. A watcher lags if it starts at a past revision, or if its queue overflows, which
is then dropped. Memory per watcher is therefore bounded. The events of a revision are always delivered
together.

Sizes include previous values. They are measured before a response is encoded, so that the caller can reserve
memory for it (``net.common.response_memory``).
"""

from __future__ import annotations

from math import inf

from tercet.core.mvcc.incremental import PAGE_KEYS, Pace, Steps, finish
from tercet.core.mvcc.record import Event, Record, encode_event
from tercet.core.mvcc.store import Store
from tercet.core.wire.varint import encode_varint

_MAX_PENDING_BYTES = 1 << 20
_READ_EVENTS = 1000  # events scanned per catch-up step
CHUNK_BYTES = 512 << 10  # size of a response, unless it has only one revision
_MEASURED_BYTES = 4 << 20  # a larger revision is read from the store, in steps
_CACHED_BYTES = 1 << 20
_ENTRY_BYTES = 200  # memory overhead of a cached event
#: The argument of ``Watcher.fall_behind`` with which the watcher skips no revision.
FROM_OLDEST_UNSENT = 0
_EVENTS_TAG = b"\x5a"  # field 11 of a ``WatchResponse``


class Watcher:
    """The state of one watch."""

    __slots__ = (
        "_compacted",
        "_is_size_unknown",
        "_pending",
        "_pending_bytes",
        "_pending_max",
        "end",
        "fragment",
        "id",
        "id_field",
        "is_progress_due",
        "is_quiet",
        "lagging",
        "needed_bytes",
        "next_revision",
        "no_delete",
        "no_put",
        "prev_kv",
        "progress_notify",
        "start",
        "start_revision",
    )

    def __init__(
        self,
        watch_id: int,
        start: bytes,
        end: bytes | None,
        next_revision: int,
        *,
        start_revision: int,
        compacted: int,
        pending_max: int,
        no_put: bool,
        no_delete: bool,
        prev_kv: bool,
        fragment: bool,
        progress_notify: bool,
    ) -> None:
        """Create a lagging watcher.

        Args:
            end: Exclusive; None means unbounded.
            next_revision: The first revision that has not been sent yet.
            start_revision: As requested; 0 starts after the revision at which the watch was created.
            compacted: The compacted revision when the watch was created.
            pending_max: The capacity of the queue, in events.
            no_put: Filter out puts. ``no_delete`` filters out deletions.
        """
        self.id = watch_id
        self.id_field = b"\x10" + encode_varint(watch_id) if watch_id else b""  # of a ``WatchResponse``
        self.start = start
        self.end = end
        self.next_revision = next_revision
        self.start_revision = start_revision
        self.no_put = no_put
        self.no_delete = no_delete
        self.prev_kv = prev_kv
        self.fragment = fragment
        self.progress_notify = progress_notify
        self.lagging = True
        self.is_quiet = True  # no event was sent since the last progress check
        self.is_progress_due = False
        #: The size of the next revision in bytes, if it exceeded the last limit; otherwise 0.
        self.needed_bytes = 0
        self._compacted = compacted
        self._pending_max = pending_max
        self._pending: list[Event] = []
        self._pending_bytes = 0
        self._is_size_unknown = False  # ``_pending_bytes`` lacks a value that is only on disk

    @property
    def has_output(self) -> bool:
        """Whether there is something to send."""
        return self.lagging or self.is_progress_due or bool(self._pending)

    @property
    def pending(self) -> int:
        """The number of queued events."""
        return len(self._pending)

    def has_queued_event_before(self, revision: int) -> bool:
        """Return whether an event from before ``revision`` is queued."""
        return bool(self._pending) and self._pending[0].record.mod_revision < revision

    def accepts_progress(self, revision: int) -> bool:
        """Return whether a progress notification may carry ``revision``: not below the start revision.

        A client resumes after the revision of the last notification, so a lower one would make it receive
        events from before its start, or receive them twice (etcd issue 20221).
        """
        return revision >= self.start_revision

    @property
    def oldest_unsent(self) -> int | None:
        """The first revision that may have events to send; None if the watcher is up to date."""
        if self._pending:
            return self._pending[0].record.mod_revision
        return self.next_revision if self.lagging else None

    def is_compacted(self, store: Store) -> bool:
        """Return whether the watch began at a compacted revision, or an event that it needs was removed."""
        if self.lagging:
            return self.next_revision < max(self._compacted, store.intact_from)
        queued = self._pending
        if not queued or queued[0].record.mod_revision >= store.compacted:  # the common case
            return False
        return any(store.may_lack(event.record) for event in queued)

    def prev_kv_from(self, store: Store) -> float:
        """Return the first revision whose events include their previous values; infinity if none do.

        As in etcd, a previous value is omitted if a compaction has removed it.
        """
        return max(self._compacted, store.intact_from) + 1 if self.prev_kv else inf

    def covers(self, key: bytes) -> bool:
        """Return whether the key is in the watched range."""
        return self.start <= key and (self.end is None or key < self.end)

    def wants(self, event: Event) -> bool:
        """Return whether the event is at or after ``next_revision`` and passes the filters."""
        if event.record.mod_revision < self.next_revision:
            return False
        if event.record.version:  # a put
            return not self.no_put
        return not self.no_delete

    def offer(self, event: Event, size: int) -> bool:
        """Queue a new event for a synced watcher. ``size`` is its ``queued_size``.

        Returns:
            False if the queue was full. It is then dropped, and the watcher lags from the first dropped
                event.
        """
        if len(self._pending) >= self._pending_max or self._pending_bytes >= _MAX_PENDING_BYTES:
            self.fall_behind(FROM_OLDEST_UNSENT)
            return False
        self._pending.append(event)
        self._count(event, size)
        return True

    def _count(self, event: Event, size: int) -> None:
        """Add a queued event to ``_pending_bytes``. ``size`` is its ``queued_size``."""
        self._pending_bytes += size
        if event.record.data is None:  # the value is only on disk
            self._is_size_unknown = True
        if self.prev_kv and event.previous is not None:
            self._pending_bytes += _encoded_size(event.previous.data or b"")
            # In both cases, ``prev_kv`` must be read from the store.
            if event.previous.data is None or _overwrites_same_txn(event):
                self._is_size_unknown = True

    def _size_of(self, event: Event, store: Store) -> int:
        """Return at least the size of the encoded event. Its values may have to be read from disk."""
        record = event.record
        size = _encoded_size(record.data or store.data_of(record))
        if self.prev_kv and record.mod_revision >= self.prev_kv_from(store):
            previous = _previous_of(event, store)
            if previous is not None:
                size += _encoded_size(store.data_of(previous))
        return size

    def _count_fitting(
        self, events: list[Event], store: Store, limit_bytes: int, measure_bytes_max: int
    ) -> Steps[int]:
        """Return how many of the first events fit in ``limit_bytes``. A revision is never split.

        If not even the first revision fits, return 0 and set ``needed_bytes`` to its size. Measuring it
        stops beyond ``measure_bytes_max``, so a larger ``needed_bytes`` is only a lower bound.
        """
        self.needed_bytes = 0
        total_bytes = 0
        fitting_count = 0  # the events of the complete revisions that fit
        revision = events[0].record.mod_revision if events else 0  # the one that is being measured
        pace = Pace()
        for position, event in enumerate(events):
            if event.record.mod_revision != revision:
                if total_bytes > limit_bytes:
                    break
                revision = event.record.mod_revision
                fitting_count = position
            event_bytes = self._size_of(event, store)
            total_bytes += event_bytes
            # The first revision is measured beyond the limit, because the caller must reserve its size.
            is_first_revision = fitting_count == 0
            if total_bytes > limit_bytes and (not is_first_revision or total_bytes > measure_bytes_max):
                break
            if pace.add(size=event_bytes):
                yield
        if total_bytes <= limit_bytes:
            return len(events)
        if fitting_count == 0:
            self.needed_bytes = total_bytes
        return fitting_count

    def fall_behind(self, revision: int) -> None:
        """Drop the queue, and read the store from its first event on.

        If the queue is empty, read from ``revision`` or ``next_revision``, whichever is later.
        """
        if self._pending:
            self.read_from(self._pending[0].record.mod_revision)
        else:
            self.read_from(max(self.next_revision, revision))

    def read_from(self, revision: int) -> None:
        """Drop the queue and read the store from ``revision``."""
        self.next_revision = revision
        self._pending = []
        self._pending_bytes = 0
        self._is_size_unknown = False
        self.lagging = True

    def read(self, store: Store, limit: int, measure_max: int) -> Steps[tuple[list[Event], int]]:
        """Return a lagging watcher's next events from the history, and the revision for the response header.

        The events are complete revisions of at most ``limit`` bytes. If none fits, ``needed_bytes`` is set;
        a revision is measured only up to ``measure_max`` bytes. The watcher becomes synced when nothing
        remains. It must not be compacted, and the caller must pin the history if it yields between steps.
        """
        events, resume_revision = yield from store.events_in_pages(
            self.next_revision, self.start, self.end, _READ_EVENTS
        )
        wanted: list[Event] = []
        for page_start in range(0, len(events), PAGE_KEYS):  # one revision can have any number of events
            if page_start > 0:
                yield
            wanted += filter(self.wants, events[page_start : page_start + PAGE_KEYS])
        store.prefetch([event.record for event in wanted[:_READ_EVENTS]], limit)
        fitting = yield from self._count_fitting(wanted, store, limit, measure_max)
        if fitting < len(wanted):
            resume_revision = wanted[fitting].record.mod_revision
            wanted = wanted[:fitting]
        # The watch may start at a revision that the store has not reached.
        self.next_revision = max(resume_revision, self.next_revision)
        self.lagging = resume_revision <= store.revision
        # While the watcher lags, the header names the last revision that it has read, not the store's.
        header_revision = resume_revision - 1 if self.lagging else store.revision
        return wanted, header_revision

    def take(self, store: Store, limit: int) -> tuple[list[Event], int]:
        """Return a synced watcher's next events, and the revision for the response header.

        The events are complete revisions of at most ``limit`` bytes. If none fits, ``needed_bytes`` is set.
        """
        pending = self._pending
        if not pending:
            return [], store.revision
        # Fast path: the whole queue is known to fit, so no event must be measured.
        if self._pending_bytes <= limit and not self._is_size_unknown:
            batch = pending
            self._pending = []
            self._pending_bytes = 0
            self.needed_bytes = 0
        else:
            batch = self._take_measured(store, limit)
            if not batch:
                return [], store.revision
        revision = batch[-1].record.mod_revision
        self.next_revision = revision + 1
        return batch, revision

    def _take_measured(self, store: Store, limit: int) -> list[Event]:
        """Measure the queued events, and remove and return the first revisions that fit in ``limit`` bytes.

        If none fits, ``needed_bytes`` is set. If the first is too large to encode in one step, the watcher
        also starts to lag, so that it reads that revision from the store in several steps.
        """
        queued = self._pending
        fitting_count = finish(self._count_fitting(queued, store, limit, _MEASURED_BYTES))
        if fitting_count == 0:
            if self.needed_bytes > _MEASURED_BYTES:
                self.fall_behind(FROM_OLDEST_UNSENT)
            # If the watch is cancelled for the size of this revision, the reason names ``next_revision``.
            self.next_revision = queued[0].record.mod_revision
            return []
        # Count the remaining events again, because the one with an unknown size may have been taken.
        self._pending = queued[fitting_count:]
        self._pending_bytes = 0
        self._is_size_unknown = False
        for event in self._pending:
            self._count(event, queued_size(event))
        return queued[:fitting_count]


def _overwrites_same_txn(event: Event) -> bool:
    """Return whether the event replaces a record that the same transaction has written."""
    return event.previous is not None and event.previous.mod_revision == event.record.mod_revision


def _previous_of(event: Event, store: Store) -> Record | None:
    """Return an event's ``prev_kv``. As in etcd, this is the key at the preceding revision."""
    if _overwrites_same_txn(event):
        return store.at(event.record.key, event.record.mod_revision - 1)
    return event.previous


def queued_size(event: Event) -> int:
    """Return the size of an encoded event, without its previous value and without reading the disk."""
    return _encoded_size(event.record.data or b"")


def _encoded_size(value: bytes) -> int:
    """Return at least the size that a value adds to a response, with its tags and lengths."""
    return len(value) + (8 if len(value) < 100 else 20)


class EventEncoder:
    """Encodes an event once for all of its watchers, by caching about ``_CACHED_BYTES`` of recent results."""

    def __init__(self) -> None:
        self._fields: dict[tuple[int, int, bool], bytes] = {}  # by revision, position in it, and prev_kv
        self._bytes = 0

    def encode(self, events: list[Event], store: Store, prev_kv_from: float) -> list[bytes]:
        """Return each event as field 11 of a ``WatchResponse``.

        The events from the revision ``prev_kv_from`` on include their previous values.
        """
        return [self.encode_one(event, store, prev_kv_from) for event in events]

    def encode_one(self, event: Event, store: Store, prev_kv_from: float) -> bytes:
        """Like ``encode``, for one event. A full cache is emptied before the result is added."""
        record = event.record
        prev_kv = record.mod_revision >= prev_kv_from
        key = (record.mod_revision, record.sub, prev_kv)
        if field := self._fields.get(key):
            return field
        if self._bytes > _CACHED_BYTES:
            self._fields = {}
            self._bytes = 0
        if prev_kv:
            event = Event(record, _previous_of(event, store))
        data = encode_event(event, prev_kv=prev_kv, data_of=store.data_of)
        field = _EVENTS_TAG + encode_varint(len(data)) + data
        self._fields[key] = field
        self._bytes += len(field) + _ENTRY_BYTES
        return field
