"""Describe auto compaction, the purge of compacted history, and the history that watchers retain."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tercet.core.mvcc.record import Record
from tercet.core.mvcc.store import Store
from tercet.net.background.compactor import Compactor, _Samples
from tercet.net.server.services.watch_retention import WatchRetention

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from ..messages import describe_key
from .describers import Area, DecisionLog, Description, listed, notable_if
from .watches import watch_of

_COMPACTION: Final = Area(Component.COMPACTION)
AREAS: Final = (_COMPACTION,)


def _ages(log: DecisionLog, samples: _Samples) -> str:
    now = log.clock.monotonic()
    return listed(
        f"revision {sample.revision} ({now - sample.time:.3f} s old)" for sample in samples._samples
    )


@_COMPACTION.describes(_Samples, "advance")
def _sample_taken(log: DecisionLog, samples: _Samples) -> Description:
    yield
    log.memory["samples",] = _ages(log, samples)


@_COMPACTION.describes(Compactor, "compact")
def _auto_compaction(log: DecisionLog, compactor: Compactor, revision: int) -> None:
    log.add(
        "auto compaction ({}, retention {}) proposes revision {} at revision {}; its samples: {}",
        compactor._mode,
        f"{compactor._retention:g}",
        revision,
        compactor._replica.machine.revision,
        log.memory.get(("samples",), "none"),
        about=[ObjectId.revision(revision)],
    )


@_COMPACTION.describes(Store, "purge")
def _purge(log: DecisionLog, store: Store, limit: int) -> Description:
    """Describe the records that a purge drops. One that no later record replaces gets its own line."""
    if not log.is_live("store", store):
        return
    dropped_before = len(store.dropped)
    pins = sorted(store._pins)
    yield
    dropped = store.dropped[dropped_before:]
    if log.has_changed(("purged",), store.intact_from) or dropped:
        log.add(
            "purges the history before revision {} (compacted {}, pinned {}), and drops {} records: {}",
            store.intact_from,
            store.compacted,
            listed(pins),
            len(dropped),
            listed(f"{describe_key(record.key)}@{record.mod_revision}" for record in dropped),
            about=[ObjectId.revision(record.mod_revision) for record in dropped],
        )
    _add_unreplaced_records(log, store, dropped)


def _add_unreplaced_records(log: DecisionLog, store: Store, dropped: Sequence[Record]) -> None:
    """Add a line for each record that a purge has dropped although a reader may still need it.

    A record may be dropped if a kept one up to the compacted revision replaces it, or if it precedes that
    revision and the key's deletion is dropped too.
    """
    deleted_keys = {record.key for record in dropped if not record.version}  # version 0 marks a deletion
    for record in dropped:
        kept = store._histories.get(record.key, ())
        is_replaced = any(record.mod_revision <= other.mod_revision <= store.compacted for other in kept)
        is_deleted_earlier = record.key in deleted_keys and record.mod_revision < store.compacted
        if not is_replaced and not is_deleted_earlier:
            key = ObjectId.key(record.key)
            content = "value" if record.version else "deletion"
            log.add(
                f"the purge drops the {content} of {{}} at revision {{}}, "
                "which no record up to the compacted revision {} replaces",
                key,
                record.mod_revision,
                store.compacted,
                about=[key, ObjectId.revision(record.mod_revision)],
                importance=Importance.NOTABLE,
            )


@_COMPACTION.describes(WatchRetention, "_on_applied", "_move_pin")
def _retention(log: DecisionLog, retention: WatchRetention, *_: object) -> Description:
    """Describe for each watcher behind a compaction whether the member retains the history for it."""
    yield
    store = retention._hub.store()
    kept_from = store.compacted if retention._pin is None else retention._pin[1]
    if not log.has_changed(("retention",), (kept_from, store.compacted)):
        return
    for stream in retention._hub.streams:
        for watcher in stream.busy_watchers():
            oldest = watcher.oldest_unsent
            if oldest is not None and oldest < store.compacted:
                is_lost = oldest < kept_from
                verb = "loses" if is_lost else "keeps"
                waiting = "waits" if stream.waits_for_client else "does not wait"
                log.add(
                    "retains the history from revision {} (compacted {}); {} "
                    f"{verb} its unsent revision {{}}, and its stream {waiting} for the client",
                    kept_from,
                    store.compacted,
                    watch_of(log, watcher),
                    oldest,
                    about=[watch_of(log, watcher)],
                    importance=notable_if(is_lost),
                )
