"""What a watch stream promises, by etcd's own names, against the order of writes that the history proves.

Ordered: revisions never go back. Unique: no event twice. Atomic: all of a revision's events in one batch.
Reliable: nothing between the start and the last thing heard is missing. Resumable: a watch from a past
revision starts right there. Bookmarkable: a progress notification of revision R comes after every event up
to R, and resuming at R + 1 repeats nothing: R is not below an earlier event or notification, and R + 1 is not
below the start revision. With prev_kv, is_create and filters right.

The reference is a replay of the answered writes and of what the search decided for unclaimed revisions.
Where it had a choice (unknown writes that no answer tells apart) a watch event has already decided, since
events are evidence in ``etcd_facts``; where none did, silence speaks against the choice, not the watch.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from ..history.format import History, Kv, Operation, Watch, WatchBatch, WatchEvent
from .auto_compaction import compactions_of, highest
from .etcd import EtcdCheck
from .etcd_model import execute
from .etcd_ranges import Store, Version, in_range, text_of
from .verdict import Verdict

__all__ = ["Change", "changes", "check_watches", "without_progress"]


class Change(msgspec.Struct, frozen=True, gc=False):
    """One key changed by one revision; None is absence. ``guessed``: somebody changed something then, and
    nobody has seen what: the search took a write whose outcome is unknown, and could have taken another."""

    revision: int
    key: str
    before: Version | None
    after: Version | None
    operation: Operation | None = None
    guessed: bool = False


def changes(found: EtcdCheck) -> list[Change]:
    """Every change of every key in the order of revisions, as a valid check established it."""
    facts = found.facts
    assert facts is not None, "a valid check keeps its facts"
    store: Store = {}
    log: list[Change] = []
    for revision in range(facts.start + 1, facts.last + 1):
        operation = facts.written.get(revision) or found.gaps.get(revision)
        if operation is None:
            continue
        effects, _ = execute(operation, store, revision - 1)
        seen = facts.evidence.get(revision, {})
        certain = revision in facts.written or any(value is not None for value in seen.values())
        for key, after in effects:
            guessed = not certain and key not in seen
            log.append(Change(revision, key, store.get(key), after, operation, guessed))
            if after is None:
                del store[key]
            else:
                store[key] = after
    return log


def check_watches(history: History, found: EtcdCheck) -> Verdict:
    """Check every watch of a history whose operations were found valid."""
    log, compactions = changes(found), compactions_of(history)
    # No choice fits the silence of those that are in doubt, so a guess counts against them, too.
    chosen = [msgspec.structs.replace(change, guessed=False) for change in log if found.doubted]
    compared = [(watch, log) for watch in history.watches] + [(watch, chosen) for watch in found.doubted]
    # In a store with other writers a watch may tell what no operation did.
    for watch, expected in compared:
        broken = next(_violations(watch, expected, compactions, closed=history.header.closed), None)
        if broken is not None:
            promise, text, change = broken
            core = (change.operation,) if change is not None and change.operation is not None else ()
            return Verdict(
                verdict="invalid",
                checker="watch",
                reason=f"the watch of process {watch.process} on {watch.key!r} is not {promise}: {text}",
                core=core,
                watch=watch,
                total=len(history.watches),
                checked=history.watches.index(watch),
            )
    return Verdict(verdict="valid", checker="watch", checked=len(history.watches), total=len(history.watches))


def without_progress(history: History) -> History:
    """The history as if no watch had ever been told how far it is."""
    told = (
        msgspec.structs.replace(watch, batches=tuple(batch for batch in watch.batches if batch.events))
        for watch in history.watches
    )
    return msgspec.structs.replace(history, watches=tuple(told))


_Violation = tuple[str, str, Change | None]


def _violations(
    watch: Watch, log: list[Change], compactions: list[tuple[int, int]], *, closed: bool
) -> Iterator[_Violation]:
    if watch.owed:
        yield "reliable", f"it stays silent about revision {watch.owed}, after everything was healed", None
    yield from _order(watch)
    yield from _bookmarks(watch)
    yield from _progress_regressions(watch)
    yield from _against_the_log(watch, log, compactions, closed=closed)


def _order(watch: Watch) -> Iterator[_Violation]:
    last, finished = 0, 0
    told: set[tuple[int, str]] = set()
    for batch in watch.batches:
        for event in batch.events:
            revision = event.kv.mod_revision
            if (revision, event.kv.key) in told:
                yield "unique", f"{event.kv.key!r} at revision {revision} came twice", None
            told.add((revision, event.kv.key))
            if revision < last:
                yield "ordered", f"revision {revision} came after {last}", None
            if revision <= finished:
                yield "atomic", f"revision {revision} came in two batches", None
            last = max(last, revision)
        finished = last


def _bookmarks(watch: Watch) -> Iterator[_Violation]:
    promised = 0
    for batch in watch.batches:
        for event in batch.events:
            if event.kv.mod_revision <= promised:
                kv = event.kv
                yield "bookmarkable", _too_early(promised, kv.key, kv.mod_revision, "came later"), None
        if not batch.events:
            promised = max(promised, batch.revision)


def _progress_regressions(watch: Watch) -> Iterator[_Violation]:
    """Yield the progress notifications after which a client would resume at an earlier revision."""
    first, reached = _first_revision(watch), 0
    for batch in watch.batches:
        if not batch.events:
            text = f"progress regressed to revision {batch.revision}, below"
            if batch.revision < reached:
                yield "bookmarkable", f"{text} revision {reached}, which it had already reached", None
            elif batch.revision + 1 < first:
                yield "bookmarkable", f"{text} its start revision {first}", None
        reached = max(reached, _heard(batch))


def _first_revision(watch: Watch) -> int:
    return watch.start_revision or watch.created_revision + 1


def _too_early(promised: int, key: str, revision: int, then: str) -> str:
    """The same words whether the event still came or not: both have one cause."""
    return (
        f"a progress notice said that it had told everything up to revision {promised}, "
        f"but not yet {key!r} at revision {revision}; that {then}"
    )


def _against_the_log(
    watch: Watch, log: list[Change], compactions: list[tuple[int, int]], *, closed: bool
) -> Iterator[_Violation]:
    first = _first_revision(watch)
    heard = max((_heard(batch) for batch in watch.batches), default=0)
    expected = [
        change
        for change in log
        if first <= change.revision <= heard
        and in_range(change.key, watch.key, watch.range_end)
        and ("delete" if change.after is None else "put") not in watch.filters
    ]
    by_place = {(change.revision, change.key): change for change in expected}
    delivered: set[tuple[int, str]] = set()
    for batch in watch.batches:
        for event in batch.events:
            place = (event.kv.mod_revision, event.kv.key)
            delivered.add(place)
            if event.kv.mod_revision < first:
                yield "resumable", f"an event of revision {place[0]} came, it starts at {first}", None
                continue
            if event.f in watch.filters:
                yield "filtered", f"a {event.f} came that was not wanted", None
                continue
            change = by_place.get(place)
            if change is None:
                if closed:
                    yield (
                        "reliable",
                        f"an event of {place[1]!r} at revision {place[0]} which nobody made",
                        None,
                    )
                continue
            forgotten = place[0] <= highest(compactions, batch.time) and event.prev is None
            yield from _event(event, change, watch.prev_kv and not forgotten)
    last = max((revision for revision, _ in delivered), default=0)
    for change in expected:
        key, revision = change.key, change.revision
        if (revision, key) in delivered or change.guessed:
            continue
        if change.after is None and revision == first:
            yield "reliable", f"the deletion of {key!r} at revision {revision}, its first, is missing", change
        elif revision > last:
            yield "bookmarkable", _too_early(heard, key, revision, "never came"), change
        else:
            yield "reliable", f"{key!r} at revision {revision} is missing, revision {last} was told", change


def _heard(batch: WatchBatch) -> int:
    """Up to which revision a batch settles everything: its last event, or the progress it notifies."""
    return batch.events[-1].kv.mod_revision if batch.events else batch.revision


def _version(kv: Kv) -> Version:
    return kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease


def _event(event: WatchEvent, change: Change, prev_kv: bool) -> Iterator[_Violation]:
    """One event against what happened. What was before it may be left out once that is compacted."""
    kv = event.kv
    if (event.f == "delete") != (change.after is None):
        yield (
            "reliable",
            f"a {event.f} of {kv.key!r} at revision {kv.mod_revision} was told, it was the other",
            change,
        )
        return
    if change.after is not None:
        shown = _version(kv)
        if shown != change.after:
            created = kv.create_revision == kv.mod_revision
            promise = "right about is_create" if created != (change.before is None) else "reliable"
            yield (
                promise,
                f"{kv.key!r} came as {text_of(shown)}, it was {text_of(change.after)}",
                change,
            )
    elif _version(kv) != ("", 0, kv.mod_revision, 0, 0):
        yield "reliable", f"the deletion of {kv.key!r} came with {text_of(_version(kv))}", change
    if prev_kv:
        told = None if event.prev is None else _version(event.prev)
        if told != change.before:
            yield (
                "right about prev_kv",
                f"before {kv.mod_revision} {kv.key!r} came as {text_of(told)}, "
                f"it was {text_of(change.before)}",
                change,
            )
