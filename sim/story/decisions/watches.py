"""Describe a member's watchers: where they start, which events they get, and why they end."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from tercet.core.mvcc.record import Event
from tercet.core.mvcc.store import Store
from tercet.net.server.services.watch import _Stream
from tercet.net.server.services.watch_hub import WatchHub
from tercet.net.server.services.watcher import Watcher

from ...common.objects import Component, ObjectId
from ...recording.timeline import Importance
from .describers import Area, DecisionLog, Description, listed, notable_if

_WATCHES: Final = Area(Component.WATCHES)
AREAS: Final = (_WATCHES,)


def watch_of(log: DecisionLog, watcher: Watcher) -> ObjectId:
    """Return the watch that a watcher serves."""
    watch: ObjectId | None = log.memory.get(("watch", id(watcher)))
    return watch or ObjectId.watch("", watcher.start, watcher.end or "\0")


def _revisions(events: Sequence[Event]) -> str:
    return listed(dict.fromkeys(event.record.mod_revision for event in events))


def _watchers_of(hub: WatchHub) -> list[Watcher]:
    """Return the watchers of all open streams, also those that the hub does not notify."""
    streams = (stream for stream in hub.streams if isinstance(stream, _Stream))
    return [watcher for stream in streams for watcher in stream._watchers.values()]


@_WATCHES.describes(_Stream, "_create")
def _creation(log: DecisionLog, stream: _Stream, request: Any, reason: str) -> Description:
    """Describe where a new watcher starts, and remember its client's watch for later lines."""
    earlier = set(stream._watchers.values())
    yield
    watch = ObjectId.watch(log.host_at(stream._remote), request.key, request.range_end)
    store = stream._hub.store()
    for watcher in stream._watchers.values():
        if watcher not in earlier:
            log.memory["watch", id(watcher)] = watch
            pattern = "registers {} from revision {}, at revision {} (compacted {})"
            if watcher.lagging:
                pattern += "; it must catch up"
            log.add(pattern, watch, watcher.next_revision, store.revision, store.compacted, about=[watch])


@_WATCHES.describes(WatchHub, "_publish")
def _publication(log: DecisionLog, hub: WatchHub, events: Sequence[Event], revision: int) -> Description:
    """Describe the events that a watcher which has caught up should have got, but has not."""
    yield
    for watcher in _watchers_of(hub):
        if watcher.lagging:
            continue
        queued = set(map(id, watcher._pending))
        missed = [event for event in events if id(event) not in queued and _is_for(watcher, event)]
        if missed:
            watch = watch_of(log, watcher)
            log.add(
                "does not queue revision {} for {}, whose next revision is {}",
                _revisions(missed),
                watch,
                watcher.next_revision,
                about=[watch, *(ObjectId.revision(event.record.mod_revision) for event in missed)],
                importance=Importance.NOTABLE,
            )


def _is_for(watcher: Watcher, event: Event) -> bool:
    """Return whether a watcher's request asks for an event, without the member's own code for that."""
    record = event.record
    is_in_range = watcher.start <= record.key and (watcher.end is None or record.key < watcher.end)
    is_filtered = watcher.no_put if record.version else watcher.no_delete
    return is_in_range and not is_filtered and record.mod_revision >= watcher.start_revision


@_WATCHES.describes(Watcher, "fall_behind")
def _falling_behind(log: DecisionLog, watcher: Watcher, revision: int) -> Description:
    queued = _revisions(watcher._pending)
    yield
    watch = watch_of(log, watcher)
    pattern = "{} falls behind, and will read the history from revision {}; its queue had the revisions {}"
    log.add(pattern, watch, watcher.next_revision, queued, about=[watch])


@_WATCHES.describes(WatchHub, "catch_up")
def _after_snapshot(log: DecisionLog, hub: WatchHub, last_revision: int) -> Description:
    """Describe the revision from which each watcher continues after a snapshot."""
    before = {watcher: watcher.oldest_unsent or watcher.next_revision for watcher in _watchers_of(hub)}
    yield
    for watcher, revision in before.items():
        watch = watch_of(log, watcher)
        action = "catches up" if watcher.lagging else "waits for new events"
        log.add(
            "after a snapshot from revision {} to {}, {} " + action + " from revision {} (before: {})",
            last_revision,
            hub.store().revision,
            watch,
            watcher.next_revision,
            revision,
            about=[watch],
            importance=Importance.NOTABLE,
        )


@_WATCHES.describes(Watcher, "read")
def _history(log: DecisionLog, watcher: Watcher, store: Store, *_: int) -> Description:
    """Describe what a lagging watcher reads from the history. It is notable if that has been purged."""
    first = watcher.next_revision
    outcome = yield
    if outcome.error:
        return
    events, _revision = outcome.value
    watch = watch_of(log, watcher)
    progress = "is still behind" if watcher.lagging else "has caught up"
    log.add(
        "{} reads the history from revision {} (compacted {}, intact from {}), gets the revisions {}, and "
        f"{progress} with the next revision {{}}",
        watch,
        first,
        store.compacted,
        store.intact_from,
        _revisions(events),
        watcher.next_revision,
        about=[watch],
        importance=notable_if(first < store.intact_from),
    )


@_WATCHES.describes(Watcher, "take")
def _taking(log: DecisionLog, watcher: Watcher, store: Store, limit: int) -> Description:
    """Describe a watcher whose sent and remaining events are not exactly those that it had queued."""
    before = list(watcher._pending)
    outcome = yield
    if outcome.error or watcher.lagging:
        return
    taken, _revision = outcome.value
    if list(map(id, before)) != list(map(id, (*taken, *watcher._pending))):
        watch = watch_of(log, watcher)
        log.add(
            "of the queued revisions {}, {} sends {} and keeps {}",
            _revisions(before),
            watch,
            _revisions(taken),
            _revisions(watcher._pending),
            about=[watch],
            importance=Importance.NOTABLE,
        )


@_WATCHES.describes(_Stream, "_queue_control")
def _control_response(log: DecisionLog, stream: _Stream, revision: int, response: Any) -> None:
    """Describe a progress notification that is ahead of a watcher's unsent events, or before its start."""
    if response.created or response.canceled:
        return
    for watcher in stream._watchers.values():
        oldest = watcher.oldest_unsent
        if oldest is not None and oldest <= revision:
            watch = watch_of(log, watcher)
            pattern = "reports progress up to revision {}, while {} has not sent revision {}"
            log.add(pattern, revision, watch, oldest, about=[watch], importance=Importance.NOTABLE)
        elif revision < watcher.start_revision:
            watch = watch_of(log, watcher)
            pattern = "reports progress at revision {} to {}, which starts at revision {}"
            log.add(
                pattern, revision, watch, watcher.start_revision, about=[watch], importance=Importance.NOTABLE
            )


@_WATCHES.describes(_Stream, "_drop")
def _removal(log: DecisionLog, stream: _Stream, watch_id: int) -> Description:
    """Describe a cancelled watch with its oldest unsent revision."""
    watcher = stream._watchers.get(watch_id)
    yield
    if watcher is None:
        return
    watch = watch_of(log, watcher)
    store = stream._hub.store()
    pattern = "cancels {} at revision {} (compacted {}, intact from {}); its oldest unsent revision: {}"
    if watcher in stream._hub._watchers:
        pattern += "; the watcher stays registered"
    log.add(
        pattern,
        watch,
        store.revision,
        store.compacted,
        store.intact_from,
        watcher.oldest_unsent or "none",
        about=[watch],
    )


@_WATCHES.describes(_Stream, "serve")
def _stream_end(log: DecisionLog, stream: _Stream) -> Description:
    """Describe the watchers that the hub still has after their stream has ended."""
    yield
    watchers = stream._watchers.values()
    kept = [watcher for watcher in watchers if watcher in stream._hub._watchers]
    if kept:
        watches = [watch_of(log, watcher) for watcher in kept]
        pattern = "a stream ends, and {} of its {} watchers stay registered: {}"
        log.add(
            pattern, len(kept), len(watchers), listed(watches), about=watches, importance=Importance.NOTABLE
        )
